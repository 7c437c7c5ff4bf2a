"""The anonymous files that hold the arrays of `share` and `zeros`.

An *extent* is the unit in which memory is mapped, passed and freed. It holds one allocation, or
several small ones. A process has an extent mapped, and its file open, while it has a view of it.

The first files have one extent each, which the kernel frees with its last user. Later files are
*packed* with many extents, to save descriptors. Each mapping of such an extent *pins* it with a
lock on an open file description that only the mapping refers to. The kernel thus extends the pin to
forked children, and releases it with the last copy of the mapping, also after a kill. A process
that unmaps an extent frees it unless it is pinned, and otherwise retries at later allocations.

Only the creator of a file allocates from it, and no range is used twice. A view can therefore never
show another array. No function waits for a lock.

A `DiskFile` makes a frozen file one extent, so that calls pass its parts in the same way.
The file of a `HashTable` has one *growing* extent, which stands for all that is added behind it.

The results of `freeze` have their own files, which every process maps copy-on-write. Their creator
fills them through a temporary shared mapping. No two results share a page, because a private copy
of that page would hide the later result.
"""

from __future__ import annotations

import errno
import itertools
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from posix import urandom
from typing import TYPE_CHECKING, Any

from dsm_native._base.per_process import PerProcess
from dsm_native._base.standard_streams import move_above_streams
from dsm_native._native import steady_time as time
from dsm_native._native.arrays.files import (
    ExtentFinalizer,
    OwnedDescriptor,
    find_address,
    has_written_pages,
    open_memfd,
    read_available_bytes,
)
from dsm_native._native.data_limit import CEILING_MARK
from dsm_native._native.huge_pages import SharedMapping
from dsm_native.exceptions import SystemCallError

if TYPE_CHECKING:
    from dsm_native._base.files.work_folders import Hold

PATH_PREFIX = "/memfd:dsm-array-"
_FROZEN_PREFIX = PATH_PREFIX + "frozen-"
_GROWING_PREFIX = PATH_PREFIX + "growing-"
DISK_PREFIX = "disk:"
ALIGNMENT = 64  # a cache line, so that writers of different arrays do not slow each other down
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
EXTENT_BYTES_MIN = max(1 << 15, _PAGE_BYTES)
PACKED_BYTES_MAX = 1 << 27  # a larger extent always has its own file
# Beyond this number, the extents per file double with each step. A shorter step saves descriptors,
# but each pin takes longer, because the kernel searches all locks of the file.
UNPACKED_FILES, FILES_STEP = 16, 8
PACKED_EXTENTS_MIN = 128
# Linux allows 65,530 mappings. Beyond this number, the slots per extent double with each step.
SINGLE_EXTENTS, EXTENTS_STEP = 4096, 1024
RELEASE_S = 2.0  # for idle workers to unmap the extents that their creator has dropped
_UNCHECKED_BYTES = 1 << 18  # that may be allocated without reading the available memory
_PAUSE_FACTOR = 20  # retries to free extents are this many times their duration apart

files: dict[str, weakref.ref[MemoryFile]] = {}  # by path
mapped: dict[tuple[str, int], weakref.ref[Extent]] = {}  # by path and index
# An extent's stride is the largest power of two within its length. The extent is listed under each
# multiple of its stride that it contains, so one of the two multiples around an address finds it.
by_address: dict[int, weakref.ref[Extent]] = {}
_strides: set[int] = set()
# The `reducer_override` of each type of frozen container, once those are imported.
reducers: dict[type, Callable[[Any], Any]] = {}
# The same for each type whose instances own a growing extent.
owner_reducers: dict[type, Callable[[Any], Any]] = {}


