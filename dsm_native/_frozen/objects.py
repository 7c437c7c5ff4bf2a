"""Freezes an object other than a container: a copy whose arrays are in one memory file.

The object is pickled without its arrays and buffers, and unpickled over read-only copies of them.
The result is an ordinary object. A call finds its buffers by their addresses (shared_views.py).
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
import weakref
from collections.abc import Callable
from types import FunctionType
from typing import Any, NamedTuple

from dsm_native._base.log import warn
from dsm_native._native import containers, upstream
from dsm_native._native.frozen.frozen import View
from dsm_native.arrays.memory_files import ALIGNMENT, allocate
from dsm_native.arrays.shared_views import extend_process_start, set_attributes, view_read_only
from dsm_native.exceptions import NestingTooDeepError, SystemCallError, ValueTypeError

COPIED_BYTES_WARNING = 1 << 20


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


class Copy(NamedTuple):
    """A copy of an object, and the sizes of its private and shared parts."""

    value: Any
    pickled_bytes: int
    moved: list[tuple[Any, int]]  # the result of `move_arrays`
    image_bytes: int = 0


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
                state = None if isinstance(value, numpy.memmap) else object.__getstate__(value)
                arguments = numpy.asarray(value), type(value)
                return numpy.ndarray.view, arguments, state, None, None, set_attributes
            self.arrays.append(len(self.parts))
        elif value is _Part or not isinstance(value, type | FunctionType | View):
            canonical = prepare(value)
            return NotImplemented if canonical is value else canonical.__reduce_ex__(5)
        self.parts.append(value)
        return _Part, (len(self.parts) - 1,)


class Joiner(pickle.Unpickler):
    """Unpickles the output of a `Splitter`, given its parts."""

    parts: list[Any]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self.parts.__getitem__ if found is _Part else found


def freeze_object(value: Any, copy_with_views: Callable[[Any], Copy] | None = None) -> Any:
    """Return the frozen copy, and log a warning if most of it remains private."""
    name = type(value).__name__
    try:
        copy = copy_with_views(value) if copy_with_views else copy_object(value, moves_arrays=True)
    except (MemoryError, SystemCallError):
        raise
    except Exception as error:
        kind = NestingTooDeepError if isinstance(error, RecursionError) else ValueTypeError
        remedy = "use FrozenList for a stream" if hasattr(value, "__next__") else "freeze its data"
        raise kind(
            f"cannot freeze the {name}: it cannot be pickled with read-only arrays ({error}); "
            f"{remedy}"
        ) from error
    result, private_bytes, moved, image_bytes = copy
    # Some objects copy the arrays from which they are unpickled, as scikit-learn's trees do.
    shared_bytes = sum(size for owner, size in moved if owner() is not None)
    private_bytes += sum(size for _, size in moved) - shared_bytes
    shared_bytes += image_bytes
    if private_bytes > max(shared_bytes, COPIED_BYTES_WARNING):
        remedy = "pass attributes=True to share its dicts, lists and sets"
        if copy_with_views:
            remedy = "store its data in large dicts, lists or sets without mutable instances"
        warn(
            "freeze() shares only %.1f of the %.1f MB of this %s, and each process copies the "
            "rest; %s, and avoid the dtype object",
            shared_bytes / 1e6, (shared_bytes + private_bytes) / 1e6, name, remedy,
            once=("mostly private", type(value), remedy),
        )  # fmt: skip
    return result


def copy_object(value: Any, *, moves_arrays: bool) -> Copy:
    """Return a copy that has the same arrays, or copies of them in a memory file."""
    splitter = Splitter(file := io.BytesIO())
    splitter.dump(value)
    moved = move_arrays(splitter) if moves_arrays else []
    file.seek(0)
    joiner = Joiner(file, buffers=splitter.buffers)
    joiner.parts = splitter.parts
    return Copy(joiner.load(), file.tell(), moved)


def move_arrays(splitter: Splitter) -> list[tuple[Any, int]]:
    """Replace the arrays and buffers by copies. Return the weak owner and the size of each."""
    parts, buffers = splitter.parts, splitter.buffers
    sizes = [parts[index].nbytes for index in splitter.arrays]
    sizes += [buffer.raw().nbytes for buffer in buffers]
    if not sizes:
        return []
    import numpy

    extend_process_start()
    extent, offset = allocate(sum(size + -size % ALIGNMENT for size in sizes) or 1, is_frozen=True)
    moved: list[tuple[Any, int]] = []
    for index in splitter.arrays:
        source = parts[index]
        layout: Any = extent, offset, None, "F" if source.flags.fnc else "C"
        numpy.ndarray(source.shape, source.dtype, *layout)[...] = source
        base = view_read_only(extent)
        parts[index] = numpy.ndarray(source.shape, source.dtype, base, *layout[1:])
        moved.append((weakref.ref(base), source.nbytes))
        offset += source.nbytes + -source.nbytes % ALIGNMENT
    for index, size in enumerate(sizes[len(splitter.arrays) :]):
        target = extent.view(offset, size)
        target[:] = buffers[index].raw()
        buffers[index] = target.toreadonly()
        moved.append((weakref.ref(extent), size))
        offset += size + -size % ALIGNMENT
    extent.mark_frozen()
    return moved
