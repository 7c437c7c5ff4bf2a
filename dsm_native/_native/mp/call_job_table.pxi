# The owner's incomplete jobs, and the threads that sleep until one of them has an outcome.
#
#   I  a job is in `by_key` from its submission until its last call has been delivered
#   I  `dependents` counts the jobs with callbacks, and the locks in the `waiters` of all jobs
#   I  the ring's outcomes are urgent for the collector exactly while there are dependents


@cython.final
@cython.internal
cdef class JobTable:
    cdef CallTable calls
    cdef object errors
    cdef dict by_key  # also has the result objects of each `RelayJob`
    cdef Pacer pacer  # of the results since there was last no job
    cdef uint64_t submitted, single_calls
    cdef Py_ssize_t dependents  # the jobs and threads that rely on the collector
    cdef int pid
    cdef bint is_closed
    cdef bint is_draining  # a thread waits for the end, so streams have no bounds

    def __init__(self, CallTable calls, errors):
        self.calls, self.errors, self.pid = calls, errors, getpid()
        self.by_key, self.pacer = {}, Pacer.__new__(Pacer)

    cdef int check_process(self) except -1:
        if not self.calls.is_original[0]:
            raise self.errors.for_fork(self.pid)
        return 0

    cdef int add(self, Job job, OwnerEnd owner) except -1:
        # The caller is in the critical section.
        self.submitted += 1
        job.place = self.submitted
        job.number = self.single_calls
        self.single_calls += job.next_item < 0
        job.owner, job.calls, job._job = owner, self.calls, next(job_counter)
        self.by_key[job._job] = job
        if job.has_callbacks:
            self.add_dependents(1)
        return 0

    cdef int hand_over(self, PendingCall call, bint success, object value) except -1:
        cdef Py_ssize_t key, first = call.find_next_key()
        cdef Py_ssize_t count = call.item_count - call.settled if call.job.returns_errors else 1
        try:
            if call.further_chunks:
                return (<MapJob>call.job).accept_chunks(first, 1 + call.further_chunks, success,
                                                        value)
            for key in range(first, first + count):
                call.job.accept(key, success, value)
        except BaseException as failure:
            self.errors.report_callback(failure)
        return 0

    cdef int publish(self, Job job) except -1:
        # Gives the program the job's outcome. After a death, some of its calls may still run.
        if job.is_complete:
            return 0
        try:
            job.complete()
        except BaseException as error:
            self.errors.report_callback(error)
        with cython.critical_section(self.calls):
            job.is_complete = True
            self.wake_waiters(job)
        return 0

    cdef int complete(self, Job job) except -1:
        try:
            if not job.is_complete:
                job.complete()
        except BaseException as error:
            self.errors.report_callback(error)
        with cython.critical_section(self.calls):
            job.is_complete = True
            self.by_key.pop(job._job, None)
            if job.has_callbacks:
                self.add_dependents(-1)
            self.wake_waiters(job)
            if not self.by_key:
                if self.pacer.added:
                    self.pacer = Pacer.__new__(Pacer)
                if self.is_closed:
                    dsm_call_queue_notify(&self.calls.queue)
        job._pool = None
        return 0

    cdef void add_dependents(self, int change) noexcept:
        self.dependents += change
        dsm_call_queue_set_urgent(&self.calls.queue, self.dependents > 0)

    cdef int wake_waiters(self, Job job) except -1:
        if job.waiters and job.needs_reader():
            while job.waiters:
                job.waiters.pop().release()
                self.add_dependents(-1)
        return 0

    cdef int follow(self, Job job, double seconds) except -1:
        # Sleeps until another thread has delivered an outcome.
        lock, empty = threading.Lock(), []
        lock.acquire()
        with cython.critical_section(self.calls):
            if job.needs_reader():
                return 0
            job.waiters = job.waiters or empty
            job.waiters.append(lock)
            self.add_dependents(1)
        try:
            lock.acquire(True, min(seconds, 3600))
        finally:
            with cython.critical_section(self.calls):
                self.remove_waiter(job, lock)
        return 0

    cdef int remove_waiter(self, Job job, object lock) except -1:
        if lock in job.waiters:
            job.waiters.remove(lock)
            self.add_dependents(-1)
        return 0
