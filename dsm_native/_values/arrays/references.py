"""Passes extents (memory_files.py) to other processes.

A reference names the sender's descriptor, which the receiver opens through /proc. A starting
process inherits a descriptor instead. A receiver that gets an extent for the second time retains
its mapping, and so its page tables, until the creator drops the extent (see RETAINS_MAPPINGS).

Any thread may call these functions. A race at most maps an extent twice.
"""

from __future__ import annotations

import contextlib
import os
import sys
import weakref
from functools import partial
from typing import Any

from dsm_native._base.files.descriptors import reopen_descriptor
from dsm_native._base.retention import poll_hidden
from dsm_native._native.arrays.files import OwnedDescriptor, are_descriptors_hidden
from dsm_native._native.forks import call_in_child
from dsm_native._values.arrays.memory_files import (
    DISK_PREFIX,
    DiskFile,
    Extent,
    MemoryFile,
    call_system,
    files,
    get_live,
    identify_disk_file,
    mapped,
    pin,
)
from dsm_native.exceptions import SystemCallError, UsageError

# Without the GIL, the thread that created a mapping must free it, and an idle worker never would.
RETAINS_MAPPINGS = "t" not in sys.abiflags
REUSED_EXTENTS_MAX = 64
_BYTES_PER_CHECK = 1 << 18  # that are mapped for each check of a retained mapping

_recent: set[tuple[str, int]] = set()
_reused: dict[tuple[str, int], Extent] = {}
_unchecked_bytes = 0
call_in_child(_reused.clear)


def describe_extent(extent: Extent) -> tuple[Any, ...]:
    """Return the arguments of `open_extent`. They are valid while this process has the extent."""
    source: int | bytes = (file := extent.file).descriptor.number
    if type(file) is DiskFile and file.needs_pin:
        file.needs_pin = False
        with contextlib.suppress(OSError):  # without the pin, a receiver maps it for each call
            file.descriptor.pin(0, True)
    if are_descriptors_hidden():
        from dsm_native._values.arrays.file_server import start_server

        with contextlib.suppress(OSError, RuntimeError):  # the receiver may not need the server
            source = start_server()
    return extent.file.path, extent.index, extent.length, os.getpid(), source


def open_extent(
    path: str, index: int, length: int, pid: int, source: int | bytes, may_retain: bool = True
) -> Extent:
    """Return this process's mapping of an extent that another process has."""
    extent: Extent | None = get_live(mapped, key := (path, index))
    if extent is not None:
        return extent
    try:
        extent = _open_file(path, length, pid, source).map_extent(index)
    except (FileNotFoundError, ProcessLookupError, BlockingIOError, ConnectionError):
        raise UsageError(
            f"cannot open a shared array: its sender, process {pid}, has exited or given up the "
            "call; use Cluster.array for an array that outlives a process"
        ) from None
    except OSError as error:
        raise SystemCallError(
            error.errno,
            f"cannot open a shared array of process {pid}: {error.strerror}; both processes need "
            "the same user and group, and free file descriptors",
        ) from None
    if _reused:
        _release_dropped(sys.maxsize if extent.file.is_growing else length)
    if not may_retain:
        return extent
    if key in _recent:
        _retain_mapping(key, extent)
    elif RETAINS_MAPPINGS:
        if len(_recent) >= REUSED_EXTENTS_MAX:
            _recent.clear()
        _recent.add(key)
    return extent


def _open_file(path: str, length: int, pid: int, source: int | bytes) -> MemoryFile:
    file: MemoryFile | None = get_live(files, path)
    if file is not None and file.descriptor.is_open():
        return file
    is_on_disk, is_expected = path.startswith(DISK_PREFIX), partial(_is_link_to, path)
    if isinstance(source, bytes):
        from dsm_native._values.arrays.file_server import request_file

        descriptor = request_file(source, path)
        if not is_expected(f"/proc/self/fd/{descriptor.number}"):
            raise FileNotFoundError(path)
    else:
        link, flags = f"/proc/{pid}/fd/{source}", os.O_RDONLY if is_on_disk else os.O_RDWR
        if (number := call_system("open", reopen_descriptor, link, flags, is_expected)) is None:
            raise FileNotFoundError(path)
        descriptor = OwnedDescriptor(number)
    return DiskFile(descriptor, length, path) if is_on_disk else MemoryFile(descriptor, length)


