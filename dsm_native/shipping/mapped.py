"""Pickles arrays, tensors and other views of shared or mapped memory by reference, unread.

A reference names a range of a file by its device and inode, which anonymous shared memory has too.
A forked worker finds the range among the mappings that it has inherited. It opens the file if the
program has mapped it since. A private writable mapping is ordinary memory, and is copied.
"""

from __future__ import annotations

import contextlib
import mmap
import operator
import os
import struct
import sys
import weakref
from _io import open  # noqa: A004 - tests replace the built-in name
from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

from dsm_native._base.log import warn
from dsm_native._base.stale_segments import FOLDER
from dsm_native._lifetime.proc import list_mappings
from dsm_native._native import upstream
from dsm_native.arrays import memory_files
from dsm_native.exceptions import UsageError
from dsm_native.shipping import tensors
from dsm_native.shipping.sharing import list_within

_MREMAP_MAYMOVE = 1
_SHARED, _READ_ONLY = "-s ", " r--"  # within the permissions of a mapping
_NUMBERS = frozenset("?cbBhHiIlLqQnNfdP")  # the formats that `memoryview.cast` accepts
_NATIVE_ORDER = "@=<" if sys.byteorder == "little" else "@=>"
_ARROW_CLASSES = ("Array", "Buffer", "ChunkedArray", "RecordBatch", "Table")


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


class _Reduced(NamedTuple):
    """Pickles as the given reduction."""

    reduction: Any

    def __reduce__(self) -> Any:
        return self.reduction


def _list_mappings(kind: str = _SHARED) -> list[Mapping]:
    """Return this process's mappings of one kind. Adjacent parts of one file are joined."""
    found: list[Mapping] = []
    for one in list_mappings(kind):
        # shared_views.py passes our own memory files.
        if kind.strip() not in one.access or one.path.startswith(memory_files.PATH_PREFIX):
            continue
        start = one.start
        span = Span(one.device, one.inode, one.offset, one.size, "w" in one.access)
        if found and found[-1].address + found[-1].span.size == start:
            last = found[-1].span
            if span == last._replace(offset=last.offset + last.size, size=span.size):
                start, span = found.pop().address, last._replace(size=last.size + span.size)
        found.append(Mapping(start, span, one.path))
    return found


def _locate(mappings: list[Mapping], start: int, size: int) -> tuple[Span, str] | None:
    for address, span, path in mappings:
        if address <= start <= address + span.size - size:
            return span._replace(offset=span.offset + start - address, size=size), path
    return None


def _find_classes(module: str, *names: str) -> tuple[type, ...]:
    found = (getattr(sys.modules.get(module), name, None) for name in names)
    return tuple(one for one in found if isinstance(one, type))


def _list_arrow_buffers(value: Any) -> Iterator[Any]:
    if hasattr(value, "columns") or hasattr(value, "chunks"):
        for part in value.chunks if hasattr(value, "chunks") else value.columns:
            yield from _list_arrow_buffers(part)
    else:
        yield from filter(None, value.buffers() if hasattr(value, "buffers") else [value])


def _locate_arrow(values: list[Any]) -> dict[tuple[int, int], tuple[Span, str]]:
    """Return the files of read-only buffers, by address and size. Arrow maps them privately."""
    buffers = [one for value in values for one in _list_arrow_buffers(value) if not one.is_mutable]
    addresses, files = sorted(one.address for one in buffers), []
    for mapping in _list_mappings(_READ_ONLY) if buffers else ():
        start, span, path = mapping
        is_used = bisect_left(addresses, start) < bisect_left(addresses, start + span.size)
        if is_used and os.path.isfile(path) and not path.startswith(f"{FOLDER}/dsm-"):
            files.append(mapping)
    extents = ((one.address, one.size) for one in buffers)
    return {extent: found for extent in extents if (found := _locate(files, *extent))}


def _is_record(value: Any) -> bool:
    """An element of a structured array is a view of it."""
    kind: Any = getattr(sys.modules.get("numpy"), "void", ())
    return issubclass(type(value), kind) and value.base is not None


def _as_array(view: memoryview) -> tuple[Any, tuple[Any, ...]]:
    """Return an array over borrowed memory or None, and any cast that restores the view from it.

    Python can index only the formats of plain numbers. A view of another format becomes bytes.
    """
    with contextlib.suppress(ValueError):  # it is released
        if type(view.obj) not in (bytes, bytearray) and view.nbytes:
            import numpy

            code = view.format.lstrip(_NATIVE_ORDER)
            is_number = code in _NUMBERS and struct.calcsize(code) == view.itemsize
            if view.c_contiguous:
                layout = (code, view.shape) if is_number else ()
                return numpy.frombuffer(view.cast("B"), "u1"), layout
            if is_number:
                return numpy.asarray(view).view("u1" if code == "c" else code), ()
    return None, ()


