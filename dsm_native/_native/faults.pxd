from dsm_native._native.core cimport DSM_OK, dsm_call, dsm_fault, dsm_status

# The exception that tells a failed status to the user; `subject` is the key or name concerned.
# changed: the change stands, although there was no room for all that follows from it.
cdef object fault_error(dsm_status status, const dsm_fault *fault, object subject, double waited,
                        bint changed=*)
# That of a wait that has lasted too long, with what was waited for if the fault names it.
cdef object lock_error(const dsm_fault *fault, object subject, double waited)
# One line about a fault, for reports.
cdef str fault_text(const dsm_fault *fault)
cdef object lost_error(str array)


cdef inline int raise_for(dsm_status status, const dsm_call *call, object subject) except -1:
    if status != DSM_OK:
        raise fault_error(status, &call.fault, subject, call.wait_ms * 1e-3)
    return 0
