# A worker's end of a call queue: it takes calls, runs them and returns their outcomes.

cdef enum:
    OWNER_CHECK_US = 250_000
    BORROW_US = 1000  # without a call, after which a worker releases the proxies of its last one
    CPU_TIME_US = 10_000  # between two records of the CPU time
    UNREAD_BYTES = 4 << 20  # of a worker's results, beyond which it waits if there are several
    SHARING_BYTES = 16 << 10  # of its unread results that name descriptors, beyond which it waits


@cython.final
cdef class WorkerEnd(QueueEnd):
    """Serves calls in one thread.

    Args:
        descriptor: The file of the owner's end, which also got `workers` and `slots`.
        worker: The index of this worker.
        result_spool: Its spool.
        errors: Converts failures to the exceptions that the caller gets (mp/_errors.py).
        wrap: Wraps the function of each call, or is None.
        borrows: Whether a call may use its large arguments in place. It then cannot run again.
    """

    cdef Spool result_spool
    cdef object errors, wrap, after_import
    cdef object receipt  # of the definitions that the current call has brought by value, or None
    cdef object unread  # for each span of the spool: the end of its record, and its offset
    cdef object sharing  # for each unread result with descriptors: the end of its record, its size
    cdef object sharer   # the object of `multiprocessing` that holds those descriptors, or None
    cdef dsm_mailbox_ring_shm *ring
    cdef Gauge *gauge
    cdef object stacks
    cdef uint64_t serial, checked_ns, moved_bytes, sharing_bytes
    cdef uint32_t worker
    cdef bint borrows
    cdef bint is_near_limit  # whether the last result must be read before the next call starts

    def __init__(self, int descriptor, uint32_t workers, uint32_t slots, uint32_t worker,
                 Spool result_spool not None, errors, wrap, bint borrows):
        cdef dsm_record_shm record
        cdef const uint8_t *payload
        self.attach(descriptor, workers, slots)
        self.worker, self.result_spool, self.errors, self.wrap = worker, result_spool, errors, wrap
        self.ring, self.unread = dsm_call_queue_outcomes(&self.queue, worker), deque()
        self.gauge, self.sharing = &self.gauges[worker], deque()
        self.borrows, result_spool.blocks = borrows, self.blocks
        self.stacks = open_stack_report(self.gauge)
        result_spool.backed_end = result_spool.start + SPOOL_BYTES  # by an earlier process
        cdef uint64_t position = dsm_mailbox_ring_head(self.ring)
        while dsm_mailbox_ring_next(self.ring, &position, &record, &payload) == DSM_OK:
            if record.codec == IN_SPOOL:  # an earlier process in this place has left it
                result_spool.occupy(<const Span *>payload)
                self.unread.append((position, (<const Span *>payload).offset))

    def watch_signals(self):
        """Report stacks and Ctrl-C. Call this again after the program may have set handlers."""
        self.stacks.watch()

    def record_interrupt(self):
        """Record that Ctrl-C is ending this process."""
        if self.is_original[0]:
            dsm_store_release_u32(&self.gauge.signals.is_interrupted, True)

    def start_clock(self):
        """Start the timeout of the current call again."""
        if not dsm_call_queue_start_clock(&self.queue, self.serial):
            _exit(1)  # the call has expired, and the owner is about to kill this process

    def serve(self, limit, after_import):
        """Run `limit` calls, or all if it is None. Return early if the owner stops or dies.

        If unpickling a call imports modules, `after_import` gets their earlier number.
        """
        cdef dsm_record_shm record
        cdef uint64_t payload[DSM_CALL_INLINE_BYTES >> 3]
        cdef uint64_t count = 0, idle_since = dsm_os_recent_ns()
        cdef uint32_t wait_us
        cdef uint64_t moved_bytes = 0, spooled_ns = idle_since, recorded_ns = 0
        self.checked_ns, self.after_import = idle_since, after_import
        enter_phase(self.gauge, WAITING)
        dsm_call_queue_set_ready(&self.queue, self.worker)
        while (limit is None or count < limit) and self.is_needed():
            dsm_store_release_u32(&self.gauge.signals.is_interrupted, False)
            if self.waits_for_owner(idle_since):
                continue
            if is_found(dsm_call_queue_take(&self.queue, self.worker, &record, payload)):
                self.serial = record.serial
                enter_phase(self.gauge, LOADING)
                self.run(&record, payload)
                count, idle_since = count + 1, dsm_os_recent_ns()
                if (idle_since - recorded_ns) // 1000 >= CPU_TIME_US:
                    recorded_ns = idle_since
                    record_cpu_time(self.gauge, CLOCK_PROCESS_CPUTIME_ID)
                if moved_bytes != self.moved_bytes:
                    moved_bytes, spooled_ns = self.moved_bytes, idle_since
                continue
            if borrowed and (dsm_os_recent_ns() - idle_since) // 1000 >= BORROW_US:
                del borrowed[:]
            wait_us = BORROW_US if borrowed else OWNER_CHECK_US
            with nogil:
                dsm_call_queue_wait_working(&self.queue, self.worker, wait_us)
            if (dsm_os_recent_ns() - spooled_ns) // 1000 > IDLE_US:
                self.result_spool.trim()
                self.trim_heap(self.moved_bytes)
        record_cpu_time(self.gauge, CLOCK_PROCESS_CPUTIME_ID)
        enter_phase(self.gauge, ABSENT)

    cdef bint waits_for_owner(self, uint64_t idle_since) except -1:
        # Pauses and returns True if too many of this worker's results are unread.
        if not self.is_far_ahead():
            return False
        with nogil:
            dsm_os_pause(min(100 + (dsm_os_recent_ns() - idle_since) // 8000, 10_000))
        return True

    cdef bint is_far_ahead(self) except -1:
        cdef uint64_t size = 0
        cdef Py_ssize_t index
        self.free_read_spans()
        if self.sharing_bytes > SHARING_BYTES or (self.is_near_limit and self.result_spool.count):
            return True
        for index in range(self.result_spool.count):
            size += self.result_spool.spans[index].total
        return self.result_spool.count > 1 and size > UNREAD_BYTES

    cdef bint is_needed(self) except -1:
        cdef uint64_t now = dsm_os_recent_ns()
        PyErr_CheckSignals()
        if (now - self.checked_ns) // 1000 >= OWNER_CHECK_US:
            if not dsm_call_queue_has_owner(&self.queue):
                return False
            self.checked_ns = now
        return not dsm_call_queue_is_stopped(&self.queue)

    cdef int run(self, const dsm_record_shm *record, const void *payload) except -1:
        cdef Py_ssize_t earlier_holds = len(borrowed)
        if record.codec == IN_SPOOL:
            self.moved_bytes += (<const Span *>payload).total
        try:
            request = self.load(unpack(self.call_spool, record, payload, self.borrows))
        except self.errors.caught as error:
            value = self.errors.for_task(self.errors.for_unreadable_message(error))
            return self.reply(DSM_CALL_UNREADABLE, value)
        if request is None:
            return self.reply(DSM_CALL_DECLINED, None)
        if earlier_holds:
            del borrowed[:earlier_holds]
        mode, function, args, kwargs = request
        if mode == MODE_FAIL:
            return self.reply(DSM_CALL_ERROR, args)
        self.gauge.calls_before_chunk = self.gauge.calls
        try:
            wrapped = function if self.wrap is None else self.wrap(self, function)
            if record.kind == DSM_CALL_ISOLATED_REQUEST:
                return self.run_isolated(mode, wrapped, args)
            if mode != MODE_CALL and kwargs is not None:
                return self.run_bundle(mode, wrapped, args, kwargs)
            return self.run_together(mode, wrapped, args, kwargs)
        except KeyboardInterrupt:  # the user wants the call to end, so it gets no retry
            if self.gauge.phase == RUNNING:
                value = self.errors.for_interrupted_call(name_function(function))
                self.reply(DSM_CALL_ERROR, value)
            raise
        except BaseException as error:
            if self.is_original[0] and not isinstance(error, Exception):
                self.gauge.has_quit = True
            raise
        finally:
            receipt, self.receipt = self.receipt, None
            if receipt is not None:
                receipt.finish()

    cdef tuple load(self, object message):
        # Returns None if this process cannot map the call's file.
        cdef Py_ssize_t module_count = len(modules)
        cdef tuple request = decode(message)
        if request[0] == MODE_TEMPLATE:
            request, self.receipt = request[1](request[2], [] if type(message) is bytes
                                               else message[1:])
            del arrived[:]
        if len(modules) != module_count:
            self.after_import(module_count)
        return request

    cdef int run_together(self, int mode, function, args, kwargs) except -1:
        cdef Py_ssize_t offset
        enter_phase(self.gauge, RUNNING)
        try:
            if mode == MODE_CALL:
                self.gauge.calls += 1
                value = function(*args) if kwargs is None else function(*args, **kwargs)
            else:
                value = self.run_chunk(mode, function, args)
        except self.errors.caught as error:
            offset = self.gauge.calls - self.gauge.calls_before_chunk - 1
            value = self.errors.for_task(error)
        else:
            return self.reply(DSM_CALL_RESULT, value)
        return self.reply(DSM_CALL_ERROR, value, offset)

    cdef int run_bundle(self, int mode, function, tuple items, Py_ssize_t size) except -1:
        # An error ends only its chunk. The first one replaces all results.
        cdef dsm_atomic_u64 *cursor = &self.cursors[self.serial % self.queue.slots]
        cdef Py_ssize_t start = 0, offset = -1
        cdef list results = []
        enter_phase(self.gauge, RUNNING)
        while True:
            self.gauge.calls_before_chunk = self.gauge.calls - start
            try:
                results += self.run_chunk(mode, function, items[start:start + size])
            except self.errors.caught as error:
                if offset < 0:
                    offset = self.gauge.calls - self.gauge.calls_before_chunk - 1
                    failure = self.errors.for_task(error)
            start += size
            if start >= len(items) or not self.is_original[0]:
                break
            if not claim_chunk(cursor, self.serial, start // size):
                break
        if offset < 0:
            return self.reply(DSM_CALL_RESULT, results)
        return self.reply(DSM_CALL_ERROR, failure, offset)

    cdef int run_isolated(self, int mode, function, tuple items) except -1:
        # Publishes each outcome before the next item starts.
        cdef Py_ssize_t left = len(items)
        cdef uint64_t idle_since
        cdef uint8_t kind
        for item in items:
            left -= 1
            enter_phase(self.gauge, RUNNING)
            self.gauge.calls += 1
            try:
                value = function(*item) if mode == MODE_STARMAP else function(item)
                kind = DSM_CALL_EARLY_RESULT if left else DSM_CALL_RESULT
            except self.errors.caught as error:
                value = self.errors.for_task(error)
                kind = DSM_CALL_EARLY_ERROR if left else DSM_CALL_ERROR
            self.reply(kind, value)
            value, idle_since = None, dsm_os_recent_ns()
            while left:
                if not self.is_needed():
                    return 0
                if not self.waits_for_owner(idle_since):
                    break
        return 0

    cdef list run_chunk(self, int mode, function, items):
        cdef list results = []
        for item in items:
            self.gauge.calls += self.is_original[0]
            results.append(function(item) if mode == MODE_MAP else function(*item))
        return results

    cdef int reply(self, uint8_t kind, object value, Py_ssize_t offset=-1) except -1:
        # An error is sent with the offset of its item in the chunk, or with -1.
        cdef bint is_early = kind == DSM_CALL_EARLY_RESULT or kind == DSM_CALL_EARLY_ERROR
        cdef bint success = kind == DSM_CALL_RESULT or kind == DSM_CALL_EARLY_RESULT
        cdef dsm_record_shm record
        cdef Span span = Span(0, 0, 0, 0, 0)
        cdef const void *payload
        if not self.is_original[0]:
            _exit(0)  # the call has forked, and its child has also returned
        cdef uint64_t spent = enter_phase(self.gauge, REPLYING)
        if spent > self.gauge.slowest_ns:
            self.gauge.slowest_ns, self.gauge.slowest_serial = spent, self.serial
        self.free_read_spans()
        cdef uint64_t last_key = self.read_sharer_key()
        message = None
        try:
            override = None if self.receipt is None else self.receipt.result_reducer
            message = dumps(value if success else (offset, value), override, True)
            self.check_memory(self.result_spool.measure(message))
            payload = pack(self.ring, self.result_spool, message, &span, self.serial, &record)
        except self.errors.caught as error:
            if success:
                kind = DSM_CALL_EARLY_ERROR if is_early else DSM_CALL_ERROR
            if message is not None or self.errors.is_out_of_descriptors(error):
                # No process will fetch them.
                upstream.close_shared_descriptors(range(last_key + 1, self.read_sharer_key() + 1))
            message = dumps((offset, self.errors.for_unsent_result(error, value)))
            payload = pack(self.ring, self.result_spool, message, &span, self.serial, &record)
        record.kind, record.serial = kind, self.serial
        if not dsm_call_queue_finish(&self.queue, self.serial):
            _exit(1)  # the call has expired, and the owner is about to kill this process
        enter_phase(self.gauge, WAITING)
        while not dsm_call_queue_reply(&self.queue, self.worker, &record, payload):
            if not self.is_needed():
                return 0
            with nogil:
                dsm_os_pause(FULL_RING_US)
        if span.size:
            self.moved_bytes += span.total
            self.unread.append((dsm_mailbox_ring_tail(self.ring), span.offset))
        if self.read_sharer_key() != last_key:
            self.sharing.append((dsm_mailbox_ring_tail(self.ring), len(stream_of(message))))
            self.sharing_bytes += len(stream_of(message))
        return 0

    cdef int check_memory(self, uint64_t size) except -1:
        # Each worker may create a result and have two unread ones, while the owner copies one.
        cdef bint is_repeated = self.is_near_limit
        self.is_near_limit = self.blocks.lacks_memory(size, 3 * self.queue.workers + 1)
        if not self.is_near_limit:
            return 0
        cdef uint64_t copies = 1 + self.has_rival(is_repeated)
        if self.blocks.lacks_memory(size, copies):
            self.result_spool.trim()
            dsm_blocks_trim(&self.blocks.account.table, True)
            if self.blocks.lacks_memory(size, copies):
                self.errors.report_memory_limit(size)
        return 0

    cdef bint has_rival(self, bint is_repeated) noexcept:
        # Returns a hint that another worker's result needs memory too. After repeated large
        # results, a running call and an unread outcome also count.
        cdef uint32_t worker
        cdef dsm_mailbox_ring_shm *ring
        for worker in range(self.queue.workers):
            if worker == self.worker:
                continue
            ring = dsm_call_queue_outcomes(&self.queue, worker)
            if self.gauges[worker].phase == REPLYING or is_repeated and (
                    self.gauges[worker].phase == RUNNING
                    or dsm_mailbox_ring_head(ring) != dsm_mailbox_ring_tail(ring)):
                return True
        return False

    cdef uint64_t read_sharer_key(self) except? 0:
        # Returns the number of descriptors that pickles of this process have named so far.
        if self.sharer is None:
            if "multiprocessing.resource_sharer" not in modules:
                return 0
            self.sharer = upstream.find("multiprocessing.resource_sharer:_resource_sharer")
        return getattr(self.sharer, "_key", 0)

    cdef int free_read_spans(self) except -1:
        while self.sharing_bytes and self.sharing[0][0] <= dsm_mailbox_ring_head(self.ring):
            self.sharing_bytes -= self.sharing.popleft()[1]
        while self.unread and self.unread[0][0] <= dsm_mailbox_ring_head(self.ring):
            dsm_fence_acquire()
            self.result_spool.free(self.unread.popleft()[1])
        return 0
