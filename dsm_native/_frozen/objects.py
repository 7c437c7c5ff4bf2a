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

from dsm_native._frozen.build_files import BuildFile
from dsm_native._frozen.copies import Sizes, find_base, import_warnings
from dsm_native._native import containers, upstream
from dsm_native._native.frozen.frozen import StandIn, View
from dsm_native._native.values import stored_names
from dsm_native._native.values.pickles import call_copying
from dsm_native.arrays.memory_files import ALIGNMENT, allocate, find_extent
from dsm_native.arrays.shared_views import extend_process_start, set_attributes, view_read_only
from dsm_native.exceptions import NestingTooDeepError, SystemCallError, ValueTypeError

MODEL_REMEDY = "load such a model before the workers fork, or run it in one actor"
_TRACED_BYTES_MIN = 4096

# For each array: a weak reference to its owner, its size, and one to the source of a large copy.
Owners = list[tuple[Any, int, Any]]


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
    moved: Owners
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
    value: Any, draft: BuildFile | None, copy_with_views: Callable[[Any], Copy] | None = None
) -> Any:
    """Return the frozen copy, and log a warning if most of it remains private."""
    name = type(value).__name__
    try:
        if copy_with_views:
            copy = copy_with_views(value)
        else:
            copy = copy_object(value, moves_arrays=True, draft=draft)
    except (MemoryError, SystemCallError):
        raise
    except Exception as error:
        kind = NestingTooDeepError if isinstance(error, RecursionError) else ValueTypeError
        remedy = f"freeze its data, or {MODEL_REMEDY}"
        if hasattr(value, "__next__"):
            remedy = "use FrozenList for a stream"
        raise kind(
            f"cannot freeze the {name}: it cannot be pickled with read-only arrays ({error}); "
            f"{remedy}"
        ) from error
    # Some objects copy the arrays from which they are unpickled, as scikit-learn's trees do.
    copied = sum(size for owner, size, _ in copy.moved if owner() is None)
    shared = sum(size for _, size, _ in copy.moved) - copied + copy.image_bytes
    if (sizes := Sizes(shared, copy.pickled_bytes, copied)).is_mostly_private():
        import_warnings().warn_of_frozen(value, sizes, copy_with_views is not None)
    else:
        _check_pickling(copy, sizes)
    return copy.value


def _check_pickling(copy: Copy, sizes: Sizes) -> None:
    """Report an object that copies its arrays whenever it is pickled, as SciPy's KD-tree does."""

    def resize(copied: int) -> Sizes:
        return Sizes(max(sizes.shared + sizes.copied - copied, 0), sizes.pickled, copied)

    # A source that no longer exists was created for the pickle, but perhaps only for the first.
    temporary = sum(size for _, size, source in copy.moved if source and source() is None)
    if not resize(temporary).is_mostly_private():
        return
    splitter = Splitter(io.BytesIO())
    try:
        splitter.dump(copy.value)
    except Exception:  # forked workers need no pickle
        return
    arrays = [splitter.parts[index] for index in splitter.arrays]
    sent = resize(sum(it.nbytes for it in arrays if find_extent(it.ctypes.data) is None))
    if sent.is_mostly_private():
        import_warnings().warn_of_pickling(copy.value, sent)


def copy_object(value: Any, *, moves_arrays: bool, draft: BuildFile | None = None) -> Copy:
    """Return a copy that has the same arrays, or those of `move_arrays`."""
    splitter = Splitter(file := io.BytesIO())
    splitter.dump(value)
    moved = move_arrays(splitter, draft) if moves_arrays else []
    file.seek(0)
    joiner = Joiner(file, buffers=splitter.buffers)
    joiner.parts = splitter.parts
    return Copy(joiner.load(), file.tell(), moved)


def _protect_arrays(splitter: Splitter, draft: BuildFile) -> Owners:
    """Use read-only views of the arrays. A tensor needs a writable buffer, so those go to disk."""
    owners: Owners = []
    for index in splitter.arrays:
        numpy, source = sys.modules["numpy"], splitter.parts[index]
        order = "F" if source.flags.fnc else "C"
        elements = source.ravel(order).view("u1") if source.nbytes else b"\0"
        base = numpy.frombuffer(memoryview(elements).toreadonly(), "u1")
        splitter.parts[index] = numpy.ndarray(source.shape, source.dtype, base, order=order)
        owners.append((weakref.ref(base), source.nbytes, None))
    if splitter.buffers:
        file, places, end = draft.create_scratch(), [], 0
        for buffer in splitter.buffers:
            file.write(data := buffer.raw(), end)
            places.append((end, len(data)))
            end += len(data) + -len(data) % ALIGNMENT
        extent = file.map_extent(end or 1)
        splitter.buffers[:] = [extent.view(*place).toreadonly() for place in places]
        owners.append((weakref.ref(extent), end, None))
    return owners


def move_arrays(splitter: Splitter, draft: BuildFile | None) -> Owners:
    """Replace the arrays and buffers by read-only ones, which are shared unless they are saved."""
    if draft is not None:
        return _protect_arrays(splitter, draft)
    parts, buffers = splitter.parts, splitter.buffers
    sizes = [parts[index].nbytes for index in splitter.arrays]
    sizes += [buffer.raw().nbytes for buffer in buffers]
    if not sizes:
        return []
    import numpy

    extend_process_start()
    extent, offset = allocate(sum(size + -size % ALIGNMENT for size in sizes) or 1, is_frozen=True)
    moved: Owners = []
    for index in splitter.arrays:
        source = parts[index]
        layout: Any = extent, offset, None, "F" if source.flags.fnc else "C"
        numpy.ndarray(source.shape, source.dtype, *layout)[...] = source
        base = view_read_only(extent)
        parts[index] = numpy.ndarray(source.shape, source.dtype, base, *layout[1:])
        origin = weakref.ref(find_base(source)) if source.nbytes >= _TRACED_BYTES_MIN else None
        moved.append((weakref.ref(base), source.nbytes, origin))
        offset += source.nbytes + -source.nbytes % ALIGNMENT
    for index, size in enumerate(sizes[len(splitter.arrays) :]):
        target = extent.view(offset, size)
        target[:] = buffers[index].raw()
        buffers[index] = target.toreadonly()
        moved.append((weakref.ref(extent), size, None))
        offset += size + -size % ALIGNMENT
    extent.mark_frozen()
    return moved
