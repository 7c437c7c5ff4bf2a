# Jobs: the requests of a pool's user. A job is a source of calls and a sink for their outcomes.
#
# Only the sending thread calls `next_call`, and only the receiving thread calls `accept` and
# `complete` (call_sender.pxi, call_receiver.pxi).

# Iterating over these runs no code of the program and never blocks, so any thread may do it.
cdef frozenset PLAIN_ITERABLES = frozenset([
    kind for example in ([], (), range(0), "", b"", set(), {}, {}.keys(), {}.values(), {}.items())
    for kind in (type(example), type(iter(example)))
])


cdef bint is_plain(object iterable) except -1:
    kind = type(iterable)
    return kind in PLAIN_ITERABLES or kind is getattr(sys.modules.get("numpy"), "ndarray", None)


cdef class Job:
    """The state that all kinds of job have."""

    cdef OwnerEnd owner
    cdef CallTable calls          # of the owner, for its critical section
    cdef readonly object _job     # the key in `owner.jobs`
    cdef readonly object _pool    # stays alive until the job is complete
    cdef object defaults          # of the pool, with the server for its log records
    cdef tuple only_call
    cdef object function, items
    cdef object failure           # an error that replaces the remaining calls
    cdef list waiters             # a held lock for each thread that waits without receiving
    cdef Claim claim              # of the latest results, until they are stored or read
    cdef object advance           # takes each number of finished items in the reading thread
    cdef Py_ssize_t finished, reported  # the items with an outcome, and those passed to `advance`
    cdef int pace
    cdef int sleepers             # the threads that wait for an outcome
    cdef uint64_t place           # among all jobs of its pool, from 1
    cdef Py_ssize_t number        # of a single call among those of its pool
    cdef Py_ssize_t next_item     # the position in the input, or -1 for a single call
    cdef int mode
    cdef readonly Py_ssize_t _chunksize
    cdef Py_ssize_t bundle_size   # the chunks in each further call
    cdef Py_ssize_t sent, accepted  # chunks or single calls
    cdef bint is_lazy             # only the feeder may iterate
    cdef bint has_callbacks       # only the collector may deliver
    cdef bint is_iterated         # an iterator yields the results
    cdef bint returns_errors      # each item has its own outcome, which `accept` gets by position
    cdef bint is_exhausted, is_complete

    cdef int set_items(self, int mode, function, items, Py_ssize_t chunksize) except -1:
        self.mode, self.function, self.items, self._chunksize = mode, function, items, chunksize
        self.is_lazy, self.bundle_size = not is_plain(items), 1
        return 0

    cdef tuple next_call(self):
        # Returns None after the last call.
        cdef tuple call = self.only_call
        if call is not None or self.function is self.items is None:
            self.only_call = None
            return call
        try:
            if self.sent == 0:
                self.items = iter(self.items)
            if self.mode == MODE_CALL:
                item = next(self.items, self)
                chunk = () if item is self else (item,)
            else:
                chunk = tuple(islice(self.items, self._chunksize * self.bundle_size))
                if len(chunk) > self._chunksize:
                    return self.mode, self.function, chunk, self._chunksize
            if chunk:
                return self.mode, self.function, chunk, None
        except BaseException as error:  # a worker returns it, so that it follows earlier results
            call = MODE_FAIL, None, error, None
        self.function = self.items = None
        return call

    cdef int accept(self, Py_ssize_t index, bint success, object value) except -1:
        return 0

    cdef int complete(self) except -1:
        return 0

    cdef bint has_outcome(self) except -1:
        return self.is_complete

    cdef bint is_awaited(self, Py_ssize_t index) except -1:
        # Whether the program needs the outcome of this call, or of this item, before any other.
        return self.sleepers > 0

    cdef bint counts_result(self, uint64_t size) noexcept:
        return self.pace == PACE_ALL or (self.pace == PACE_LARGE and size > SMALL_RESULT_BYTES)

    cdef bint needs_reader(self) except -1:
        return self.has_outcome() or (self.advance is not None and self.reported < self.finished)

    cdef bint await_outcome(self, object timeout) except -1:
        # Returns whether the job has an outcome. It reports the progress meanwhile.
        if self.advance is None:
            return self.owner.receiver.wait(self, timeout)
        deadline = None if timeout is None else time.monotonic() + timeout
        while not self.has_outcome():
            remaining = None if timeout is None else deadline - time.monotonic()
            if not self.owner.receiver.wait(self, remaining):
                return False
            self.report_progress()
        return True

    cdef int await_records(self) except -1:
        if self.defaults is not None and (server := self.defaults.server) is not None:
            server.await_records()
        return 0

    cdef int report_progress(self) except -1:
        cdef Py_ssize_t steps
        if self.advance is not None and self.owner is not None:
            with cython.critical_section(self.calls):
                steps, self.reported = self.finished - self.reported, self.finished
            if steps:
                self.advance(steps)
        return 0

    def _follow(self, advance):
        # Has each read pass the number of newly finished items to that function.
        self.advance = advance


