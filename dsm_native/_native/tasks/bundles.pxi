# The sender's side of bundles (bundle_format.pxi). worker_channel.pyx includes this file.
#
# A queued bundle may hold any number of items. Each node gets a part from its front, sized by the
# measured time per item. No method runs Python code or a garbage collection, so every item of a map
# is in exactly one task at all times.
cdef extern from "Python.h":
    void PyObject_GC_UnTrack(void *value)

cdef enum:
    BUNDLES_MAX = 3            # in flight on one node
    BUNDLE_BYTES_MAX = 16384    # of the entries in one record
    BUNDLE_NS_MIN = 200000      # less work is not worth a bundle of its own
    QUICK_NS = 20000           # the replies to quicker items come faster than a sender's rounds
    NAP_NS = 300000            # for which the sender lets such replies accumulate
    STREAM_BYTES_MAX = 131072
    INTEGERS_MAX = 256         # of the replies that are read in one step


@cython.final
cdef class Stream:
    """Encoded items, which the parts of a bundle share. Entries are only appended."""

    cdef uint8_t *data
    cdef Py_ssize_t length, capacity
    cdef bytes definitions
    cdef Py_ssize_t stride  # the size of every entry, 0 if there is none, or -1 if they differ

    def __cinit__(self):
        self.definitions = b""

    def __dealloc__(self):
        PyMem_Free(self.data)

    cdef inline int append(self, Item *item) except -1:
        cdef Py_ssize_t length = self.length + ENTRY_HEAD_BYTES + item.length
        cdef uint8_t *entry
        if length > self.capacity:
            entry = <uint8_t *>PyMem_Realloc(self.data, 2 * length)
            if entry == NULL:
                raise MemoryError()
            self.data, self.capacity = entry, 2 * length
        entry = self.data + self.length
        entry[0], entry[1], entry[2] = item.codec, item.length & 255, item.length >> 8
        if item.length == sizeof(int64_t):
            memcpy(entry + ENTRY_HEAD_BYTES, item.bytes, sizeof(int64_t))
        else:
            memcpy(entry + ENTRY_HEAD_BYTES, item.bytes, item.length)
        if self.stride != length - self.length:
            self.stride = -1 if self.stride else length
        self.length = length
        return 0

    cdef Py_ssize_t skip(self, Py_ssize_t at, Py_ssize_t count) noexcept:
        if self.stride > 0:
            return at + count * self.stride
        for _ in range(count):
            at += ENTRY_HEAD_BYTES + entry_length(self.data + at)
        return at

    cdef Py_ssize_t count_fitting(self, Py_ssize_t at, Py_ssize_t most) noexcept:
        cdef Py_ssize_t count = 0, end = at + BUNDLE_BYTES_MAX
        if self.stride > 0:
            return max(min(most, BUNDLE_BYTES_MAX // self.stride), 1)
        while count < most:
            at += ENTRY_HEAD_BYTES + entry_length(self.data + at)
            if at > end:
                break
            count += 1
        return max(count, 1)


@cython.final
cdef class Bundle(Task):
    """The `count` items of a map from `index` on. `payloads` is its Stream, if the codec is 0."""

    cdef MapResults map
    cdef Py_ssize_t start      # the first item's offset in the stream, or its index in the chunk
    cdef uint64_t cost_ns      # of pickling the chunk, which estimates the cost of unpickling it
    cdef bint is_open          # whether items may be appended
    cdef bint is_whole         # whether the items must run in order, on one copy of the chunk
    cdef ItemUnpickler unpickler  # for the pickled results

    def completed(self):
        """Mark the bundle as no longer wanted and release its inputs, wherever it is."""
        self.is_open = False
        self.receiver = self.function = self.body = self.payloads = None
        self.map = self.unpickler = self.siblings = self.surroundings = None

    cdef Py_ssize_t start_of(self, Py_ssize_t item) noexcept:
        return self.start + item if self.codec else (<Stream>self.payloads).skip(self.start, item)

    cdef Bundle create_part(self, Py_ssize_t first, Py_ssize_t count):
        # Returns a new bundle with some of the items. The caller removes them from this one.
        cdef Bundle part
        cdef int collects = pause_collector()
        try:
            part = Bundle.__new__(Bundle, self.function, self.receiver, self.index + first,
                                  self.body, self.codec, self.map.retries, self.node, self.timeout)
            if self.siblings is not None:
                self.siblings.append(part)
        finally:
            if collects:
                PyGC_Enable()
        part.map, part.payloads, part.siblings = self.map, self.payloads, self.siblings
        part.count, part.start, part.depth = count, self.start_of(first), self.depth
        part.cost_ns, part.weight = self.cost_ns, self.weight * count // self.count
        part.is_whole, part.surroundings = self.is_whole, self.surroundings
        return part

    cdef void drop_front(self, Py_ssize_t count) noexcept:
        if count:
            self.start = self.start_of(count)
            self.index += count
            self.count -= count
            self.tries = 0

    cdef int requeue_from(self, Py_ssize_t end) except -1:
        # Moves the items from `end` on to the front of the map's queue.
        cdef Bundle rest
        if end < self.count and self.receiver is not None:
            rest = self.create_part(end, self.count - end)
            rest.node = -1
            self.weight -= rest.weight
            self.map.requeue(rest)
        self.count = min(end, self.count)
        return 0

    cdef Py_ssize_t next_size(self) noexcept:
        # Returns the number of items to send at once.
        cdef MapResults owner = self.map
        cdef uint64_t size = 1, each = owner.each_ns
        if self.is_whole or (self.codec and not (each and owner.is_sliced)):
            return self.count
        if each:
            # Bundles shrink toward the end of the map, so that the nodes finish together.
            size = min(BUNDLE_NS // each, <uint64_t>owner.missing // (BUNDLES_MAX * owner.nodes))
            size = max(size, max(<uint64_t>BUNDLE_NS_MIN, REDO_SHARE * self.cost_ns) // each, 1)
        size = min(size, <uint64_t>self.count)
        return size if self.codec else (<Stream>self.payloads).count_fitting(self.start, size)

    cdef bint skip_unwanted(self) except -1:
        # Fails the leading items that must not run. Returns whether the bundle is then finished.
        # The caller then calls `completed` after its step, because that can run finalizers.
        if self.tries and self.map.finishes_retries:
            return False
        cdef Py_ssize_t count = self.map.skip_unwanted(self.index, self.count)
        self.drop_front(count)
        if self.count:
            return False
        self.map.ahead_bytes -= self.weight
        self.is_settled, self.is_open, self.receiver = True, False, None
        return True

    cdef bytes record(self):
        cdef BundleHead head
        cdef bytes first = b"" if self.codec else (<Stream>self.payloads).definitions
        cdef const char *items
        cdef Py_ssize_t length
        if self.codec:
            items, length = PyBytes_AS_STRING(self.body), PyBytes_GET_SIZE(self.body)
        else:
            items = <const char *>(<Stream>self.payloads).data + self.start
            length = self.start_of(self.count) - self.start
        head.map = self.map.number
        head.count, head.skip = self.count, self.start if self.codec else 0
        head.definitions_bytes = len(first)
        head.codec, head.flags = self.codec, self.map.flags | FLAG_TIMED * (self.timeout > 0)
        head.flags |= FLAG_WHOLE * self.is_whole
        record = PyBytes_FromStringAndSize(NULL, sizeof(head) + len(first) + length)
        cdef char *at = PyBytes_AS_STRING(record)
        memcpy(at, &head, sizeof(head))
        memcpy(at + sizeof(head), PyBytes_AS_STRING(first), len(first))
        memcpy(at + sizeof(head) + len(first), items, length)
        return record

    cdef inline int receive(self, dsm_record_shm *record, object value, arrived) except -1:
        # Takes the reply to the next item.
        cdef Task carrier
        cdef Outcome outcome
        cdef Py_ssize_t index = self.index + self.answered
        cdef bint is_stored = PAYLOAD_PICKLE < record.codec < PAYLOAD_RECORD
        if record.kind == RECORD_DEFINITIONS:
            if self.receiver is not None:  # `completed` also clears `map`
                self.unpickler = self.map.unpickler_for(value)
            return 0
        self.answered += 1
        if self.receiver is None or self.is_settled or self.answered > self.count:
            if is_stored:
                arrived.append((record.codec, value))
        elif is_stored:  # the scheduler copies and deletes its buffers first
            carrier = Task.__new__(Task, self.function, self.receiver, index, None, 0, 0, -1, 0)
            carrier.kind, carrier.outcome_codec = record.kind, record.codec
            carrier.outcome, carrier.channel = value, self.channel
            arrived.append(carrier)
        elif record.codec <= PAYLOAD_PLAIN_MAX or record.codec == PAYLOAD_RECORD:
            self.map.put(index, value, record.bytes)
        else:
            outcome = Outcome.__new__(Outcome)
            outcome.kind, outcome.outcome_codec = record.kind, record.codec
            outcome.outcome, outcome.channel = value, self.channel
            outcome.unpickler_of_item = self.unpickler
            PyObject_GC_UnTrack(<void *>outcome)  # thousands of them would cause full collections
            self.map.put_outcome(index, outcome, record.bytes)
        return 0

    cdef int receive_integers(self, dsm_mailbox_shm *box, dsm_record_shm *like,
                              uint64_t *at) except -1:
        # Takes the integers that follow the reply `like`, and returns their number.
        cdef int64_t words[INTEGERS_MAX]
        cdef MapResults owner = self.map
        cdef int index, count = min(self.count - self.answered, <Py_ssize_t>INTEGERS_MAX)
        if count <= 0 or self.receiver is None or self.is_settled:
            return 0
        count = dsm_mailbox_ring_read_words(&box.to_sender, at[0], like, words, count)
        for index in range(count):
            value = <object>words[index]
            at[0] += DSM_MAILBOX_WORD_RECORD_BYTES
            self.answered += 1
            owner.put(self.index + self.answered - 1, value, sizeof(int64_t))
        return count


cdef Bundle cut_front(Bundle bundle):
    # Returns the bundle if it is small enough, and otherwise a part to pass to `commit_front`.
    cdef Py_ssize_t size = bundle.count if bundle.has_permit else bundle.next_size()
    return bundle if size == bundle.count else bundle.create_part(0, size)


cdef inline void commit_front(Bundle bundle, Bundle front) noexcept:
    bundle.weight -= front.weight
    bundle.drop_front(front.count)


cdef bint expects_many_replies(list channels) except -1:
    # Whether a node runs so many quick items that it will fill much of its ring and then signal.
    cdef WorkerChannel channel
    cdef Bundle bundle
    cdef bint found = False
    for channel in channels:
        if not channel.incarnation:
            continue
        if (dsm_mailbox_ring_tail(&channel.box().to_sender)
                - dsm_mailbox_ring_head(&channel.box().to_sender) > DSM_MAILBOX_RING_BYTES // 4):
            return False
        for bundle in channel.bundles:
            if bundle.receiver is not None and 0 < bundle.map.each_ns < QUICK_NS:
                found = found or (bundle.count - bundle.answered) * bundle.map.each_ns > NAP_NS // 4
    return found


cdef Task first_task(queue):
    # Returns a queue's first wanted task or None, after cutting a bundle to the size for one node.
    cdef Task task
    cdef Bundle front
    while queue:
        task = queue[0]
        if task.receiver is None:
            queue.popleft()
        elif type(task) is not Bundle:
            return task
        elif (<Bundle>task).skip_unwanted():
            queue.popleft()
            task.completed()
        else:
            front = cut_front(<Bundle>task)
            front.is_open = False
            if front is not task:
                commit_front(<Bundle>task, front)
                queue.appendleft(front)
            return front
    return None
