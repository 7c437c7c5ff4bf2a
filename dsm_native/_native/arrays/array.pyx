# Mappings and open blocks of arrays: a binding of csrc/array/array*.h.
#
# A mapping holds a reference to the C cluster, and each buffer holds its mapping. So the elements
# stay valid after delete(), resize(), close() and the end of the cluster. Waits and large copies
# release the GIL. Waits run in slices that check for signals and the timeout (I-4).
cimport cython
from cpython.buffer cimport (
    PyBUF_SIMPLE, PyBUF_WRITABLE, PyBuffer_FillInfo, PyBuffer_Release, PyObject_GetBuffer,
)
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize

from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_NO_REPLICAS, DSM_OK, DSM_RETRY, DSM_TORN,
    dsm_call, dsm_call_make, dsm_cluster_unref, dsm_cluster_ref, dsm_fault, dsm_status, uint32_t,
    uint64_t,
)
from dsm_native._native.faults cimport fault_error, lock_error, lost_error
from dsm_native._native.free_threading cimport resume_threads, stop_threads
from dsm_native._native.gil cimport is_long_work
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.waiting cimport TimedCall

import os
import weakref

from dsm_native._native.forks import call_in_child
from dsm_native.exceptions import CorruptError, ForkedError, TornWriteError, UsageError

include "../durations.pxi"
include "../write_check.pxi"
include "../greenlets.pxi"
include "../start_call.pxi"
include "../thread_identity.pxi"

cdef enum:
    SNAPSHOT_TRIES = 32

cdef double GREENLET_POLL_S = 0.002
cdef long own_pid = os.getpid()
# By cluster and segment number, because several mappings may refer to the same segments.
cdef object all_open_blocks = weakref.WeakValueDictionary()


def _after_fork():
    global own_pid
    own_pid = os.getpid()


call_in_child(_after_fork)


cdef class OpenBlocks:
    """The open blocks of an array in this process. A thread's second would wait for its first."""


cdef bint has_open_block(ArrayMap map, unsigned long thread) except -1:
    cdef void *block
    if map.open_blocks is None:
        found = all_open_blocks.setdefault(
            (map.cluster.space.config.cluster_id, map.array.number), OpenBlocks())
        with cython.critical_section(map):
            if map.open_blocks is None:
                map.open_blocks = found
    with cython.critical_section(map.open_blocks):
        block = map.open_blocks.first
        while block != NULL:
            if (<ArrayBlock>block).thread == thread and (<ArrayBlock>block).pid == own_pid:
                return True
            block = (<ArrayBlock>block).next_open
    return False


