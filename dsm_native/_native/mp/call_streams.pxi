# Streams with a bound. Each has its own feeder, because another job's iterator may wait for its
# results. A feeder sleeps until its stream's reader or a delivery makes space.
#
#   I  these streams leave the last slot to the sender, which leaves the one before to them


@cython.final
@cython.internal
cdef class BoundedStreams:
    cdef CallTable calls
    cdef JobTable jobs
    cdef Encoder encoder
    cdef Sender sender
    cdef list feeding  # the streams whose input has not ended

    def __init__(self, Sender sender):
        self.calls, self.jobs, self.encoder = sender.calls, sender.jobs, sender.encoder
        self.sender, self.feeding = sender, []

    cdef int add(self, StreamJob job) except -1:
        # The caller is in the critical section, and then runs `feed`.
        self.feeding.append(job)
        self.sender.reserved_slots = 2
        return 0

    cdef bint can_feed(self, StreamJob job) except -1:
        if self.calls.is_stopped or job.is_abandoned:
            return True
        if job.count_unread_chunks() >= job.bound and not self.jobs.is_draining:
            return False
        return len(self.calls.free_slots) > 1 and (
            job.sent == job.accepted or self.calls.needs_calls())

    cdef int wake_feeders(self) except -1:
        for job in self.feeding:
            (<StreamJob>job).wake_feeder()
        return 0

    def feed(self, StreamJob job):
        lock = threading.Lock()
        lock.acquire()
        while not job.is_exhausted and not self.calls.is_stopped and self.calls.is_original[0]:
            free_dropped_objects()
            with cython.critical_section(self.calls):
                must_wait = not self.can_feed(job)
                job.feeder_lock = lock if must_wait else None
            if must_wait:
                lock.acquire()
            elif not self.calls.is_stopped:
                self.send(job)
        with cython.critical_section(self.calls):
            self.feeding = [other for other in self.feeding if other is not job]
            self.sender.reserved_slots = 2 if self.feeding else 0

    cdef int send(self, StreamJob job) except -1:
        cdef PendingCall call = PendingCall.__new__(PendingCall)
        call.request = request = job.next_call()
        with cython.critical_section(self.calls):
            if self.calls.is_stopped or not number_call(self.calls, job, call, False):
                return 0
        message, error, _ = self.encoder.dump(call)
        while not self.calls.is_stopped:
            with cython.critical_section(self.calls):
                if len(self.calls.free_slots) > 1 and not self.calls.unposted:
                    return self.calls.enqueue(call, message, error)
            time.sleep(FULL_RING_US * 1e-6)
        return 0