class MemoryFile:
    """An open file of extents with equal lengths."""

    unused: Iterator[int]  # the indexes of the unused extents, in the creator
    has_readahead = is_frozen = True
    is_growing = False
    hold: Hold | None = None  # of a frozen file on NFS

    def __init__(self, descriptor: OwnedDescriptor, extent_bytes: int) -> None:
        self.descriptor, self.extent_bytes = descriptor, extent_bytes
        self.link = f"/proc/self/fd/{descriptor.number}"
        # The path is random, so that it identifies the file.
        self.path: str = call_system("readlink", os.readlink, self.link)
        self.is_frozen = self.path.startswith(_FROZEN_PREFIX)
        is_longer = os.fstat(descriptor.number).st_size > extent_bytes
        self.is_growing = self.path.startswith(_GROWING_PREFIX)
        self.is_packed = is_longer and not self.is_growing
        self.pending: set[int] = set()  # the extents that were pinned when they were unmapped here
        _register(files, self.path, self)

    def reopen(self) -> OwnedDescriptor:
        """Return a new open file description, which has its own pins."""
        number = call_system("open", os.open, self.link, os.O_RDWR)
        return OwnedDescriptor(move_above_streams(number))

    def map_extent(self, index: int, is_creator: bool = False) -> Extent:
        """Map an extent. Raise FileNotFoundError or BlockingIOError if it has been freed."""
        source, length = self.descriptor, self.extent_bytes
        if self.is_packed or is_creator:
            pin(source := self.reopen(), index, is_creator)
        if self.is_packed and source.is_freed(index):
            raise FileNotFoundError(errno.ENOENT, "the extent has been freed")
        extent = self.map_unlisted(source, index, not self.is_frozen)
        if self.is_packed:
            extent.finalizer = ExtentFinalizer(self.descriptor, index, length, self.pending)
        _list_extent(extent)
        return extent

    def map_unlisted(self, source: OwnedDescriptor, index: int, is_shared: bool) -> Extent:
        """Return a mapping that `find_extent` does not know."""
        length = self.extent_bytes
        # Linux would grant a private mapping, and then refuse every allocation.
        if not is_shared and _exceeds_user_limit(length):
            raise OSError(errno.ENOMEM, "the frozen data exceeds RLIMIT_DATA; raise `ulimit -d`")
        arguments = source.number, length, index * length, is_shared
        extent: Extent = call_system("mmap", Extent, *arguments)
        extent.file, extent.index, extent.is_frozen = self, index, self.is_frozen
        return extent


class DiskFile(MemoryFile):
    """An open file that never changes. Each process maps it privately, as one frozen extent.

    Its `path` identifies the inode and the call that opened it, since its name may get a new file.
    It also tells a receiver to hold the file, or to map it without readahead.
    """

    def __init__(
        self,
        descriptor: OwnedDescriptor,
        length: int,
        path: str | None = None,
        hold: Hold | None = None,
        has_readahead: bool = True,
    ) -> None:
        self.descriptor, self.extent_bytes, self.hold = descriptor, length, hold
        self.is_packed, self.pending, self.needs_pin = False, set(), path is None and hold is None
        if path is None:
            options = "+held" * (hold is not None) + "+random" * (not has_readahead)
            path = identify_disk_file(descriptor.number) + urandom(12).hex() + options
        elif "+held" in path:
            from dsm_native._base.files.work_folders import try_hold

            folder = os.path.dirname(os.readlink(f"/proc/self/fd/{descriptor.number}"))
            self.hold = try_hold(folder, os.fstat(descriptor.number).st_ino, False)
        self.path, self.has_readahead = path, "+random" not in path
        _register(files, self.path, self)

    def map_extent(self, index: int, is_creator: bool = False) -> Extent:
        """Map the file. A write to the mapping reaches no other mapping, and reserves no swap."""
        extent = self.map_unlisted(self.descriptor, index, is_shared=False)
        if not self.has_readahead:
            extent.disable_readahead()
        _list_extent(extent)
        return extent


def identify_disk_file(file: int | str) -> str:
    """Return the start of the `path` of a `DiskFile`, given a descriptor or a link to one."""
    status = os.stat(file)
    return f"{DISK_PREFIX}{status.st_dev}:{status.st_ino}:"


def _exceeds_user_limit(length: int) -> bool:
    import resource

    limit = resource.getrlimit(resource.RLIMIT_DATA)[0]
    return 0 <= limit < length and limit % _PAGE_BYTES != CEILING_MARK


def _list_extent(extent: Extent) -> None:
    start, stride = extent.address, 1 << extent.length.bit_length() - 1
    _strides.add(stride)
    for address in range(start + -start % stride, start + extent.length, stride):
        _register(by_address, address, extent)
    _register(mapped, (extent.file.path, extent.index), extent)


