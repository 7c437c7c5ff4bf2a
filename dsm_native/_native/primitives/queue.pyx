# Encodes a queue's items and implements put and get. dsm_native._store.sync.queues adds the rest.
#
# Items use the codecs of region values. An item is stored in the queue's own slots if it fits:
# DSM_SYNC_ITEM_BYTES, or one slot with acknowledgement or among ranked items. A larger item is an
# object in a hidden region, and the queue holds its key. A producer reserves space for the key
# before it stores the object, and a consumer claims the key before it reads the object
# (csrc/sync/sync_queue.h).
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from dsm_native._native.free_threading cimport increment
from dsm_native._native.values.codec cimport (
    CODEC_PICKLE, Encoded, decode_object, decode_plain, encode_key, encode_object, encode_plain,
)
from dsm_native._native.core cimport (
    DSM_ANY_VERSION, DSM_OK, DSM_OVERFLOW, DSM_RETRY, dsm_call, dsm_call_make, dsm_key,
    dsm_os_monotonic_ns, dsm_part, dsm_space, dsm_status, dsm_value, int64_t, uint8_t, uint32_t,
    uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle
from dsm_native._native.faults cimport raise_for
from dsm_native._native.values.record_codec cimport (
    RECORD_BYTES_MAX, decode_record, encode_record, is_record,
)
from dsm_native._native.regions.region cimport OP_PUT, Change, RegionCore, fill_parts
from dsm_native._native.primitives.sync cimport (
    Attempt, DSM_SYNC_ITEM_BYTES, DSM_SYNC_NEVER, DSM_SYNC_QUEUE, DSM_SYNC_REFERENCE, SyncCore,
    core_ready, dsm_sync, dsm_sync_item, dsm_sync_priority, dsm_sync_queue_acknowledge,
    dsm_sync_queue_count, dsm_sync_queue_counts, dsm_sync_queue_done, dsm_sync_queue_get,
    dsm_sync_queue_put_ranked, dsm_sync_queue_requeue, dsm_sync_rank, dsm_sync_wake, seconds_of,
    seconds_until,
)
from dsm_native._native.stalls cimport allow_stalls
from libcpp cimport bool as cbool

import collections
import os

from dsm_native._native import open_items
from dsm_native._native.open_items import get_ident
from dsm_native._native.primitives.sync_limit import read_limit
from dsm_native.exceptions import (
    CorruptError, ForkedError, KeyNotFoundError, LimitError, LockTimeoutError, NotOwnerError,
    QueueEmptyError, QueueFullError, QueueShutDownError, StoreFullError, UsageError,
)

include "backlog.pxi"
include "ranks.pxi"
include "../durations.pxi"
include "../write_check.pxi"


cdef extern from "sync/sync_queue.h" nogil:
    enum:
        DSM_SYNC_SLOT_BYTES
    cbool dsm_sync_queue_poll(const dsm_space *space, const dsm_sync *sync) noexcept
    cbool dsm_sync_queue_may_refuse(dsm_space *space, const dsm_sync *sync) noexcept
    dsm_status dsm_sync_queue_check_space(dsm_call *call, const dsm_sync *sync,
                                          cbool *more) noexcept
    dsm_status dsm_sync_queue_reserve(dsm_call *call, const dsm_sync *sync, const void *bytes,
                                      uint32_t length, dsm_sync_item *out) noexcept
    dsm_status dsm_sync_queue_put_reserved(dsm_call *call, const dsm_sync *sync,
                                           const dsm_sync_item *reservation,
                                           const dsm_sync_rank *rank) noexcept
    dsm_status dsm_sync_queue_get_early(dsm_call *call, const dsm_sync *sync,
                                        dsm_sync_item *out) noexcept
    dsm_status dsm_sync_queue_postpone(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                       uint64_t receipt, int64_t delay_ns) noexcept
    dsm_status dsm_sync_queue_shut_down(dsm_call *call, const dsm_sync *sync,
                                        cbool immediate) noexcept
    dsm_status dsm_sync_queue_is_shut_down(dsm_call *call, const dsm_sync *sync,
                                           cbool *is_shut_down) noexcept
    dsm_status dsm_sync_queue_is_dropping(dsm_call *call, const dsm_sync *sync,
                                          cbool *is_dropping) noexcept

cdef extern from "sync/sync_reap.h" nogil:
    dsm_status dsm_sync_reap_dead(dsm_call *call, const dsm_sync *sync) noexcept


# The key of an item in the hidden region. sync/queues.py reads the first three fields.
cdef struct ItemKey:
    uint32_t queue
    uint32_t pid
    uint64_t cluster  # in a restored item's key, `queue` and `pid` have lost their meaning
    uint64_t time_ns
    uint64_t serial


cdef enum:
    PUT = 0
    GET = 1
    ACKNOWLEDGE = 2
    REQUEUE = 3
    DONE = 4
    FINISHED = 5
    CHECK_SPACE = 6
    RESERVE = 7
    PUT_RESERVED = 8
    SHUT_DOWN = 9
    COUNT = 10
    REAP = 11
    GET_EARLY = 12
    POSTPONE = 13

cdef enum:
    ITEMS = 0  # consumers sleep on this word
    SPACE = 1   # producers and callers of join sleep on this word

cdef dict held = open_items.held
cdef list tracking = open_items.tracking
cdef object RETRY = object()
cdef uint64_t last_serial = 0


cdef double limit_of(bint block, object timeout) except? -1:
    # Seconds to wait: 0 if not at all, -1 without limit.
    if not block:
        return 0
    if timeout is not None and timeout_seconds(timeout) < 0:
        raise UsageError("'timeout' must be a non-negative number")
    return seconds_of(timeout)


cdef double remainder_of(double limit, uint64_t start) noexcept:
    return limit if limit <= 0 else max(0.0, limit - (dsm_os_monotonic_ns() - start) * 1e-9)


cdef object reference_of(dsm_sync_item *item):
    if item.codec != DSM_SYNC_REFERENCE:
        return None
    return (<char *>item.bytes)[:item.length]


cdef class QueueCore(SyncCore):
    """The native part of `dsm_native.Queue`."""

    cdef dict open_items  # with acknowledgement: (process, taker()) -> unfinished items
    cdef readonly bint acknowledge
    cdef readonly uint64_t _cluster_id
    cdef public bint _has_spinner  # its reader decides when to poll, so `get` sleeps at once
    cdef RegionCore large_items  # opened on first use

    def __init__(self, Handle handle, str name, uint64_t maxsize, bint acknowledge,
                 uint32_t replicas=0):
        self.open(handle, DSM_SYNC_QUEUE, name, (maxsize, acknowledge, replicas), 0)
        self.acknowledge = self.sync.settings[1] != 0
        self.open_items = {}
        core_ready(self)
        self._cluster_id = handle.space.config.cluster_id

    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil:
        cdef cbool more = False
        cdef dsm_status status
        cdef dsm_sync_queue_counts counts
        if what.action == PUT:
            status = dsm_sync_queue_put_ranked(call, &self.sync, what.codec, what.bytes,
                                               what.length, what.rank, &more)
            what.number = more
            what.word = status != DSM_OVERFLOW
            return status if what.word else DSM_OK
        if what.action == GET:
            status = dsm_sync_queue_get(call, &self.sync, what.item)
            if status == DSM_RETRY:
                what.due_ns = what.item.due_ns
            return status
        if what.action == ACKNOWLEDGE:
            return dsm_sync_queue_acknowledge(call, &self.sync, what.number, what.word)
        if what.action == REQUEUE:
            return dsm_sync_queue_requeue(call, &self.sync, what.number, what.word)
        if what.action == POSTPONE:
            return dsm_sync_queue_postpone(call, &self.sync, what.number, what.word, what.amount)
        if what.action == GET_EARLY:
            return dsm_sync_queue_get_early(call, &self.sync, what.item)
        if what.action == DONE:
            return dsm_sync_queue_done(call, &self.sync)
        if what.action == CHECK_SPACE:
            status = dsm_sync_queue_check_space(call, &self.sync, &more)
            what.number = more
            return status
        if what.action == RESERVE:
            status = dsm_sync_queue_reserve(call, &self.sync, what.bytes, what.length, what.item)
            what.number = status == DSM_OK and what.item.more
            return status
        if what.action == PUT_RESERVED:
            return dsm_sync_queue_put_reserved(call, &self.sync, what.item, what.rank)
        if what.action == REAP:
            status = dsm_sync_queue_count(call, &self.sync, &counts)
            if status != DSM_OK or counts.claimed == 0:
                return status
            return dsm_sync_reap_dead(call, &self.sync)
        if what.action == SHUT_DOWN:
            return dsm_sync_queue_shut_down(call, &self.sync, what.number)
        status = dsm_sync_queue_count(call, &self.sync, &counts)
        if status == DSM_OK:
            what.word = counts.waiting
            what.amount = counts.unfinished
            if what.action == COUNT:
                what.due_ns = counts.due_ns
            what.number = <uint32_t>counts.reserved
            what.length = <uint32_t>counts.claimed
            if what.action == FINISHED and counts.unfinished:
                return DSM_RETRY
        return status

    # ---- putting --------------------------------------------------------------------------------

    cdef int put_bytes(self, uint8_t codec, const void *data, uint32_t length, double limit,
                       const dsm_sync_rank *rank) except -1:
        cdef Attempt what
        cdef dsm_part part
        cdef dsm_value value
        cdef uint64_t start
        what.rank = rank
        what.action = PUT
        what.codec = codec
        what.bytes = data
        what.length = length
        if not self.try_once(&what):
            start = dsm_os_monotonic_ns()
            self.await_space(&what, limit)
            limit = remainder_of(limit, start)
        if what.word:
            return 0
        part = dsm_part(data, length)  # it would join ranked items, and is too large for that
        value = dsm_value(&part, 1, codec, length)
        return self.put_large(&value, limit, rank)

    cdef int await_space(self, Attempt *what, double limit) except -1:
        # Repeats an attempt that has failed. The final one waits for the lock, because a held lock
        # does not mean that the queue is full.
        if (limit == 0 or not self.retry_until(what, SPACE, limit)) and self.perform(what):
            # A dead producer may have reserved the space.
            if not (self._count_claims()[0] and self.try_after_reaping(what)):
                raise QueueFullError(f"cannot put into queue {self.name!r}: it is full "
                                     f"(maxsize={self.maxsize})")
        if what.number:  # other waiting producers may not have been woken
            dsm_sync_wake(&self.sync, SPACE, 1)
        return 0

    cdef double wait_before_encoding(self, double limit) except? -2:
        # Spares a put that will be refused the pickling of its item. Returns the remaining limit.
        # Only a shutdown refuses a put without a limit, so that one pickles while it would wait.
        cdef Attempt what
        core_ready(self)
        if not dsm_sync_queue_may_refuse(self.handle.space, &self.sync):
            return limit
        cdef uint64_t start = dsm_os_monotonic_ns()
        what.action = CHECK_SPACE
        if limit < 0:
            self.try_once(&what)
            return limit
        self.await_space(&what, limit)
        return remainder_of(limit, start)

    def _check_space(self):
        """Raise as `put_nowait` would. It serves a caller that encodes the item itself."""
        self.wait_before_encoding(0)

    def put(self, item, bint block=True, timeout=None, *, priority=0, delay=None):
        """Add an item to the queue. The item is stored completely, or not at all.

        Args:
            item: Any value that a region accepts.
            block: Whether to wait while the queue is full.
            timeout: Seconds to wait. None waits without a limit.
            priority: Any real number. The lowest leaves first, and equal ones in the order in which
                they joined the queue.
            delay: Seconds until the item joins the queue. Meanwhile it counts for `maxsize`,
                `qsize`, `join` and `shutdown`.

        Raises:
            UsageError: If `priority` is NaN, or `delay` is negative or not finite.
            QueueFullError: If the queue stayed full. This is a `queue.Full`.
            QueueShutDownError: If the queue was shut down.
            StoreFullError: If there is no memory for the item.
            LockTimeoutError: If a stopped process holds the queue's internal lock.
        """
        self.put_item(item, limit_of(block, timeout), priority, delay)

    def put_nowait(self, item, *, priority=0, delay=None):
        """Add an item as `put` does, or raise `QueueFullError` at once if the queue is full."""
        self.put_item(item, 0, priority, delay)

    @cython.final
    cdef inline int put_item(self, object item, double limit, object priority,
                             object delay) except -1:
        cdef Encoded plain
        cdef dsm_value value
        cdef unsigned char record[RECORD_BYTES_MAX]
        cdef dsm_sync_rank parsed
        cdef const dsm_sync_rank *rank = NULL
        if (priority is not NO_PRIORITY or delay is not None) and parse_rank(priority, delay,
                                                                             &parsed):
            rank = &parsed
        check_write(core_ready(self))
        item = self.attach_session(item)
        keep = encode_plain(item, &plain)
        if keep is NotImplemented:
            plain.length = encode_record(item, record)
            if plain.length == 0:
                return self.put_object(item, limit, rank)
            plain.codec = CODEC_PICKLE
            plain.parts[0] = dsm_part(&record[0], plain.length)
        if self.fits(plain.length):
            self.put_bytes(plain.codec, plain.parts[0].bytes, <uint32_t>plain.length, limit, rank)
        else:
            value = dsm_value(&plain.parts[0], 1, plain.codec, plain.length)
            self.put_large(&value, limit, rank)
        return 0

    cdef inline bint fits(self, uint64_t length) noexcept:
        if self.acknowledge:
            return length <= <uint64_t>DSM_SYNC_SLOT_BYTES
        return length <= <uint64_t>DSM_SYNC_ITEM_BYTES

    cdef int put_object(self, object item, double limit, const dsm_sync_rank *rank) except -1:
        cdef dsm_value value
        cdef bytes data
        cdef list buffers
        limit = self.wait_before_encoding(limit)
        buffers, value.codec = encode_object(item, True)
        cdef dsm_part *parts = <dsm_part *>PyMem_Malloc(len(buffers) * sizeof(dsm_part))
        if parts == NULL:
            raise MemoryError()
        try:
            _windows = fill_parts(buffers, parts, &value.length)
            if self.fits(value.length):
                data = b"".join(buffers)
                return self.put_bytes(value.codec, PyBytes_AS_STRING(data),
                                      <uint32_t>PyBytes_GET_SIZE(data), limit, rank)
            value.parts = parts
            value.part_count = <uint32_t>len(buffers)
            return self.put_large(&value, limit, rank)
        finally:
            PyMem_Free(parts)

    cdef RegionCore region(self):
        if self.large_items is None:
            region = self._items()
            with cython.critical_section(self):
                if self.large_items is None:
                    self.large_items = region
        return self.large_items

    cdef int reserve(self, bytes key, double limit, dsm_sync_item *reservation) except -1:
        cdef Attempt what
        cdef uint64_t start = dsm_os_monotonic_ns() if limit > 0 else 0
        what.action = RESERVE
        what.bytes = PyBytes_AS_STRING(key)
        what.length = <uint32_t>PyBytes_GET_SIZE(key)
        what.item = reservation
        while True:
            if not self.try_once(&what):
                self.await_space(&what, remainder_of(limit, start))
            if not reservation.is_dropped:
                return 0
            self.drop(reservation)

    cdef int put_large(self, const dsm_value *value, double limit,
                       const dsm_sync_rank *rank) except -1:
        cdef RegionCore region = self.region()
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef Change change
        cdef Attempt what
        cdef dsm_sync_item reservation
        cdef ItemKey fields = ItemKey(self.sync.index, os.getpid(), self._cluster_id,
                                      dsm_os_monotonic_ns(), increment(&last_serial))
        cdef bytes key = (<char *>&fields)[:sizeof(ItemKey)]
        core_ready(self)
        encode_key(key, scratch, self.handle, region.index, &encoded)
        change.kind = OP_PUT
        change.prefetched = False
        change.key = &encoded
        change.value = value
        change.condition.replicas = region.replication_factor
        change.condition.if_version = DSM_ANY_VERSION
        what.action = PUT_RESERVED
        what.item = &reservation
        what.rank = rank
        self.reserve(key, limit, &reservation)
        try:
            region.change(&change, self.name, None)
        except BaseException as error:
            # A refused write leaves no object. An interrupt may follow a completed one.
            self.release(&reservation, getattr(error, "outcome", None) == "unchanged")
            raise
        try:
            self.perform(&what)
        except (QueueShutDownError, StoreFullError, LimitError):
            self.drop(&reservation)
            raise
        except BaseException:  # another process may still hold the queue's lock
            self._release_later(reservation.claim, reservation.receipt, False)
            raise
        return 0

    # ---- claims that only a call holds ----------------------------------------------------------

    cpdef bint _discard_large(self, bytes key) except -1:
        """Delete a large item without unpickling it. Returns False if it was gone already."""
        try:
            self.region().delete(key)
        except (KeyNotFoundError, CorruptError):
            return False
        return True

    cdef int release(self, dsm_sync_item *item, bint done) except -1:
        # Ends a claim. The caller has no handle with which it could try again.
        cdef Attempt what
        what.action = ACKNOWLEDGE if done else REQUEUE
        what.number = item.claim
        what.word = item.receipt
        try:
            self.perform(&what)
        except NotOwnerError:  # any process may end an abandoned claim
            pass
        except LockTimeoutError:
            self._release_later(item.claim, item.receipt, done)
        return 0

    cdef int drop(self, dsm_sync_item *item) except -1:
        # Deletes the item's object, and then its claim. After a failure, the next caller gets both.
        if item.claim == 0:
            return 0
        try:
            if item.codec == DSM_SYNC_REFERENCE:
                self._discard_large(reference_of(item))
        except BaseException:
            self.release(item, False)
            raise
        return self.release(item, True)

    # ---- taking ---------------------------------------------------------------------------------

    cdef bint is_lost(self, bytes key) except -1:
        try:
            return key not in self.region()
        except CorruptError:
            return True

    cdef object load_large(self, dsm_sync_item *item, bint may_stall):
        # Returns RETRY if the item's previous consumer was killed after it had deleted the object.
        cdef RegionCore region
        key = reference_of(item)
        try:
            region = self.region()
            core_ready(self)
            value = region.look_up(key, RETRY)
        except BaseException as error:
            if isinstance(error, Exception) and not self.acknowledge:
                self.drop(item)  # it is consumed, as a small item would be
            elif isinstance(error, CorruptError) and self.is_lost(key):
                self.drop(item)  # it would hold up the queue forever
            else:
                self.release(item, False)
            raise
        if value is RETRY:
            self.release(item, True)
        elif not self.acknowledge:
            allow_stalls(may_stall)
            self.drop(item)
        allow_stalls(may_stall and value is RETRY)
        return value

    cdef object decoded(self, dsm_sync_item *item):
        # Returns the value, or RETRY if there is none. No stall may follow the removal, not even in
        # the caller.
        if item.is_dropped:
            self.drop(item)
            return RETRY
        cdef bint may_stall = allow_stalls(False)
        if item.codec == DSM_SYNC_REFERENCE:
            return self.load_large(item, may_stall)
        try:
            if item.codec == CODEC_PICKLE and is_record(item.bytes, item.length):
                return decode_record(item.bytes, item.length)
            value = decode_plain(item.codec, item.bytes, item.length)
            if value is NotImplemented:
                value = decode_object(item.codec, bytearray((<char *>item.bytes)[:item.length]))
            return value
        except BaseException:
            if item.claim:  # it was not delivered, so it cannot be acknowledged
                self.release(item, False)
            raise

    cdef bint poll(self, Attempt *what) except -1:
        if self._has_spinner:
            return False
        return dsm_sync_queue_poll(self.handle.space, &self.sync) and self.try_once(what)

    cdef object get_item(self, dsm_sync_item *item, double limit):
        cdef Attempt what
        check_write(core_ready(self))
        what.action = GET
        what.item = item
        if limit != 0:
            give_way()
        while True:
            try:
                if not self.try_once(&what) and not (limit != 0 and self.poll(&what)):
                    self.await_item(&what, limit)
            except QueueShutDownError:
                self.merge_session(False)
                # No later call may come that would free the objects of dead processes.
                if not (self._count_claims()[1] and self.try_after_reaping(&what)):
                    raise
            value = self.decoded(item)
            if value is not RETRY:
                return value

    cdef int await_item(self, Attempt *what, double limit) except -1:
        arrived = self.retry_until(what, ITEMS, limit) if limit else self.try_after_reaping(what)
        if not arrived and self.perform(what):
            state = "it is empty" if what.due_ns == DSM_SYNC_NEVER else "no item is due yet"
            raise QueueEmptyError(f"cannot get from queue {self.name!r}: {state}")
        if what.item.more:
            dsm_sync_wake(&self.sync, ITEMS, 1)
        return 0

    def get(self, bint block=True, timeout=None):
        """Remove and return the first item.

        In a queue with acknowledgement, call `task_done` when the item has been processed. If this
        process dies or this task is interrupted before that, the item is delivered again.

        Args:
            block: Whether to wait while the queue is empty.
            timeout: Seconds to wait. None waits without a limit.

        Raises:
            QueueEmptyError: If no item arrived in time. This is a `queue.Empty`.
            QueueShutDownError: If the queue was shut down, and has no item left to deliver.
            LockTimeoutError: If a stopped process holds the queue's internal lock.
        """
        cdef dsm_sync_item item
        # Computed first, so that no interrupt can come between taking and recording the item.
        taker = (os.getpid(), self._consumer()) if self.acknowledge else None
        value = self.get_item(&item, limit_of(block, timeout))
        if self.acknowledge:
            mine = self.open_items.setdefault(taker, collections.deque())
            fields = (item.claim, item.receipt, reference_of(&item))
            mine.append(fields)
            if tracking:
                held[id(fields)] = get_ident(), self, self.open_items, taker, fields
        return value

    def _remove_items(self):
        """Discard all waiting items without decoding them, and those that dead processes hold."""
        cdef dsm_sync_item item
        cdef Attempt what
        what.action = REAP  # a deleted queue may have no later call that would free them
        self.try_once(&what)
        what.action = GET_EARLY
        what.item = &item
        try:
            while self.try_once(&what):
                self.drop(&item)
        except QueueShutDownError:
            pass

    def _remove_dropped(self):
        """Free the items that an immediate shutdown has dropped, if there was one."""
        cdef cbool is_dropping = False
        core_ready(self)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        raise_for(dsm_sync_queue_is_dropping(&call, &self.sync, &is_dropping), &call, self.name)
        if is_dropping:
            self._remove_items()

    def _shut_down(self, bint immediate):
        """Refuse all later puts. `immediate` drops the items, which `_remove_dropped` frees."""
        cdef Attempt what
        check_write(core_ready(self))
        self.publish_session()
        what.action = SHUT_DOWN
        what.number = immediate
        self.perform(&what)

    def _take_into(self, delivery, bint block, timeout):
        """Take the first item and store it in `delivery`, which requeues it if it is dropped."""
        cdef dsm_sync_item item
        delivery.item = self.get_item(&item, limit_of(block, timeout))
        delivery.delivery_count = item.times
        delivery._claim = item.claim
        delivery._receipt = item.receipt
        delivery._key = reference_of(&item)
        delivery._open = True

    def _complete(self, uint32_t claim, uint64_t receipt, bint done):
        """Acknowledge or requeue an item. Raises NotOwnerError if it was delivered again."""
        cdef Attempt what
        what.action = ACKNOWLEDGE if done else REQUEUE
        what.number = claim
        what.word = receipt
        self.perform(&what)

    def _postpone(self, uint32_t claim, uint64_t receipt, delay):
        """Requeue an item as if it were put with its priority and that delay."""
        cdef Attempt what
        what.action = POSTPONE
        what.number = claim
        what.word = receipt
        what.amount = parse_delay(delay)
        self.perform(&what)

    def _next_open(self):
        """Return (claim, receipt, key) of this consumer's oldest unacknowledged item."""
        pid = os.getpid()
        taker = (pid, self._consumer())
        mine = self.open_items.get(taker)
        if not mine:
            if any(process != pid for process, _ in list(self.open_items)):
                raise ForkedError(f"cannot call task_done() on queue {self.name!r}: the parent "
                                  f"process got the item, and must acknowledge it")
            raise UsageError("task_done() called too many times")
        fields = mine.popleft()
        if not mine:
            del self.open_items[taker]
        return fields

    def _count_done(self):
        """Count one more item as done, in a queue without acknowledgement."""
        cdef Attempt what
        self.publish_session()
        what.action = DONE
        self.perform(&what)

    # ---- inspecting -----------------------------------------------------------------------------

    @property
    def maxsize(self):
        """The maximum number of waiting items, or 0 if only memory limits it."""
        return read_limit(self)

    @property
    def is_shutdown(self):
        """Whether any process has called `shutdown`."""
        cdef cbool is_shut_down = False
        core_ready(self)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        raise_for(dsm_sync_queue_is_shut_down(&call, &self.sync, &is_shut_down), &call, self.name)
        return is_shut_down

    def _count_claims(self):
        """Return a consistent triple of counts: (reservations, all claims, waiting items)."""
        cdef Attempt what
        what.action = COUNT
        self.perform(&what)
        return what.number, what.length, what.word

    def _count_occupied(self):
        """Return the number of items and of live producers' reservations."""
        cdef Attempt what
        what.action = COUNT
        if not self.try_after_reaping(&what):
            self.perform(&what)
        return what.word + what.number

    def _counts(self):
        """Return a consistent pair of counts: (waiting items, unfinished items)."""
        cdef Attempt what
        what.action = COUNT
        self.perform(&what)
        return what.word, what.amount

    def _seconds_until_due(self):
        """Return the time until the next delayed item is due, or infinity."""
        cdef Attempt what
        what.action = COUNT
        self.perform(&what)
        return seconds_until(what.due_ns)

    def _poll_briefly(self):
        """Spin for a few microseconds without the lock. Return whether an item was seen."""
        core_ready(self)
        return dsm_sync_queue_poll(self.handle.space, &self.sync)

    def _is_finished(self):
        """Return whether all items are done."""
        cdef Attempt what
        what.action = FINISHED
        return self.perform(&what) == 0 and self.finish_wait()

    def _await_finished(self, timeout):
        """Wait until all items are done. Return False if the timeout expires."""
        cdef Attempt what
        what.action = FINISHED
        return self.retry_until(&what, SPACE, seconds_of(timeout)) and self.finish_wait()
