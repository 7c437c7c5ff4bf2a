# The owner's end of a call queue: it sends the calls of jobs in order, and delivers their outcomes.
#
#   a call is in   when                                        next
#   `cut_chunks`   it was cut from a bundle                    `unencoded`
#   `unencoded`    its job has produced it                     `unposted`, or `arrivals` on an error
#   `unposted`     it has a slot, but the ring may be full     the ring
#   the ring       it is queued or running                     `arrivals`, or `unposted` for a retry
#   `arrivals`     its outcome is in private memory            its job
#   only its slot  it is suspended                             `unposted`, or `arrivals` on an error
#
# If a job returns its errors, its calls are isolated: each item has its own outcome. All but the
# last arrive as pieces. A call is suspended if its remaining items need a new message, as after a
# death. A piece then names it, and the thread that delivers this piece resumes it.
#
# One thread at a time sends, and one receives. A thread of the program takes these roles if they
# are free, which saves two thread switches for each call. Two background threads do the rest. The
# feeder alone runs the program's iterators, and the collector alone runs its callbacks.
# A stream with a bound has its own feeder, because another job's iterator may wait for its results.
#
# Pickling can run a signal handler, which may raise or use the pool. A call therefore stays in its
# place until a step is complete, and a handler that waits gives up its thread's roles. No code of
# the program runs in a critical section.

cdef enum:
    AHEAD_BYTES = 256 << 10  # of unfinished calls, beyond two for each worker
    SECOND_CALL_BYTES = 64 << 20  # of unfinished calls, beyond one for each worker
    SHORT_MESSAGE_BYTES = 32 << 10  # few longer calls are sent ahead
    SIGNAL_CHECK_US = 100_000
    FULL_RING_US = 1000
    GREENLET_POLL_US = 2000

cdef uint64_t CALL_TICKETS = 1ULL << 61  # above all serials
cdef object run_bytecode = None if HAS_GIL else eval("lambda: None", {})


cdef inline int free_dropped_objects() except -1:
    # Without the GIL, an object that another thread has dropped lives until its creator runs
    # bytecode. Finalizers and signal handlers may run here.
    if not HAS_GIL:
        run_bytecode()
    return 0


@cython.final
@cython.internal
cdef class PendingCall:
    cdef Job job
    cdef Py_ssize_t index  # in its job, or -1 for a notice without an outcome
    cdef tuple request     # keeps the arguments alive until the outcome is delivered
    cdef object function
    cdef Py_ssize_t first_item, item_count
    cdef Py_ssize_t further_chunks  # of a bundle, after its first
    cdef object value      # its error, unless a worker has sent the outcome
    cdef object message    # the encoded call unless it is in `span`, later the encoded outcome
    cdef object held       # the shared memory and managed objects to which the call refers
    cdef Span span
    cdef uint64_t serial, size, held_bytes
    cdef uint64_t paced_size  # of its encoded outcome, if the pacer counts that
    cdef uint64_t slowest_ns  # its running time, if no call so far took longer
    cdef uint32_t slot
    cdef int losses
    cdef Py_ssize_t settled     # the items of an isolated call that have arrived as pieces
    cdef PendingCall suspended  # the call that the receiver of this piece must resume
    cdef uint8_t kind           # of the record that has brought its outcome, or 0
    cdef bint success, is_isolated, is_piece, is_suspended
    cdef bint is_uncut          # a bundle whose worker may start further chunks
    cdef bint is_split          # a message of several items has failed, so each gets its own
    cdef bint blames_item       # the error is not one of the whole job

    cdef Py_ssize_t find_next_key(self) noexcept:
        # Returns the index under which the job accepts the next outcome.
        return self.first_item + self.settled if self.job.returns_errors else self.index

    cdef PendingCall create_piece(self):
        cdef PendingCall piece = PendingCall.__new__(PendingCall)
        piece.job, piece.index, piece.is_piece = self.job, -1, True
        return piece

    cdef tuple describe(self):
        return name_function(self.function), self.first_item, self.item_count


cdef bytes stream_of(object message):
    return message if type(message) is bytes else message[0]


cdef inline uint64_t measure_outcome(const dsm_call_outcome *outcome) noexcept:
    if outcome.record.codec == IN_SPOOL:
        return (<const Span *>outcome.payload).total
    return outcome.record.bytes


cdef bint is_bare_data(tuple items) except -1:
    # Whether freeing the items releases nothing but their memory.
    ndarray = getattr(sys.modules.get("numpy"), "ndarray", None)
    for item in items:
        if type(item) is ndarray:
            if item.base is not None or item.dtype.hasobject or getweakrefcount(item):
                return False
        elif type(item) is not bytes and type(item) is not str:
            return False
    return True