def _find_extent(value: Any) -> tuple[Any, int, int] | None:
    """Return the owner, lowest address and size of memory that the value has borrowed, or None."""
    array: Any = getattr(sys.modules.get("numpy"), "ndarray", ())
    if _is_record(value):
        return _find_extent(value.base)
    if type(value) is memoryview:
        extent = _find_extent(_as_array(value)[0])
        return extent and (value, *extent[1:])
    if (storage := tensors.find_borrowed_storage(value)) is not None:
        return storage, storage.data_ptr(), storage.nbytes()
    if issubclass(type(value), array):
        owner = value
        while issubclass(type(owner.base), array):
            owner = owner.base
        if owner.base is None or type(owner.base) in (bytes, bytearray) or not value.nbytes:
            return None
        steps = [(n - 1) * step for n, step in zip(value.shape, value.strides, strict=True)]
        start = value.__array_interface__["data"][0] + sum(min(step, 0) for step in steps)
        return owner, start, sum(map(abs, steps)) + value.itemsize
    ctypes = upstream.find_imported("ctypes")
    if ctypes and issubclass(type(value), ctypes.Array.__base__) and upstream.is_ctypes_view(value):
        return value, ctypes.addressof(value), ctypes.sizeof(value)
    return None


class MappedMemory:
    """The references of one pool. Create it just before the fork. Thread-safe."""

    def __init__(self) -> None:
        self._mappings = _list_mappings()
        self._inherited = [mapping.span for mapping in self._mappings]
        self._owners: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def find_reducer(self, value: Any) -> Callable[[Any], Any] | None:
        """Return the reducer for one pickle of a value, or None if it has no shared memory."""
        tables = _find_classes("pyarrow", *_ARROW_CLASSES)
        kinds = _find_classes("numpy", "ndarray", "void") + _find_classes("torch", "Tensor")
        kinds += tuple(one.__mro__[1] for one in _find_classes("ctypes", "Array"))
        parts = list_within(value, (memoryview, *kinds, *tables))
        buffers = _locate_arrow([one for one in parts if issubclass(type(one), tables)])
        is_shared = self._find_among(parts)
        if buffers:
            return partial(self._reduce_with_arrow, buffers)
        return self._reduce if is_shared else None

    def _find_among(self, values: list[Any]) -> bool:
        extents = [*filter(None, map(_find_extent, values))]
        # A mapping lasts as long as its owner, so only a new owner can outdate the list.
        if any(self._owners.get(id(owner)) is not owner for owner, _, _ in extents):
            self._mappings = _list_mappings()
            self._owners.update((id(owner), owner) for owner, _, _ in extents)
        return any(
            _locate(self._mappings, start, size)
            or (type(owner) is memoryview and memory_files.find_extent(start))
            for owner, start, size in extents
        )

    def _reduce_with_arrow(self, buffers: dict[tuple[int, int], Any], value: Any) -> Any:
        pyarrow = sys.modules["pyarrow"]
        if type(value) is pyarrow.Buffer and (found := buffers.get((value.address, value.size))):
            return _rebuild_arrow_buffer, found
        if issubclass(type(value), pyarrow.Array) and any(
            (one.address, one.size) in buffers for one in _list_arrow_buffers(value)
        ):
            return value.__reduce__()  # the usual reducer would read a slice to compact it
        return self._reduce(value)

    def _reduce(self, value: Any) -> Any:
        """Return a reduction that refers to the value's memory, or None to copy the value."""
        if (extent := _find_extent(value)) is None or not self._find_among([value]):
            return None
        if _is_record(value):
            return operator.getitem, (sys.modules["numpy"].asarray(value), ())
        if type(value) is not memoryview:
            return self._refer(value, *extent[1:])
        array, layout = _as_array(value)
        if memory_files.find_extent(extent[1]):
            return _rebuild_view, (array, layout)
        reference = self._refer(array, *extent[1:])
        return reference and (_rebuild_view, (_Reduced(reference), layout))

    def _refer(self, value: Any, start: int, size: int) -> Any:
        span, path = _locate(self._mappings, start, size) or (None, "")
        is_array = hasattr(value, "strides") and hasattr(value, "__array_interface__")
        if span is None or not tensors.is_shared_on_purpose(path):
            return None
        is_tensor = tensors.find_borrowed_storage(value) is not None
        if is_tensor and not (  # a tensor cannot be read-only, and a subclass reduces to a tensor
            span.is_writable
            and not path.startswith(f"{FOLDER}/dsm-")
            and type(value) is sys.modules["torch"].Tensor
        ):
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
        if is_tensor:
            view = value.storage_offset(), tuple(value.shape), value.stride()
            details = value.dtype, view, value.requires_grad, vars(value)
            return _rebuild_tensor, (span, path, *details)
        if not is_array:
            return _rebuild_ctype, (span, path, *upstream.split_ctypes_array(type(value)))
        layout = value.shape, value.dtype, value.__array_interface__["data"][0] - start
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


def _rebuild_view(array: Any, layout: tuple[Any, ...]) -> memoryview:
    return memoryview(array).cast(*layout) if layout else memoryview(array)


def _rebuild_tensor(
    span: Span, path: str, dtype: Any, view: Any, requires_grad: bool, state: dict[str, Any]
) -> Any:
    import torch

    storage = torch.frombuffer(_map(span, path), dtype=torch.uint8).untyped_storage()
    tensor = torch.empty(0, dtype=dtype).set_(storage, *view).requires_grad_(requires_grad)
    vars(tensor).update(state)
    return tensor


def _rebuild_arrow_buffer(span: Span, path: str) -> Any:
    import pyarrow

    return pyarrow.py_buffer(_map(span, path))


def _rebuild_ctype(span: Span, path: str, kind: Any, lengths: list[int]) -> Any:
    for length in lengths:
        kind *= length
    return kind.from_buffer(_map(span, path))
