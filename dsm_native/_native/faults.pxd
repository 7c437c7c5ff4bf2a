# The functions of faults.pyx that convert the core's statuses to exceptions.
from dsm_native._native.core cimport DSM_OK, dsm_call, dsm_call_make, dsm_fault, dsm_status

# Returns the exception for a failed status. `subject` is the key or name of the operation.
# `changed` means that the change took effect, although there was no space to complete it.
cdef object fault_error(dsm_status status, const dsm_fault *fault, object subject, double waited,
                        bint changed=*)
# Returns the exception for a timeout. It names the awaited object if the fault does.
cdef object lock_error(const dsm_fault *fault, object subject, double waited)
# Returns a one-line description of a fault, for reports.
cdef str fault_text(const dsm_fault *fault)
cdef object lost_error(str array)


cdef inline dsm_fault no_fault() noexcept:
    return dsm_call_make(NULL, 0).fault


cdef inline int raise_for(dsm_status status, const dsm_call *call, object subject) except -1:
    if status != DSM_OK:
        raise fault_error(status, &call.fault, subject, call.wait_ms * 1e-3)
    return 0