@cython.final
cdef class OwnerEnd(QueueEnd):
    """Sends calls and receives their outcomes.

    Args:
        descriptor: An empty memory file.
        workers: The number of workers.
        slots: The most calls that are sent and unfinished.
        result_spools: One spool for each worker.
        errors: Converts failures to the exceptions that the caller gets (mp/errors.py).
        retries: How often a call is repeated after it has lost its worker.
    """

    cdef readonly dict jobs  # the incomplete ones, and the result objects of each `RelayJob`
    cdef readonly uint64_t submitted, chunks, retried, bytes_sent, bytes_received, slowest_ns
    cdef readonly tuple slowest  # as `find_call` describes it
    cdef readonly bint is_closed
    cdef public bint has_greenlets  # the threads are greenlets, so only the collector receives
    cdef public object dump_refused  # replaces `dump_call` if pickle finds no name for an object
    cdef object errors
    cdef list result_spools, calls, free_slots, bounded_streams
    cdef list cut_chunks  # the next one is last
    cdef object backlog, unposted, arrivals
    cdef dict item_times  # by function: the total and running nanoseconds per item of its last map
    cdef PendingCall unencoded
    cdef Pacer pacer
    cdef uint64_t awaited_place   # of the job for which a thread has last started to wait, or 0
    cdef object feeder_lock
    cdef unsigned long sender, receiver  # the threads that have these roles, or 0
    cdef unsigned long feeder, collector
    cdef uint64_t posted, pending_bytes, single_calls
    cdef uint64_t spooled_ns  # when a spool's message was last freed, or 0 after the next trim
    cdef Py_ssize_t dependents  # the jobs and threads that rely on the collector
    cdef int retries, pid
    cdef bint feeder_sleeps, is_stopped
    cdef bint is_pacing    # the next outcome is not yet due
    cdef bint is_draining  # a thread waits for the end, so streams have no bounds

    def __init__(self, int descriptor, uint32_t workers, uint32_t slots, list result_spools,
                 errors, int retries):
        self.attach(descriptor, workers, slots)
        dsm_call_queue_init(&self.queue)
        self.result_spools, self.errors = result_spools, errors
        for spool in result_spools:
            (<Spool?>spool).blocks = self.blocks
        self.retries, self.pid = retries, getpid()
        self.jobs, self.calls, self.free_slots = {}, [None] * slots, list(range(slots))
        self.backlog, self.unposted, self.arrivals = deque(), deque(), deque()
        self.cut_chunks, self.item_times = [], {}
        self.bounded_streams, self.pacer = [], Pacer.__new__(Pacer)
        self.feeder_lock = threading.Lock()
        self.feeder_lock.acquire()

    cpdef int check_process(self) except -1:
        """Raise an error in a forked child of the owner."""
        if not self.is_original[0]:
            raise self.errors.for_fork(self.pid)
        return 0

    # ---- sending ---------------------------------------------------------------------------------

    def submit(self, Job job not None):
        """Accept a job. Return False if the queue is closed."""
        self.check_process()
        with cython.critical_section(self):
            if self.is_closed:
                return False
            if job.is_complete:
                return True
            self.register(job)
            self.backlog.append(job)
            if job.has_callbacks:
                self.add_dependents(1)
            if len(self.backlog) > 1:  # the thread that sends the earlier jobs continues with it
                return True
            if type(job) is FutureJob and len(self.jobs) > self.queue.workers:
                if self.can_send():  # no worker is idle, and the caller may yet cancel the future
                    self.wake_feeder()
                return True
        self.send(False)
        return True

    def run_map(self, MapJob job not None, Py_ssize_t bundle_size):
        """Submit a map whose calls may carry that many chunks each, and wait for its outcome.

        Return False if the queue is closed.
        """
        return run_with_bundles(self, job, bundle_size)

    cdef int register(self, Job job) except -1:
        self.submitted += 1
        job.place = self.submitted
        job.number = self.single_calls
        self.single_calls += job.next_item < 0
        job.owner, job._job = self, next(job_counter)
        self.jobs[job._job] = job
        return 0

    @cython.critical_section
    def count_waiting_jobs(self):
        """Return the number of jobs that have sent no call yet."""
        return len(self.backlog) - bool(self.backlog and (<Job>self.backlog[0]).sent)

    cdef bint can_send(self) except -1:
        if self.unencoded is None and not self.backlog and not self.cut_chunks:
            return False
        if self.is_stopped or self.unposted or not self.is_original[0]:
            return False
        # Bounded streams leave the last slot to the sender, which leaves the one before to them.
        return len(self.free_slots) > (2 if self.bounded_streams else 0) and self.needs_calls()

    cdef bint needs_calls(self) except -1:
        cdef uint32_t pending = self.queue.slots - len(self.free_slots)
        if pending <= 2 * self.queue.workers:
            return pending <= self.queue.workers or self.pending_bytes < SECOND_CALL_BYTES
        return self.pending_bytes < AHEAD_BYTES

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
        with cython.critical_section(self):
            if self.sender or not self.can_send():
                return 0
            self.sender = thread
        try:
            while True:
                if is_feeder:
                    free_dropped_objects()
                with cython.critical_section(self):
                    if self.sender != thread or not self.can_send():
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

    @cython.critical_section
    cdef int stop_sending(self, unsigned long thread) except -1:
        if self.sender == thread:
            self.sender = 0
            if self.can_send():
                self.wake_feeder()
        return 0

    cdef int produce(self, Job job) except -1:
        cdef PendingCall call = PendingCall.__new__(PendingCall)
        cdef bint is_last = job.only_call is not None
        call.request = job.next_call()
        with cython.critical_section(self):
            if job.is_exhausted or self.is_stopped:
                return 0
            if self.number_call(job, call, is_last):
                self.unencoded = call
            if job.is_exhausted:
                del self.backlog[0]
        return 0

    cdef bint number_call(self, Job job, PendingCall call, bint is_last) except -1:
        # Adds the call to its job. Returns False if it only marks the end of the input.
        call.job, call.index = job, -1
        job.is_exhausted = is_last or call.request is None or job.failure is not None
        if call.request is None:
            if job.accepted == job.sent:
                self.fail(call, None)
            return False
        cdef int mode = call.request[0]
        call.index, call.function, call.first_item = job.sent, call.request[1], job.next_item
        call.item_count = 1 if mode == MODE_CALL or mode == MODE_FAIL else len(call.request[2])
        call.is_isolated = job.returns_errors and mode != MODE_FAIL
        if mode != MODE_CALL and call.request[3] is not None:
            call.is_uncut, call.further_chunks = True, (call.item_count - 1) // job._chunksize
        job.sent += 1 + call.further_chunks
        job.next_item += call.item_count
        if call.is_uncut and job.bundle_size == 1:  # the other bundles were cut meanwhile
            cut_bundle(self, call)
        return True

    cdef tuple dump(self, PendingCall call):
        # Returns the results of `convert`.
        cdef tuple request = call.request
        if call.is_split:
            request = request[0], request[1], request[2][:1], None
        cdef bint is_parcel = isinstance(request[1], BaseParcel)
        cdef tuple converted = convert(request[1].dump if is_parcel else dump_call, request)
        if converted[1] is None:
            return converted
        encoded, error, interruption = converted
        if not is_parcel and self.dump_refused is not None:
            if isinstance(error, (PicklingError, AttributeError)):
                encoded, error, interruption = convert(self.dump_refused, request)
        return encoded, None if error is None else self.errors.for_unsent_call(error), interruption

    cdef int encode(self, PendingCall call) except -1:
        request = call.request  # this reference delays finalizers until the step is complete
        message, error, interruption = self.dump(call)
        with cython.critical_section(self):
            if self.unencoded is call and not self.is_stopped:
                self.unencoded = None
                self.enqueue(call, message, error)
        if interruption is not None:
            raise interruption
        return 0

    cdef int enqueue(self, PendingCall call, tuple encoded, object error) except -1:
        # The caller is in the critical section, has a free slot, and refers to the request.
        call.slot = self.free_slots.pop()
        self.calls[call.slot] = call
        return self.launch(call, encoded, error)

    cdef int launch(self, PendingCall call, tuple encoded, object error) except -1:
        # Posts a new message for a call that has a slot. The caller is in the critical section.
        if call.job.failure is not None:
            self.vacate(call)
            return self.fail(call, call.job.failure)
        if error is not None:
            if self.split(call):
                return 0
            call = self.settle(call, False)
            call.blames_item = True
            return self.fail(call, error)
        self.free_span(call)
        call.message, call.held, call.held_bytes = encoded
        stream = stream_of(call.message)
        if len(stream) < SHORT_MESSAGE_BYTES and "multiprocessing.resource_sharer" in modules:
            if names_descriptor(stream):  # so few are sent ahead that descriptors do not run out
                call.held_bytes += AHEAD_BYTES
        self.unposted.append(call)
        self.post()
        if call.span.total > AHEAD_BYTES and type(call.function) is FunctionType:
            if isinstance(call.job, StreamJob) and not (call.is_isolated and call.item_count > 1):
                if is_bare_data(call.request[2]):
                    call.request = None  # a stream's large input would be in memory twice
        return 0

    cdef int post(self) except -1:
        # Moves calls into the ring, each as a new attempt. The caller is in the critical section.
        cdef PendingCall call
        cdef dsm_record_shm record
        cdef const void *payload
        cdef uint64_t size
        while self.unposted and not self.is_stopped:
            call = self.unposted.popleft()
            try:
                payload = pack(dsm_call_queue_calls(&self.queue), self.call_spool, call.message,
                               &call.span, CALL_TICKETS + self.posted, &record)
            except (OSError, MemoryError) as error:
                self.vacate(call)
                self.fail(call, error)
                continue
            self.pending_bytes -= call.size
            size = call.span.total or record.bytes
            call.size = size + call.held_bytes
            self.pending_bytes += call.size
            self.posted += 1
            record.serial = call.serial = self.posted * self.queue.slots + call.slot
            if call.is_isolated:
                record.kind = DSM_CALL_ISOLATED_REQUEST
            if call.is_uncut:
                dsm_store_release_u64(&self.cursors[call.slot], encode_cursor(call.serial, 1))
            is_posted = dsm_call_queue_post(&self.queue, &record, payload)
            if not is_posted:
                self.unposted.appendleft(call)
            if call.span.size:
                call.message = None
            if not is_posted:
                break
            self.bytes_sent += size
        return 0

    cdef void free_span(self, PendingCall call) noexcept:
        if call.span.size:
            self.spooled_ns = dsm_os_recent_ns()
            self.call_spool.discard_if_huge(&call.span)
            self.call_spool.free(call.span.offset)
            dsm_blocks_drop(&self.blocks.account.table, call.span.ticket)
            call.span.size = call.span.total = 0

    cdef int vacate(self, PendingCall call) except -1:
        self.free_span(call)
        self.pending_bytes -= call.size
        self.calls[call.slot] = call.message = None
        self.free_slots.append(call.slot)
        return 0

    cdef int fail(self, PendingCall call, object error) except -1:
        call.success, call.value = False, error
        self.arrivals.append(call)
        dsm_call_queue_notify(&self.queue)
        return 0

    def feed(self):
        """Send the calls that other threads have left, until the queue stops."""
        self.feeder = PyThread_get_thread_ident()
        while True:
            self.send(True)
            with cython.critical_section(self):
                if self.is_stopped:
                    return
                must_sleep = self.sender or not self.can_send()
                if must_sleep:
                    self.feeder_sleeps = True
            if must_sleep:
                self.feeder_lock.acquire()

    # ---- streams with a bound --------------------------------------------------------------------

    def submit_bounded(self, StreamJob job not None):
        """Accept a stream that has a bound. Return False if the queue is closed."""
        self.check_process()
        feeder = threading.Thread(target=self._feed_bounded, args=(job,), name="dsm-pool-stream",
                                  daemon=True)
        with cython.critical_section(self):
            if self.is_closed:
                return False
            self.register(job)
            self.bounded_streams.append(job)
        try:
            feeder.start()
        except RuntimeError:
            job.is_abandoned = True
            self._feed_bounded(job)
            raise
        return True

    cdef bint can_feed(self, StreamJob job) except -1:
        if self.is_stopped or job.is_abandoned:
            return True
        if job.count_unread_chunks() >= job.bound and not self.is_draining:
            return False
        return len(self.free_slots) > 1 and (job.sent == job.accepted or self.needs_calls())

    cdef int wake_bounded_streams(self) except -1:
        for job in self.bounded_streams:
            (<StreamJob>job).wake_feeder()
        return 0

    def _feed_bounded(self, StreamJob job):
        lock = threading.Lock()
        lock.acquire()
        while not job.is_exhausted and not self.is_stopped and self.is_original[0]:
            free_dropped_objects()
            with cython.critical_section(self):
                must_wait = not self.can_feed(job)
                job.feeder_lock = lock if must_wait else None
            if must_wait:
                lock.acquire()
            elif not self.is_stopped:
                self.send_bounded(job)
        with cython.critical_section(self):
            self.bounded_streams = [other for other in self.bounded_streams if other is not job]

    cdef int send_bounded(self, StreamJob job) except -1:
        cdef PendingCall call = PendingCall.__new__(PendingCall)
        call.request = request = job.next_call()
        with cython.critical_section(self):
            if self.is_stopped or not self.number_call(job, call, False):
                return 0
        message, error, _ = self.dump(call)
        while not self.is_stopped:
            with cython.critical_section(self):
                if len(self.free_slots) > 1 and not self.unposted:
                    return self.enqueue(call, message, error)
            time.sleep(FULL_RING_US * 1e-6)
        return 0

    # ---- calls that need another message ---------------------------------------------------------

    cdef int suspend(self, PendingCall call, PendingCall piece) except -1:
        call.serial, call.is_suspended, piece.suspended = 0, True, call
        return 0

    cdef int resume_later(self, PendingCall call) except -1:
        piece = call.create_piece()
        self.suspend(call, piece)
        return self.fail(piece, None)

    cdef bint split(self, PendingCall call) except -1:
        # Returns whether the items of a failed message will be sent one by one.
        if not call.is_isolated or call.is_split or call.item_count == 1:
            return False
        call.is_split = True
        self.resume_later(call)
        return True

    cdef PendingCall settle(self, PendingCall call, bint is_early):
        # Returns the arrival for the call's next outcome: a piece, or the finished call itself.
        if not call.is_isolated or call.settled + 1 == call.item_count:
            self.vacate(call)
            return call
        piece = call.create_piece()
        piece.index, piece.function, piece.is_isolated = call.index, call.function, True
        piece.first_item, piece.item_count = call.first_item + call.settled, 1
        call.settled, call.losses = call.settled + 1, 0
        if not is_early:
            self.suspend(call, piece)
        return piece

    cdef object resume(self, PendingCall call):
        # Sends the remaining items. Returns the exception of a signal handler, or None.
        request = call.request  # this reference delays finalizers until the step is complete
        with cython.critical_section(self):
            if not call.is_suspended or self.calls[call.slot] is not call:
                return None
            if call.settled:
                call.request = request[0], request[1], request[2][call.settled:], None
                call.first_item += call.settled
                call.item_count, call.settled = call.item_count - call.settled, 0
        held = call.held
        message, error, interruption = self.dump(call)
        with cython.critical_section(self):
            if call.is_suspended and self.calls[call.slot] is call and not self.is_stopped:
                call.is_suspended = False
                self.launch(call, message, error)
        del held
        return interruption

    # ---- receiving -------------------------------------------------------------------------------

    cdef void add_dependents(self, int change) noexcept:
        self.dependents += change
        dsm_call_queue_set_urgent(&self.queue, self.dependents > 0)

    @cython.critical_section
    cdef PendingCall next_arrival(self):
        # Returns the first call of `arrivals`, which it refills from the workers' rings.
        cdef dsm_call_outcome outcome
        cdef PendingCall call
        self.is_pacing = False
        while not self.is_stopped:
            if self.arrivals:
                return self.arrivals[0]
            if not is_found(dsm_call_queue_peek(&self.queue, &outcome)):
                break
            call = self.calls[outcome.record.serial % self.queue.slots]
            if call is not None and call.serial == outcome.record.serial:
                if not self.is_due(call, &outcome):
                    self.is_pacing = not self.overtake(call.job, measure_outcome(&outcome))
                    return None if self.is_pacing else self.arrivals[0]
                self.admit(call, &outcome)
            self.consume(&outcome)
        return None

    cdef void consume(self, const dsm_call_outcome *outcome) noexcept:
        # An early outcome shares its ticket with the next ones, and the last one follows it.
        cdef uint8_t kind = outcome.record.kind
        if kind != DSM_CALL_EARLY_RESULT and kind != DSM_CALL_EARLY_ERROR:
            dsm_blocks_drop(&self.blocks.account.table, outcome.record.serial)
        dsm_call_queue_consume(&self.queue, outcome)

    cdef bint is_due(self, PendingCall call, const dsm_call_outcome *outcome) except -1:
        cdef Job job = call.job
        cdef uint64_t size = measure_outcome(outcome)
        if not job.counts_result(size) or job.is_awaited(call.find_next_key()):
            return True
        return self.pacer.is_due(job, size, self.is_draining or job.place < self.awaited_place)

    cdef bint overtake(self, Job delayed, uint64_t delayed_size) except -1:
        # Admits one outcome that is awaited, or much smaller or older than the delayed one. Its
        # record stays in the ring, and no longer matches a call. A single worker retains its order.
        cdef dsm_call_outcome outcome
        cdef dsm_record_shm *record = &outcome.record
        cdef PendingCall call
        cdef uint32_t worker
        cdef uint64_t position
        for worker in range(self.queue.workers if self.queue.workers > 1 else 0):
            ring = dsm_call_queue_outcomes(&self.queue, worker)
            outcome.worker, position = worker, dsm_mailbox_ring_head(ring)
            while is_found(dsm_mailbox_ring_next(ring, &position, record, &outcome.payload)):
                call = self.calls[record.serial % self.queue.slots]
                if call is None or call.serial != record.serial:
                    continue
                if record.kind != DSM_CALL_RESULT and record.kind != DSM_CALL_ERROR:
                    break
                if call.is_isolated and call.item_count > 1:  # its outcomes must stay in order
                    break
                if (call.job.is_awaited(call.find_next_key())
                        or measure_outcome(&outcome) * SMALL_FACTOR <= delayed_size
                        or call.job.place + 2 * self.queue.workers < delayed.place):
                    self.admit(call, &outcome)
                    return True
        return False

    cdef int pause(self, uint32_t wait_us) except -1:
        cdef uint64_t woken_ns, start_ns = dsm_os_monotonic_ns()
        if self.has_greenlets:
            time.sleep(GREENLET_POLL_US * 1e-6)
            woken_ns = dsm_os_monotonic_ns()
        else:
            with nogil:
                dsm_os_pause(min(wait_us, <uint32_t>PAUSE_US))
                woken_ns = dsm_os_monotonic_ns()
        with cython.critical_section(self):
            if self.is_pacing:
                self.pacer.earn(start_ns, woken_ns)
        return 0

    cdef int admit(self, PendingCall call, const dsm_call_outcome *outcome) except -1:
        cdef uint8_t kind = outcome.record.kind
        cdef Spool spool = self.result_spools[outcome.worker]
        cdef Gauge *gauge = &self.gauges[outcome.worker]
        cdef uint64_t size = measure_outcome(outcome)
        cdef bint is_early = kind == DSM_CALL_EARLY_RESULT or kind == DSM_CALL_EARLY_ERROR
        if kind == DSM_CALL_UNSTARTED or (kind == DSM_CALL_LOST and call.losses < self.retries):
            call.losses += kind == DSM_CALL_LOST
            self.retried += kind == DSM_CALL_LOST
            if call.settled:
                return self.resume_later(call)
            self.unposted.append(call)
            return self.post()
        if kind == DSM_CALL_DECLINED:
            (<BaseParcel?>call.function).is_declined = True
            return self.resume_later(call)
        if kind == DSM_CALL_UNREADABLE and self.split(call):
            return 0
        self.bytes_received += 0 if kind == DSM_CALL_LOST else size
        if gauge.slowest_serial == call.serial and gauge.slowest_ns >= self.slowest_ns:
            call.slowest_ns = gauge.slowest_ns
        call = self.settle(call, is_early)
        self.chunks += 0 if call.is_piece else 1 + call.further_chunks
        call.paced_size = size if call.job.counts_result(size) else 0
        call.kind, call.blames_item = kind, True
        call.success = kind == DSM_CALL_RESULT or kind == DSM_CALL_EARLY_RESULT
        try:
            call.message = unpack(spool, &outcome.record, outcome.payload, True)
        except (OSError, MemoryError) as error:
            call.success, call.value = False, error
        if outcome.record.codec == IN_SPOOL:
            self.spooled_ns = dsm_os_recent_ns()
            spool.discard_if_huge(<const Span *>outcome.payload)
        self.arrivals.append(call)
        return 0

    cdef int admit_all(self) except -1:
        # Takes the published outcomes at once. The caller is in the critical section.
        cdef dsm_call_outcome outcome
        cdef PendingCall call
        cdef uint32_t worker
        cdef uint64_t count = 0  # bounded, because the workers continue to reply
        cdef uint64_t position
        for worker in range(self.queue.workers):
            ring = dsm_call_queue_outcomes(&self.queue, worker)
            position = dsm_mailbox_ring_head(ring)
            while is_found(dsm_mailbox_ring_next(ring, &position, &outcome.record,
                                                 &outcome.payload)):
                count += 1
        while count and not self.is_stopped:
            if not is_found(dsm_call_queue_peek(&self.queue, &outcome)):
                break
            call = self.calls[outcome.record.serial % self.queue.slots]
            if call is not None and call.serial == outcome.record.serial:
                self.admit(call, &outcome)
            self.consume(&outcome)
            count -= 1
        dsm_call_queue_notify(&self.queue)
        return 0

    cdef int receive(self, unsigned long thread, Job awaited) except -1:
        # Delivers outcomes and returns their number. `awaited` is None for the collector.
        cdef PendingCall call
        cdef uint32_t count = 0
        cdef uint64_t start = dsm_os_recent_ns()
        while self.receiver == thread and count < self.queue.slots:
            call = self.next_arrival()
            if call is None or (awaited is not None and call.job.has_callbacks):
                break
            self.send(False)  # first, so that no worker idles while this thread decodes
            self.deliver(call, thread)
            count, call = count + 1, None  # a result that the program has dropped is freed now
            if dsm_os_recent_ns() != start:  # a timeout may have passed, or a loop needs the GIL
                break
        return count

    cdef int deliver(self, PendingCall call, unsigned long thread) except -1:
        cdef Job job = call.job
        cdef bint success, is_last
        cdef bint has_outcome = call.index >= 0
        interruption = None if call.suspended is None else self.resume(call.suspended)
        if call.slowest_ns and call.function is not None:
            self.slowest, self.slowest_ns = call.describe(), call.slowest_ns
        success, value, later_interruption = self.read_outcome(call)
        if self.receiver == thread:
            with cython.critical_section(self):
                if self.is_stopped:
                    return 0
                del self.arrivals[0]
                if call.paced_size and (job.is_iterated or not job.sleepers):
                    job.claim = self.pacer.add(job.claim, call.paced_size)
            if has_outcome:
                self.hand_over(call, success, value)
            with cython.critical_section(self):
                if has_outcome and not call.is_piece:
                    job.accepted += 1 + call.further_chunks
                if has_outcome and call.function is not None and job.failure is None:
                    job.finished += call.item_count - call.settled
                is_last = job.is_exhausted and job.accepted == job.sent
                self.wake_waiters(job)
                self.wake_bounded_streams()
            if is_last:
                self.complete(job)
            elif call.kind == DSM_CALL_LOST and isinstance(job, MapJob) and not job.returns_errors:
                self.cancel(job, value)
                self.publish(job)
        if interruption is not None:
            raise interruption
        if later_interruption is not None:
            raise later_interruption
        return 0

    cdef tuple read_outcome(self, PendingCall call):
        # Returns the success, the value, and the exception of a signal handler.
        cdef Py_ssize_t offset = 0 if call.item_count == 1 or call.is_isolated else -1
        value, error, interruption = call.value, None, None
        if call.message is not None:
            value, error, interruption = convert(decode, call.message)
        if error is not None:
            value = self.errors.for_unreadable_message(error)
        elif call.success:
            return True, value, interruption
        elif call.message is not None and call.kind == DSM_CALL_LOST:  # its text names the item
            return call.blames_item and call.is_isolated, value, interruption
        elif call.message is not None:
            if (<tuple>value)[0] >= 0 and not call.is_isolated:
                offset = (<tuple>value)[0]
            value = (<tuple>value)[1]
        if call.blames_item and call.function is not None and call.first_item >= 0:
            first = call.first_item + call.settled + max(offset, 0)
            self.errors.note_items(value, first, 1 if offset >= 0 else call.item_count)
        elif call.function is None and call.job.is_lazy and isinstance(call.job, StreamJob):
            self.errors.note_input(value)
        return call.blames_item and call.is_isolated, value, interruption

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

    cpdef int cancel(self, Job job, object error) except -1:
        """Fail the calls of a job that have not started."""
        cdef PendingCall call
        with cython.critical_section(self):
            job.failure = error
            for call in self.calls:
                if call is not None and call.job is job and call.serial and (
                        dsm_call_queue_revoke(&self.queue, call.serial)):
                    self.vacate(call)
                    self.fail(call, error)
        return self.send(False)

    cdef int publish(self, Job job) except -1:
        # Gives the program the job's outcome. After a death, some of its calls may still run.
        if job.is_complete:
            return 0
        try:
            job.complete()
        except BaseException as error:
            self.errors.report_callback(error)
        with cython.critical_section(self):
            job.is_complete = True
            self.wake_waiters(job)
        return 0

    cdef int complete(self, Job job) except -1:
        try:
            if not job.is_complete:
                job.complete()
        except BaseException as error:
            self.errors.report_callback(error)
        with cython.critical_section(self):
            job.is_complete = True
            self.jobs.pop(job._job, None)
            if job.has_callbacks:
                self.add_dependents(-1)
            self.wake_waiters(job)
            if not self.jobs:
                if self.pacer.added:
                    self.pacer = Pacer.__new__(Pacer)
                if self.is_closed:
                    dsm_call_queue_notify(&self.queue)
        job._pool = None
        return 0

    cdef int wake_waiters(self, Job job) except -1:
        if job.waiters and job.needs_reader():
            while job.waiters:
                job.waiters.pop().release()
                self.add_dependents(-1)
        return 0

    @cython.critical_section
    cdef bint start_receiving(self, unsigned long thread, bint is_collector) noexcept:
        if self.receiver or self.is_stopped or (self.dependents and not is_collector):
            return False
        self.receiver = thread
        if not is_collector:
            dsm_call_queue_lead(&self.queue)
        return True

    @cython.critical_section
    cdef int stop_receiving(self, unsigned long thread) except -1:
        if self.receiver == thread:
            self.receiver = 0
            dsm_call_queue_leave(&self.queue)
            if self.arrivals:
                dsm_call_queue_notify(&self.queue)
        return 0

    cpdef release_roles(self):
        """Let other threads continue a step that a signal handler of this thread interrupted."""
        self.stop_sending(PyThread_get_thread_ident())
        self.stop_receiving(PyThread_get_thread_ident())

    cdef bint wait(self, Job job, object timeout) except -1:
        # Returns whether the job has an outcome, or progress to report.
        with cython.critical_section(self):
            job.sleepers += 1
            if job.pace != PACE_NONE:  # a bounded stream does not follow all earlier jobs
                self.awaited_place = job.place
        try:
            return self.receive_until_outcome(job, timeout)
        finally:
            with cython.critical_section(self):
                job.sleepers -= 1
                if self.awaited_place == job.place:
                    self.awaited_place = 0

    cdef bint receive_until_outcome(self, Job job, object timeout) except -1:
        cdef unsigned long thread = PyThread_get_thread_ident()
        cdef double remaining = INFINITY if timeout is None else timeout
        cdef double deadline = dsm_os_monotonic_ns() * 1e-9 + remaining
        cdef uint32_t notices, wait_us
        self.check_process()
        if thread != self.feeder and thread != self.collector:
            self.release_roles()
        while not job.needs_reader():
            notices = dsm_call_queue_notices(&self.queue)
            if not self.has_greenlets and self.start_receiving(thread, False):
                try:
                    if not self.receive(thread, job) and remaining > 0 and not job.needs_reader():
                        wait_us = <uint32_t>min(remaining * 1e6 + 1, <double>SIGNAL_CHECK_US)
                        if self.is_pacing:
                            self.pause(wait_us)
                        else:
                            with nogil:
                                dsm_call_queue_wait_leading(&self.queue, notices, wait_us)
                        self.receive(thread, job)
                finally:
                    self.stop_receiving(thread)
                PyErr_CheckSignals()
                free_dropped_objects()
            elif remaining > 0:
                self.follow(job, remaining)
            remaining = deadline - dsm_os_monotonic_ns() * 1e-9
            if not remaining > 0:
                return job.needs_reader()
        return True

    cdef int follow(self, Job job, double seconds) except -1:
        # Sleeps until another thread has delivered an outcome.
        lock, empty = threading.Lock(), []
        lock.acquire()
        with cython.critical_section(self):
            if job.needs_reader():
                return 0
            job.waiters = job.waiters or empty
            job.waiters.append(lock)
            self.add_dependents(1)
        try:
            lock.acquire(True, min(seconds, 3600))
        finally:
            with cython.critical_section(self):
                self.remove_waiter(job, lock)
        return 0

    cdef int remove_waiter(self, Job job, object lock) except -1:
        if lock in job.waiters:
            job.waiters.remove(lock)
            self.add_dependents(-1)
        return 0

    def collect(self):
        """Deliver the outcomes that other threads leave, until the last job of a closed queue."""
        cdef unsigned long thread = PyThread_get_thread_ident()
        cdef uint64_t posted
        cdef uint32_t notices, wait_us
        cdef bint is_woken, is_idle
        self.collector = thread
        while self.is_original[0]:  # a greenlet also continues in a forked child
            free_dropped_objects()
            notices = dsm_call_queue_notices(&self.queue)
            if self.start_receiving(thread, True):
                try:
                    self.receive(thread, None)
                finally:
                    self.stop_receiving(thread)
            with cython.critical_section(self):
                if self.is_stopped or (self.is_closed and not self.jobs):
                    return
                self.post()
                posted, wait_us = self.posted, FULL_RING_US if self.unposted else IDLE_US
            if self.has_greenlets:
                self.pause(wait_us)
                is_woken = len(self.jobs) > 0 or not self.is_original[0]
            elif self.is_pacing:
                is_woken = True
                self.pause(wait_us)
            else:
                with nogil:
                    is_woken = dsm_call_queue_wait_collecting(&self.queue, notices, wait_us)
            with cython.critical_section(self):
                is_idle = not is_woken and posted == self.posted
                if self.spooled_ns and (dsm_os_recent_ns() - self.spooled_ns) // 1000 > IDLE_US:
                    is_idle, self.spooled_ns = True, 0  # small calls do not need that memory
                if is_idle:
                    self.call_spool.trim()
                if dsm_blocks_trim_due(&self.blocks.account.table) and not self.is_stopped:
                    dsm_blocks_trim(&self.blocks.account.table, False)
            if is_idle:
                self.trim_heap(self.bytes_sent + self.bytes_received)

    # ---- supervision -----------------------------------------------------------------------------

    def is_ready(self, uint32_t worker):
        """Return whether the worker's process has finished its initializer."""
        return dsm_call_queue_is_ready(&self.queue, worker)

    def is_busy(self, uint32_t worker):
        """Return whether the worker's process may have a call."""
        return dsm_call_queue_is_busy(&self.queue, worker)

    @cython.critical_section
    cdef PendingCall call_of(self, uint32_t worker):
        cdef uint64_t serial = dsm_call_queue_taken(&self.queue, worker)
        cdef PendingCall call = self.calls[serial % self.queue.slots]
        return call if serial and call is not None and call.serial == serial else None

    @cython.critical_section
    def catch_up(self, uint32_t worker):
        """Take the early outcomes of a dead worker. Return whether its call is isolated."""
        cdef PendingCall call = self.call_of(worker)
        if call is None or not call.is_isolated:
            return False
        self.admit_all()
        return True

    def find_call(self, uint32_t worker):
        """Return the function's name, first item and item count of the worker's call, or None."""
        cdef PendingCall call = self.call_of(worker)
        return None if call is None else call.describe()

    def find_single_call(self, uint32_t worker):
        """Return the number, name, function, args and kwargs of a worker's single call, or None."""
        cdef PendingCall call = self.call_of(worker)
        if call is None or call.first_item >= 0:
            return None
        function = call.function
        if isinstance(function, BaseParcel):
            function = (<BaseParcel>function).function
        return (call.job.number, name_function(function), function, *call.request[2:])

    def forbid_retry(self, uint32_t worker):
        """Make the attempt of a dead worker the last one of its call."""
        cdef PendingCall call = self.call_of(worker)
        if call is not None:
            call.losses = self.retries

    def prepare_retry(self, uint32_t worker):
        """Return whether the call of a dead worker will run again. Raise what pickling raises.

        A retry sends the same message, unless that can be loaded only once.
        """
        cdef PendingCall call = self.call_of(worker)
        with cython.critical_section(self):
            if call is None or self.calls[call.slot] is not call or call.losses >= self.retries:
                return False
            if call.request is None or self.is_stopped or not (
                    "multiprocessing.resource_sharer" in modules or "torch" in modules):
                return True
            message = self.call_spool.read(&call.span, False) if call.span.size else call.message
        if not call.settled and is_single_use(stream_of(message)):
            encoded, error, _ = self.dump(call)
            if error is not None:
                raise error
            message, held = encoded[0], (encoded[1], call.held)
            with cython.critical_section(self):
                if self.calls[call.slot] is call:
                    self.free_span(call)
                    call.message, call.held = message, held
        return True

    def expire(self, uint32_t worker, double timeout):
        """Return the seconds until the worker's call can expire. At 0, kill the worker."""
        cdef uint64_t timeout_ns = <uint64_t>(min(timeout, 1e9) * 1e9) + 1
        return dsm_call_queue_expire(&self.queue, worker, timeout_ns) / 1e9

    def recover(self, uint32_t worker, bytes error not None):
        """Report the call of a dead worker as lost, with that encoded error."""
        cdef const char *payload = error
        while not self.is_stopped and not dsm_call_queue_recover(&self.queue, worker, payload,
                                                                 len(error)):
            time.sleep(FULL_RING_US * 1e-6)

    @cython.critical_section
    def fail_jobs(self, error):
        """Fail all jobs. Results of their running calls are ignored."""
        cdef PendingCall call
        self.admit_all()
        for job in self.jobs.copy().values():
            if isinstance(job, Job):
                (<Job>job).failure = error
        self.unposted = deque()
        for call in self.calls:
            if call is not None:
                dsm_call_queue_revoke(&self.queue, call.serial)
                self.vacate(call)
                self.fail(call, error)

    @cython.critical_section
    def close(self):
        """Refuse further jobs."""
        self.is_closed = True
        dsm_call_queue_notify(&self.queue)

    @cython.critical_section
    def drain(self):
        """Lift the limits on unread results, because the program waits for all jobs."""
        self.is_draining = True
        self.wake_bounded_streams()

    @cython.critical_section
    def stop(self):
        """Send and deliver nothing more, and let each worker exit after its current call."""
        self.is_closed = self.is_stopped = True
        self.call_spool.descriptor = -1
        for spool in self.result_spools:
            (<Spool>spool).descriptor = -1
        self.wake_feeder()
        self.wake_bounded_streams()
        dsm_call_queue_stop(&self.queue)

    @cython.critical_section
    def free_messages(self):
        """Free the calls and the blocks of a stopped queue whose workers have exited.

        Results that the program has got stay as they are.
        """
        if self.blocks.is_used():
            dsm_blocks_end(&self.blocks.account.table, self.size)
        else:
            dsm_os_memory_file_truncate(self.blocks.account.table.file, self.size)
        self.blocks.close()
