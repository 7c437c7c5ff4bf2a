# The one rule for when a call releases the GIL.
#
# A thread that releases the GIL may wait a whole switch interval, 5 ms by default, to get it back
# from a busy thread. A call therefore releases it only to wait, or for work of about a millisecond
# or more. A call that may have to wait first makes one attempt that does not.
from dsm_native._native.core cimport uint64_t


cdef inline bint is_long_work(uint64_t length) noexcept nogil:
    # Whether to release the GIL while copying, comparing or hashing this many bytes.
    return length >= 4 << 20
