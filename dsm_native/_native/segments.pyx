# What lies in /dev/shm, by name: whether somebody is there, and removing it. The rules are in
# csrc/node/lifetime.h; dsm_native/stale_segments.py says which segments are whose.
from dsm_native._native.core cimport (
    DSM_CLEAR_ANY, DSM_CLEAR_EXPIRED, DSM_CLEAR_UNUSED, DSM_OK, DSM_OS, dsm_clearing,
    dsm_cluster_clear, dsm_fault, dsm_os_segment_alone, dsm_os_segment_sweep, dsm_os_user,
    dsm_status,
)
from dsm_native._native.faults cimport fault_error
from libcpp cimport bool as cbool

import os


def clear(str name, bint used=False, bint expired=False):
    """Ends what has that name and removes it, if nobody is there; whether it did.

    used: also under the hands of others; expired: only once its time is over.
    """
    cdef dsm_fault fault
    cdef dsm_status status
    cdef dsm_clearing which = DSM_CLEAR_UNUSED
    if used or expired:
        which = DSM_CLEAR_ANY if used else DSM_CLEAR_EXPIRED
    encoded = name.encode()
    cdef const char *text = encoded
    with nogil:
        status = dsm_cluster_clear(text, which)
    if status == DSM_OS:
        raise fault_error(status, &fault, name, 0)
    return status == DSM_OK


def segment_alone(str segment):
    """Whether nobody holds the presence lock of a segment ("/dsm-…"); None if it is gone.
    SystemCallError if it cannot be told."""
    cdef cbool alone = False
    encoded = os.fsencode(segment)
    cdef dsm_fault fault
    cdef dsm_status status = dsm_os_segment_alone(encoded, &alone)
    if status == DSM_OS:
        raise fault_error(status, &fault, segment, 0)
    return bool(alone) if status == DSM_OK else None


def segment_sweep(str segment):
    """Removes a segment that nobody holds; returns whether it did."""
    cdef cbool removed = False
    encoded = os.fsencode(segment)
    dsm_os_segment_sweep(encoded, &removed)
    return bool(removed)


def user_number():
    return dsm_os_user()