def _is_link_to(path: str, link: str) -> bool:
    if path.startswith(DISK_PREFIX):
        return path.startswith(identify_disk_file(link))
    return os.readlink(link) == path


def _retain_mapping(key: tuple[str, int], extent: Extent) -> None:
    for oldest in [*_reused.copy()][: 1 - REUSED_EXTENTS_MAX]:
        _reused.pop(oldest, None)
    _reused[key], reference = extent, weakref.ref(extent)
    try:
        poll_hidden(object(), lambda: reference() is not None and _release_unless_used(key))
    except RuntimeError:  # no thread can be started
        _reused.pop(key, None)


def _release_dropped(mapped_bytes: int) -> None:
    """Prevent a stream of large arrays from piling up between two polls."""
    global _unchecked_bytes
    _unchecked_bytes += mapped_bytes
    if _unchecked_bytes >= _BYTES_PER_CHECK * len(_reused):
        _unchecked_bytes = 0
        for key in _reused.copy():
            _release_unless_used(key)


def _release_unless_used(key: tuple[str, int]) -> bool:
    """Return whether the mapping is still retained."""
    if (extent := _reused.get(key)) is not None and extent.is_used_by_creator():
        return True
    _reused.pop(key, None)
    return False


class Inheritance:
    """The descriptors for one starting process, whose parent may drop its arrays or exit at once.

    A packed file gets a new description, which pins the extents until the child has mapped them.
    The child inherits one descriptor for each file, even if several nested pickles refer to it.
    """

    def __init__(self) -> None:
        self._sources: dict[str, OwnedDescriptor] = {}  # by path
        self._duplicates: dict[str, Any] = {}

    @classmethod
    def find(cls, popen: Any) -> Inheritance:
        """Return the instance for the `Popen` of a starting process."""
        return _inheritances.setdefault(popen, cls())

    def describe_extent(self, extent: Extent) -> tuple[MemoryFile, int]:
        """Return the arguments of `inherit_extent`."""
        if (file := extent.file).is_packed:
            if file.path not in self._sources:
                self._sources[file.path] = file.reopen()
            pin(self._sources[file.path], extent.index)
        return file, extent.index

    def reduce_file(self, file: MemoryFile) -> tuple[Any, ...]:
        """Reduce a file that `describe_extent` has returned."""
        from multiprocessing.reduction import DupFd

        if (path := file.path) not in self._duplicates:
            self._duplicates[path] = DupFd(self._sources.get(path, file.descriptor).number)
        return _inherit_file, (self._duplicates[path], file.extent_bytes, path)


_inheritances: weakref.WeakKeyDictionary[Any, Inheritance] = weakref.WeakKeyDictionary()


def _inherit_file(duplicate: Any, extent_bytes: int, path: str) -> MemoryFile:
    file: MemoryFile | None = get_live(files, path)
    if file is not None:
        return file
    number = duplicate.detach()
    if not os.path.exists(link := f"/proc/self/fd/{number}") or not _is_link_to(path, link):
        raise UsageError(
            "cannot open a shared array: its pickle was for the start of a process, which has "
            "dropped the array since; unpickle the arguments of a process once, and retain them"
        )
    descriptor = OwnedDescriptor(number)
    os.set_inheritable(descriptor.number, False)
    if path.startswith(DISK_PREFIX):
        return DiskFile(descriptor, extent_bytes, path)
    return MemoryFile(descriptor, extent_bytes)


def inherit_extent(file: MemoryFile, index: int) -> Extent:
    """Map an extent in a starting process."""
    extent: Extent = get_live(mapped, (file.path, index)) or file.map_extent(index)
    if type(file) is not DiskFile:  # whose description is that of the parent
        file.descriptor.unpin(index)
    return extent
