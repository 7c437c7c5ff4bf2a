# The owner's unfinished calls: their slots, their messages, and their way into the ring.
#
# If a job returns its errors, its calls are isolated: each item has its own outcome. All but the
# last arrive as interim ones. A call is suspended if its remaining items need a new message, as
# after a death. An interim outcome then names it, and the thread that gets it resumes it.
#
#   I  each slot is either in `free_slots` or has a call in `by_slot`
#   I  `pending_bytes` is the sum of the sizes of the calls that have a slot
#   I  each attempt has a new serial, so the outcome of an earlier attempt matches no call
#
# The caller of a method that changes the table is in its critical section (call_owner.pxi).

cdef enum:
    AHEAD_BYTES = 256 << 10  # of unfinished calls, beyond two for each worker
    SECOND_CALL_BYTES = 64 << 20  # of unfinished calls, beyond one for each worker
    SHORT_MESSAGE_BYTES = 32 << 10  # few longer calls are sent ahead
    FULL_RING_US = 1000

cdef uint64_t CALL_TICKETS = 1ULL << 61  # above all serials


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
    cdef Py_ssize_t settled     # the items of an isolated call that have arrived as interim ones
    cdef PendingCall suspended  # the call that the receiver of this outcome must resume
    cdef uint8_t kind           # of the record that has brought its outcome, or 0
    cdef bint success, is_isolated, is_interim, is_suspended
    cdef bint is_uncut          # a bundle whose worker may start further chunks
    cdef bint is_split          # a message of several items has failed, so each gets its own
    cdef bint blames_item       # the error is not one of the whole job

    cdef Py_ssize_t find_next_key(self) noexcept:
        # Returns the index under which the job accepts the next outcome.
        return self.first_item + self.settled if self.job.returns_errors else self.index

    cdef PendingCall create_interim(self):
        cdef PendingCall interim = PendingCall.__new__(PendingCall)
        interim.job, interim.index, interim.is_interim = self.job, -1, True
        return interim

    cdef tuple describe(self):
        return name_function(self.function), self.first_item, self.item_count

    cdef tuple read_outcome(self, object errors):
        # Returns the success, the value, and the exception of a signal handler.
        cdef Py_ssize_t offset = 0 if self.item_count == 1 or self.is_isolated else -1
        value, error, interruption = self.value, None, None
        if self.message is not None:
            value, error, interruption = convert(decode, self.message)
        if error is not None:
            value = errors.for_unreadable_message(error)
        elif self.success:
            return True, value, interruption
        elif self.message is not None and self.kind == DSM_CALL_LOST:  # its text names the item
            return self.blames_item and self.is_isolated, value, interruption
        elif self.message is not None:
            if (<tuple>value)[0] >= 0 and not self.is_isolated:
                offset = (<tuple>value)[0]
            value = (<tuple>value)[1]
        if self.blames_item and self.function is not None and self.first_item >= 0:
            first = self.first_item + self.settled + max(offset, 0)
            errors.note_items(value, first, 1 if offset >= 0 else self.item_count)
        elif self.function is None and self.job.is_lazy and isinstance(self.job, StreamJob):
            errors.note_input(value)
        return self.blames_item and self.is_isolated, value, interruption


cdef bytes stream_of(object message):
    return message if type(message) is bytes else message[0]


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
cdef class Totals:
    """The measurements of a queue so far."""

    cdef readonly uint64_t chunks, retried, bytes_sent, bytes_received, slowest_ns
    cdef readonly tuple slowest  # as `PendingCall.describe` returns it


