# The wait of a write whose stripe is corrupt beyond repair in place. The coordinator then gives the
# node another segment.
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_LOCK_TIMEOUT, dsm_key, dsm_key_stripe, dsm_os_pause, dsm_repair_request,
    dsm_status,
)
from dsm_native._native.waiting cimport TimedCall

cdef enum:
    REPLACING_S = 2  # how long a write waits for the new segment
    REPLACING_PAUSE_US = 5000


cdef dsm_status await_repair(TimedCall call, const dsm_key *key, dsm_status status) noexcept:
    # Takes the status of one attempt. After DSM_CORRUPT it requests a repair, pauses and returns
    # DSM_LOCK_TIMEOUT, so that the caller tries again. Any other status is returned unchanged, and
    # so is DSM_CORRUPT once the time is up.
    if status != DSM_CORRUPT or call.passed() >= min(REPLACING_S, call.limit):
        return status
    with nogil:
        dsm_repair_request(call.raw.space, dsm_key_stripe(call.raw.space, key.hash))
        dsm_os_pause(REPLACING_PAUSE_US)
    return DSM_LOCK_TIMEOUT
