# Refuses a write of an exiting worker after its cluster's stop, which no checkpoint would hold.
#
# That worker can still read (`Handle.postpone_close`). Only then is the result of `handle_ready`
# not 0, so the compiler removes this check from the path of a running cluster.

from dsm_native import exceptions


cdef int refuse_write() except -1:
    raise exceptions.ClosedError(
        "cannot write: the cluster has stopped, so this exiting worker can only read its data; "
        "write in a task"
    )


cdef inline int check_write(bint is_read_only) except -1:
    return refuse_write() if is_read_only else 0