cdef class CallJob(Job):
    """One call, with the interface of `multiprocessing.pool.AsyncResult`."""

    cdef readonly object _value
    cdef readonly bint _success
    cdef object callback, error_callback

    def __init__(self, pool, function, args, kwargs, callback, error_callback):
        self.only_call, self.next_item = (MODE_CALL, function, args, kwargs), -1
        self.pace = PACE_LARGE
        self.set_callbacks(pool, callback, error_callback)

    cdef int set_callbacks(self, pool, callback, error_callback) except -1:
        self._pool, self.callback, self.error_callback = pool, callback, error_callback
        self.defaults = getattr(pool, "_defaults", None)
        self.has_callbacks = callback is not None or error_callback is not None
        return 0

    cdef int accept(self, Py_ssize_t index, bint success, object value) except -1:
        self._success, self._value = success, value
        return 0

    cdef int complete(self) except -1:
        callback = self.callback if self._success else self.error_callback
        if callback:
            callback(self._value)
        return 0

    def ready(self):
        """Return whether the call has completed."""
        return self.is_complete

    def wait(self, timeout=None):
        """Wait until the call has completed, or for `timeout` seconds."""
        if not self.is_complete:
            self.owner.receiver.wait(self, timeout)
        if self.is_complete:
            self.await_records()

    def get(self, timeout=None):
        """Return the result or raise the call's exception. Wait at most `timeout` seconds."""
        if not self.is_complete and not self.await_outcome(timeout):
            raise multiprocessing.TimeoutError
        self.report_progress()
        if self.claim is not None:
            with cython.critical_section(self.calls):
                claim, self.claim = self.claim, None
            del claim
        self.await_records()
        if self._success:
            return self._value
        raise self._value


cdef class MapJob(CallJob):
    """Chunks whose results form one list. The first error to arrive replaces that list."""

    cdef Py_ssize_t chunk_count

    def __init__(self, pool, int mode, function, items, Py_ssize_t chunksize, callback,
                 error_callback, bint returns_errors):
        cdef Py_ssize_t length = len(items)
        self._success, self._value = True, [None] * length
        if chunksize <= 0 or length == 0:
            self.is_complete = True
            return
        self.chunk_count = (length - 1) // chunksize + 1
        self.pace, self.returns_errors = PACE_ALL, returns_errors
        self.set_items(mode, function, items, chunksize)
        self.set_callbacks(pool, callback, error_callback)

    @property
    def _number_left(self):
        return self.chunk_count - self.accepted

    cdef int accept(self, Py_ssize_t index, bint success, object value) except -1:
        return self.accept_chunks(index, 1, success, value)

    cdef int accept_chunks(self, Py_ssize_t index, Py_ssize_t count, bint success,
                           object value) except -1:
        if self._success and success and self.returns_errors:
            self._value[index:index + 1] = value,
        elif self._success and success:
            self._value[index * self._chunksize:(index + count) * self._chunksize] = value
        elif self._success:
            self._success, self._value = False, value
        return 0

    cdef int complete(self) except -1:
        if self._success and self.accepted < self.chunk_count:  # the standard pool waits forever
            self._success, self._value = False, ValueError(
                "cannot complete the map: its iterable has fewer items than len() reports; "
                "pass a list"
            )
        return CallJob.complete(self)


