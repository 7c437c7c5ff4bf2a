# The owner's end of a call queue: it sends the calls of jobs in order, and delivers their outcomes.
#
# Its parts follow. Each refers only to earlier ones, so the queue is freed without a collection.
#
#   `CallTable`       the slots of the unfinished calls, and the ring    call_table.pxi
#   `JobTable`        the incomplete jobs, and their waiting threads     call_job_table.pxi
#   `Encoder`         pickles calls                                      call_encoder.pxi
#   `Sender`          takes calls from the jobs, in order                call_sender.pxi
#   `BoundedStreams`  does so for each stream with a bound               call_streams.pxi
#   `Intake`          takes outcomes from the workers' rings             call_intake.pxi
#   `Receiver`        delivers outcomes to their jobs                    call_receiver.pxi
#   `Supervision`     finds and recovers the call of a worker            call_supervision.pxi
#
#   a call is in            when                                  next
#   `Sender.cut_chunks`     it was cut from a bundle              `unencoded`
#   `Sender.unencoded`      its job has produced it               `unposted`, or `arrivals` on error
#   `CallTable.unposted`    it has a slot, but the ring is full   the ring
#   the ring                it is queued or running               `arrivals`, or `unposted` to retry
#   `CallTable.arrivals`    its outcome is in private memory      its job
#   only its slot           it is suspended                       `unposted`, or `arrivals` on error
#
# One thread at a time sends, and one receives. A thread of the program takes these roles if they
# are free, which saves two thread switches for each call. Two background threads do the rest.
#
# Pickling can run a signal handler, which may raise or use the pool. A call therefore stays in its
# place until a step is complete, and a handler that waits gives up its thread's roles. All parts
# and jobs share the critical section of the `CallTable`, in which no code of the program runs.

cdef object run_bytecode = None if HAS_GIL else eval("lambda: None", {})


cdef inline int free_dropped_objects() except -1:
    # Without the GIL, an object that another thread has dropped lives until its creator runs
    # bytecode. Finalizers and signal handlers may run here.
    if not HAS_GIL:
        run_bytecode()
    return 0


@cython.final
cdef class OwnerEnd:
    """Connects the parts, accepts jobs, and ends the queue.

    Args:
        descriptor: An empty memory file.
        workers: The number of workers.
        slots: The most calls that are sent and unfinished.
        result_spools: One spool for each worker.
        errors: Converts failures to the exceptions that the caller gets (mp/_errors.py).
        retries: How often a call is repeated after it has lost its worker.
        dump_refused: Replaces `dump_call` if pickle finds no name for an object.
        has_greenlets: Whether the threads are greenlets, so that only the collector receives.
    """

    cdef CallTable calls
    cdef JobTable job_table
    cdef BoundedStreams streams
    cdef Intake intake
    cdef MapTimes map_times
    cdef readonly Sender sender
    cdef readonly Receiver receiver
    cdef readonly Supervision supervision
    cdef readonly Totals totals
    cdef readonly dict jobs  # the incomplete ones, and the result objects of each `RelayJob`

    def __init__(self, int descriptor, uint32_t workers, uint32_t slots, list result_spools,
                 errors, int retries, dump_refused, bint has_greenlets):
        self.calls = CallTable(descriptor, workers, slots)
        self.job_table = JobTable(self.calls, errors)
        encoder = Encoder(self.calls, errors, dump_refused)
        self.sender = Sender(self.job_table, encoder)
        self.streams = BoundedStreams(self.sender)
        self.intake = Intake(self.job_table, result_spools, retries)
        self.receiver = Receiver(self.intake, self.streams, has_greenlets)
        self.supervision = Supervision(encoder, self.intake)
        self.map_times = MapTimes(self.calls)
        self.totals, self.jobs = self.calls.totals, self.job_table.by_key

    @property
    def submitted(self):
        """The number of jobs so far."""
        return self.job_table.submitted

    @property
    def is_closed(self):
        """Whether further jobs are refused."""
        return self.job_table.is_closed

    def check_process(self):
        """Raise an error in a forked child of the owner."""
        self.job_table.check_process()

    def submit(self, Job job not None):
        """Accept a job. Return False if the queue is closed."""
        self.job_table.check_process()
        with cython.critical_section(self.calls):
            if self.job_table.is_closed:
                return False
            if job.is_complete:
                return True
            self.job_table.add(job, self)
            if not self.sender.add(job):
                return True
        self.sender.send(False)
        return True

    def run_map(self, MapJob job not None, Py_ssize_t bundle_size):
        """Submit a map whose calls may carry that many chunks each, and wait for its outcome.

        Return False if the queue is closed.
        """
        cdef uint64_t start_ns = dsm_os_monotonic_ns(), ran_ns = self.map_times.sum_running_times()
        cdef Py_ssize_t length = len(job._value)
        name = name_function(job.function)
        cdef double item_ns = self.map_times.expect_quick_item(name, job._chunksize)
        if item_ns < INFINITY and not self.intake.retries:
            job.bundle_size = min(bundle_size, <Py_ssize_t>BUNDLE_CHUNKS_MAX)
        if not self.submit(job):
            return False
        if job.bundle_size > 1:
            if not self.receiver.wait(job, (2 * item_ns * length + CUT_DELAY_NS) * 1e-9):
                self.sender.cut_bundles(job)
        if not job.is_complete:
            self.receiver.wait(job, None)
        self.map_times.record(name, length, start_ns, ran_ns)
        return True

    def submit_bounded(self, StreamJob job not None):
        """Accept a stream that has a bound. Return False if the queue is closed."""
        self.job_table.check_process()
        feeder = threading.Thread(target=self.streams.feed, args=(job,), name="dsm-pool-stream",
                                  daemon=True)
        with cython.critical_section(self.calls):
            if self.job_table.is_closed:
                return False
            self.job_table.add(job, self)
            self.streams.add(job)
        try:
            feeder.start()
        except RuntimeError:
            job.is_abandoned = True
            self.streams.feed(job)
            raise
        return True

    def fail_jobs(self, error):
        """Fail all jobs. Results of their running calls are ignored."""
        with cython.critical_section(self.calls):
            self.intake.admit_all()
            for job in self.jobs.copy().values():
                if isinstance(job, Job):
                    (<Job>job).failure = error
            self.calls.fail_all(error)

    def close(self):
        """Refuse further jobs."""
        with cython.critical_section(self.calls):
            self.job_table.is_closed = True
            dsm_call_queue_notify(&self.calls.queue)

    def drain(self):
        """Lift the limits on unread results, because the program waits for all jobs."""
        with cython.critical_section(self.calls):
            self.job_table.is_draining = True
            self.streams.wake_feeders()

    def stop(self):
        """Send and deliver nothing more, and let each worker exit after its current call."""
        with cython.critical_section(self.calls):
            self.job_table.is_closed = True
            self.intake.stop()
            self.calls.stop()
            self.sender.wake_feeder()
            self.streams.wake_feeders()

    def free_messages(self):
        """Free the calls and the blocks of a stopped queue whose workers have exited.

        Results that the program has got stay as they are.
        """
        self.calls.free_messages()
