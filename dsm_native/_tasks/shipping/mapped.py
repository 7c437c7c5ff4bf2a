"""Pickles arrays, tensors and other views of a shared mapping by reference, unread.

A copy would lose the writes of a task. A reference names a range of a file, with a path that opens
it and its inode. A private mapping is ordinary memory, and is copied. This package's own mappings
have their own reducers (arrays/shared_views.py).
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
from functools import cached_property
from typing import Any, NamedTuple

from dsm_native._base.lifetime.stale_segments import FOLDER
from dsm_native._native import upstream
from dsm_native._native.arrays.files import find_address
from dsm_native._native.lifetime.proc import list_mappings
from dsm_native._tasks.shipping import tensors
from dsm_native._values.arrays.shared_views import needs_reducer
from dsm_native._values.arrays.subclasses import has_own_pickling, reduce_subclass
from dsm_native.exceptions import UsageError

_OWN_PATHS = f"{FOLDER}/dsm-", "/memfd:dsm-"
_NUMBERS = frozenset("?cbBhHiIlLqQnNfdP")  # the formats that `memoryview.cast` accepts
_NATIVE_ORDER = "@=<" if sys.byteorder == "little" else "@=>"


class _Span(NamedTuple):
    """A range of a file. It is pickled as a plain tuple."""

    path: str
    inode: int
    offset: int
    size: int
    is_writable: bool


def _list_shared() -> list[tuple[int, _Span]]:
    """Return this process's shared mappings with their addresses. Adjacent ones are joined."""
    found: list[tuple[int, _Span]] = []
    for one in list_mappings("-s "):
        if one.access.endswith("s") and not one.path.startswith(_OWN_PATHS):
            start = one.start
            span = _Span(one.path, one.inode, one.offset, one.size, "w" in one.access)
            address, last = found[-1] if found else (start, span)
            continued = last._replace(offset=last.offset + last.size, size=span.size)
            if (start, span) == (address + last.size, continued):
                start, span = found.pop()[0], last._replace(size=last.size + span.size)
            found.append((start, span))
    return found


def _is_array(value: Any) -> bool:
    return issubclass(type(value), getattr(sys.modules.get("numpy"), "ndarray", ()))


def _is_record(value: Any) -> bool:
    """An element of a structured array is a view of it."""
    kind: Any = getattr(sys.modules.get("numpy"), "void", ())
    return issubclass(type(value), kind) and value.base is not None


def _is_ctypes_view(value: Any) -> bool:
    """`multiprocessing` passes its own values and arrays."""
    if (ctypes := upstream.find_imported("ctypes")) is None:
        return False
    is_ctypes = issubclass(type(value), ctypes.Array.__base__)
    return is_ctypes and upstream.is_ctypes_view(value) and "_wrapper" not in dir(value)


def _find_extent(value: Any) -> tuple[int, int, bool] | None:
    """Return the lowest address and size of memory that a value borrows, and if it may write."""
    if _is_array(value):
        owner = value
        while _is_array(owner.base):
            owner = owner.base
        if owner.base is None or type(owner.base) in (bytes, bytearray) or not value.nbytes:
            return None
        steps = [(n - 1) * step for n, step in zip(value.shape, value.strides, strict=True)]
        start = value.__array_interface__["data"][0] + sum(min(step, 0) for step in steps)
        return start, sum(map(abs, steps)) + value.itemsize, value.flags.writeable
    if _is_record(value):
        return _find_extent(sys.modules["numpy"].asarray(value))
    if type(value) in (memoryview, mmap.mmap):
        with contextlib.suppress(ValueError), memoryview(value) as view:  # it may be closed
            if view.c_contiguous and view.nbytes:
                return find_address(view), view.nbytes, not view.readonly
    elif (storage := tensors.find_borrowed_storage(value)) is not None:
        return storage.data_ptr(), storage.nbytes(), True
    elif _is_ctypes_view(value):
        return find_address(value), memoryview(value).nbytes, True
    return None


def _find_path(span: _Span, may_use_descriptor: bool) -> str:
    """Return a path through which another process can open a mapped file, or ""."""
    if os.path.isfile(span.path):
        return span.path
    folder = f"/proc/{os.getpid()}/fd"
    for name in os.listdir(folder) if may_use_descriptor else ():
        with contextlib.suppress(OSError):  # it has been closed
            link = f"{folder}/{name}"
            if os.readlink(link) == span.path and os.stat(link).st_ino == span.inode:
                return link
    return ""


class Mappings:
    """Reduces the views of writable shared mappings in one pickle.

    Args:
        held: Receives the objects that must stay open until they are unpickled. Without this list,
            only a file that has a name can be passed.
        is_remote: Whether the receiver is on another host.
        refers_to_read_only: Whether to refer to a read-only view too, if its file has a name.
    """

    def __init__(
        self, held: list[Any] | None, is_remote: bool = False, refers_to_read_only: bool = False
    ) -> None:
        self._held, self._is_remote = held, is_remote
        self._refers_to_read_only = refers_to_read_only

    @cached_property
    def _shared(self) -> list[tuple[int, _Span]]:
        return _list_shared()

    def locate(self, start: int, size: int, is_writable: bool) -> _Span | None:
        """Return the range of a file that is mapped at these addresses."""
        for address, span in self._shared:
            if address <= start <= address + span.size - size:
                offset, is_writable = span.offset + start - address, is_writable & span.is_writable
                return span._replace(offset=offset, size=size, is_writable=is_writable)
        return None

    def reduce(self, value: Any) -> Any:
        """Return a reduction that refers to the value's memory, or None to copy the value.

        Raises:
            UsageError: If the receiver cannot map the memory.
        """
        extent = _find_extent(value)
        span = self.locate(*extent) if extent and (extent[2] or self._refers_to_read_only) else None
        if not (extent and span and tensors.is_shared_on_purpose(span.path)):
            return None
        if not span.is_writable:
            is_named = self._refers_to_read_only and _find_path(span, False)
            return _refer(value, extent[0], span) if is_named else None
        subject = f"cannot send the {type(value).__name__} on a writable mapping of {span.path!r}"
        if self._is_remote:
            raise UsageError(
                f"{subject} to another host, because a call's writes would be lost; map it "
                "read-only, or open it in the call"
            )
        if not (path := _find_path(span, self._held is not None)):
            raise UsageError(
                f"{subject} to a worker, because it cannot open that memory, and a call's writes "
                "would be lost; map a file that has a name, or use dsm.zeros() or dsm.share()"
            )
        if self._held is not None and path != span.path:
            self._held.append(value)
        return _refer(value, extent[0], span._replace(path=path))


