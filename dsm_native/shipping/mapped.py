"""Pickles arrays and ctypes objects in shared or mapped memory by reference, without reading them.

A reference names a range of a file by its device and inode, which anonymous shared memory has too.
A forked worker finds the range among the mappings that it has inherited. It opens the file if the
program has mapped it since. A private writable mapping is ordinary memory, and is copied.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import sys
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

from dsm_native._base.log import warn
from dsm_native._base.stale_segments import FOLDER
from dsm_native._native import upstream
from dsm_native.arrays.memory_files import PATH_PREFIX
from dsm_native.exceptions import UsageError
from dsm_native.shipping import tensors

_MREMAP_MAYMOVE = 1


class Span(NamedTuple):
    """A range of a file."""

    device: str
    inode: int
    offset: int
    size: int
    is_writable: bool

    def covers(self, other: Span) -> bool:
        return (
            self[:2] == other[:2]
            and self.offset <= other.offset <= self.offset + self.size - other.size
            and self.is_writable >= other.is_writable
        )


class Mapping(NamedTuple):
    """A span that this process has mapped at `address`."""

    address: int
    span: Span
    path: str


def _list_mappings() -> list[Mapping]:
    """Return the shared mappings of this process. Adjacent parts of one file are joined."""
    found: list[Mapping] = []
    with open("/proc/self/maps", "rb") as file:
        lines = [os.fsdecode(line).rstrip("\n") for line in file if b"-s " in line[:40]]
    for line in lines:
        bounds, access, offset, device, inode, path = (*line.split(maxsplit=5), "")[:6]
        if path.startswith(PATH_PREFIX):  # every call passes these by reference (shared_views.py)
            continue
        start, end = (int(bound, 16) for bound in bounds.split("-"))
        span = Span(device, int(inode), int(offset, 16), end - start, "w" in access)
        if found and found[-1].address + found[-1].span.size == start:
            last = found[-1].span
            if span == last._replace(offset=last.offset + last.size, size=span.size):
                start, span = found.pop().address, last._replace(size=last.size + span.size)
        found.append(Mapping(start, span, path))
    return found


def _find_extent(value: Any) -> tuple[Any, int, int] | None:
    """Return the owner, lowest address and size of memory that the value has borrowed, or None."""
    array: Any = getattr(sys.modules.get("numpy"), "ndarray", ())
    if issubclass(type(value), array):
        owner = value
        while issubclass(type(owner.base), array):
            owner = owner.base
        if owner.base is None or type(owner.base) in (bytes, bytearray) or not value.nbytes:
            return None
        steps = [(n - 1) * step for n, step in zip(value.shape, value.strides, strict=True)]
        start = value.__array_interface__["data"][0] + sum(min(step, 0) for step in steps)
        return owner, start, sum(map(abs, steps)) + value.itemsize
    ctypes = sys.modules.get("ctypes")
    if ctypes and issubclass(type(value), ctypes.Array.__base__) and upstream.is_ctypes_view(value):
        return value, ctypes.addressof(value), ctypes.sizeof(value)
    return None


class MappedMemory:
    """The references of one pool. Create it just before the fork. Thread-safe."""

    def __init__(self) -> None:
        self._mappings = _list_mappings()
        self._inherited = [mapping.span for mapping in self._mappings]
        self._owners: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def find_among(self, values: list[Any]) -> bool:
        """Return whether any of the values is in shared memory. Call this before `reduce`."""
        extents = [*filter(None, map(_find_extent, values))]
        # A mapping lasts as long as its owner, so only a new owner can outdate the list.
        if any(self._owners.get(id(owner)) is not owner for owner, _, _ in extents):
            self._mappings = _list_mappings()
            self._owners.update((id(owner), owner) for owner, _, _ in extents)
        return any(self._locate(start, size) for _, start, size in extents)

    def _locate(self, start: int, size: int) -> tuple[Span, str] | None:
        for address, span, path in self._mappings:
            if address <= start <= address + span.size - size:
                return span._replace(offset=span.offset + start - address, size=size), path
        return None

    def reduce(self, value: Any) -> Any:
        """Return a reduction that refers to the value's memory, or None to copy the value."""
        if (extent := _find_extent(value)) is None or not self.find_among([value]):
            return None
        span, path = self._locate(*extent[1:]) or (None, "")
        is_array = hasattr(value, "strides") and hasattr(value, "__array_interface__")
        if span is None or not tensors.is_shared_on_purpose(path):
            return None
        if is_array and not value.flags.writeable:
            if path.startswith(f"{FOLDER}/dsm-"):  # a view of a region is valid only in its process
                return None
            span = span._replace(is_writable=False)
        if any(one.covers(span) for one in self._inherited):
            path = ""
        elif not (path := next(_list_paths(span, path), "")):
            warn(
                "a global is in memory that was mapped after Pool() and has no file, so the "
                "workers get a copy and their writes are lost; map it before creating the pool",
                once="unreachable mapping",
            )
            return None
        if not is_array:
            return _rebuild_ctype, (span, path, *upstream.split_ctypes_array(type(value)))
        layout = value.shape, value.dtype, value.__array_interface__["data"][0] - extent[1]
        attributes = getattr(value, "__dict__", {})
        state = {name: one for name, one in attributes.items() if not isinstance(one, mmap.mmap)}
        return _rebuild_array, (span, path, type(value), (*layout, value.strides), state)


