# Encodes a queue's items and implements put and get. dsm_native._store.sync.queues adds the rest.
#
# Items use the codecs of region values. An item is stored in the queue's own slots if it fits:
# DSM_SYNC_ITEM_BYTES, or one slot with acknowledgement. A larger item is an object in a hidden
# region, and the queue holds its key. The object is stored before its key is queued, so a killed
# producer can only leave an orphan, which `Queue._remove_orphans` deletes.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from dsm_native._native.free_threading cimport increment
from dsm_native._native.values.codec cimport (
    CODEC_PICKLE, Encoded, decode_object, decode_plain, encode_key, encode_object, encode_plain,
)
from dsm_native._native.core cimport (
    DSM_ANY_VERSION, DSM_OK, DSM_RETRY, dsm_call, dsm_key, dsm_os_monotonic_ns, dsm_part,
    dsm_space, dsm_status, dsm_value, uint8_t, uint32_t, uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle
from dsm_native._native.values.record_codec cimport (
    RECORD_BYTES_MAX, decode_record, encode_record, is_record,
)
from dsm_native._native.regions.region cimport OP_PUT, Change, RegionCore, fill_parts
from dsm_native._native.primitives.sync cimport (
    Attempt, DSM_SYNC_ITEM_BYTES, DSM_SYNC_QUEUE, DSM_SYNC_REFERENCE, SyncCore, core_ready,
    dsm_sync, dsm_sync_item, dsm_sync_queue_acknowledge, dsm_sync_queue_count,
    dsm_sync_queue_counts, dsm_sync_queue_done, dsm_sync_queue_get, dsm_sync_queue_requeue,
    dsm_sync_queue_pass, dsm_sync_queue_put, dsm_sync_wake, seconds_of,
)
from dsm_native._native.stalls cimport allow_stalls
from libcpp cimport bool as cbool

import collections
import os

from dsm_native._native import open_items
from dsm_native._native.open_items import get_ident
from dsm_native._native.primitives.sync_limit import read_limit
from dsm_native._native.stalls import StalledError
from dsm_native.exceptions import (
    ForkedError, KeyNotFoundError, QueueEmptyError, QueueFullError, UsageError,
)

include "backlog.pxi"
include "../durations.pxi"
include "../write_check.pxi"


cdef extern from "sync/sync_queue.h" nogil:
    enum:
        DSM_SYNC_SLOT_BYTES
    cbool dsm_sync_queue_poll(const dsm_space *space, const dsm_sync *sync) noexcept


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
    PASS = 6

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


cdef class QueueCore(SyncCore):
    """The native part of `dsm_native.Queue`."""

    cdef dict open_items  # with acknowledgement: (process, taker()) -> unfinished items
    cdef readonly bint acknowledge
    cdef readonly uint64_t _cluster_id
    cdef public bint _has_spinner  # its reader decides when to poll, so `get` sleeps at once
    cdef RegionCore large_items  # opened on first use

    def __init__(self, Handle handle, str name, uint64_t maxsize, bint acknowledge):
        self.open(handle, DSM_SYNC_QUEUE, name, (maxsize, acknowledge), 0)
        self.acknowledge = self.sync.settings[1] != 0
        self.open_items = {}
        core_ready(self)
        self._cluster_id = handle.space.config.cluster_id

    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil:
        cdef cbool more = False
        cdef dsm_status status
        cdef dsm_sync_queue_counts counts
        if what.action == PUT:
            status = dsm_sync_queue_put(call, &self.sync, what.codec, what.bytes, what.length,
                                        &more)
            what.number = more
            return status
        if what.action == GET:
            return dsm_sync_queue_get(call, &self.sync, what.item)
        if what.action == ACKNOWLEDGE:
            return dsm_sync_queue_acknowledge(call, &self.sync, what.number, what.word)
        if what.action == REQUEUE:
            return dsm_sync_queue_requeue(call, &self.sync, what.number, what.word)
        if what.action == DONE:
            return dsm_sync_queue_done(call, &self.sync)
        if what.action == PASS:
            return dsm_sync_queue_pass(call, &self.sync, what.word)
        status = dsm_sync_queue_count(call, &self.sync, &counts)
        if status == DSM_OK:
            what.word = counts.waiting
            what.amount = counts.unfinished
            if what.action == FINISHED and counts.unfinished:
                return DSM_RETRY
        return status

    # ---- putting --------------------------------------------------------------------------------

    cdef int put_bytes(self, uint8_t codec, const void *data, uint32_t length,
                       double limit) except -1:
        cdef Attempt what
        what.action = PUT
        what.codec = codec
        what.bytes = data
        what.length = length
        if self.try_once(&what):
            return 0
        # The final attempt waits for the lock: a held lock does not mean that the queue is full.
        if (limit == 0 or not self.retry_until(&what, SPACE, limit)) and self.perform(&what):
            raise QueueFullError(f"cannot put into queue {self.name!r}: it is full "
                                 f"(maxsize={self.maxsize})")
        if what.number:  # other waiting producers may not have been woken
            dsm_sync_wake(&self.sync, SPACE, 1)
        return 0

    def put(self, item, bint block=True, timeout=None):
        """Append an item to the queue. The item is stored completely, or not at all.

        Args:
            item: Any value that a region accepts.
            block: Whether to wait while the queue is full.
            timeout: Seconds to wait. None waits without a limit.

        Raises:
            QueueFullError: If the queue stayed full. This is a `queue.Full`.
            StoreFullError: If there is no memory for the item.
            LockTimeoutError: If a stopped process holds the queue's internal lock.
        """
        cdef Encoded plain
        cdef dsm_value value
        cdef unsigned char record[RECORD_BYTES_MAX]
        cdef double limit = limit_of(block, timeout)
        check_write(core_ready(self))
        item = self.attach_session(item)
        keep = encode_plain(item, &plain)
        if keep is NotImplemented:
            plain.length = encode_record(item, record)
            if plain.length == 0:
                self.put_object(item, limit)
                return
            plain.codec = CODEC_PICKLE
            plain.parts[0] = dsm_part(&record[0], plain.length)
        if self.fits(plain.length):
            self.put_bytes(plain.codec, plain.parts[0].bytes, <uint32_t>plain.length, limit)
        else:
            value = dsm_value(&plain.parts[0], 1, plain.codec, plain.length)
            self.put_large(&value, limit)

    cdef inline bint fits(self, uint64_t length) noexcept:
        if self.acknowledge:
            return length <= <uint64_t>DSM_SYNC_SLOT_BYTES
        return length <= <uint64_t>DSM_SYNC_ITEM_BYTES

    cdef int put_object(self, object item, double limit) except -1:
        cdef dsm_value value
        cdef bytes data
        cdef list buffers
        buffers, value.codec = encode_object(item, True)
        cdef dsm_part *parts = <dsm_part *>PyMem_Malloc(len(buffers) * sizeof(dsm_part))
        if parts == NULL:
            raise MemoryError()
        try:
            _windows = fill_parts(buffers, parts, &value.length)
            if self.fits(value.length):
                data = b"".join(buffers)
                return self.put_bytes(value.codec, PyBytes_AS_STRING(data),
                                      <uint32_t>PyBytes_GET_SIZE(data), limit)
            value.parts = parts
            value.part_count = <uint32_t>len(buffers)
            return self.put_large(&value, limit)
        finally:
            PyMem_Free(parts)

    cdef RegionCore region(self):
        if self.large_items is None:
            region = self._items()
            with cython.critical_section(self):
                if self.large_items is None:
                    self.large_items = region
        return self.large_items

    cdef int put_large(self, const dsm_value *value, double limit) except -1:
        cdef RegionCore region = self.region()
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef Change change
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
        region.change(&change, self.name, None)
        try:
            self._put_reference(key, limit)
        except BaseException:
            try:
                self._discard_large(key)
            except StalledError as stall:
                self._defer(stall, self._discard_large, key)
            raise
        return 0

    cpdef _put_reference(self, bytes key, double limit):
        """Queue the key of a large item. `limit` is the wait in seconds, or -1 for no limit."""
        self.put_bytes(DSM_SYNC_REFERENCE, PyBytes_AS_STRING(key),
                       <uint32_t>PyBytes_GET_SIZE(key), limit)

    cpdef bint _discard_large(self, bytes key) except -1:
        """Delete a large item without unpickling it. Returns False if it was gone already."""
        try:
            self.region().delete(key)
        except KeyNotFoundError:
            return False
        return True

    # ---- taking ---------------------------------------------------------------------------------

    cdef object decoded(self, dsm_sync_item *item):
        # Returns the value, or RETRY if another consumer has taken the item. No stall may follow
        # the removal, not even in the caller.
        cdef bint may_stall = allow_stalls(False)
        if item.codec == DSM_SYNC_REFERENCE:
            key = (<char *>item.bytes)[:item.length]
            try:
                region = self.region()
                core_ready(self)
                value = region.look_up(key, RETRY)
            except Exception:
                if not self.acknowledge:  # it is consumed, as a small item would be
                    self._discard_large(key)
                    self._pass_item(item.position)
                raise
            if not self.acknowledge:
                allow_stalls(may_stall)
                if value is not RETRY and not self._discard_large(key):
                    value = RETRY  # another consumer was faster
                try:
                    self._pass_item(item.position)
                except StalledError as stall:
                    self._defer(stall, self._pass_item, item.position)
            elif value is RETRY:
                # Its previous consumer was killed in the middle of the acknowledgement.
                self._complete(item.claim, item.receipt, True)
            allow_stalls(may_stall and value is RETRY)
            return value
        if item.codec == CODEC_PICKLE and is_record(item.bytes, item.length):
            return decode_record(item.bytes, item.length)
        value = decode_plain(item.codec, item.bytes, item.length)
        if value is NotImplemented:
            value = decode_object(item.codec, bytearray((<char *>item.bytes)[:item.length]))
        return value

    cpdef int _pass_item(self, uint64_t position) except -1:
        cdef Attempt what
        what.action = PASS
        what.word = position
        self.perform(&what)
        return 0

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
            if not self.try_once(&what) and not (limit != 0 and self.poll(&what)):
                arrived = (self.retry_until(&what, ITEMS, limit) if limit
                           else self.try_after_reaping(&what))
                if not arrived and self.perform(&what):
                    raise QueueEmptyError(f"cannot get from queue {self.name!r}: it is empty")
                if item.more:
                    dsm_sync_wake(&self.sync, ITEMS, 1)
            try:
                value = self.decoded(item)
            except BaseException:
                if self.acknowledge:  # it was not delivered, so it cannot be acknowledged
                    self._complete(item.claim, item.receipt, False)
                raise
            if value is not RETRY:
                return value

    cdef object reference_of(self, dsm_sync_item *item):
        if item.codec != DSM_SYNC_REFERENCE:
            return None
        return (<char *>item.bytes)[:item.length]

    def get(self, bint block=True, timeout=None):
        """Remove and return the first item.

        In a queue with acknowledgement, call `task_done` when the item has been processed. If this
        process dies or this task is interrupted before that, the item is delivered again.

        Args:
            block: Whether to wait while the queue is empty.
            timeout: Seconds to wait. None waits without a limit.

        Raises:
            QueueEmptyError: If no item arrived in time. This is a `queue.Empty`.
            LockTimeoutError: If a stopped process holds the queue's internal lock.
        """
        cdef dsm_sync_item item
        # Computed first, so that no interrupt can come between taking and recording the item.
        taker = (os.getpid(), self._consumer()) if self.acknowledge else None
        value = self.get_item(&item, limit_of(block, timeout))
        if self.acknowledge:
            mine = self.open_items.setdefault(taker, collections.deque())
            fields = (item.claim, item.receipt, self.reference_of(&item))
            mine.append(fields)
            if tracking:
                held[id(fields)] = get_ident(), self, self.open_items, taker, fields
        return value

    def _remove_items(self):
        """Discard all waiting items without decoding them."""
        cdef dsm_sync_item item
        cdef Attempt what
        what.action = GET
        what.item = &item
        while self.try_once(&what):
            if item.codec == DSM_SYNC_REFERENCE:
                self._discard_large(self.reference_of(&item))
                if not self.acknowledge:
                    self._pass_item(item.position)
            if self.acknowledge:
                self._complete(item.claim, item.receipt, True)

    def _take_into(self, delivery, bint block, timeout):
        """Take the first item and store it in `delivery`, which requeues it if it is dropped."""
        cdef dsm_sync_item item
        delivery.item = self.get_item(&item, limit_of(block, timeout))
        delivery.delivery_count = item.times
        delivery._claim = item.claim
        delivery._receipt = item.receipt
        delivery._key = self.reference_of(&item)
        delivery._open = True

    def _complete(self, uint32_t claim, uint64_t receipt, bint done):
        """Acknowledge or requeue an item. Raises NotOwnerError if it was delivered again."""
        cdef Attempt what
        what.action = ACKNOWLEDGE if done else REQUEUE
        what.number = claim
        what.word = receipt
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

    def _counts(self):
        """Return a consistent pair of counts: (waiting items, unfinished items)."""
        cdef Attempt what
        what.action = -1
        self.perform(&what)
        return what.word, what.amount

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