@cython.final
@cython.internal
cdef class CallTable(QueueEnd):
    cdef Totals totals
    cdef list by_slot, free_slots
    cdef object unposted, arrivals
    cdef uint64_t posted, pending_bytes
    cdef uint64_t spooled_ns  # when a spool's message was last freed, or 0 after the next trim
    cdef bint is_stopped      # no part sends or delivers anything more

    def __init__(self, int descriptor, uint32_t workers, uint32_t slots):
        self.attach(descriptor, workers, slots)
        dsm_call_queue_init(&self.queue)
        self.by_slot, self.free_slots = [None] * slots, list(range(slots))
        self.unposted, self.arrivals, self.totals = deque(), deque(), Totals()

    cdef inline PendingCall find(self, uint64_t serial):
        # Returns the call whose current attempt has this serial, or None.
        cdef PendingCall call = self.by_slot[serial % self.queue.slots]
        return call if call is not None and call.serial == serial else None

    cdef inline bint has_slot(self, PendingCall call) except -1:
        return self.by_slot[call.slot] is call

    cdef bint needs_calls(self) except -1:
        cdef uint32_t pending = self.queue.slots - len(self.free_slots)
        if pending <= 2 * self.queue.workers:
            return pending <= self.queue.workers or self.pending_bytes < SECOND_CALL_BYTES
        return self.pending_bytes < AHEAD_BYTES

    cdef int enqueue(self, PendingCall call, tuple encoded, object error) except -1:
        # The caller is in the critical section, has a free slot, and refers to the request.
        call.slot = self.free_slots.pop()
        self.by_slot[call.slot] = call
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
            self.totals.bytes_sent += size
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
        self.by_slot[call.slot] = call.message = None
        self.free_slots.append(call.slot)
        return 0

    cdef int fail(self, PendingCall call, object error) except -1:
        call.success, call.value = False, error
        self.arrivals.append(call)
        dsm_call_queue_notify(&self.queue)
        return 0

    cdef int revoke_unstarted(self, Job job, object error) except -1:
        cdef PendingCall call
        for call in self.by_slot:
            if call is not None and call.job is job and call.serial and (
                    dsm_call_queue_revoke(&self.queue, call.serial)):
                self.vacate(call)
                self.fail(call, error)
        return 0

    cdef int fail_all(self, object error) except -1:
        cdef PendingCall call
        self.unposted = deque()
        for call in self.by_slot:
            if call is not None:
                dsm_call_queue_revoke(&self.queue, call.serial)
                self.vacate(call)
                self.fail(call, error)
        return 0

    # ---- calls that need another message ---------------------------------------------------------

    cdef int suspend(self, PendingCall call, PendingCall interim) except -1:
        call.serial, call.is_suspended, interim.suspended = 0, True, call
        return 0

    cdef int resume_later(self, PendingCall call) except -1:
        interim = call.create_interim()
        self.suspend(call, interim)
        return self.fail(interim, None)

    cdef bint split(self, PendingCall call) except -1:
        # Returns whether the items of a failed message will be sent one by one.
        if not call.is_isolated or call.is_split or call.item_count == 1:
            return False
        call.is_split = True
        self.resume_later(call)
        return True

    cdef PendingCall settle(self, PendingCall call, bint is_early):
        # Returns the arrival for the call's next outcome: an interim one, or the finished call.
        if not call.is_isolated or call.settled + 1 == call.item_count:
            self.vacate(call)
            return call
        interim = call.create_interim()
        interim.index, interim.function, interim.is_isolated = call.index, call.function, True
        interim.first_item, interim.item_count = call.first_item + call.settled, 1
        call.settled, call.losses = call.settled + 1, 0
        if not is_early:
            self.suspend(call, interim)
        return interim

    # ---- memory ----------------------------------------------------------------------------------

    cdef int trim(self, uint64_t posted, bint is_woken) except -1:
        # Returns unused memory after a wait, at whose start that many calls had been posted.
        cdef bint is_idle
        with cython.critical_section(self):
            is_idle = not is_woken and posted == self.posted
            if self.spooled_ns and (dsm_os_recent_ns() - self.spooled_ns) // 1000 > IDLE_US:
                is_idle, self.spooled_ns = True, 0  # small calls do not need that memory
            if is_idle:
                self.call_spool.trim()
            if dsm_blocks_trim_due(&self.blocks.account.table) and not self.is_stopped:
                dsm_blocks_trim(&self.blocks.account.table, False)
        if is_idle:
            self.trim_heap(self.totals.bytes_sent + self.totals.bytes_received)
        return 0

    cdef int stop(self) except -1:
        self.is_stopped, self.call_spool.descriptor = True, -1
        dsm_call_queue_stop(&self.queue)
        return 0

    @cython.critical_section
    cdef int free_messages(self) except -1:
        if self.blocks.is_used():
            dsm_blocks_end(&self.blocks.account.table, self.size)
        else:
            dsm_os_memory_file_truncate(self.blocks.account.table.file, self.size)
        self.blocks.close()
        return 0
