# A map's results, and the supply of its items. worker_channel.pyx includes this file.
cdef enum:
    ROUND_NS = 1000000
    AHEAD_NS = 20000000    # of work that a map creates ahead, if its items are quick
    AHEAD_ITEMS_MAX = 16384  # per node
    AHEAD_BYTES_MAX = 1 << 25
    SMALL_CHUNK = 8        # a sequence with larger chunks streams only its scalars
    REPEATS_AHEAD = 8      # chunks per node that an iterator admits if their buffers are stored
    RECORDS_UNCHECKED = 15  # of a sequence, between two checks of the clock and the limits
    UNPICKLERS_MAX = 256
    TAKEN_MAX = 4096       # results that stay in the list after they were taken

AHEAD_BYTES = AHEAD_BYTES_MAX  # of the arguments of unfinished items and of unread results
CHUNK_ITEMS_MAX = BUNDLE_ITEMS_MAX
ALL = 1 << 60
MISSING = object()
cdef object missing = MISSING


@cython.final
cdef class MapResults:
    """Collects a map's results, and decides how far the map reads ahead.

    `least` items are always admitted. More are admitted up to `most`, which grows for quick items,
    as long as their bytes allow. At most `unread_max` results may be pending or not yet taken.

    Args:
        submitter: The submitter, whose settings apply.
        nodes: The number of nodes that share the items.
        star: Whether each item holds the arguments of a call.
        wrapped: Whether the task's function takes a `BundleRun`, not an item.
        prompt: Whether the caller uses each result as it arrives.
        ordered: False to return the results in the order of their arrival.
        stop_within: If not 0, a failure skips the later items of its block of this many items.
        sliced: False to send each chunk as one bundle.
        whole: Whether each chunk must run in order on one node.
        first: The index of the first item.
    """

    cdef list results               # values, or an Outcome that is yet to be decoded
    cdef Py_ssize_t base, filled    # the index of results[0], and of the next unordered result
    cdef readonly Py_ssize_t first, created, missing, taken
    cdef readonly Outcome failure   # the first exception to arrive, or None
    cdef public object loss         # the error of an item that has lost its worker, or None
    cdef readonly Py_ssize_t result_bytes  # of recent results; -1 before the first
    cdef public Py_ssize_t least, most, unread_max
    cdef public object name         # of the function, if the task's function only wraps it
    cdef Py_ssize_t ahead_bytes, stop_within
    cdef readonly uint64_t each_ns  # the measured time per item is 0 before the first result
    cdef uint64_t nodes
    cdef uint32_t flags
    cdef uint64_t number
    cdef dict unpicklers            # of pickled results, by their definitions
    cdef int retries
    cdef double timeout
    cdef bint ordered, is_sliced
    cdef dict failed_blocks         # number → (index, Outcome) of the block's first failure
    cdef Outcome ending             # for the items that have not started, once the map is stopped
    cdef public bint finishes_retries  # whether a stopped map still repeats a lost item
    cdef set unfinished             # the set that lists this map while results are missing
    cdef object backlog, lane, watch
    cdef object calls, callback
    cdef bint calls_at_failure

    def __cinit__(self, submitter, uint64_t nodes, *, bint star=False, bint wrapped=False,
                  bint prompt=False, bint ordered=True, Py_ssize_t stop_within=0, bint sliced=True,
                  bint whole=False, Py_ssize_t first=0):
        self.unfinished, self.backlog = submitter.maps, submitter.scheduler._backlog
        self.lane, self.timeout = submitter.lane, submitter.timeout
        self.retries, self.watch = submitter.settings.retries, submitter.scheduler.watch
        self.results, self.failed_blocks, self.unpicklers = [], {}, {}
        self.number = increment(&serials)
        self.first = self.base = self.filled = self.created = self.taken = first
        self.least = self.most = self.unread_max = ALL
        self.result_bytes = -1
        self.nodes, self.ordered, self.stop_within = max(nodes, 1), ordered, stop_within
        self.is_sliced = sliced and not whole
        self.flags = (FLAG_STAR * star | FLAG_WRAPPED * wrapped | FLAG_PROMPT * prompt
                      | FLAG_STOPS * (stop_within > 0) | FLAG_WHOLE * whole)

    # ---- reading ahead -------------------------------------------------------------------------

    cdef inline int expect(self, Task task, Py_ssize_t count, Py_ssize_t weight) except -1:
        cdef Py_ssize_t _
        for _ in range(count):
            self.results.append(missing)
        if count and not self.missing:
            self.unfinished.add(self)
        task.weight += weight
        self.created += count
        self.missing += count
        self.ahead_bytes += weight
        return 0

    cdef Py_ssize_t capacity(self, int share) noexcept:
        # Returns how many more items may be created within `1 / share` of the limits.
        cdef Py_ssize_t unread = self.created - self.taken, most = self.most
        cdef Py_ssize_t held = self.missing, size = self.ahead_bytes
        if self.unread_max != ALL_ITEMS:
            held, size = unread, size + unread * max(self.result_bytes, 0)
        if self.each_ns:
            most = max(most, <Py_ssize_t>(self.nodes * min(AHEAD_NS // self.each_ns,
                                                           <uint64_t>AHEAD_ITEMS_MAX)))
        most = 0 if size >= AHEAD_BYTES_MAX // share else most // share - self.missing
        if most > 0 and self.unread_max != ALL_ITEMS and self.result_bytes > 0:
            most = min(most, (AHEAD_BYTES_MAX - size) // self.result_bytes + 1)
        return min(max(most, self.least - held), self.unread_max - unread)

    def needs_items(self):
        """Whether the nodes may soon run out of items, and the limits admit more."""
        return self.capacity(2) > 0

    # ---- receiving -----------------------------------------------------------------------------

    cdef inline int put(self, Py_ssize_t index, object entry, Py_ssize_t size) except -1:
        if not self.ordered:
            index = self.filled
            self.filled += 1
        Py_INCREF(entry)
        PyList_SetItem(self.results, index - self.base, entry)
        self.result_bytes = max(size, self.result_bytes - (self.result_bytes >> 3))
        self.missing -= 1
        if not self.missing:
            self.call_back()
            self.unfinished.discard(self)
        return 0

    cdef object unpickler_for(self, bytes definitions):
        if definitions not in self.unpicklers:
            if len(self.unpicklers) >= UNPICKLERS_MAX:
                self.unpicklers.clear()
            self.unpicklers[definitions] = ItemUnpickler(definitions, loads)
        return self.unpicklers[definitions]

    cdef int call_back(self) except -1:
        callback, self.callback = self.callback, None
        if callback is not None:
            self.calls.put(callback)
        return 0

    cdef int put_outcome(self, Py_ssize_t index, Outcome outcome, Py_ssize_t size) except -1:
        if outcome.kind != RECORD_RESULT:
            if outcome.position is None:
                outcome.position = index
            if self.failure is None:
                self.failure = outcome
            if self.calls_at_failure or self.loss is not None:
                self.call_back()
            if self.stop_within:
                block = (index - self.first) // self.stop_within
                if block not in self.failed_blocks or index < self.failed_blocks[block][0]:
                    self.failed_blocks[block] = index, outcome
        return self.put(index, outcome, size)

    cdef int take(self, Task task) except -1:
        # Gives a task's outcome to all of its items that have no reply.
        cdef Outcome outcome
        cdef Py_ssize_t index, size = size_of(task.outcome)
        cdef int collects
        if task.is_settled:
            return 0  # a repeated delivery, after an interrupt or a garbage collection
        task.is_settled = True
        self.ahead_bytes -= task.weight
        if task.kind == RECORD_RESULT and task.outcome_codec <= PAYLOAD_PLAIN_MAX:
            return self.put(task.index, task.outcome, size)
        collects = pause_collector()
        try:
            outcome = Outcome.__new__(Outcome)  # a task is four times as large
            outcome.kind, outcome.outcome_codec = task.kind, task.outcome_codec
            outcome.channel, outcome.outcome = task.channel, task.outcome
            for index in range(task.index + task.answered, task.index + task.count):
                self.put_outcome(index, outcome, size)
        finally:
            if collects:
                PyGC_Enable()
        return 0

    def _complete(self, Task task):
        """Record the outcome of an answered task."""
        self.take(task)
        return True

    def withdraw(self, WorkerChannel channel, Task task, error):
        """Fail the items of a task unless it has started, in a call that no interrupt can split."""
        if channel.withdraw(task):
            self.take(task.end(error))

    def give_up(self, Task task, error):
        """Fail the unanswered items of a running task, and discard its later replies.

        This is one step, because a reply that arrived in between would count for neither.
        """
        if task.receiver is self and not task.kind:
            task.receiver = None
            self.take(task.end(error))

    def call_when_done(self, calls, callback, bint at_failure):
        """Put the callback into the queue when no result is missing. All items must exist.

        A `loss` suffices too, and with `at_failure` any failure.
        """
        self.calls, self.callback, self.calls_at_failure = calls, callback, at_failure
        if not self.missing or self.loss is not None or (at_failure and self.failure is not None):
            self.call_back()

    # ---- items that do not run or that return from a node --------------------------------------

    def stop(self, error):
        """Fail the items of bundles with this error, instead of sending them to a node."""
        cdef Outcome ending = Outcome.__new__(Outcome)
        ending.kind, ending.outcome = RECORD_ENDED, error
        if self.ending is None:
            self.ending = ending

    cdef Py_ssize_t skip_unwanted(self, Py_ssize_t index, Py_ssize_t count) except -1:
        # Fails the leading items of a range that must not run, and returns their number.
        cdef Py_ssize_t at = index, end = index + count, block
        cdef Outcome outcome = self.ending
        if outcome is None:
            if not self.failed_blocks:
                return 0
            block = (index - self.first) // self.stop_within
            failed = self.failed_blocks.get(block)
            if failed is None or failed[0] > index:
                return 0
            outcome, end = failed[1], min(end, self.first + (block + 1) * self.stop_within)
        elif self.failure is None:
            self.failure = outcome
        for at in range(index, end):
            self.put(at, outcome, 0)
        return end - index

    cdef int requeue(self, Bundle bundle) except -1:
        if bundle.skip_unwanted():
            bundle.completed()
            return 0
        if self.lane is not None:
            self.lane.waiting.appendleft(bundle)
            self.backlog.lanes[self.lane] = None
        elif bundle.depth:
            self.backlog._nested[bundle.depth].appendleft(bundle)
        else:
            self.backlog.common.appendleft(bundle)
        return 0

    # ---- reading results -----------------------------------------------------------------------

    def has_next(self):
        """Whether the next result to take has arrived."""
        return self.taken < self.created and self.results[self.taken - self.base] is not missing

    def has_encoded(self):
        """Take the leading results that need no decoding. Return whether the next one needs it."""
        return self.next_encoded() is not None

    cdef Outcome next_encoded(self):
        # Takes the plain results that have arrived, up to the first one that needs decoding.
        cdef Hold hold
        lock_tasks(&hold)
        try:
            while self.taken < self.created:
                entry = self.results[self.taken - self.base]
                if entry is missing:
                    break
                if type(entry) is Outcome:
                    return entry
                self.taken += 1
        finally:
            unlock_tasks(&hold)
        return None

    def pop(self):
        """Remove and return the next value or Outcome, or MISSING if it has not arrived."""
        cdef Py_ssize_t at = self.taken - self.base
        if self.taken == self.created or self.results[at] is missing:
            return missing
        entry, self.results[at] = self.results[at], None
        self.taken += 1
        if at >= TAKEN_MAX and 2 * at >= len(self.results):
            del self.results[:at + 1]
            self.base = self.taken
        return entry

    def decode_arrived(self, read):
        """Take the results that have arrived, in order, and decode them in place.

        `read(outcome)` decodes all but small pickles. Only one thread may call this at a time.
        Returns the list of all results, which is final when `taken` equals `created`.
        """
        cdef Hold hold
        cdef Outcome outcome
        cdef Py_ssize_t at
        while (outcome := self.next_encoded()) is not None:
            at = self.taken - self.base
            if outcome.outcome_codec != PAYLOAD_ITEM_PICKLE or outcome.unpickler_of_item is None:
                value = read(outcome)
            else:
                try:
                    value = outcome.unpickler_of_item.load(outcome.outcome)
                except Exception:
                    value = read(outcome)
            lock_tasks(&hold)
            try:
                self.results[at] = value
                self.taken += 1
            finally:
                unlock_tasks(&hold)
        return self.results


cdef Py_ssize_t size_of(object outcome) except -1:
    cdef Py_ssize_t size = 0
    if type(outcome) is bytes or type(outcome) is str:
        return len(outcome)
    if type(outcome) is tuple:  # a payload and its buffers
        for part in <list?>outcome[1]:
            size += len(part)
    return size


@guarded
def deliver(arrived, other):
    """Deliver received entries to their maps, and pass all others to `other(entry)`.

    No user code runs here. An entry leaves the deque only after it is handled, so an interrupt
    loses none and a wait inside a signal handler finds it. Entries that `other` refuses stay in the
    deque, and the result is then False.
    """
    cdef Py_ssize_t left = len(arrived)
    while left > 0 and arrived:
        entry = arrived[0]
        if (type(entry) is Task and gathered(<Task>entry)) or other(entry):
            if arrived and arrived[0] is entry:
                arrived.popleft()
        elif arrived and arrived[0] is entry:
            arrived.rotate(-1)
        left -= 1
    return not arrived


cdef bint gathered(Task task) except -1:
    # Handles the common case of a map's result. Returns False for any other entry.
    receiver = task.receiver
    if type(receiver) is not MapResults or task.outcome_codec > PAYLOAD_PICKLE:
        return False
    (<MapResults>receiver).take(task)
    task.completed()
    return True


cdef bint are_scalars(list items) except -1:
    for item in items:
        if not is_scalar(item):
            return False
    return True


cdef class Supply:
    """Serializes the items of a map on demand, and yields the tasks that hold them.

    Each iteration is one round. A round ends when the map has enough items ahead, and also
    periodically so that tasks are sent. Rounds over an iterator are short while few items are in
    flight, because the next item may be slow or may even depend on an earlier result. A bundle is
    yielded with its first item, and grows in its queue until it is sent.

    Small items join a stream. Any other item is a task of its own. In a wrapped map, it is instead
    pickled as one value with the rest of its chunk. An indivisible chunk is pickled completely, and
    is never split.

    Args:
        function: The task's function.
        receiver: The map.
        items: The iterable.
        payloads: The encoder.
        chunksize: The most items in a chunk.
        is_item_error: Returns whether an error from pickling is the outcome of its items.
        is_indivisible: Returns whether the items of a chunk must run on one copy.
    """

    cdef readonly MapResults receiver
    cdef readonly bint more  # whether there may be more items
    cdef readonly Task latest  # the last result of `__next__`, until that is called again
    cdef Function function
    cdef tuple surroundings
    cdef ItemPickler pickler
    cdef object rest, payloads, is_item_error, is_indivisible
    cdef object chunks       # if not None, the items after the chunk that `rest` iterates over
    cdef object singles      # items of a chunk that could not be pickled together
    cdef Handle handle
    cdef Bundle growing
    cdef bint is_whole       # of the current chunk
    cdef bint is_stored      # whether reading an item runs no user code
    cdef Py_ssize_t chunksize, left, created_before, kept_count
    cdef uint64_t end

    def __cinit__(self, Function function, MapResults receiver, items, payloads,
                  Py_ssize_t chunksize=1, is_item_error=None, is_indivisible=None):
        self.function, self.receiver, self.payloads = function, receiver, payloads
        self.surroundings = receiver.watch.encoded
        self.is_stored = type(items) is list or type(items) is range or type(items) is tuple
        self.rest, self.singles = iter(items), None
        self.handle, self.pickler = payloads._handle, payloads.item_pickler()
        self.chunksize, self.is_item_error = chunksize, is_item_error
        self.more, self.kept_count, self.is_indivisible = True, -1, is_indivisible
        self.is_whole = receiver.flags & FLAG_WHOLE != 0
        # The program may change the list of a prompt map while it is read.
        is_flat = type(items) is range or (
            chunksize > 1 and type(items) is list and not receiver.flags & FLAG_PROMPT
            and are_scalars(items))
        if chunksize > 1 and is_indivisible is not None and (self.is_whole or not is_flat):
            self.chunks, self.rest = self.rest, iter(())

    def fill(self, queue):
        """Append the tasks of one round to the queue, in a call that no interrupt can split."""
        cdef Hold hold
        for task in self:
            lock_tasks(&hold)
            try:
                queue.append(task)
            finally:
                unlock_tasks(&hold)

    def __iter__(self):
        self.left = ALL_ITEMS if self.is_stored else max(1, self.receiver.missing)
        self.created_before, self.kept_count = self.receiver.created, -1
        self.end = dsm_os_monotonic_ns() + ROUND_NS
        return self

    def __next__(self):
        cdef Hold hold
        cdef Item item
        cdef Task task = None
        cdef Py_ssize_t unchecked = 0
        cdef uint64_t tick = 0
        self.latest = None
        while task is None:
            if unchecked <= 0 or not (self.is_stored or tick == dsm_os_recent_ns()):
                unchecked, tick = min(self.receiver.capacity(1), self.left, 256), dsm_os_recent_ns()
                if unchecked <= 0 or dsm_os_monotonic_ns() > self.end:
                    raise StopIteration
            # Only a result makes another thread send this round's items while the iterator blocks.
            if not self.is_stored and (
                    0 < self.receiver.missing <= self.receiver.created - self.created_before):
                raise StopIteration
            unchecked -= 1
            self.left -= 1
            if self.singles is not None and self.singles:
                task = self.bundle_values([self.singles.popleft()])
                continue
            value = next(self.rest, missing)
            if value is missing and self.chunks is not None:
                values = list(islice(self.chunks, self.chunksize))
                self.rest = iter(values)
                self.is_whole = self.must_stay_whole(values)
                value = next(self.rest, missing)
            if value is missing:
                self.more, self.growing = False, None
                raise StopIteration
            if (self.is_stored and unchecked and is_scalar(value) and self.growing is not None
                    and self.growing.is_open):
                lock_tasks(&hold)
                try:
                    value = self.append_scalars(value, unchecked)
                finally:
                    unlock_tasks(&hold)
                unchecked = 0
                if value is missing:
                    continue
            keep = self.encode_small(value, &item)
            if item.codec:
                if self.is_stored and not is_scalar(value):  # a pickle may take any time
                    unchecked = min(unchecked, <Py_ssize_t>RECORDS_UNCHECKED * (keep is None))
                lock_tasks(&hold)
                try:
                    task = self.append(&item)
                finally:
                    unlock_tasks(&hold)
                continue
            if self.receiver.flags & FLAG_WRAPPED:
                count = self.chunksize - (
                    (self.receiver.created - self.receiver.first) % self.chunksize)
                task = self.bundle_values(
                    [value, *islice(self.rest, min(count, BUNDLE_ITEMS_MAX) - 1)])
            else:
                task = self.task_of(value)
            unchecked = 0
        self.latest = task
        return task

    cdef bint must_stay_whole(self, list values) except -1:
        if not self.is_indivisible(values):
            return False
        self.growing = None
        return True

    cdef object append_scalars(self, object value, Py_ssize_t more):
        # Adds the value and up to `more` further ones to the growing bundle, as long as they are
        # small scalars. No Python code runs. Returns the value that it could not add, or MISSING.
        cdef Item item
        cdef Bundle bundle = self.growing
        if has_session(self.handle, &self.kept_count) or not bundle.is_open:
            return value
        cdef Stream stream = bundle.payloads
        cdef Py_ssize_t count = 0, before = stream.length
        try:
            while stream.length < STREAM_BYTES_MAX:
                if not encode_integer(value, &item):
                    if type(value) is int:
                        break
                    _keep = encode_builtin(value, &item, False)
                    if not item.codec:
                        break
                stream.append(&item)
                count += 1
                value = next(self.rest, missing) if count <= more else missing
        finally:
            bundle.count += count
            self.receiver.expect(bundle, count, stream.length - before)
        return value

    cdef inline object encode_small(self, object value, Item *item):
        cdef bint alone = self.chunksize <= SMALL_CHUNK or not self.is_stored
        item.codec = 0
        if (self.is_whole or not self.receiver.is_sliced
                or has_session(self.handle, &self.kept_count)):
            return None
        if encode_similar(value, item, self.pickler):
            return None
        keep = encode_builtin(value, item, alone)
        if not item.codec and alone:
            keep = self.pickler.dump(value)
            if keep is not None:
                refer_to(item, PAYLOAD_ITEM_PICKLE, keep)
        return keep

    cdef inline Bundle append(self, Item *item):
        # Adds an item to the growing bundle. Returns that bundle if it is new.
        cdef Bundle bundle = self.growing, new = None
        if (bundle is None or not bundle.is_open
                or (<Stream>bundle.payloads).length >= STREAM_BYTES_MAX):
            bundle = new = self.new_bundle(None, 0, Stream.__new__(Stream))
            bundle.is_open, self.growing = True, bundle
        (<Stream>bundle.payloads).append(item)
        if item.codec == PAYLOAD_ITEM_PICKLE:
            (<Stream>bundle.payloads).definitions = self.pickler.definitions
        bundle.count += 1
        self.receiver.expect(bundle, 1, ENTRY_HEAD_BYTES + item.length)
        return new

    cdef Bundle new_bundle(self, body, uint8_t codec, payloads):
        cdef MapResults owner = self.receiver
        cdef Bundle bundle = Bundle.__new__(Bundle, self.function, owner, owner.created, body,
                                            codec, owner.retries, -1, owner.timeout)
        bundle.map, bundle.payloads, bundle.count = owner, payloads, 0
        bundle.is_whole, bundle.surroundings, self.growing = self.is_whole, self.surroundings, None
        return bundle

    cdef Bundle bundle_values(self, list values, bint is_retry=False):
        cdef uint64_t started = dsm_os_monotonic_ns()
        cdef Bundle bundle
        try:
            bundle = self.bundle_chunk(values, len(values), True)
            bundle.cost_ns = dsm_os_monotonic_ns() - started
            return bundle
        except Exception as error:
            if self.is_item_error is None or not self.is_item_error(error):
                raise
            if len(values) == 1 or self.receiver.stop_within or is_retry:
                self.fail(len(values), error)
            elif self.is_whole:
                return self.bundle_values([self.sendable(value) for value in values], True)
            else:
                self.singles = deque(values)
        return None

    cdef object sendable(self, value):
        try:
            self.payloads.encode(value)
        except Exception as error:
            if not self.is_item_error(error):
                raise
            return Unsent(error)
        return value

    cdef int fail(self, Py_ssize_t count, error) except -1:
        cdef Hold hold
        cdef Bundle failed = self.new_bundle(None, 0, None)
        failed.count = count
        failed.end(error)
        lock_tasks(&hold)
        try:
            self.receiver.expect(failed, count, 0)
            return self.receiver.take(failed)
        finally:
            unlock_tasks(&hold)

    cdef tuple encode_items(self, list values):
        # The general pickler is slow for many instances of the script's classes.
        if len(values) <= SMALL_CHUNK or (
                count_builtins(<PyObject *>values[0], RECORD_BYTES_MAX, 0) >= 0):
            return self.payloads.encode(values)
        encoded = None
        if not has_session(self.handle, &self.kept_count):
            encoded = self.payloads.encode_record(values)
        return encoded or self.payloads.encode(self.pickler.dump_chunk(values) or values)

    cpdef Bundle bundle_chunk(self, value, Py_ssize_t count, bint is_list=False):
        """Return a bundle of `count` items, which the value holds and which share its pickle."""
        cdef Hold hold
        cdef uint64_t started = dsm_os_monotonic_ns()
        cdef Py_ssize_t before = self.payloads.new_bytes, sent = self.payloads.sent_bytes
        body, codec, payloads = self.encode_items(value) if is_list else self.payloads.encode(value)
        cdef Py_ssize_t weight = <Py_ssize_t>self.payloads.new_bytes - before + len(body)
        if self.receiver.unread_max != ALL_ITEMS:
            # An input that is read ahead produces its buffers, even if they equal stored ones.
            sent = <Py_ssize_t>self.payloads.sent_bytes - sent
            weight = max(weight, min(sent, AHEAD_BYTES_MAX // (
                REPEATS_AHEAD * <Py_ssize_t>self.receiver.nodes)))
        cdef Bundle bundle = self.new_bundle(body, codec, payloads)
        bundle.count, bundle.cost_ns = count, dsm_os_monotonic_ns() - started
        lock_tasks(&hold)
        try:
            self.receiver.expect(bundle, count, weight)
        finally:
            unlock_tasks(&hold)
        # Each node needs a chunk in reserve, whatever its size.
        self.receiver.least = max(self.receiver.least, <Py_ssize_t>self.receiver.nodes * 2 * count)
        return bundle

    cdef Task task_of(self, value):
        cdef Hold hold
        cdef MapResults owner = self.receiver
        cdef Py_ssize_t before = self.payloads.new_bytes
        try:
            if owner.flags & FLAG_STAR:
                body, codec, payloads = self.payloads.encode_call(value, {})
            else:
                body, codec, payloads = self.payloads.encode(value)
        except Exception as error:
            if self.is_item_error is None or not self.is_item_error(error):
                raise
            self.fail(1, error)
            return None
        cdef Task task = Task.__new__(Task, self.function, owner, owner.created, body, codec,
                                      owner.retries, -1, owner.timeout)
        task.payloads, task.surroundings, self.growing = payloads, self.surroundings, None
        cdef Py_ssize_t weight = <Py_ssize_t>self.payloads.new_bytes - before + len(body)
        lock_tasks(&hold)
        try:
            owner.expect(task, 1, weight)
        finally:
            unlock_tasks(&hold)
        return task
