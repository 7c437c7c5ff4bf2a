"""Freezes an object other than a container: a copy whose arrays are in one memory file.

The object is pickled without its arrays and buffers, and unpickled over read-only copies of them.
The result is an ordinary object. A call finds its buffers by their addresses (shared_views.py).
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
from collections.abc import Callable
from types import FunctionType
from typing import Any

from dsm_native._native import containers, upstream
from dsm_native._native.frozen.frozen import StandIn, View
from dsm_native._native.values import stored_names
from dsm_native._native.values.pickles import call_copying
from dsm_native._values.arrays.memory_files import ALIGNMENT, allocate_frozen
from dsm_native._values.arrays.shared_views import prepare_sending, view_read_only
from dsm_native._values.arrays.subclasses import (
    is_astropy_table,
    reduce_astropy_table,
    reduce_subclass,
)
from dsm_native._values.frozen.build_files import BuildFile
from dsm_native.exceptions import NestingTooDeepError, SystemCallError, ValueTypeError


def prepare(value: Any) -> Any:
    """Return the form of an object that can be read-only. SciPy would sort a matrix in place."""
    is_sparse = getattr(sys.modules.get("scipy.sparse"), "issparse", None)
    if is_sparse and is_sparse(value) and value.format in ("csr", "csc", "bsr"):
        from copy import copy

        value = copy(value)  # the check caches its result in the matrix
        if not value.has_canonical_format:
            arrays = {name: vars(value)[name].copy() for name in ("data", "indices", "indptr")}
            vars(value).update(arrays)
            value.sum_duplicates()
    return value


def _reduce_column(value: Any) -> Any:
    """Reduce a pandas column of one Arrow array, which pandas would copy, or return None."""
    kind = type(value)
    if kind.__name__ not in ("ArrowExtensionArray", "ArrowStringArray"):
        return None
    if kind is not getattr(sys.modules.get("pandas.arrays"), kind.__name__, None):
        return None
    column = value.__arrow_array__()
    create = value.dtype.__from_arrow__ if kind.__name__ == "ArrowStringArray" else kind
    return (create, (column,)) if column.num_chunks == 1 else None


class _Part:
    """Stands in the pickle for a call that returns the part with an index."""


class Splitter(pickle.Pickler):
    """Pickles an object, and sets its arrays, buffers, definitions and frozen containers aside."""

    def __init__(self, file: io.BytesIO) -> None:
        self.parts: list[Any] = []
        self.buffers: list[Any] = []
        self.arrays: list[int] = []  # the indexes in `parts`
        self.dispatch_table = containers.reducers(False) | copyreg.dispatch_table
        super().__init__(file, 5, buffer_callback=self.buffers.append)

    def reducer_override(self, value: Any) -> Any:
        numpy = upstream.find_imported("numpy")
        if numpy and isinstance(value, numpy.ndarray) and not value.dtype.hasobject:
            if value is getattr(sys.modules.get("numpy.ma"), "masked", None):
                return NotImplemented
            if type(value) is not numpy.ndarray:
                return reduce_subclass(value)
            self.arrays.append(len(self.parts))
        elif is_astropy_table(value):
            return reduce_astropy_table(value)
        elif reduced := _reduce_column(value):
            return reduced
        elif isinstance(value, StandIn):
            call_copying(pickle.dumps, value)  # raises its error
        elif value is _Part or not isinstance(value, type | FunctionType | View):
            canonical = prepare(value)
            return NotImplemented if canonical is value else canonical.__reduce_ex__(5)
        self.parts.append(value)
        return _Part, (len(self.parts) - 1,)


class Joiner(stored_names.Unpickler):
    """Unpickles the output of a `Splitter`, given its parts."""

    parts: list[Any]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self.parts.__getitem__ if found is _Part else found


def freeze_object(
    value: Any, draft: BuildFile | None, copy_with_views: Callable[[Any], Any] | None = None
) -> Any:
    """Return the frozen copy."""
    name = type(value).__name__
    try:
        if copy_with_views:
            return copy_with_views(value)
        return copy_object(value, moves_arrays=True, draft=draft)
    except (MemoryError, SystemCallError):
        raise
    except Exception as error:
        kind = NestingTooDeepError if isinstance(error, RecursionError) else ValueTypeError
        remedy = "freeze its data, or load such a model before the workers fork or in one actor"
        if hasattr(value, "__next__"):
            remedy = "use FrozenList for a stream"
        raise kind(
            f"cannot freeze the {name}: it cannot be pickled with read-only arrays ({error}); "
            f"{remedy}"
        ) from error


def copy_object(value: Any, *, moves_arrays: bool, draft: BuildFile | None = None) -> Any:
    """Return a copy that has the same arrays, or those of `move_arrays`."""
    splitter = Splitter(file := io.BytesIO())
    splitter.dump(value)
    if moves_arrays:
        move_arrays(splitter, draft)
    file.seek(0)
    joiner = Joiner(file, buffers=splitter.buffers)
    joiner.parts = splitter.parts
    return joiner.load()


def _protect_arrays(splitter: Splitter, draft: BuildFile) -> None:
    """Use read-only views of the arrays. A tensor needs a writable buffer, so those go to disk."""
    for index in splitter.arrays:
        numpy, source = sys.modules["numpy"], splitter.parts[index]
        order = "F" if source.flags.fnc else "C"
        elements = source.ravel(order).view("u1") if source.nbytes else b"\0"
        base = numpy.frombuffer(memoryview(elements).toreadonly(), "u1")
        splitter.parts[index] = numpy.ndarray(source.shape, source.dtype, base, order=order)
    if splitter.buffers:
        file, places, end = draft.create_scratch(), [], 0
        for buffer in splitter.buffers:
            file.write(data := buffer.raw(), end)
            places.append((end, len(data)))
            end += len(data) + -len(data) % ALIGNMENT
        extent = file.map_extent(end or 1)
        splitter.buffers[:] = [extent.view(*place).toreadonly() for place in places]


def move_arrays(splitter: Splitter, draft: BuildFile | None) -> None:
    """Replace the arrays and buffers by read-only ones, which are shared unless they are saved."""
    if draft is not None:
        _protect_arrays(splitter, draft)
        return
    parts, buffers = splitter.parts, splitter.buffers
    sizes = [parts[index].nbytes for index in splitter.arrays]
    sizes += [buffer.raw().nbytes for buffer in buffers]
    if not sizes:
        return
    import numpy

    prepare_sending(is_frozen=True)
    total = sum(size + -size % ALIGNMENT for size in sizes) or 1
    extent, shared, offset = allocate_frozen(total)
    extent.touch(offset, total)
    base = view_read_only(extent)
    for index in splitter.arrays:
        source = parts[index]
        layout: Any = shared, offset, None, "F" if source.flags.fnc else "C"
        numpy.ndarray(source.shape, source.dtype, *layout)[...] = source
        parts[index] = numpy.ndarray(source.shape, source.dtype, base, *layout[1:])
        offset += source.nbytes + -source.nbytes % ALIGNMENT
    for index, size in enumerate(sizes[len(splitter.arrays) :]):
        shared.view(offset, size)[:] = buffers[index].raw()
        buffers[index] = extent.view(offset, size).toreadonly()
        offset += size + -size % ALIGNMENT
