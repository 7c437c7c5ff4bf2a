"""The anonymous files that hold the arrays of `share` and `zeros`.

A process has a file mapped and open while it has a view of it. Other processes open the file
through that descriptor. The kernel frees it with its last user, however that process exits.

Only the creator of a file allocates from it, and no range is used twice. A view in a worker or in a
forked child can therefore never show another array. Arrays of similar size share a file, and the
more files are open, the more arrays a new one holds. No function takes a lock.
"""

from __future__ import annotations

import errno
import itertools
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from dsm_native._base.per_process import PerProcess
from dsm_native._native.arrays.files import OwnedDescriptor, read_available_bytes
from dsm_native._native.huge_pages import SharedMapping
from dsm_native.exceptions import SystemCallError, UsageError

PATH_PREFIX = "/memfd:dsm-array-"
ALIGNMENT = 64  # a cache line, so that writers of different arrays do not slow each other down
FILE_BYTES_MIN = 1 << 18
PACKED_BYTES_MAX = 1 << 28  # of a file with several arrays
UNPACKED_FILES = 16  # beyond this number, the arrays per file double with every second file
_MFD_CLOEXEC = 1

# By path and address: the first address, the end, and the file.
mapped: dict[tuple[str, int], tuple[int, int, weakref.ref[MemoryFile]]] = {}
# The file that is being filled, by the size of its slots.
_unfilled: PerProcess[weakref.WeakValueDictionary[int, MemoryFile]] = PerProcess(
    weakref.WeakValueDictionary
)


class MemoryFile(SharedMapping):
    """The mapping of a complete file. It is the base of every array in that file."""

    descriptor: OwnedDescriptor
    path: str  # as /proc shows it; random, so that it identifies the file
    slots: Iterator[int]  # the unused offsets, in the creator


def _call(name: str, function: Callable[..., Any], *arguments: object) -> Any:
    """Call a function, and add the name of its system call to an OSError."""
    try:
        return function(*arguments)
    except OSError as error:
        raise OSError(error.errno, f"{name} failed: {error.strerror}") from None


def adopt_file(number: int) -> MemoryFile:
    """Map a file, and take over its descriptor."""
    descriptor = OwnedDescriptor(number)
    os.set_inheritable(number, False)
    file: MemoryFile = _call("mmap", MemoryFile, number, os.fstat(number).st_size)
    file.descriptor, file.path = (
        descriptor,
        _call("readlink", os.readlink, f"/proc/self/fd/{number}"),
    )
    key = file.path, file.address
    reference = weakref.ref(file, partial(mapped.pop, key))
    mapped[key] = file.address, file.address + file.length, reference
    return file


def open_file(path: str, pid: int, number: int) -> MemoryFile:
    """Return this process's mapping of a file that another process has open."""
    for (known, _), (_, _, reference) in mapped.copy().items():
        if known == path and (file := reference()) is not None:
            return file
    link = f"/proc/{pid}/fd/{number}"
    try:
        if _call("readlink", os.readlink, link) == path:
            opened = adopt_file(_call("open", os.open, link, os.O_RDWR))
            if opened.path == path:  # the sender may have reused the number meanwhile
                return opened
    except (FileNotFoundError, ProcessLookupError):
        pass
    except OSError as error:
        raise SystemCallError(
            error.errno,
            f"cannot open a shared array of process {pid}: {error.strerror}; both processes need "
            "the same user and a free file descriptor",
        ) from None
    raise UsageError(
        f"cannot open a shared array: its sender, process {pid}, has exited or given up the call; "
        "use Cluster.array for an array that outlives a process"
    )


def find_file(address: int) -> MemoryFile | None:
    """Return the file that is mapped at an address, or None."""
    for start, end, reference in mapped.copy().values():
        if start <= address < end and (file := reference()) is not None:
            return file
    return None


def allocate(size: int) -> tuple[MemoryFile, int]:
    """Return a file and the offset of `size` zero bytes in it, which are backed by memory."""
    slot = max(ALIGNMENT, 1 << (size - 1).bit_length())  # its unused pages take no memory
    file = _unfilled.get().get(slot)
    offset = 0 if file is None else next(file.slots)
    # The kernel would kill a process instead of refusing the memory.
    if offset % FILE_BYTES_MIN == 0 and size > (
        available := read_available_bytes(min(size, sys.maxsize))
    ):
        raise MemoryError(
            f"cannot create a shared array of {size:,} bytes: only {available:,} bytes of memory "
            "are available; use a smaller shape or dtype"
        )
    try:
        if file is None or offset + slot > file.length:
            file, offset = _create_file(size, slot), 0
        file.prefault(offset, size)
        _call("fallocate", os.posix_fallocate, file.descriptor.number, offset, size)
    except OSError as error:
        message = f"cannot create a shared array of {size:,} bytes: {error.strerror}"
        if error.errno in (errno.ENOMEM, errno.ENOSPC):
            raise MemoryError(f"{message}; use a smaller shape or dtype") from None
        raise SystemCallError(error.errno, f"{message}; check the limits of `ulimit -a`") from None
    return file, offset


def create_memfd(name: str) -> int:
    """Call the C library, because the `os` of some conda builds lacks this function."""
    import ctypes

    number: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if number < 0:
        raise OSError(code := ctypes.get_errno(), f"memfd_create failed: {os.strerror(code)}")
    return number


def _create_file(size: int, slot: int) -> MemoryFile:
    packed = max(slot, FILE_BYTES_MIN) << max(0, len(mapped) - UNPACKED_FILES) // 2
    number = create_memfd(PATH_PREFIX.removeprefix("/memfd:") + os.urandom(12).hex())
    try:
        _call("ftruncate", os.ftruncate, number, max(size, min(packed, PACKED_BYTES_MAX)))
    except BaseException:
        os.close(number)
        raise
    file = adopt_file(number)
    file.slots = itertools.count(slot, slot)
    _unfilled.get()[slot] = file
    return file
