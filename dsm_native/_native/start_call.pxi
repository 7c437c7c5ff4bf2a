# Prepares a call of the core that does not wait, for the paths on which nanoseconds count.
from dsm_native._native.core cimport dsm_call, dsm_space


cdef extern from *:
    """
    /* Assigning the result of dsm_call_make goes through a copy, which stalls the CPU. */
    static inline void start_call(dsm_call *call, dsm_space *space) {
      memset(call, 0, sizeof *call);
      call->space = space;
      call->fault.stripe = call->fault.node = -1;
    }
    """
    void start_call(dsm_call *call, dsm_space *space) noexcept
