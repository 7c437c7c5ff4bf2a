# A node's run of one bundle (bundle_format.pxi). worker_endpoint.pyx includes this file.
#
# Starting an item and replying to it are compiled steps, so an interrupt can neither skip nor
# repeat a reply. A reply does not wake the sender unless it ends the bundle, reports a failure,
# fills much of the ring, or is wanted promptly.
cdef extern from "Python.h":
    object PyObject_CallOneArg(object function, object argument)

cdef enum:
    OVERRUN = 4            # a bundle that takes this many times too long releases its other items
    MEASURED_NS = 10000    # quicker items are timed together, once per tick of the coarse clock
    UNSIGNALED_BYTES_MAX = 24576
    FULL_WAIT_US = 500
    FULL_WAITS_MIN = 20    # for space in the ring, while other tasks wait for this node
    FULL_WAITS_MAX = 2000


@cython.final
cdef class BundleRun:
    """The items of a bundle that this node has claimed. `items` is the chunk, or None."""

    cdef readonly object items
    cdef WorkerEndpoint endpoint
    cdef TaskMessage message
    cdef BundleHead head
    cdef dsm_mailbox_shm *box    # valid while the handle is ready; user code may close it
    cdef dsm_mailboxes_shm *all
    cdef dsm_attempt_shm *attempt
    cdef dsm_bundle_shm *shared
    cdef bint is_paused          # whether the attempt is finished until the next item starts
    cdef Py_ssize_t kept_count   # the size of `Handle.kept` when it last had no session, or -1
    cdef bytes body
    cdef object surroundings
    cdef Py_ssize_t at           # the next entry of the stream
    cdef ItemUnpickler unpickler
    cdef ItemPickler pickler
    cdef object definitions      # those of the pickler that the sender has
    cdef object function         # for the trace
    cdef uint32_t started        # items
    cdef bint unanswered         # whether the last item that started has no reply yet
    cdef bint over
    cdef bint is_deferring       # whether another thread sends the replies
    cdef uint32_t unmeasured     # items since the clock was read
    cdef uint64_t measured_ns, tick_ns, spent_ns, each_ns, release_ns
    cdef uint64_t unsignaled     # bytes
    cdef dsm_record_shm integer_header

    cdef int run(self) except -1:
        cdef WorkerEndpoint endpoint = self.endpoint
        cdef uint64_t key = key_of(self.message.sender, self.message.record.function)
        try:
            endpoint.serve(&self.message, self.surroundings)
            refusal = endpoint.slow.load(origin_of(&self.message), key)
            if refusal:
                return self.give_up((RECORD_REFUSED, PAYLOAD_PICKLE, pickle.dumps(refusal)))
            self.function = function = endpoint.functions[key]
            self.measured_ns = dsm_os_monotonic_ns()
            self.unpack(key)
            if self.head.flags & FLAG_WRAPPED:
                function(self)
            elif type(function) is FunctionType and hasattr(function, "dsm_run_bundle"):
                function.dsm_run_bundle(self)
            else:
                self.call_each(function, None)
        except BaseException as error:
            endpoint.returned()
            self.give_up(endpoint.slow.encode_failure(origin_of(&self.message), error))
        finally:
            self.items = self.function = self.body = self.endpoint = None
            endpoint.replace_last_bundle(self if self.pickler or self.unpickler else None)
        return 0

    cdef int unpack(self, uint64_t key) except -1:
        decode = partial(self.endpoint.slow.decode, origin_of(&self.message), key)
        cdef BundleRun last = self.endpoint.replace_last_bundle(None)
        self.at = sizeof(BundleHead) + self.head.definitions_bytes
        # Consecutive bundles of a map share their classes, which are slow to pickle by value.
        if last is not None and last.head.map == self.head.map and (
                last.message.sender == self.message.sender):
            self.pickler, self.unpickler = last.pickler, last.unpickler
        if self.head.codec:
            self.items = decode(self.head.codec, self.body[self.at:])
        elif self.head.definitions_bytes:
            definitions = self.body[sizeof(BundleHead):self.at]
            if self.unpickler is None or self.unpickler.definitions != definitions:
                self.unpickler = ItemUnpickler(definitions, partial(decode, PAYLOAD_PICKLE))
        return 0

    cdef int give_up(self, tuple reply) except -1:
        # Fails the running item, or else the next one. The sender requeues the others.
        handle_ready(self.endpoint.handle)
        if self.unanswered or self.start_item():
            self.over = True
            self.reply_with(reply)
        else:
            self.endpoint.slow.discard(reply[1], reply[2])
        return 0

    cpdef call_each(self, function, items):
        """Call the function for each item of the bundle, and send each outcome.

        Args:
            function: The function.
            items: The list that the bundle is a range of, or None for a stream.
        """
        cdef WorkerEndpoint endpoint = self.endpoint
        cdef Item number
        cdef bint star = self.head.flags & FLAG_STAR
        unsent = Unsent
        handle_ready(endpoint.handle)
        self.start_clock()
        while self.start_item():
            try:
                if items is None:
                    item = self.next_entry()
                else:
                    item = items[self.head.skip + self.started - 1]
                    if type(item) is unsent:
                        raise item.error
                # Quick items are checked once per tick, until one has changed the surroundings.
                if self.started > 1 and (endpoint.is_disturbed or not self.unmeasured):
                    endpoint.restore(&self.message, self.surroundings)
                if self.head.flags & FLAG_TIMED:
                    endpoint.start_timeout(&self.message)
                result = function(*item) if star else PyObject_CallOneArg(function, item)
            except BaseException as error:  # includes SystemExit, which belongs to the item
                endpoint.returned()
                self.reply_with(endpoint.slow.encode_failure(origin_of(&self.message), error))
            else:
                del item
                if forked or endpoint.parents:
                    endpoint.returned()
                if encode_integer(result, &number) and not has_session(endpoint.handle,
                                                                       &self.kept_count):
                    if self.reply_quickly(number.number):
                        continue
                    self.reply(RECORD_RESULT, &number)
                else:
                    self.reply_result(result)
            item = result = None
            handle_ready(endpoint.handle)

    cdef inline bint start_item(self) except -1:
        if self.over:
            return False
        cdef dsm_atomic_u64 *progress = &self.shared.progress
        cdef uint64_t word = dsm_load_acquire_u64(progress)
        while (belongs_to(word, self.message.record.serial) and started_of(word) == self.started
               and self.started < min(end_of(word), self.head.count)):
            if dsm_cas_acq_rel_u64(progress, &word, word + (1 << 20)):
                self.started += 1
                self.unanswered = True
                if self.is_paused:
                    self.is_paused = False
                    dsm_attempt_resume(self.attempt, self.message.record.serial, self.measured_ns)
                return True
        return False

    cdef inline object next_entry(self):
        cdef const uint8_t *entry = <const uint8_t *><const char *>self.body + self.at
        cdef Py_ssize_t left = len(self.body) - self.at - ENTRY_HEAD_BYTES
        if left < 0 or entry_length(entry) > left:
            raise CorruptError("cannot decode an item of a map: its bundle is cut off")
        self.at += ENTRY_HEAD_BYTES + entry_length(entry)
        if entry[0] != PAYLOAD_ITEM_PICKLE:
            return decode_item(entry[0], entry + ENTRY_HEAD_BYTES, entry_length(entry))
        if self.unpickler is None:
            raise CorruptError("cannot decode an item of a map: its bundle has no classes")
        return self.unpickler.read(entry + ENTRY_HEAD_BYTES, entry_length(entry))

    # ---- timing --------------------------------------------------------------------------------

    cdef int start_clock(self) except -1:
        cdef uint64_t now = dsm_os_monotonic_ns()
        self.release_ns = now + OVERRUN * max(<uint64_t>BUNDLE_NS,
                                              REDO_SHARE * (now - self.measured_ns))
        self.each_ns = MEASURED_NS
        return self.restart_clock(now)

    cdef int restart_clock(self, uint64_t now) except -1:
        self.measured_ns, self.tick_ns, self.unmeasured = now, dsm_os_recent_ns(), 0
        self.spent_ns = self.endpoint.processor_ns(now)
        if not (self.is_paused or self.head.flags & FLAG_TIMED):
            dsm_attempt_start(self.attempt, self.message.record.serial, now)
        return 0

    cdef int measure(self, bint failed) except -1:
        # Accounts for the items since the last call, and ends a bundle that takes too long.
        cdef dsm_worker_shm *worker = self.endpoint.worker()
        cdef uint64_t now = dsm_os_monotonic_ns()
        cdef uint64_t lasted = now - self.measured_ns if self.measured_ns else 0
        self.each_ns = lasted // self.unmeasured + 1
        with cython.critical_section(self.endpoint):
            dsm_store_relaxed_u64(&worker.done,
                                  dsm_load_relaxed_u64(&worker.done) + self.unmeasured)
            dsm_store_relaxed_u64(&worker.busy_ns, dsm_load_relaxed_u64(&worker.busy_ns) + lasted)
        dsm_store_relaxed_u64(&self.shared.item_ns, self.each_ns)
        # Only a slow item explains such a time for so few items.
        if lasted >= DSM_TRACE_NS_MIN and self.unmeasured <= 16:
            self.endpoint.failed = failed
            self.endpoint.trace(self.function, self.measured_ns, self.spent_ns)
        if now > self.release_ns and not self.head.flags & FLAG_WHOLE:
            self.over = True
        return self.restart_clock(now)

    # ---- replies -------------------------------------------------------------------------------

    cdef inline bint reply_quickly(self, int64_t number) except -1:
        # Does the work of `reply` for a quick item that needs no measurement and no signal. Returns
        # False, and sends nothing, for any other.
        if (not HAS_GIL or self.each_ns >= MEASURED_NS or self.head.flags & FLAG_TIMED
                or self.is_deferring or self.unsignaled > UNSIGNALED_BYTES_MAX
                or self.endpoint.relay is not None or self.endpoint.stuck >= 0
                or dsm_os_recent_ns() != self.tick_ns or held_items):
            return False
        handle_ready(self.endpoint.handle)
        if (end_of(dsm_load_relaxed_u64(&self.shared.progress)) <= self.started
                or DSM_VERDICT_WANTED != dsm_attempt_verdict_of(
                    dsm_attempt_read(self.attempt, self.message.record.serial))
                or not dsm_mailbox_sender_listens(self.all, self.box, self.message.sender,
                                                  self.endpoint.node, self.message.session)
                or not dsm_mailbox_ring_send_word(&self.box.to_sender, &self.integer_header,
                                                  number)):
            return False
        self.unanswered = False
        self.unmeasured += 1
        self.unsignaled += DSM_MAILBOX_WORD_RECORD_BYTES
        if end_of(dsm_load_relaxed_u64(&self.shared.progress)) <= self.started:
            self.signal()
        return True

    cdef int reply_result(self, result) except -1:
        cdef Item item
        if not has_session(self.endpoint.handle, &self.kept_count):
            if (self.pickler is not None and self.pickler.definitions is self.definitions
                    and encode_similar(result, &item, self.pickler)):
                return self.reply(RECORD_RESULT, &item)
            _keep = encode_builtin(result, &item, True)
            if item.codec:
                return self.reply(RECORD_RESULT, &item)
            if self.head.count > 2 and (data := self.pickle_result(result)) is not None:
                refer_to(&item, PAYLOAD_ITEM_PICKLE, data)
                return self.reply(RECORD_RESULT, &item)
        return self.reply_with(self.endpoint.slow.encode_result(origin_of(&self.message), result))

    cdef object pickle_result(self, result):
        # Returns a pickle whose classes the sender has, or None.
        cdef Item item
        if self.pickler is None:
            self.pickler = self.endpoint.slow.item_pickler(origin_of(&self.message))
        data = self.pickler.dump(result)
        if data is not None and self.pickler.definitions is not self.definitions:
            handle_ready(self.endpoint.handle)
            refer_to(&item, PAYLOAD_PICKLE, self.pickler.definitions)
            if self.append(RECORD_DEFINITIONS, &item) != DSM_OK:
                return None
            self.definitions = self.pickler.definitions
        return data

    cdef int reply_with(self, tuple reply) except -1:
        cdef Item item
        refer_to(&item, reply[1], reply[2])
        if not self.reply(reply[0], &item):
            self.endpoint.slow.discard(reply[1], reply[2])
        return 0

    cdef inline int reply(self, uint8_t kind, Item *item) except -1:
        # Sends the running item's outcome. Returns 0 if the sender has left or does not want it.
        handle_ready(self.endpoint.handle)
        cdef dsm_atomic_u64 *progress = &self.shared.progress
        cdef bint failed = kind != RECORD_RESULT
        cdef bint urgent = failed or end_of(dsm_load_relaxed_u64(progress)) <= self.started
        if held_items or urgent or self.each_ns >= MEASURED_NS:
            self.endpoint.wrap_up(&self.message, failed)
        # No kill can be due for an item without a timeout or an interrupt, so a load suffices.
        if self.head.flags & FLAG_TIMED or DSM_VERDICT_WANTED != dsm_attempt_verdict_of(
                dsm_attempt_read(self.attempt, self.message.record.serial)):
            if not self.pause() and not failed:
                self.reply_with((RECORD_ERROR, PAYLOAD_PICKLE, INTERRUPTED))
                return 0
        self.unmeasured += 1
        if urgent or self.each_ns >= MEASURED_NS or dsm_os_recent_ns() != self.tick_ns:
            self.measure(failed)
            urgent = urgent or self.head.flags & FLAG_PROMPT
        if self.over or (failed and self.head.flags & FLAG_STOPS):
            self.over = urgent = True
            lower_end(progress, self.message.record.serial, 0)
        cdef dsm_status status = self.append(kind, item)
        if status == DSM_TOO_MANY and not self.is_deferring:
            status = self.append_when_drained(kind, item)
        self.unanswered = False
        if status == DSM_TOO_MANY:
            return self.defer(kind, item)
        if status != DSM_OK:
            self.over = True
            return 0
        # The sender frees the stored buffers of a result when it receives it.
        if (urgent or self.unsignaled > UNSIGNALED_BYTES_MAX
                or PAYLOAD_PICKLE < item.codec < PAYLOAD_RECORD
                or end_of(dsm_load_relaxed_u64(progress)) <= self.started):
            self.signal()
        return 1

    cdef bint pause(self) except -1:
        self.is_paused = True
        return self.endpoint.finish(&self.message)

    cdef inline dsm_status append(self, uint8_t kind, Item *item) except *:
        if self.is_deferring:  # a record must not overtake the deferred ones
            return DSM_TOO_MANY
        if HAS_GIL:  # even an empty critical section counts a reference
            return self.append_locked(kind, item)
        with cython.critical_section(self.endpoint):
            return self.append_locked(kind, item)

    cdef inline dsm_status append_locked(self, uint8_t kind, Item *item) except *:
        cdef dsm_record_shm record
        cdef dsm_mailbox_shm *box = self.box
        cdef uint64_t at = dsm_mailbox_ring_tail(&box.to_sender)
        if not dsm_mailbox_sender_listens(self.all, self.box, self.message.sender,
                                          self.endpoint.node, self.message.session):
            return DSM_NOT_FOUND
        if self.endpoint.relay is not None:
            self.endpoint.relay((kind, item.codec, (<const char *>item.bytes)[:item.length]))
            return DSM_OK
        record.kind, record.codec, record.bytes = kind, item.codec, <uint32_t>item.length
        record.slot, record.serial = self.message.record.slot, self.message.record.serial
        record.depth = record.function = 0
        cdef dsm_status status = dsm_mailbox_ring_append(&box.to_sender, &at, &record, item.bytes)
        if status == DSM_OK:
            dsm_mailbox_ring_publish(&box.to_sender, at)
            self.unsignaled += sizeof(record) + item.length
            if self.endpoint.stuck == self.message.sender:
                self.endpoint.stuck = -1
        elif status != DSM_TOO_MANY:
            raise CorruptError(
                f"node {self.endpoint.node} cannot send a reply: its mailbox is corrupt")
        return status

    cdef void signal(self) noexcept:
        self.unsignaled = 0
        dsm_wakeup_signal(&self.all.wakeups[self.message.sender])

    cdef dsm_status append_when_drained(self, uint8_t kind, Item *item) except *:
        # Sleeps on the ring's head. A sender that does not read delays other senders only briefly.
        cdef WorkerEndpoint endpoint = self.endpoint
        cdef dsm_cluster *cluster = endpoint.handle.cluster
        cdef dsm_mailbox_shm *box = self.box
        cdef dsm_mailbox_end end = endpoint.end()
        cdef dsm_status status = DSM_TOO_MANY
        cdef uint64_t before = dsm_os_monotonic_ns()
        cdef uint32_t head, waits = 0
        cdef uint32_t least = FULL_WAITS_MIN
        cdef int sender = self.message.sender
        if self.head.flags & FLAG_WHOLE and not endpoint.nested:
            least = FULL_WAITS_MAX  # the other tasks wait for the rest of this bundle anyway
        self.pause()
        while waits < FULL_WAITS_MAX and endpoint.stuck != sender:
            head = <uint32_t>dsm_mailbox_ring_head(&box.to_sender)
            status = self.append(kind, item)
            if status != DSM_TOO_MANY or (waits >= least and (
                    endpoint.deferred_tasks or endpoint.nested
                    or dsm_mailbox_sender(&end, sender) not in (-1, sender))):
                break
            self.signal()
            dsm_cluster_enter(cluster)
            with nogil:
                dsm_os_word_wait(<dsm_atomic_u32 *>&box.to_sender, head, FULL_WAIT_US)
                dsm_cluster_exit(cluster)
            handle_ready(endpoint.handle)
            waits += 1
        cdef uint64_t waited = dsm_os_monotonic_ns() - before
        self.release_ns += waited
        self.measured_ns += waited
        return status

    cdef int defer(self, uint8_t kind, Item *item) except -1:
        # Leaves the reply to another thread. That ends the bundle, unless it must stay whole.
        self.is_deferring = True
        self.endpoint.stuck = self.message.sender
        if not self.head.flags & FLAG_WHOLE:
            self.over = True
            lower_end(&self.shared.progress, self.message.record.serial, 0)
        self.endpoint.slow.answer_later(origin_of(&self.message), kind, item.codec,
                                        (<const char *>item.bytes)[:item.length])
        return 1


cdef int run_bundle(WorkerEndpoint endpoint, TaskMessage *message, bytes body,
                    object surroundings) except -1:
    cdef BundleRun bundle = BundleRun.__new__(BundleRun)
    if len(body) < sizeof(BundleHead):
        raise CorruptError(f"node {endpoint.node} cannot receive a bundle: its record is cut off")
    memcpy(&bundle.head, <const char *>body, sizeof(BundleHead))
    bundle.endpoint, bundle.message, bundle.body = endpoint, message[0], body
    bundle.box = endpoint.box(message.sender)
    bundle.all = dsm_space_mailboxes(endpoint.handle.space)
    bundle.attempt = endpoint.attempt_of(message)
    bundle.shared = &bundle.box.bundles[message.record.slot]
    bundle.kept_count, bundle.surroundings = -1, surroundings
    cdef dsm_record_shm *header = &bundle.integer_header
    header.kind, header.codec, header.bytes = RECORD_RESULT, CODEC_INT64, sizeof(int64_t)
    header.slot, header.serial = message.record.slot, message.record.serial
    endpoint.spin_ns = 0  # the sender needs the CPU to read the results and to send more
    bundle.run()
    return endpoint.finish(message)