def may_be_own_memory(value: Any) -> bool:
    """Return whether a value is an object of this package, or a view of its shared memory."""
    return str(type(value).__module__).startswith("dsm_native.") or needs_reducer(value)


def reduce_array(array: Any) -> Any:
    """Return a reference to an array in a mapped file that has a name, even if it is read-only."""
    extent = _find_extent(array)
    span = extent and Mappings(None).locate(*extent)
    return _refer(array, extent[0], span) if extent and span and _find_path(span, False) else None


def _refer(value: Any, start: int, span: _Span) -> Any:
    if _is_record(value):
        return operator.getitem, (sys.modules["numpy"].asarray(value), ())
    if _is_array(value):
        if has_own_pickling(type(value)):
            return reduce_subclass(value)
        layout = value.shape, value.dtype, value.__array_interface__["data"][0] - start
        attributes = getattr(value, "__dict__", {})
        state = {name: one for name, one in attributes.items() if type(one) is not mmap.mmap}
        return _rebuild_array, ((*span,), type(value), (*layout, value.strides), state)
    if type(value) is mmap.mmap:
        return _rebuild_mmap, ((*span,), value.tell())
    if type(value) is memoryview:  # Python can index only plain numbers, so others become bytes
        code = value.format.lstrip(_NATIVE_ORDER)
        is_number = code in _NUMBERS and struct.calcsize(code) == value.itemsize
        return _rebuild_view, ((*span,), (code, value.shape) if is_number else ("B",))
    if hasattr(value, "storage_offset"):
        view = value.storage_offset(), tuple(value.shape), value.stride()
        kind = type(value), value.dtype, value.requires_grad
        return _rebuild_tensor, ((*span,), kind, view, vars(value))
    return _rebuild_ctype, ((*span,), *upstream.split_ctypes_array(type(value)))


# ---- on a node; saved tasks name these functions -------------------------------------------------

_files: weakref.WeakValueDictionary[tuple[Any, ...], mmap.mmap] = weakref.WeakValueDictionary()


def _open_mapping(span: _Span, is_whole: bool) -> mmap.mmap:
    mode, access = ("r+b", mmap.ACCESS_WRITE) if span.is_writable else ("rb", mmap.ACCESS_READ)
    with contextlib.suppress(FileNotFoundError), open(span.path, mode, buffering=0) as file:
        status = os.fstat(file.fileno())
        if status.st_ino == span.inode and status.st_size >= span.offset + span.size:
            size, offset = (0, 0) if is_whole else (span.size, span.offset)
            return mmap.mmap(file.fileno(), size, access=access, offset=offset)
    raise UsageError(
        f"cannot map {span.path!r} in a worker: the program has closed, shortened or replaced "
        "the file; keep it until its tasks have finished"
    )


def _map(fields: tuple[Any, ...]) -> memoryview:
    """Map a file once for all of its views, because each mapping takes a descriptor."""
    span = _Span(*fields)
    key, end = (span.path, span.inode, span.is_writable), span.offset + span.size
    if (memory := _files.get(key)) is None or len(memory) < end:
        memory = _files[key] = _open_mapping(span, True)
    return memoryview(memory)[span.offset : end]


def _rebuild_array(span: tuple[Any, ...], kind: Any, layout: Any, state: dict[str, Any]) -> Any:
    import numpy

    shape, dtype, offset, strides = layout
    memory = numpy.frombuffer(_map(span), "u1")
    array = numpy.ndarray(shape, dtype, memory, offset, strides).view(kind)
    if state:
        vars(array).update(state)
    return array


def _rebuild_mmap(span: tuple[Any, ...], position: int) -> mmap.mmap:
    memory = _open_mapping(_Span(*span), False)
    memory.seek(position)
    return memory


def _rebuild_view(span: tuple[Any, ...], layout: tuple[Any, ...]) -> memoryview:
    return _map(span).cast(*layout)


def _rebuild_tensor(span: tuple[Any, ...], kind: Any, view: Any, state: dict[str, Any]) -> Any:
    import torch

    cls, dtype, requires_grad = kind
    storage = torch.frombuffer(_map(span), dtype=torch.uint8).untyped_storage()
    tensor = torch.empty(0, dtype=dtype, device="cpu").set_(storage, *view)
    tensor = (tensor if cls is torch.Tensor else cls(tensor, False)).requires_grad_(requires_grad)
    vars(tensor).update(state)
    return tensor


def _rebuild_ctype(span: tuple[Any, ...], kind: Any, lengths: list[int]) -> Any:
    for length in lengths:
        kind *= length
    return kind.from_buffer(_map(span))