cdef class ArrayMap:
    """The mapping of an array's segments under one segment number, as a writable buffer."""

    def __dealloc__(self):
        if self.mapped:
            dsm_array_close(&self.array)
        if self.cluster != NULL:
            dsm_cluster_unref(self.cluster)

    @staticmethod
    cdef ArrayMap make(Handle handle, str name):
        cdef ArrayMap self = ArrayMap.__new__(ArrayMap)
        handle_ready(handle)
        self.handle = handle
        self.name = name
        self.cluster = handle.cluster
        dsm_cluster_ref(self.cluster)
        return self

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyBuffer_FillInfo(buffer, self, dsm_array_data(&self.array, 0),
                          <Py_ssize_t>self.array.geometry.data_bytes, 0, flags)

    def __releasebuffer__(self, Py_buffer *buffer):
        pass

    @property
    def current(self):
        """Whether the array's name still refers to these segments."""
        return self.is_current()

    cdef bint is_current(self) except -1:
        handle_ready(self.handle)
        return dsm_array_current(&self.cluster.space, self.array.entry) == self.array.number

    @property
    def segment_number(self):
        """The number of these segments. Each resize and each repair assigns a new one."""
        return self.array.number

    @property
    def segment_name(self):
        """Name of the primary's segment, without the leading slash."""
        cdef char name[DSM_ARRAY_SEGMENT_NAME_BYTES]
        dsm_array_segment_name(name, &self.cluster.space, self.array.number, 0)
        return name.decode()[1:]

    @property
    def data_offset(self):
        """Offset of the first element in each segment."""
        return self.array.data

    @property
    def shape(self):
        cdef uint32_t i
        return tuple([self.array.geometry.shape[i] for i in range(self.array.geometry.dimensions)])

    @property
    def description(self):
        """The element type as text."""
        return dsm_array_description(&self.array)[:self.array.geometry.description_bytes].decode()

    @property
    def fortran(self):
        return bool(self.array.geometry.fortran)

    @property
    def undo(self):
        return bool(self.array.geometry.undo)

    @property
    def replicas(self):
        return self.array.geometry.replicas

    @property
    def data_bytes(self):
        return self.array.geometry.data_bytes

    @property
    def tile_bytes(self):
        return self.array.geometry.tile_bytes

    @property
    def tile_count(self):
        return self.array.geometry.tile_count

    def mark_raw(self):
        """Record in shared memory that a process may write outside blocks from now on."""
        dsm_array_raw(&self.array)

    def version(self, uint64_t tile):
        """Return the tile's version, which grows with every block that writes to it."""
        if tile >= self.array.geometry.tile_count:
            raise UsageError(
                f"cannot read the version of tile {tile}: array {self.name!r} has no such tile")
        return dsm_array_tile_version(&self.array, tile)

    def versions(self):
        """Return the versions of all tiles, packed as 64-bit words."""
        cdef uint64_t tile, count = self.array.geometry.tile_count
        cdef bytes out = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>(8 * count))
        cdef uint64_t *words = <uint64_t *>PyBytes_AS_STRING(out)
        with nogil:
            for tile in range(count):
                words[tile] = dsm_array_tile_version(&self.array, tile)
        return out

    @property
    def raw(self):
        """Whether a process may write in place, outside blocks."""
        return bool(dsm_array_is_raw(&self.array))

    def torn(self):
        """Return (tile, pid of the killed writer) for each torn tile."""
        cdef uint64_t tile
        return [(tile, dsm_array_tile_torn(&self.array, tile))
                for tile in range(self.array.geometry.tile_count)
                if dsm_array_tile_torn(&self.array, tile)]

    def torn_error(self):
        torn = self.torn()
        pids = ", ".join(str(pid) for pid in sorted({pid for _, pid in torn}))
        tiles = tuple([tile for tile, _ in torn])
        return TornWriteError(
            f"cannot use array {self.name!r}: pid {pids} was killed while writing to tile"
            f"{'s' if len(tiles) > 1 else ''} {', '.join(map(str, tiles))}, and undo=False keeps "
            f"no image; call accept() to keep the bytes, or restore() to use a backup", tiles)

    def usage(self):
        """Return approximate counts of the open blocks and the torn tiles."""
        cdef dsm_array_usage found
        dsm_array_usage_read(&self.array, &found)
        return {"writers": found.writers, "readers": found.readers, "torn_tiles": found.torn}

    def begin(self, uint64_t low, uint64_t high, bint writes, timeout=None,
              bint accepts_torn=False, bint excludes_only=False):
        """Open a block over bytes [low, high). Return None if the mapping is outdated."""
        return self.open_block(low, high, writes, timeout, accepts_torn, excludes_only)

    cdef object open_block(self, uint64_t low, uint64_t high, bint writes, object timeout,
                           bint accepts_torn, bint excludes_only):
        cdef ArrayBlock block = ArrayBlock.__new__(ArrayBlock)
        cdef dsm_status status = DSM_LOCK_TIMEOUT
        cdef unsigned long thread = thread_ident()
        if timeout is not None:
            timeout_seconds(timeout)
        if has_open_block(self, thread):
            raise UsageError(
                f"cannot open a block of array {self.name!r}: this thread has a block of the array "
                f"open already, which could deadlock; use one index that covers both")
        check_write(handle_ready(self.handle) and writes)
        block.prepare(self, thread, low, high, writes)
        block.block.accepts_torn = accepts_torn
        block.block.excludes_only = excludes_only
        cdef dsm_call call
        start_call(&call, &self.cluster.space)
        if block.is_small():
            status = block.lock_tiles(&call)
        if status == DSM_LOCK_TIMEOUT:
            status = block.await_tiles(timeout, &call.fault)
        if status == DSM_OK:
            return block
        block.forget()
        self.copied(status, &call.fault)
        return None

    def snapshot(self, uint64_t low, uint64_t high, target, timeout=None, uint64_t period=0,
                 uint64_t width=0):
        """Copy a consistent snapshot of bytes [low, high) into a writable buffer of that size.

        With a `period`, copy only the first `width` of every `period` bytes.
        """
        cdef Py_buffer buffer
        cdef dsm_array_target selected = dsm_array_target(NULL, period, min(width, period))
        cdef uint64_t size = dsm_array_target_bytes(selected, high - low)
        cdef dsm_status status = DSM_RETRY
        cdef dsm_call call
        cdef int _attempt
        handle_ready(self.handle)
        if low > high or high > self.array.geometry.data_bytes:
            raise UsageError(
                f"cannot copy bytes {low} to {high} of array {self.name!r}: it has "
                f"{self.array.geometry.data_bytes} bytes")
        PyObject_GetBuffer(target, &buffer, PyBUF_SIMPLE | PyBUF_WRITABLE)
        try:
            selected.start = buffer.buf
            if <uint64_t>buffer.len != size:
                raise UsageError(
                    f"cannot copy from array {self.name!r}: the target must have {size} "
                    f"bytes, not {buffer.len}")
            for _attempt in range(SNAPSHOT_TRIES):
                call = dsm_call_make(&self.cluster.space, 0)
                if not is_long_work(high - low):
                    status = dsm_array_snapshot_try(&call, &self.array, low, high, selected)
                else:
                    with nogil:
                        status = dsm_array_snapshot_try(&call, &self.array, low, high, selected)
                if status != DSM_RETRY:
                    break
            if status == DSM_RETRY and has_open_block(self, thread_ident()):
                with nogil:
                    status = dsm_array_snapshot_nested(&call, &self.array, low, high, selected,
                                                       SNAPSHOT_TRIES)
                if status == DSM_RETRY:
                    return False
            if status == DSM_RETRY or status == DSM_LOCK_TIMEOUT:
                return self.snapshot_held(low, high, selected, timeout)
        finally:
            PyBuffer_Release(&buffer)
        return self.copied(status, &call.fault)

    cdef bint copied(self, dsm_status status, const dsm_fault *fault) except -1:
        # Returns True if the snapshot is complete, or False if the caller must retry.
        if status == DSM_TORN:
            raise self.torn_error()
        if status not in (DSM_OK, DSM_RETRY) and not self.repaired(status, fault):
            raise fault_error(status, fault, self.name, 0)
        return status == DSM_OK

    cdef bint repaired(self, dsm_status status, const dsm_fault *fault) except -1:
        # Returns True if the fault that a call met has been repaired, so that the call can retry.
        cdef dsm_call call = dsm_call_make(&self.cluster.space, DSM_LOCK_SLICE_MS)
        cdef dsm_array_repaired done
        if status != DSM_CORRUPT or self.array.entry >= DSM_ARRAYS_MAX:
            return False
        with nogil:
            status = dsm_array_repair(&call, self.array.entry, self.array.number, &done)
        if status == DSM_NO_REPLICAS:
            raise lost_error(self.name)
        if status == DSM_LOCK_TIMEOUT:
            raise lock_error(&call.fault, self.name, DSM_LOCK_SLICE_MS * 1e-3)
        return status == DSM_RETRY or (status == DSM_OK and done.copies > 0)

    cdef object snapshot_held(self, uint64_t low, uint64_t high, dsm_array_target target, timeout):
        # Writes are too frequent, or there is no image. Block the writers during one copy.
        cdef dsm_call call = dsm_call_make(&self.cluster.space, 0)
        cdef dsm_status status
        cdef ArrayBlock block = self.begin(low, high, False, timeout)
        if block is None:
            return False
        with nogil:
            status = dsm_array_snapshot_held(&call, &self.array, &block.block, target)
        block.cancel()
        return self.copied(status, &call.fault)

    @property
    def sound(self):
        """Whether each replica's file exists under its name and has a valid header."""
        return self.array.lost == 0 and self.array.unnamed == 0

    def replicate(self):
        """Copy the primary to the backups. The segments must not be published yet."""
        with nogil:
            dsm_array_replicate(&self.array)


