# Part of checkpoint.pyx: captures the image of counters, atomic arrays and queues
# (csrc/sync/sync_image.h), and recreates them from a saved one, whose every field is checked.
cimport cython
from cpython.mem cimport PyMem_Calloc, PyMem_Free
from dsm_native._native.core cimport int64_t, uint8_t, uint16_t
from dsm_native._native.primitives.sync cimport (
    DSM_SYNC_ATOMIC, DSM_SYNC_COUNTER, DSM_SYNC_QUEUE, DSM_SYNC_REFERENCE, dsm_sync,
    dsm_sync_counter_exchange, dsm_sync_kind, dsm_sync_open, dsm_sync_priority, dsm_sync_request,
)
from libc.string cimport memcpy, memset

import math
import mmap
import struct

from dsm_native.exceptions import CorruptError


cdef extern from "mem/saving.h" nogil:
    ctypedef struct dsm_saving_shm:
        uint32_t pause
    dsm_saving_shm *dsm_space_saving(const dsm_space *space) noexcept
    uint64_t dsm_name_salt(const dsm_space *space) noexcept
    void dsm_name_salt_set(const dsm_space *space, uint64_t salt) noexcept

cdef extern from "sync/sync_names.h" nogil:
    void dsm_sync_close(const dsm_space *space, uint32_t index) noexcept

cdef extern from "sync/sync_image.h" nogil:
    const uint64_t DSM_SEAL_VALUE_MASK, DSM_SYNCS_MAX, DSM_REPLICAS_MAX
    const int64_t DSM_SYNC_DELAY_NS_MAX
    ctypedef struct dsm_sync_key:
        dsm_sync_priority priority
        int64_t due_ns
        uint64_t serial
    ctypedef struct dsm_image_entry:
        uint64_t bytes
        uint64_t identity
        uint64_t words[6]
        uint64_t name_bytes
        char name[64]
    ctypedef struct dsm_image_item:
        uint64_t identity
        uint64_t position
        uint16_t bytes
        uint8_t codec
        uint8_t slots
    ctypedef struct dsm_image_cursor:
        uint64_t identity
        uint64_t position
        uint64_t revision
    ctypedef struct dsm_image_part:
        uint8_t *bytes
        uint64_t used
    ctypedef struct dsm_sync_image:
        dsm_image_part parts[4]
        dsm_image_cursor *cursors
        uint32_t records
    dsm_status dsm_sync_image_capture(dsm_call *call, dsm_sync_image *image) noexcept
    void dsm_sync_image_free(dsm_sync_image *image) noexcept
    dsm_status dsm_sync_image_put(dsm_call *call, const dsm_sync *sync, const dsm_image_item *item,
                                  const uint8_t *bytes) noexcept
    dsm_status dsm_sync_image_put_ranked(dsm_call *call, const dsm_sync *sync,
                                         const dsm_image_item *item, const uint8_t *bytes,
                                         dsm_sync_key key, bint was_taken) noexcept
    dsm_status dsm_sync_image_finish_queue(dsm_call *call, const dsm_sync *sync,
                                           uint64_t maxsize) noexcept

cdef object CURSOR = struct.Struct("<QQQ")  # record, identity, position
cdef object REVISION = 1 << 32  # added to the record of a second cursor, which has the revision


def read_name_salt(Handle handle):
    """Return the seed with which the cluster hashes long names."""
    handle_ready(handle)
    return dsm_name_salt(handle.space)


def is_paused(Handle handle):
    """Return whether a checkpoint is pausing the counters and queues. For tests."""
    handle_ready(handle)
    return dsm_space_saving(handle.space).pause != 0


