"""The pickle of a frozen file's value, if that is not a frozen container itself.

Its views and arrays are persistent IDs (docs/formats.md), so that they stay in the file, and
so that the pickle of plain data names nothing of numpy.
"""

from __future__ import annotations

import io
import sys
from _pickle import PickleBuffer, Pickler
from typing import Any

from dsm_native._native import upstream
from dsm_native._native.frozen.frozen import View, locate_view
from dsm_native._native.values.dtypes import dtype_of, text_of
from dsm_native._native.values.pickles import reducers, refuse_whole_model
from dsm_native._values.arrays.subclasses import (
    is_astropy_table,
    reduce_astropy_table,
    reduce_subclass,
)
from dsm_native._values.frozen.unpickling import load_pickle
from dsm_native.exceptions import NestingTooDeepError, ValueTypeError


class _Splitter(Pickler):
    def __init__(self, file: io.BytesIO, keeps_writable: bool) -> None:
        self._keeps_writable = keeps_writable
        self.views: list[View] = []
        self.arrays: list[Any] = []  # their bytes
        self.buffers: list[PickleBuffer] = []
        self._known: dict[int, tuple[Any, Any]] = {}  # by identity: the part, and its ID
        self._array = getattr(upstream.find_imported("numpy"), "ndarray", ())
        self.dispatch_table = reducers()
        super().__init__(file, 5, buffer_callback=self.buffers.append)

    def persistent_id(self, value: Any) -> Any:
        if type(value) is not self._array and not issubclass(type(value), View):
            return None
        if id(value) not in self._known:
            add = self._add_array if type(value) is self._array else self._add_view
            self._known[id(value)] = value, add(value)
        return self._known[id(value)][1]

    def _add_view(self, view: View) -> int | None:
        (_, _, _, _, _, owner, _), _ = locate_view(view)
        if owner is not None:  # an attribute pickles as an item of its owner
            return None
        self.views.append(view)
        return len(self.views) - 1

    def _add_array(self, array: Any) -> tuple[Any, ...] | None:
        if self._is_private(array) or (dtype := text_of(array.dtype)) is None:
            return None
        order = "F" if array.flags.fnc else "C"
        self.arrays.append(array.ravel(order).view("u1") if array.nbytes else b"")
        return len(self.arrays) - 1, dtype, array.shape, order

    def _is_private(self, array: Any) -> bool:
        return self._keeps_writable and array.flags.writeable

    def reducer_override(self, value: Any) -> Any:
        """Set the elements of any subclass of arrays aside, as `freeze` does."""
        refuse_whole_model(value)
        if is_astropy_table(value):
            return reduce_astropy_table(value)
        kind = type(value)
        if issubclass(kind, self._array) and self._is_private(value):
            return value.__reduce_ex__(4)  # the pickle itself holds the elements
        if kind is self._array or not issubclass(kind, self._array) or value.dtype.hasobject:
            return NotImplemented
        if value is getattr(sys.modules.get("numpy.ma"), "masked", None):
            return NotImplemented
        return reduce_subclass(value)


def split_object(
    value: Any, *, keeps_writable: bool = False
) -> tuple[bytes, list[View], list[memoryview], list[memoryview]]:
    """Return the pickle, and the views, arrays and out-of-band buffers to which it refers.

    With `keeps_writable`, each reader gets its own copy of the arrays that `freeze` left writable.
    """
    splitter = _Splitter(file := io.BytesIO(), keeps_writable)
    try:
        splitter.dump(value)
    except (MemoryError, ValueTypeError):
        raise
    except Exception as error:
        kind = NestingTooDeepError if isinstance(error, RecursionError) else ValueTypeError
        raise kind(
            f"cannot save the {type(value).__name__}: it cannot be pickled ({error}); define its "
            "classes and functions at the top level of a module, or save only its data"
        ) from error
    arrays = [memoryview(array).toreadonly() for array in splitter.arrays]
    buffers = [buffer.raw().toreadonly() for buffer in splitter.buffers]
    return file.getvalue(), splitter.views, arrays, buffers


def join_object(
    stream: bytes,
    views: Any,
    arrays: list[memoryview],
    buffers: list[memoryview],
    *,
    is_plain: bool,
    path: str | None,
) -> Any:
    """Return the value, given the results of `split_object`."""
    parts: dict[Any, Any] = {}

    def find_part(identity: Any) -> Any:
        if identity not in parts:
            is_view = type(identity) is int
            parts[identity] = views[identity] if is_view else _open_array(arrays, *identity)
        return parts[identity]

    return load_pickle(stream, buffers, is_plain, path, find_part)


def _open_array(arrays: list[memoryview], index: int, text: str, shape: Any, order: Any) -> Any:
    import numpy

    # numpy would take the writable mapping as the base of an array on the memoryview itself.
    base = numpy.frombuffer(arrays[index], "u1")
    return numpy.ndarray(shape, dtype_of(text), base, order=order)