cdef class StreamJob(Job):
    """Calls whose outcomes are read one by one, as from `multiprocessing.pool.IMapIterator`."""

    cdef dict outcomes  # by their position in the stream
    cdef Py_ssize_t position, contiguous, stored
    cdef Py_ssize_t bound    # the most chunks that are sent and unread, or 0
    cdef object feeder_lock  # held while the feeder of a bounded stream sleeps
    cdef bint is_ordered, is_abandoned

    def __init__(self, pool, function, items, Py_ssize_t chunksize, bint is_ordered,
                 Py_ssize_t bound, bint returns_errors):
        self.returns_errors, self.defaults = returns_errors, getattr(pool, "_defaults", None)
        self._pool, self.outcomes, self.is_ordered, self.bound = pool, {}, is_ordered, bound
        self.set_items(MODE_CALL if chunksize == 1 else MODE_MAP, function, items, chunksize)
        self.pace, self.is_iterated = PACE_NONE if bound else PACE_ALL, True

    @property
    def _index(self):
        with cython.critical_section(self.calls):
            self.contiguous = max(self.contiguous, self.position)
            while self.contiguous in self.outcomes:
                self.contiguous += 1
            return self.contiguous

    @property
    def _length(self):
        return self.sent if self.is_exhausted else None

    def _abandon(self):
        # Ends the input of a bounded stream whose reader has left it halfway.
        if self.bound and self.position and self.calls.is_original[0]:
            with cython.critical_section(self.calls):
                self.is_abandoned = True
                self.wake_feeder()

    cdef tuple next_call(self):
        return None if self.is_abandoned else Job.next_call(self)

    cdef int wake_feeder(self) except -1:
        if self.feeder_lock is not None and self.owner.streams.can_feed(self):
            lock, self.feeder_lock = self.feeder_lock, None
            lock.release()
        return 0

    cdef int accept(self, Py_ssize_t index, bint success, object value) except -1:
        outcome, self.claim = (success, value, self.claim), None
        with cython.critical_section(self.calls):
            self.outcomes[index if self.is_ordered else self.stored] = outcome
            self.stored += 1
        return 0

    cdef bint has_outcome(self) except -1:
        with cython.critical_section(self.calls):
            return self.is_complete or self.position in self.outcomes

    cdef bint is_awaited(self, Py_ssize_t index) except -1:
        return index == self.position if self.is_ordered else not self.outcomes

    cdef Py_ssize_t count_unread_chunks(self) noexcept:
        return self.sent - self.position // (self._chunksize if self.returns_errors else 1)

    cdef object read(self, timeout):
        while True:
            self.report_progress()
            with cython.critical_section(self.calls):
                outcome = self.outcomes.pop(self.position, None)
                if outcome is not None:
                    self.position += 1
                    self.wake_feeder()
                elif self.is_complete and (self.advance is None or self.reported == self.finished):
                    raise StopIteration
            if outcome is not None:
                break
            if not self.await_outcome(timeout):
                raise multiprocessing.TimeoutError
        self.await_records()
        success, value, _ = <tuple>outcome
        if success:
            return value
        raise self.owner.job_table.errors.for_iterator(value)

    def __iter__(self):
        return self

    def __next__(self):
        return self.read(None)

    def next(self, timeout=None):
        """Return the next result or raise its exception. Wait at most `timeout` seconds."""
        return self.read(timeout)


cdef class RelayJob(Job):
    """An entry of the standard pool's `_taskqueue`, whose outcomes go to standard result objects.

    Each task is (key in the pool's `_cache`, index, function, args, kwargs).
    """

    cdef dict targets
    cdef object set_length
    cdef object claims  # of a standard iterator, which does not report its reads

    def __init__(self, tasks, set_length):
        self.items, self.set_length, self.targets = iter(tasks), set_length, {}
        self.is_lazy = self.has_callbacks = True
        if set_length is not None:
            self.pace, self.claims, self.is_iterated = PACE_ALL, deque(), True

    cdef tuple next_call(self):
        try:
            key, index, function, args, kwargs = next(self.items)
            self.targets[self.sent] = key, index
            if function is mapstar or function is starmapstar:
                mode = MODE_MAP if function is mapstar else MODE_STARMAP
                return mode, args[0][0], tuple(args[0][1]), None
            return MODE_CALL, function, args, kwargs
        except StopIteration:
            pass
        except BaseException as error:
            self.owner.job_table.errors.report_callback(error)
        return None

    cdef int accept(self, Py_ssize_t index, bint success, object value) except -1:
        key, position = self.targets.pop(index)
        target = self.owner.jobs.get(key)
        if target is not None:
            target._set(position, (success, value))
        if self.claim is not None:
            self.claims.append(self.claim)
            self.claim = None
            unread = len(getattr(target, "_items", ())) + len(getattr(target, "_unsorted", ()))
            while len(self.claims) > unread:
                self.claims.popleft()
        return 0

    cdef int complete(self) except -1:
        if self.set_length is not None:
            self.set_length(self.sent)
        return 0


@cython.final
cdef class Cursor:
    """The first item of the chunk that the iterator of an executor's map needs next."""

    cdef public Py_ssize_t position


cdef class FutureJob(Job):
    """One call whose outcome goes to a future, which can be canceled until the call is sent."""

    cdef readonly object future
    cdef Cursor cursor
    cdef Py_ssize_t first_item

    def __init__(self, future, int mode, function, args, kwargs, Py_ssize_t first_item=-1,
                 bint is_bounded=False, Cursor cursor=None):
        self.future, self.has_callbacks = future, True
        self.cursor, self.first_item = cursor, first_item
        self.next_item, self.pace = first_item, PACE_NONE if is_bounded else PACE_LARGE
        self.is_iterated = first_item >= 0
        self.only_call = mode, function, args, kwargs

    cdef tuple next_call(self):
        call = Job.next_call(self)
        return call if call is not None and self.future.set_running_or_notify_cancel() else None

    cdef bint is_awaited(self, Py_ssize_t index) except -1:
        return self.cursor is not None and self.cursor.position == self.first_item

    cdef int accept(self, Py_ssize_t index, bint success, object value) except -1:
        if self.claim is not None:  # a future holds its result even after it was read
            self.future._dsm_claim, self.claim = self.claim, None
        if success:
            self.future.set_result(value)
        else:
            self.future.set_exception(value)
        return 0