cdef class Image:
    """A private copy. It omits the waiting items before `cursors`, or all if that is None."""

    cdef Handle handle
    cdef dsm_sync_image raw
    cdef object cursor_memory

    def __cinit__(self, Handle handle, cursors):
        cdef unsigned char[::1] memory
        self.handle = handle
        if cursors is None:
            return
        # Only the pages that are used take memory.
        memory = self.cursor_memory = mmap.mmap(-1, DSM_SYNCS_MAX * sizeof(dsm_image_cursor),
                                                mmap.MAP_PRIVATE)
        self.raw.cursors = <dsm_image_cursor *>&memory[0]
        for record, identity, position in CURSOR.iter_unpack(cursors):
            if record < DSM_SYNCS_MAX:
                self.raw.cursors[record] = dsm_image_cursor(identity, position, 0)
            elif 0 <= record - REVISION < DSM_SYNCS_MAX:
                self.raw.cursors[record - REVISION].revision = position

    def __dealloc__(self):
        dsm_sync_image_free(&self.raw)

    cdef uint32_t estimate_ms(self) noexcept nogil:
        # A generous time for another capture: 1 us per record, and 1 ms per MiB of tables.
        cdef dsm_image_part *parts = self.raw.parts
        return (self.raw.records >> 10) + ((parts[0].used + parts[1].used + parts[2].used) >> 20)

    def capture(self):
        """Update the image while all processes continue. It is not of one point in time."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        while True:
            with nogil:
                status = dsm_sync_image_capture(&timed_call.raw, &self.raw)
            if timed_call.done(status, "checkpoint"):
                return

    def read(self, unsigned part, uint64_t start, uint64_t size):
        """Return up to `size` bytes of a part."""
        cdef dsm_image_part *source = &self.raw.parts[part & 3]
        if start >= source.used:
            return b""
        return (<char *>source.bytes + start)[:min(size, source.used - start)]

    def pack_cursors(self):
        """Return the `cursors` for an image that continues this one."""
        cdef dsm_image_cursor *cursors = self.raw.cursors
        cdef uint32_t at
        rows = []
        for at in range(self.raw.records if cursors else 0):
            if cursors[at].identity:
                rows.append(CURSOR.pack(at, cursors[at].identity, cursors[at].position))
            if cursors[at].revision:
                rows.append(CURSOR.pack(at + REVISION, cursors[at].identity, cursors[at].revision))
        return b"".join(rows)


@cython.internal
cdef class Reader:
    cdef const unsigned char[::1] data
    cdef uint64_t at, end

    def __cinit__(self, data):
        self.data, self.end = data, len(data)

    cdef const uint8_t *take(self, uint64_t size) except NULL:
        if size > self.end - self.at:
            raise CorruptError("a saved counter, atomic array or queue is truncated")
        self.at += size
        return &self.data[0] + self.at - size

    cdef const uint8_t *take_entry(self, dsm_image_entry *entry) except NULL:
        memcpy(entry, self.take(sizeof(entry[0])), sizeof(entry[0]))
        if not 0 < entry.name_bytes <= sizeof(entry.name) or entry.name[0] == 0:
            raise CorruptError("a saved counter, atomic array or queue has an invalid name")
        return self.take(entry.bytes)

    cdef const uint8_t *take_item(self, dsm_image_item *item) except NULL:
        memcpy(item, self.take(sizeof(item[0])), sizeof(item[0]))
        return self.take(item.bytes)


cdef const uint8_t *split_key(dsm_image_item *item, const uint8_t *data,
                              dsm_sync_key *key) except NULL:
    # Removes the key from the bytes of a ranked item, and returns the rest. Other items get zeros.
    memset(key, 0, sizeof(dsm_sync_key))
    if item.slots:
        return data
    if item.bytes < sizeof(dsm_sync_key):
        raise CorruptError("the priority of a saved queue item is truncated")
    memcpy(key, data, sizeof(dsm_sync_key))
    item.bytes -= sizeof(dsm_sync_key)
    return data + sizeof(dsm_sync_key)


@cython.internal
cdef class LoadingQueue:
    cdef dsm_sync sync
    cdef uint64_t maxsize, next, tail  # the positions are those in the saved queue
    cdef uint64_t node_count
    cdef const uint8_t **nodes  # the newest copy of each ranked item that waits
    cdef Reader taken
    cdef list ranked_taken  # the offsets of the taken items that have a priority, in order

    def __dealloc__(self):
        PyMem_Free(self.nodes)


cdef class ImageLoader:
    """Recreates the objects of an image in a new cluster.

    `orphans` has the keys of the restored large items. Those that a queue refers to are removed.
    """

    cdef Handle handle
    cdef dict queues  # by identity
    cdef set names, orphans

    def __cinit__(self, Handle handle, uint64_t name_salt, set orphans):
        handle_ready(handle)
        self.handle, self.queues, self.names, self.orphans = handle, {}, set(), orphans
        dsm_name_salt_set(handle.space, name_salt)

    cdef create(self, Call call, dsm_sync_kind kind, dsm_image_entry *entry, dsm_sync *sync):
        cdef dsm_sync_request request
        name = (<int>kind, entry.name[:entry.name_bytes])
        if name in self.names:
            raise CorruptError(f"two saved objects are named {name[1]!r}")
        self.names.add(name)
        memset(&request, 0, sizeof(request))
        request.kind, request.name, request.name_bytes = kind, entry.name, entry.name_bytes
        if kind == DSM_SYNC_ATOMIC:
            memcpy(request.settings, entry.words, sizeof(entry.words))
            request.heap_bytes = entry.bytes
        elif kind == DSM_SYNC_QUEUE:
            request.settings[1] = entry.words[1] & 1
            request.settings[2] = entry.words[4]
            if entry.words[4] > DSM_REPLICAS_MAX:
                raise CorruptError("a saved queue has an invalid replication factor")
        call.check(dsm_sync_open(&call.raw, &request, sync), "restore")

    def load_atomics(self, table):
        """Create the atomic arrays."""
        cdef Call call = Call(self.handle)
        cdef Reader reader = Reader(table)
        cdef dsm_image_entry entry
        cdef dsm_sync sync
        while reader.at < reader.end:
            elements = reader.take_entry(&entry)
            dtype, ndim, *shape = [entry.words[i] for i in range(6)]
            size = math.prod(shape[:ndim]) * (8 if dtype % 2 else 4)
            if dtype > 5 or ndim > 4 or not 0 < size <= entry.bytes:
                raise CorruptError("a saved atomic array has an invalid dtype or shape")
            self.create(call, DSM_SYNC_ATOMIC, &entry, &sync)
            memcpy(sync.heap, elements, entry.bytes)
            dsm_sync_close(call.raw.space, sync.index)

    def load_counters(self, table):
        """Create the counters."""
        cdef Call call = Call(self.handle)
        cdef Reader reader = Reader(table)
        cdef dsm_image_entry entry
        cdef dsm_sync sync
        while reader.at < reader.end:
            reader.take_entry(&entry)
            self.create(call, DSM_SYNC_COUNTER, &entry, &sync)
            dsm_sync_counter_exchange(&sync, <int64_t>entry.words[0])
            dsm_sync_close(call.raw.space, sync.index)

    def load_queues(self, table, item_parts, shift_ns):
        """Create and fill the queues. `item_parts` has the items of each file, oldest first.

        `shift_ns` turns a saved due time into one of the present clock.
        """
        cdef Call call = Call(self.handle)
        cdef Reader reader = Reader(table)
        cdef dsm_image_entry entry
        cdef LoadingQueue queue
        item_parts = list(item_parts)
        cdef uint64_t nodes_left = sum(map(len, item_parts)) // sizeof(dsm_image_item)
        while reader.at < reader.end:
            taken = reader.take_entry(&entry)
            queue = self.queues[entry.identity] = LoadingQueue()
            queue.maxsize, queue.next, queue.tail = entry.words[0], entry.words[2], entry.words[3]
            queue.node_count, queue.taken = entry.words[1] >> 1, Reader(taken[:entry.bytes])
            if queue.node_count > nodes_left:
                raise CorruptError("items of a saved queue are missing")
            nodes_left -= queue.node_count
            queue.nodes = <const uint8_t **>PyMem_Calloc(queue.node_count, sizeof(void *))
            if queue.nodes == NULL:
                raise MemoryError()
            self.create(call, DSM_SYNC_QUEUE, &entry, &queue.sync)
            self.put_taken(call, queue)
        for part in item_parts:
            self.put_waiting(call, Reader(part))
        for queue in self.queues.values():
            if queue.next != queue.tail:
                raise CorruptError("items of a saved queue are missing")
            self.put_ranked(call, queue, shift_ns)
            call.check(dsm_sync_image_finish_queue(&call.raw, &queue.sync, queue.maxsize),
                       "restore")
            dsm_sync_close(call.raw.space, queue.sync.index)

    cdef put_taken(self, Call call, LoadingQueue queue):
        cdef dsm_image_item item
        cdef dsm_sync_key key
        cdef Reader reader = queue.taken
        order, queue.ranked_taken = [], []
        while reader.at < reader.end:
            start = reader.at
            split_key(&item, reader.take_item(&item), &key)
            order.append(((item.position - queue.next) & DSM_SEAL_VALUE_MASK, key.serial, start))
        for _, _, offset in sorted(order):
            reader.at = offset
            data = split_key(&item, reader.take_item(&item), &key)
            if key.priority.high != 0:
                queue.ranked_taken.append(offset)
            else:
                self.put(call, queue, &item, data)

    cdef put_waiting(self, Call call, Reader reader):
        cdef dsm_image_item item
        cdef LoadingQueue queue
        while reader.at < reader.end:
            data = reader.take_item(&item)
            queue = self.queues.get(item.identity)
            if queue is None:
                continue
            if item.slots == 0:
                if item.position < queue.node_count:
                    queue.nodes[item.position] = data - sizeof(item)
            elif item.position == queue.next != queue.tail:
                self.put(call, queue, &item, data)
                queue.next = (queue.next + item.slots) & DSM_SEAL_VALUE_MASK

    cdef put_ranked(self, Call call, LoadingQueue queue, object shift_ns):
        cdef dsm_image_item item
        cdef dsm_sync_key key
        cdef uint64_t index
        cdef int64_t limit = DSM_SYNC_DELAY_NS_MAX
        for index in range(queue.node_count):
            if queue.nodes[index] == NULL:
                raise CorruptError("items of a saved queue are missing")
            memcpy(&item, queue.nodes[index], sizeof(item))
            data = split_key(&item, queue.nodes[index] + sizeof(item), &key)
            key.due_ns = max(-limit, min(<object>key.due_ns + shift_ns, limit))
            if self.adopt(&item, data):
                call.check(dsm_sync_image_put_ranked(&call.raw, &queue.sync, &item, data, key,
                                                     False), "restore")
        for offset in reversed(queue.ranked_taken):
            queue.taken.at = offset
            data = split_key(&item, queue.taken.take_item(&item), &key)
            if self.adopt(&item, data):
                call.check(dsm_sync_image_put_ranked(&call.raw, &queue.sync, &item, data, key,
                                                     True), "restore")

    cdef bint adopt(self, dsm_image_item *item, const uint8_t *data) except -1:
        # Returns False for a large item whose consumer had finished, and deleted its object first.
        if item.codec != DSM_SYNC_REFERENCE:
            return True
        key = data[:item.bytes]
        if key not in self.orphans:
            return False
        self.orphans.remove(key)
        return True

    cdef put(self, Call call, LoadingQueue queue, dsm_image_item *item, const uint8_t *data):
        if self.adopt(item, data):
            call.check(dsm_sync_image_put(&call.raw, &queue.sync, item, data), "restore")
