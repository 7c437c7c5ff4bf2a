"""Values that are stored once per host, and that each node unpickles once.

The packed value is in an anonymous file, which the kernel frees with its last user. Nodes map it
copy-on-write, so no task can change another node's view. On one machine, the file is that of an
array of `zeros`, which each call keeps alive. scale/_parcels.py fills such a file on other hosts.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref
from collections.abc import Callable
from functools import partial
from posix import urandom
from typing import Any

from dsm_native._base.retention import get_retained, retain
from dsm_native._native.arrays.files import find_address
from dsm_native._stored import stably_named
from dsm_native._tasks.scheduling import garbage
from dsm_native._tasks.shipping.packing import pack, split_value, unpack
from dsm_native._tasks.shipping.pickling import pickled
from dsm_native._values.arrays.anonymous import zeros
from dsm_native._values.arrays.memory_files import Extent, find_extent
from dsm_native.exceptions import UsageError


class Broadcast:
    """The handle that `broadcast` returns. In a call, it is unpickled as the value."""

    def __init__(self, stored: Any) -> None:
        self._stored = stored

    def get_stored(self) -> Any:
        """Return the object that keeps the value stored, and that pickles as the value."""
        if (stored := self._stored) is None:
            raise UsageError(
                "cannot pass the broadcast value: its executor has shut down; call broadcast() "
                "on the executor that runs the call"
            )
        return stored

    def __reduce__(self) -> tuple[Any, ...]:
        reduction: tuple[Any, ...] = self.get_stored().__reduce__()
        return reduction

    def __deepcopy__(self, _memo: object = None) -> Broadcast:
        return self

    __copy__ = __deepcopy__


class Broadcasts:
    """The handles of one executor."""

    def __init__(self) -> None:
        self._handles: set[weakref.ref[Broadcast]] = set()

    def add(self, stored: Any) -> Broadcast:
        """Return a new handle."""
        handle = Broadcast(stored)
        self._handles.add(weakref.ref(handle, self._handles.discard))
        return handle

    def release(self) -> None:
        """Invalidate all handles. Submitted calls have their own references to the values."""
        for reference in self._handles.copy():
            if (handle := reference()) is not None:
                handle._stored = None


class LocalValue:
    """A value that is broadcast to the nodes of this machine."""

    def __init__(self, value: Any) -> None:
        self._key = urandom(16).hex()
        self._packed = pack(split_value(pickled, value), partial(zeros, dtype="u1"))
        self._packed.flags.writeable = False

    def __reduce__(self) -> tuple[Any, ...]:
        link = f"/proc/{os.getpid()}/fd/{self._packed.base.file.descriptor.number}"
        return load_local, (self._key, self._packed, link)


@stably_named
def load_local(key: str, packed: Any, link: str) -> Any:
    """Unpickle a `LocalValue`. Stored pickles, which hold a copy, name this function."""
    if (extent := find_extent(address := find_address(packed))) is None:
        return unpack(memoryview(packed).toreadonly())
    if known := get_retained(key):
        return known[0]
    file, start = extent.file, address - extent.address
    view = map_file(file.descriptor.number, extent.index * extent.length, start + packed.nbytes)
    # The private mapping needs a pin, and the creator's own would make the value needed forever.
    mapping: Any = view.obj
    mapping.extent = file.map_extent(extent.index)
    return retain_value(key, view[start:], partial(_is_broadcast, mapping.extent, link))


def _is_broadcast(extent: Extent, link: str) -> bool:
    with contextlib.suppress(PermissionError):  # the sender has changed its user
        if os.readlink(link) != extent.file.path:
            return False
    return extent.is_used_by_creator()


class _PrivateMapping(mmap.mmap):
    def dsm_make_writable(self, view: memoryview) -> memoryview:
        """Return the same range for a tensor, which cannot be read-only (containers.py)."""
        return memoryview(self)[find_address(view) - find_address(self) :][: len(view)]


def map_file(descriptor: int, offset: int = 0, length: int = 0) -> memoryview:
    """Map a range of a file copy-on-write, by default all of it."""
    garbage.note_loaded(length or os.fstat(descriptor).st_size)
    return memoryview(_PrivateMapping(descriptor, length, access=mmap.ACCESS_COPY, offset=offset))


def retain_value(key: str, view: memoryview, is_needed: Callable[[], bool]) -> Any:
    """Unpickle a value with read-only arrays, and retain it for later calls."""
    value = unpack(view.toreadonly())
    return retain(key, (value, garbage.Overdue(view.obj)), is_needed)[0]