class Extent(SharedMapping):
    """The mapping of an extent. It is the base of every array in that extent."""

    file: MemoryFile
    index: int
    unused: Iterator[int]  # the unused offsets, in the creator
    is_frozen: bool  # whether it holds results of `freeze`, and then nothing else
    contents: Any = None  # of a growing extent: the mappings of its whole file
    loan: weakref.ref[Any] | None = None  # see `shared_views.count_new_bytes`

    def count_bytes(self) -> int:
        """Return the memory that the extent keeps alive, at most."""
        return self.length if self.contents is None else int(self.contents.count_bytes())

    def view(self, offset: int, size: int) -> memoryview:
        """Return a writable range."""
        return memoryview(self)[offset : offset + size]

    def make_writable(self, part: memoryview) -> memoryview:
        """Return the range of a read-only view, for a tensor (containers.py)."""
        return self.view(find_address(part) - self.address, len(part))

    def has_private_writes(self, address: int, size: int) -> bool:
        """Return whether a range is on a private page that this process has written."""
        return self.is_frozen and has_written_pages(address, size)

    def is_used_by_creator(self) -> bool:
        """Return whether the creator still has a view, or a child that has inherited one."""
        if self.file.hold is not None:
            return self.file.hold.is_held_by_creator()
        return self.file.descriptor.is_pinned_by_creator(self.index)


def call_system(name: str, function: Callable[..., Any], *arguments: object) -> Any:
    """Call a function, and add the name of its system call to an OSError."""
    try:
        return function(*arguments)
    except OSError as error:
        raise OSError(error.errno, f"{name} failed: {error.strerror}") from None


def pin(descriptor: OwnedDescriptor, index: int, is_creator: bool = False) -> None:
    """Pin an extent. In a sandbox without such locks, no process can free it either."""
    try:
        call_system("fcntl", descriptor.pin, index, is_creator)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOSYS):
            raise


def _register(table: dict[Any, Any], key: object, value: object) -> None:
    if key not in table or get_live(table, key) is None:
        table[key] = weakref.ref(value, partial(table.pop, key))


def get_live(table: dict[Any, Any], key: object) -> Any:
    """Return the object that a table of weak references has for a key, or None."""
    return (reference := table.get(key)) and reference()


def find_extent(address: int) -> Extent | None:
    """Return the extent that is mapped at an address, or None."""
    for stride in _strides.copy():
        for key in (below := address & -stride), below + stride:
            extent = None if (reference := by_address.get(key)) is None else reference()
            if extent is not None and 0 <= address - extent.address < extent.length:
                return extent
    return None


def allocate(size: int) -> tuple[Extent, int]:
    """Return an extent and the offset of `size` zero bytes in it, which are backed by memory."""
    _, extent, offset = _allocate(size, size, is_frozen=False)
    return extent, offset


def create_growing_extent(length: int) -> Extent:
    """Return the only extent of an empty file, which its users extend, also beyond the extent."""
    try:
        number = create_memfd(_GROWING_PREFIX.removeprefix("/memfd:") + urandom(12).hex())
        return MemoryFile(OwnedDescriptor(number), length).map_extent(0, is_creator=True)
    except OSError as error:
        message = f"cannot create a HashTable: {error.strerror}; check the limits of `ulimit -a`"
        raise SystemCallError(error.errno, message) from None


def allocate_frozen(size: int, backed_bytes: int | None = None) -> tuple[Extent, Extent, int]:
    """Return a frozen extent, a mapping through which the caller fills it, and an offset in both.

    With `backed_bytes`, the caller must pass that mapping and the later bytes to `back_range`.
    The caller should `touch` its range of the extent, so that its first read is fast.
    """
    return _allocate(size, backed_bytes or size, is_frozen=True)


def _allocate(size: int, backed_bytes: int, *, is_frozen: bool) -> tuple[Extent, Extent, int]:
    allocator = _allocator.get()
    allocator.check_memory(backed_bytes)
    try:
        extent, offset = allocator.take_slot(size, is_frozen)
        file = extent.file
        shared = file.map_unlisted(file.descriptor, extent.index, True) if is_frozen else extent
    except OSError as error:
        raise _explain_failure(error, size) from None
    _reserve(shared, offset, backed_bytes)
    return extent, shared, offset


def back_range(extent: Extent, offset: int, size: int) -> None:
    """Back more bytes of an allocation by memory, or raise MemoryError."""
    _allocator.get().check_memory(size)
    _reserve(extent, offset, size)


def _reserve(extent: Extent, offset: int, size: int) -> None:
    extent.prefault(offset, size)
    start = extent.index * extent.length + offset
    try:
        call_system("fallocate", os.posix_fallocate, extent.file.descriptor.number, start, size)
    except OSError as error:
        raise _explain_failure(error, size) from None