def _list_paths(span: Span, path: str) -> Iterator[str]:
    """Yield the paths through which another process can open a mapped file."""
    if os.path.isfile(path):
        yield path
    folder = f"/proc/{os.getpid()}/fd"
    for link in (f"{folder}/{name}" for name in os.listdir(folder)):
        with contextlib.suppress(OSError):  # it has been closed
            if os.readlink(link) == path and os.stat(link).st_ino == span.inode:
                yield link


# ---- on a worker ---------------------------------------------------------------------------------

_duplicates: dict[Span, Any] = {}  # of inherited mappings
_files: weakref.WeakValueDictionary[tuple[Any, ...], mmap.mmap] = weakref.WeakValueDictionary()


def _map(span: Span, path: str) -> memoryview:
    if path:
        with contextlib.suppress(FileNotFoundError):
            if (memory := _map_file(span, path)) is not None:
                return memoryview(memory)[span.offset :][: span.size]
    elif whole := _duplicate_inherited(span):
        view = memoryview(_duplicates[whole]).cast("B")[span.offset - whole.offset :][: span.size]
        return view if span.is_writable else view.toreadonly()
    raise UsageError(
        "cannot map the shared memory of a global in a worker: the program has closed or replaced "
        "it; keep it open until its tasks have finished"
    )


def _map_file(span: Span, path: str) -> mmap.mmap | None:
    """Map a whole file once for all of its views, because each mapping takes a descriptor."""
    key, end = (span.device, span.inode, span.is_writable), span.offset + span.size
    memory = _files.get(key)
    if memory is None or len(memory) < end:
        access = mmap.ACCESS_WRITE if span.is_writable else mmap.ACCESS_READ
        with open(path, "r+b" if span.is_writable else "rb", buffering=0) as file:
            status = os.fstat(file.fileno())
            if status.st_ino != span.inode:
                return None
            memory = _files[key] = mmap.mmap(file.fileno(), max(status.st_size, end), access=access)
    return memory


def _duplicate_inherited(span: Span) -> Span | None:
    """Map an inherited mapping again, because a task may close the object that owns it."""
    import ctypes

    for whole in [*_duplicates]:
        if whole.covers(span):
            return whole
    remap = ctypes.CDLL(None).mremap
    remap.argtypes, remap.restype = [*[ctypes.c_size_t] * 3, ctypes.c_int], ctypes.c_ssize_t
    for address, whole, _ in _list_mappings():
        if whole.covers(span):
            copy = remap(address, 0, whole.size, _MREMAP_MAYMOVE)  # some sandboxes refuse it
            start = address if copy == -1 else copy
            _duplicates[whole] = (ctypes.c_char * whole.size).from_address(start)
            return whole
    return None


def _rebuild_array(span: Span, path: str, kind: Any, layout: Any, state: dict[str, Any]) -> Any:
    import numpy

    shape, dtype, offset, strides = layout
    memory = numpy.frombuffer(_map(span, path), "u1")
    array = numpy.ndarray(shape, dtype, memory, offset, strides).view(kind)
    if state:
        vars(array).update(state)
    return array


def _rebuild_ctype(span: Span, path: str, kind: Any, lengths: list[int]) -> Any:
    for length in lengths:
        kind *= length
    return kind.from_buffer(_map(span, path))