@cython.final
@cython.no_gc
@cython.freelist(8)
cdef class ArrayBlock:
    """A set of held tiles. The same process ends it with publish(), restore() or cancel()."""

    cdef ArrayMap map
    cdef dsm_array_block block
    cdef bint writes
    cdef bint open
    cdef unsigned long thread
    cdef long pid
    cdef void *next_open

    cdef inline int prepare(self, ArrayMap map, unsigned long thread, uint64_t low, uint64_t high,
                            bint writes) except -1:
        self.thread, self.pid = thread, own_pid
        self.map = map
        self.writes = writes
        self.block = dsm_array_block_make(&map.array, low, high)
        with cython.critical_section(map.open_blocks):
            self.next_open = map.open_blocks.first
            map.open_blocks.first = <void *>self
            self.open = True
        return 0

    cdef inline bint is_small(self) noexcept:
        return not is_long_work(self.block.high - self.block.low)

    cdef dsm_status lock_tiles(self, dsm_call *call) noexcept nogil:
        if self.writes:
            return dsm_array_write_begin(call, &self.map.array, &self.block)
        return dsm_array_read_begin(call, &self.map.array, &self.block)

    cdef dsm_status await_tiles(self, object timeout, dsm_fault *fault) except *:
        # Cancels the block if the wait raises.
        cdef TimedCall timed_call
        cdef dsm_call *call
        cdef dsm_status status
        try:
            timed_call = TimedCall(self.map.handle, timeout)
            call = &timed_call.raw
            while True:
                call.wait_ms = timed_call.slice_ms()
                is_greenlet = greenlet_waits() is not None
                if is_greenlet:  # tiles have no wake word, and another greenlet may hold them
                    call.wait_ms = 0
                with nogil:
                    status = self.lock_tiles(call)
                if status != DSM_LOCK_TIMEOUT:
                    fault[0] = call.fault
                    return status
                if is_greenlet:
                    timed_call.leave()
                    loaded_modules["gevent"].sleep(GREENLET_POLL_S)
                timed_call.again(status, &call.fault, self.map.name)
        except BaseException:
            self.cancel()
            raise

    cdef inline void forget(self) noexcept:
        cdef void **link = &self.map.open_blocks.first
        with cython.critical_section(self.map.open_blocks):
            while link[0] != NULL and link[0] != <void *>self:
                link = &(<ArrayBlock>link[0]).next_open
            if link[0] != NULL:
                link[0] = self.next_open
            self.open = False

    cdef int refuse(self) except -1:
        if not self.open:
            raise UsageError("cannot use the block: it has ended; open a new one")
        if self.pid != own_pid:
            raise ForkedError(
                f"cannot use the block of array {self.map.name!r} in forked child {os.getpid()}: "
                f"it was opened by process {self.pid}"
            )
        return 0

    def __dealloc__(self):
        cdef dsm_call call
        if not self.open:
            return
        self.forget()
        # The block was never ended, so its writer was interrupted. Treat that as a kill.
        if self.pid == own_pid:
            call = dsm_call_make(&self.map.cluster.space, 0)
            if self.writes and self.map.array.geometry.undo and not self.block.excludes_only:
                dsm_array_write_restore(&call, &self.map.array, &self.block)
            else:
                dsm_array_cancel(&self.map.array, &self.block)

    cpdef publish(self):
        """Replicate the changes, release the tiles, and return the number of pages copied."""
        cdef dsm_call call
        cdef uint64_t pages = 0
        cdef dsm_status status
        self.refuse()
        start_call(&call, &self.map.cluster.space)
        if self.is_small():
            status = dsm_array_write_publish(&call, &self.map.array, &self.block, &pages)
        else:
            with nogil:
                status = dsm_array_write_publish(&call, &self.map.array, &self.block, &pages)
        self.forget()
        if status != DSM_OK:
            raise self.corrupt_primary_error()
        return pages

    def restore(self):
        """Restore the bytes to their state at the start of the block, and release the tiles."""
        cdef dsm_call call
        cdef dsm_status status
        self.refuse()
        if self.map.array.geometry.copies < 2:
            raise UsageError(
                f"cannot restore array {self.map.name!r}: it has neither a backup nor an undo "
                "image; call accept() instead"
            )
        call = dsm_call_make(&self.map.cluster.space, 0)
        with nogil:
            status = dsm_array_write_restore(&call, &self.map.array, &self.block)
        self.forget()
        if status == DSM_TORN:
            raise self.map.torn_error()
        if status != DSM_OK:
            raise self.corrupt_primary_error()

    def corrupt_primary_error(self):
        return CorruptError(
            f"cannot commit the block: the primary of array {self.map.name!r} was corrupted while "
            f"the block was open; nothing of the block was published, so write it again")

    cpdef cancel(self):
        """Release the tiles unchanged. This ends a block that only reads or excludes others."""
        self.refuse()
        dsm_array_cancel(&self.map.array, &self.block)
        self.forget()


cdef class ArrayCore:
    """Exports the ndarray from `_buffer_source()` through the buffer protocol."""

    cdef Handle handle
    cdef readonly str name
    # The mapping and its elements are one value, because another thread may replace them.
    cdef tuple opened

    def __cinit__(self, Handle handle, str name, *rest):
        self.handle = handle
        self.name = name

    @property
    def _handle(self):
        return self.handle

    @property
    def _opened(self):
        return self.opened

    @_opened.setter
    def _opened(self, tuple opened):
        stop_threads()  # readers take no lock
        _previous = self.opened
        self.opened = opened
        resume_threads()

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyObject_GetBuffer(self._buffer_source(), buffer, flags)


include "array_blocks.pxi"