def _explain_failure(error: OSError, size: int) -> Exception:
    message = f"cannot create a shared array of {size:,} bytes: {error.strerror}"
    if error.errno in (errno.ENOMEM, errno.ENOSPC):
        return MemoryError(f"{message}; use a smaller shape or dtype")
    return SystemCallError(error.errno, f"{message}; check the limits of `ulimit -a`")


class _Allocator:
    """The files and extents that one process is filling."""

    def __init__(self) -> None:
        self._files: dict[tuple[int, bool], weakref.ref[MemoryFile]] = {}  # by extent length, use
        self._extents: dict[tuple[int, bool], weakref.ref[Extent]] = {}  # by slot length and use
        self._total_bytes = self._checked_bytes = 0
        self._retry_at = 0.0

    def check_memory(self, size: int) -> None:
        """Raise MemoryError if memory is short, because the kernel would kill a process instead."""
        if (start := time.monotonic()) >= self._retry_at:
            _free_pending()
            self._retry_at = start + _PAUSE_FACTOR * (time.monotonic() - start)
        if self._total_bytes + size > self._checked_bytes:
            while size > (available := read_available_bytes(min(size, sys.maxsize))):
                if size > available + self._total_bytes or time.monotonic() > start + RELEASE_S:
                    raise MemoryError(
                        f"cannot create a shared array of {size:,} bytes: only {available:,} bytes "
                        "of memory are available; use a smaller shape or dtype"
                    )
                time.sleep(RELEASE_S / 40)
                _free_pending()
            self._checked_bytes = self._total_bytes + _UNCHECKED_BYTES
        self._total_bytes += size

    def take_slot(self, size: int, is_frozen: bool) -> tuple[Extent, int]:
        """Return an extent and the offset of an unused range."""
        # The unused pages of a slot take no memory.
        slot = max(_PAGE_BYTES if is_frozen else ALIGNMENT, 1 << (size - 1).bit_length())
        extent = get_live(self._extents, (slot, is_frozen))
        if extent and extent.file.descriptor.is_open() and (offset := next(extent.unused, 0)):
            return extent, offset
        doublings = max(0, len(mapped) - SINGLE_EXTENTS) // EXTENTS_STEP
        length = max(size, min(max(slot, EXTENT_BYTES_MIN) << doublings, PACKED_BYTES_MAX))
        file = get_live(self._files, (length, is_frozen))
        if not (file and file.descriptor.is_open() and (index := next(file.unused, 0))):
            file, index = _create_file(length, _count_extents(length), is_frozen), 0
            if file.is_packed:
                self._files[length, is_frozen] = weakref.ref(file)
        extent = file.map_extent(index, is_creator=True)
        extent.unused = _count_atomically(slot, length)
        self._extents[slot, is_frozen] = weakref.ref(extent)
        return extent, 0


_allocator = PerProcess(_Allocator)


def _count_atomically(step: int, end: int) -> Iterator[int]:
    """Return the positive multiples of `step` below `end`. A range's iterator needs the GIL."""
    return itertools.takewhile(end.__gt__, itertools.count(step, step))


def _free_pending() -> None:
    """Free the extents whose last user has exited without unmapping them."""
    for reference in files.copy().values():
        if (file := reference()) is not None:
            for index in file.pending.copy():
                if file.descriptor.free_unless_pinned(index, file.extent_bytes):
                    file.pending.discard(index)


def create_memfd(name: str) -> int:
    """Return the descriptor of a new memory file, which is not that of a closed stream."""
    return move_above_streams(open_memfd(name))


def _count_extents(extent_bytes: int) -> int:
    """Return the number of extents for a new file."""
    if len(files) < UNPACKED_FILES or extent_bytes > PACKED_BYTES_MAX:
        return 1
    import resource

    limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0] & sys.maxsize
    count = PACKED_EXTENTS_MIN << (len(files) - UNPACKED_FILES) // FILES_STEP
    return max(1, min(count, limit // 2 // extent_bytes))


def _create_file(extent_bytes: int, count: int, is_frozen: bool) -> MemoryFile:
    size = count * (extent_bytes + (count > 1))  # files.pyx describes the additional bytes
    prefix = _FROZEN_PREFIX if is_frozen else PATH_PREFIX
    number = create_memfd(prefix.removeprefix("/memfd:") + urandom(12).hex())
    try:
        call_system("ftruncate", os.ftruncate, number, size)
    except BaseException:
        os.close(number)
        raise
    file = MemoryFile(OwnedDescriptor(number), extent_bytes)
    file.unused = _count_atomically(1, count)
    return file
