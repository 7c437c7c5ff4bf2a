# Sending: the owner's jobs produce their calls in the order of submission, while there is space.
#
# One thread at a time has the role of the sender. A thread of the program takes it if it is free,
# and the feeder sends the rest. The feeder alone runs the program's iterators.
#
#   I  only the first job of the backlog produces calls, and it leaves the backlog with its last
#   I  a thread that gives up the role wakes the feeder if a call could be sent


@cython.final
cdef class Sender:
    """Sends the calls of all jobs, except for streams with a bound."""

    cdef CallTable calls
    cdef JobTable jobs
    cdef Encoder encoder
    cdef object backlog
    cdef list cut_chunks  # the next one is last
    cdef PendingCall unencoded
    cdef Py_ssize_t reserved_slots  # for the streams with a bound
    cdef unsigned long thread       # which has the role, or 0
    cdef unsigned long feeder
    cdef object feeder_lock
    cdef bint feeder_sleeps

    def __init__(self, JobTable jobs not None, Encoder encoder not None):
        self.calls, self.jobs, self.encoder = jobs.calls, jobs, encoder
        self.backlog, self.cut_chunks = deque(), []
        self.feeder_lock = threading.Lock()
        self.feeder_lock.acquire()

    cdef bint add(self, Job job) except -1:
        # Returns whether the caller, which is in the critical section, should send afterwards.
        self.backlog.append(job)
        if len(self.backlog) > 1:  # the thread that sends the earlier jobs continues with it
            return False
        if type(job) is FutureJob and len(self.jobs.by_key) > self.calls.queue.workers:
            if self.can_send():  # no worker is idle, and the caller may yet cancel the future
                self.wake_feeder()
            return False
        return True

    def count_waiting_jobs(self):
        """Return the number of jobs that have sent no call yet."""
        with cython.critical_section(self.calls):
            return len(self.backlog) - bool(self.backlog and (<Job>self.backlog[0]).sent)

    cdef bint can_send(self) except -1:
        if self.unencoded is None and not self.backlog and not self.cut_chunks:
            return False
        if self.calls.is_stopped or self.calls.unposted or not self.calls.is_original[0]:
            return False
        return len(self.calls.free_slots) > self.reserved_slots and self.calls.needs_calls()

    cdef int wake_feeder(self) except -1:
        if self.feeder_sleeps:
            self.feeder_sleeps = False
            self.feeder_lock.release()
        return 0

    cdef int send(self, bint is_feeder) except -1:
        # Sends calls while there is space. It leaves to the feeder what this thread may not do.
        cdef unsigned long thread = PyThread_get_thread_ident()
        cdef PendingCall call
        cdef Job job
        with cython.critical_section(self.calls):
            if self.thread or not self.can_send():
                return 0
            self.thread = thread
        try:
            while True:
                if is_feeder:
                    free_dropped_objects()
                with cython.critical_section(self.calls):
                    if self.thread != thread or not self.can_send():
                        return 0
                    if self.unencoded is None and self.cut_chunks:
                        self.unencoded = self.cut_chunks.pop()
                    call = self.unencoded
                    job = self.backlog[0] if call is None else call.job
                if call is not None:
                    self.encode(call)
                elif is_feeder or not job.is_lazy:
                    self.produce(job)
                else:
                    return 0
        finally:
            self.stop_sending(thread)

    cdef int stop_sending(self, unsigned long thread) except -1:
        with cython.critical_section(self.calls):
            if self.thread == thread:
                self.thread = 0
                if self.can_send():
                    self.wake_feeder()
            return 0

    cdef int produce(self, Job job) except -1:
        cdef PendingCall call = PendingCall.__new__(PendingCall)
        cdef bint is_last = job.only_call is not None
        call.request = job.next_call()
        with cython.critical_section(self.calls):
            if job.is_exhausted or self.calls.is_stopped:
                return 0
            if number_call(self.calls, job, call, is_last):
                if call.is_uncut and job.bundle_size == 1:  # the other bundles were cut meanwhile
                    cut_bundle(self.calls, call, self.cut_chunks)
                self.unencoded = call
            if job.is_exhausted:
                del self.backlog[0]
        return 0

    cdef int encode(self, PendingCall call) except -1:
        request = call.request  # this reference delays finalizers until the step is complete
        message, error, interruption = self.encoder.dump(call)
        with cython.critical_section(self.calls):
            if self.unencoded is call and not self.calls.is_stopped:
                self.unencoded = None
                self.calls.enqueue(call, message, error)
        if interruption is not None:
            raise interruption
        return 0

    cdef int cut_bundles(self, Job job) except -1:
        cdef PendingCall call
        cdef list bundles = []
        with cython.critical_section(self.calls):
            job.bundle_size = 1
            for call in [*self.calls.by_slot, self.unencoded]:
                if call is not None and call.job is job and call.is_uncut:
                    bundles.append((call.index, call))
            for _, call in sorted(bundles, reverse=True):
                if call.is_uncut and (call is self.unencoded or self.calls.has_slot(call)):
                    cut_bundle(self.calls, call, self.cut_chunks)
        return self.send(False)

    cpdef int cancel(self, Job job, object error) except -1:
        """Fail the calls of a job that have not started."""
        with cython.critical_section(self.calls):
            job.failure = error
            self.calls.revoke_unstarted(job, error)
        return self.send(False)

    def feed(self):
        """Send the calls that other threads have left, until the queue stops."""
        self.feeder = PyThread_get_thread_ident()
        while True:
            self.send(True)
            with cython.critical_section(self.calls):
                if self.calls.is_stopped:
                    return
                must_sleep = self.thread or not self.can_send()
                if must_sleep:
                    self.feeder_sleeps = True
            if must_sleep:
                self.feeder_lock.acquire()


cdef bint number_call(CallTable calls, Job job, PendingCall call, bint is_last) except -1:
    # Adds the call to its job. Returns False if it only marks the end of the input.
    call.job, call.index = job, -1
    job.is_exhausted = is_last or call.request is None or job.failure is not None
    if call.request is None:
        if job.accepted == job.sent:
            calls.fail(call, None)
        return False
    cdef int mode = call.request[0]
    call.index, call.function, call.first_item = job.sent, call.request[1], job.next_item
    call.item_count = 1 if mode == MODE_CALL or mode == MODE_FAIL else len(call.request[2])
    call.is_isolated = job.returns_errors and mode != MODE_FAIL
    if mode != MODE_CALL and call.request[3] is not None:
        call.is_uncut, call.further_chunks = True, (call.item_count - 1) // job._chunksize
    job.sent += 1 + call.further_chunks
    job.next_item += call.item_count
    return True
