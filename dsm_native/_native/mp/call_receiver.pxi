# Receiving: the arrivals are decoded and delivered to their jobs.
#
# One thread at a time has the role of the receiver. A thread of the program takes it while it waits
# for a job, and the collector delivers the rest. The collector alone runs the program's callbacks.
#
#   I  a call stays first among the arrivals until it is decoded, so another thread can repeat that
#   I  a thread that gives up the role wakes the collector if there are arrivals

cdef enum:
    SIGNAL_CHECK_US = 100_000
    GREENLET_POLL_US = 2000


@cython.final
cdef class Receiver:
    """Delivers the outcomes of calls, and waits for them."""

    cdef CallTable calls
    cdef JobTable jobs
    cdef Totals totals
    cdef Encoder encoder
    cdef Sender sender
    cdef BoundedStreams streams
    cdef Intake intake
    cdef unsigned long thread  # which has the role, or 0
    cdef unsigned long collector
    cdef readonly bint has_greenlets

    def __init__(self, Intake intake not None, BoundedStreams streams not None, bint has_greenlets):
        self.calls, self.jobs, self.totals = intake.calls, intake.jobs, intake.totals
        self.encoder, self.sender, self.streams = streams.encoder, streams.sender, streams
        self.intake, self.has_greenlets = intake, has_greenlets

    cdef bint start_receiving(self, unsigned long thread, bint is_collector) noexcept:
        with cython.critical_section(self.calls):
            if self.thread or self.calls.is_stopped or (self.jobs.dependents and not is_collector):
                return False
            self.thread = thread
            if not is_collector:
                dsm_call_queue_lead(&self.calls.queue)
            return True

    cdef int stop_receiving(self, unsigned long thread) except -1:
        with cython.critical_section(self.calls):
            if self.thread == thread:
                self.thread = 0
                dsm_call_queue_leave(&self.calls.queue)
                if self.calls.arrivals:
                    dsm_call_queue_notify(&self.calls.queue)
            return 0

    cpdef release_roles(self):
        """Let other threads continue a step that a signal handler of this thread interrupted."""
        self.sender.stop_sending(PyThread_get_thread_ident())
        self.stop_receiving(PyThread_get_thread_ident())

    cdef int receive(self, unsigned long thread, Job awaited) except -1:
        # Delivers outcomes and returns their number. `awaited` is None for the collector.
        cdef PendingCall call
        cdef uint32_t count = 0
        cdef uint64_t start = dsm_os_recent_ns()
        while self.thread == thread and count < self.calls.queue.slots:
            call = self.intake.next_arrival()
            if call is None or (awaited is not None and call.job.has_callbacks):
                break
            self.sender.send(False)  # first, so that no worker idles while this thread decodes
            self.deliver(call, thread)
            count, call = count + 1, None  # a result that the program has dropped is freed now
            if dsm_os_recent_ns() != start:  # a timeout may have passed, or a loop needs the GIL
                break
        return count

    cdef int deliver(self, PendingCall call, unsigned long thread) except -1:
        cdef Job job = call.job
        cdef bint success, is_last
        cdef bint has_outcome = call.index >= 0
        interruption = None if call.suspended is None else self.encoder.resume(call.suspended)
        if call.slowest_ns and call.function is not None:
            self.totals.slowest, self.totals.slowest_ns = call.describe(), call.slowest_ns
        success, value, later_interruption = call.read_outcome(self.jobs.errors)
        if self.thread == thread:
            with cython.critical_section(self.calls):
                if self.calls.is_stopped:
                    return 0
                del self.calls.arrivals[0]
                if call.paced_size and (job.is_iterated or not job.sleepers):
                    job.claim = self.jobs.pacer.add(job.claim, call.paced_size)
            if has_outcome:
                self.jobs.hand_over(call, success, value)
            with cython.critical_section(self.calls):
                if has_outcome and not call.is_interim:
                    job.accepted += 1 + call.further_chunks
                if has_outcome and call.function is not None and job.failure is None:
                    job.finished += call.item_count - call.settled
                is_last = job.is_exhausted and job.accepted == job.sent
                self.jobs.wake_waiters(job)
                self.streams.wake_feeders()
            if is_last:
                self.jobs.complete(job)
            elif call.kind == DSM_CALL_LOST and isinstance(job, MapJob) and not job.returns_errors:
                self.sender.cancel(job, value)
                self.jobs.publish(job)
        if interruption is not None:
            raise interruption
        if later_interruption is not None:
            raise later_interruption
        return 0

    cdef int pause(self, uint32_t wait_us) except -1:
        cdef uint64_t woken_ns, start_ns = dsm_os_monotonic_ns()
        if self.has_greenlets:
            time.sleep(GREENLET_POLL_US * 1e-6)
            woken_ns = dsm_os_monotonic_ns()
        else:
            with nogil:
                dsm_os_pause(min(wait_us, <uint32_t>PAUSE_US))
                woken_ns = dsm_os_monotonic_ns()
        return self.intake.earn(start_ns, woken_ns)

    cdef bint wait(self, Job job, object timeout) except -1:
        # Returns whether the job has an outcome, or progress to report.
        with cython.critical_section(self.calls):
            job.sleepers += 1
            if job.pace != PACE_NONE:  # a bounded stream does not follow all earlier jobs
                self.intake.awaited_place = job.place
        try:
            return self.receive_until_outcome(job, timeout)
        finally:
            with cython.critical_section(self.calls):
                job.sleepers -= 1
                if self.intake.awaited_place == job.place:
                    self.intake.awaited_place = 0

    cdef bint receive_until_outcome(self, Job job, object timeout) except -1:
        cdef unsigned long thread = PyThread_get_thread_ident()
        cdef double remaining = INFINITY if timeout is None else timeout
        cdef double deadline = dsm_os_monotonic_ns() * 1e-9 + remaining
        cdef uint32_t notices, wait_us
        self.jobs.check_process()
        if thread != self.sender.feeder and thread != self.collector:
            self.release_roles()
        while not job.needs_reader():
            notices = dsm_call_queue_notices(&self.calls.queue)
            if not self.has_greenlets and self.start_receiving(thread, False):
                try:
                    if not self.receive(thread, job) and remaining > 0 and not job.needs_reader():
                        wait_us = <uint32_t>min(remaining * 1e6 + 1, <double>SIGNAL_CHECK_US)
                        if self.intake.is_pacing:
                            self.pause(wait_us)
                        else:
                            with nogil:
                                dsm_call_queue_wait_leading(&self.calls.queue, notices, wait_us)
                        self.receive(thread, job)
                finally:
                    self.stop_receiving(thread)
                PyErr_CheckSignals()
                free_dropped_objects()
            elif remaining > 0:
                self.jobs.follow(job, remaining)
            remaining = deadline - dsm_os_monotonic_ns() * 1e-9
            if not remaining > 0:
                return job.needs_reader()
        return True

    def collect(self):
        """Deliver the outcomes that other threads leave, until the last job of a closed queue."""
        cdef unsigned long thread = PyThread_get_thread_ident()
        cdef uint64_t posted
        cdef uint32_t notices, wait_us
        cdef bint is_woken
        self.collector = thread
        while self.calls.is_original[0]:  # a greenlet also continues in a forked child
            free_dropped_objects()
            notices = dsm_call_queue_notices(&self.calls.queue)
            if self.start_receiving(thread, True):
                try:
                    self.receive(thread, None)
                finally:
                    self.stop_receiving(thread)
            with cython.critical_section(self.calls):
                if self.calls.is_stopped or (self.jobs.is_closed and not self.jobs.by_key):
                    return
                self.calls.post()
                posted = self.calls.posted
                wait_us = FULL_RING_US if self.calls.unposted else IDLE_US
            if self.has_greenlets:
                self.pause(wait_us)
                is_woken = len(self.jobs.by_key) > 0 or not self.calls.is_original[0]
            elif self.intake.is_pacing:
                is_woken = True
                self.pause(wait_us)
            else:
                with nogil:
                    is_woken = dsm_call_queue_wait_collecting(&self.calls.queue, notices, wait_us)
            self.calls.trim(posted, is_woken)
