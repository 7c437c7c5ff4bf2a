# The intake moves outcomes from the workers' rings to the arrivals, when the pacer lets it.
#
# A call that has lost its worker returns to the ring instead, while it has retries left.
#
#   I  an outcome is copied to private memory before its record is consumed
#   I  the outcomes of one isolated call arrive in their order
#
# `next_arrival` and `earn` take the critical section. The callers of the other methods are in it.


cdef inline uint64_t measure_outcome(const dsm_call_outcome *outcome) noexcept:
    if outcome.record.codec == IN_SPOOL:
        return (<const Span *>outcome.payload).total
    return outcome.record.bytes


@cython.final
@cython.internal
cdef class Intake:
    cdef CallTable calls
    cdef JobTable jobs
    cdef Totals totals
    cdef list result_spools
    cdef uint64_t awaited_place  # of the job for which a thread has last started to wait, or 0
    cdef int retries
    cdef bint is_pacing          # the next outcome is not yet due

    def __init__(self, JobTable jobs, list result_spools, int retries):
        self.calls, self.jobs, self.totals = jobs.calls, jobs, jobs.calls.totals
        self.result_spools, self.retries = result_spools, retries
        for spool in result_spools:
            (<Spool?>spool).blocks = self.calls.blocks

    cdef PendingCall next_arrival(self):
        # Returns the first of the arrivals, which it refills from the workers' rings.
        cdef dsm_call_outcome outcome
        cdef PendingCall call
        with cython.critical_section(self.calls):
            self.is_pacing = False
            while not self.calls.is_stopped:
                if self.calls.arrivals:
                    return self.calls.arrivals[0]
                if not is_found(dsm_call_queue_peek(&self.calls.queue, &outcome)):
                    break
                call = self.calls.find(outcome.record.serial)
                if call is not None:
                    if not self.is_due(call, &outcome):
                        self.is_pacing = not self.overtake(call.job, measure_outcome(&outcome))
                        return None if self.is_pacing else self.calls.arrivals[0]
                    self.admit(call, &outcome)
                self.consume(&outcome)
        return None

    cdef void consume(self, const dsm_call_outcome *outcome) noexcept:
        # An early outcome shares its ticket with the next ones, and the last one follows it.
        cdef uint8_t kind = outcome.record.kind
        if kind != DSM_CALL_EARLY_RESULT and kind != DSM_CALL_EARLY_ERROR:
            dsm_blocks_drop(&self.calls.blocks.account.table, outcome.record.serial)
        dsm_call_queue_consume(&self.calls.queue, outcome)

    cdef bint is_due(self, PendingCall call, const dsm_call_outcome *outcome) except -1:
        cdef Job job = call.job
        cdef uint64_t size = measure_outcome(outcome)
        if not job.counts_result(size) or job.is_awaited(call.find_next_key()):
            return True
        cdef bint is_needed = self.jobs.is_draining or job.place < self.awaited_place
        return self.jobs.pacer.is_due(job, size, is_needed)

    cdef int earn(self, uint64_t start_ns, uint64_t woken_ns) except -1:
        # Credits a pause to the delayed outcome.
        with cython.critical_section(self.calls):
            if self.is_pacing:
                self.jobs.pacer.earn(start_ns, woken_ns)
        return 0

    cdef bint overtake(self, Job delayed, uint64_t delayed_size) except -1:
        # Admits one outcome that is awaited, or much smaller or older than the delayed one. Its
        # record stays in the ring, and no longer matches a call. A single worker retains its order.
        cdef dsm_call_outcome outcome
        cdef dsm_record_shm *record = &outcome.record
        cdef PendingCall call
        cdef uint32_t worker
        cdef uint64_t position
        for worker in range(self.calls.queue.workers if self.calls.queue.workers > 1 else 0):
            ring = dsm_call_queue_outcomes(&self.calls.queue, worker)
            outcome.worker, position = worker, dsm_mailbox_ring_head(ring)
            while is_found(dsm_mailbox_ring_next(ring, &position, record, &outcome.payload)):
                call = self.calls.find(record.serial)
                if call is None:
                    continue
                if record.kind != DSM_CALL_RESULT and record.kind != DSM_CALL_ERROR:
                    break
                if call.is_isolated and call.item_count > 1:  # its outcomes must stay in order
                    break
                if (call.job.is_awaited(call.find_next_key())
                        or measure_outcome(&outcome) * SMALL_FACTOR <= delayed_size
                        or call.job.place + 2 * self.calls.queue.workers < delayed.place):
                    self.admit(call, &outcome)
                    return True
        return False

    cdef int admit(self, PendingCall call, const dsm_call_outcome *outcome) except -1:
        cdef uint8_t kind = outcome.record.kind
        cdef Spool spool = self.result_spools[outcome.worker]
        cdef Gauge *gauge = &self.calls.gauges[outcome.worker]
        cdef uint64_t size = measure_outcome(outcome)
        cdef bint is_early = kind == DSM_CALL_EARLY_RESULT or kind == DSM_CALL_EARLY_ERROR
        if kind == DSM_CALL_UNSTARTED or (kind == DSM_CALL_LOST and call.losses < self.retries):
            call.losses += kind == DSM_CALL_LOST
            self.totals.retried += kind == DSM_CALL_LOST
            if call.settled:
                return self.calls.resume_later(call)
            self.calls.unposted.append(call)
            return self.calls.post()
        if kind == DSM_CALL_DECLINED:
            (<BaseTemplate?>call.function).is_declined = True
            return self.calls.resume_later(call)
        if kind == DSM_CALL_UNREADABLE and self.calls.split(call):
            return 0
        self.totals.bytes_received += 0 if kind == DSM_CALL_LOST else size
        if gauge.slowest_serial == call.serial and gauge.slowest_ns >= self.totals.slowest_ns:
            call.slowest_ns = gauge.slowest_ns
        call = self.calls.settle(call, is_early)
        self.totals.chunks += 0 if call.is_interim else 1 + call.further_chunks
        call.paced_size = size if call.job.counts_result(size) else 0
        call.kind, call.blames_item = kind, True
        call.success = kind == DSM_CALL_RESULT or kind == DSM_CALL_EARLY_RESULT
        try:
            call.message = unpack(spool, &outcome.record, outcome.payload, True)
        except (OSError, MemoryError) as error:
            call.success, call.value = False, error
        if outcome.record.codec == IN_SPOOL:
            self.calls.spooled_ns = dsm_os_recent_ns()
            spool.discard_if_huge(<const Span *>outcome.payload)
        self.calls.arrivals.append(call)
        return 0

    cdef int admit_all(self) except -1:
        # Takes the published outcomes at once.
        cdef dsm_call_outcome outcome
        cdef PendingCall call
        cdef uint32_t worker
        cdef uint64_t count = 0  # bounded, because the workers continue to reply
        cdef uint64_t position
        for worker in range(self.calls.queue.workers):
            ring = dsm_call_queue_outcomes(&self.calls.queue, worker)
            position = dsm_mailbox_ring_head(ring)
            while is_found(dsm_mailbox_ring_next(ring, &position, &outcome.record,
                                                 &outcome.payload)):
                count += 1
        while count and not self.calls.is_stopped:
            if not is_found(dsm_call_queue_peek(&self.calls.queue, &outcome)):
                break
            call = self.calls.find(outcome.record.serial)
            if call is not None:
                self.admit(call, &outcome)
            self.consume(&outcome)
            count -= 1
        dsm_call_queue_notify(&self.calls.queue)
        return 0

    cdef int stop(self) except -1:
        for spool in self.result_spools:
            (<Spool>spool).descriptor = -1
        return 0
