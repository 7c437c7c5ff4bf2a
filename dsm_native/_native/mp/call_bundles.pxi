# Bundles: one call that carries several chunks of a map, so that a quick map needs few messages.
#
# A map has bundles only if its chunks share nothing that a task could change, and if the previous
# map of its function was quick. If it then takes longer than expected, its waiting thread cuts the
# bundles. Each retains the chunks that have started, and the others become separate calls.
#
# Each slot has a cursor in shared memory: the serial of its call, and the number of started chunks.
#
#   I  the first chunk counts as started, so no call is empty
#   I  a worker advances the cursor before each further chunk, and stops if the cursor has changed
#   I  the owner cuts by exchanging the cursor for 0, so each chunk belongs to exactly one call
#   I  a pool with retries has no bundles, so a bundle of which any chunk has run is never resent

cdef extern from "mem/call_queue.h" nogil:
    ctypedef struct dsm_atomic_u64:
        pass
    void dsm_store_release_u64(dsm_atomic_u64 *word, uint64_t value)
    uint64_t dsm_exchange_acq_rel_u64(dsm_atomic_u64 *word, uint64_t value)
    cbool dsm_cas_acq_rel_u64(dsm_atomic_u64 *word, uint64_t *expected, uint64_t value)

cdef enum:
    BUNDLE_CHUNKS_MAX = 255  # the low bits of a cursor
    # A message costs a small part of a chunk that takes longer in all, or in its function.
    QUICK_CHUNK_NS = 200_000
    QUICK_RUN_NS = 100_000
    CUT_DELAY_NS = 1_000_000  # beyond twice the expected time of a map
    TIMED_FUNCTIONS_MAX = 256


cdef inline uint64_t encode_cursor(uint64_t serial, uint64_t started) noexcept:
    return serial * (BUNDLE_CHUNKS_MAX + 1) + started


cdef bint claim_chunk(dsm_atomic_u64 *cursor, uint64_t serial, uint64_t started) noexcept:
    cdef uint64_t expected = encode_cursor(serial, started)
    return dsm_cas_acq_rel_u64(cursor, &expected, expected + 1)


cdef int cut_bundle(CallTable calls, PendingCall call, list cut_chunks) except -1:
    # Appends the chunks that have not started, last first. The caller is in the critical section.
    cdef Py_ssize_t chunk, started = 1, size = call.job._chunksize
    cdef PendingCall rest
    cdef tuple request = call.request, items = request[2]
    if call.serial:
        started = dsm_exchange_acq_rel_u64(&calls.cursors[call.slot], 0) & BUNDLE_CHUNKS_MAX
    call.is_uncut = False
    for chunk in range(call.further_chunks, started - 1, -1):
        rest = PendingCall.__new__(PendingCall)
        rest.job, rest.function, rest.index = call.job, call.function, call.index + chunk
        rest.request = request[0], request[1], items[chunk * size:(chunk + 1) * size], None
        rest.first_item, rest.item_count = call.first_item + chunk * size, len(rest.request[2])
        cut_chunks.append(rest)
    call.further_chunks, call.item_count = started - 1, min(call.item_count, started * size)
    return 0


@cython.final
@cython.internal
cdef class MapTimes:
    """The time that the previous map of each function took."""

    cdef CallTable calls
    cdef dict by_name  # the total and the running nanoseconds per item

    def __init__(self, CallTable calls):
        self.calls, self.by_name = calls, {}

    cdef uint64_t sum_running_times(self) noexcept:
        cdef uint64_t total = 0
        cdef uint32_t worker
        for worker in range(self.calls.queue.workers):
            total += self.calls.gauges[worker].spent_ns[<int>RUNNING]
        return total

    cdef double expect_quick_item(self, object name, Py_ssize_t chunksize) except -1:
        # Returns the nanoseconds per item, or infinity unless such a chunk is known to be quick.
        cdef double item_ns = INFINITY, run_ns = INFINITY
        times = self.by_name.get(name)
        if times is not None:
            item_ns, run_ns = times
        if item_ns * chunksize < QUICK_CHUNK_NS and run_ns * chunksize < QUICK_RUN_NS:
            return item_ns
        return INFINITY

    cdef int record(self, object name, Py_ssize_t length, uint64_t start_ns,
                    uint64_t ran_ns) except -1:
        # Takes the clock and the sum of the running times from the start of the map.
        if len(self.by_name) > TIMED_FUNCTIONS_MAX:
            self.by_name.clear()
        self.by_name[name] = (<double>(dsm_os_monotonic_ns() - start_ns) / length,
                              <double>(self.sum_running_times() - ran_ns) / length)
        return 0
