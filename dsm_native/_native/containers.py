"""Pickle reducers for the containers of PyTorch, polars, Arrow and SciPy.

Each reducer puts the elements into out-of-band buffers, so that a view uses them in place, and
leaves out the elements that lie outside a slice. No library is imported until one of its objects
is pickled or unpickled. An object that a reducer does not support uses its own pickle format.

Stored values name the functions that start with `rebuild_`. These must keep their module, names and
parameters.
"""

from __future__ import annotations

import sys
from _pickle import PickleBuffer
from collections.abc import Callable, Iterator
from functools import lru_cache
from weakref import WeakValueDictionary, finalize

from dsm_native._native.values.view import PinnedBuffer, PrivateBuffer, offset_of, private

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

COPIED_BYTES_MAX = 32768  # a smaller tensor or frame is copied faster than it is shared
SLACK_BYTES = 4096  # unused bytes that are not worth compacting an Arrow array

Reducers = dict[type, Callable[["Any"], "Any"]]


def reducers(stored: bool) -> Reducers:
    """Return the reducers of the imported libraries. The caller must not change the result.

    Args:
        stored: True for a value in a region, which may be opened read-only. False for task data.
    """
    modules = sys.modules
    return _build_reducers(
        # A module that is still being imported lacks its classes.
        getattr(modules.get("torch"), "Tensor", None),
        getattr(modules.get("polars"), "DataFrame", None),
        getattr(modules.get("polars"), "Series", None),
        getattr(modules.get("pyarrow"), "Array", None),
        stored and hasattr(modules.get("scipy.sparse"), "issparse"),
    )


@lru_cache(maxsize=4)
def _build_reducers(tensor: Any, frame: Any, series: Any, array: Any, sparse: bool) -> Reducers:
    table: Reducers = {tensor: _reduce_tensor, frame: _reduce_frame, series: _reduce_series}
    if array is not None:
        table |= dict.fromkeys(_with_subclasses(array), _reduce_arrow)
    if sparse:
        for name in [f"{form}_{kind}" for form in ("csr", "csc", "bsr") for kind in _SPARSE_KINDS]:
            kind: Any = getattr(sys.modules["scipy.sparse"], name, None)
            table[kind] = _reduce_sparse
    return {kind: reducer for kind, reducer in table.items() if kind is not None}


def _with_subclasses(kind: Any) -> Iterator[type]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _with_subclasses(subclass)


# ---- PyTorch -----------------------------------------------------------------------------------


class _Elements:
    """The bytes of a tensor. Tied weights share one instance, so a pickle holds them once."""

    def __init__(self, array: Any) -> None:
        self.array = array

    def __reduce__(self) -> tuple[Any, ...]:
        return memoryview, (PickleBuffer(self.array),)


# An entry lives as long as the memo of a pickler refers to it. The key is address and length.
_elements: WeakValueDictionary[tuple[int, int], _Elements] = WeakValueDictionary()
# The copy-on-write mapping of each open view, by the identity of its PinnedBuffer.
_mappings: WeakValueDictionary[int, Any] = WeakValueDictionary()
# The copy of each buffer that an unpickler still holds, by its identity. Tied weights share it.
_storages: dict[int, Any] = {}


def _reduce_tensor(tensor: Any) -> Any:
    torch = sys.modules["torch"]
    if (
        not tensor.is_cpu
        or tensor.layout is not torch.strided
        or tensor.is_quantized
        or tensor.is_nested
        or any(getattr(tensor, "names", ()))
    ):
        return tensor.__reduce_ex__(5)
    # Dimensions go in memory order, so that a transposed or channels-last tensor keeps its layout.
    order = sorted(range(tensor.dim()), key=lambda dimension: -tensor.stride(dimension))
    if tensor.is_contiguous():
        order.sort()
    dense = tensor.detach().resolve_conj().resolve_neg()
    for dimension, stride in enumerate(tensor.stride()):
        if stride == 0 and tensor.shape[dimension] > 1:  # an expanded tensor repeats its elements
            dense = dense.narrow(dimension, 0, 1)
    dense = dense.permute(order).contiguous()
    elements: Any = b""
    if dense.numel():
        array = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)
        # DLPack, unlike numpy(), leaves the sender's storage resizable.
        import numpy

        key = array.data_ptr(), array.numel()
        elements = _elements.setdefault(key, _Elements(_as_writable(numpy.from_dlpack(array))))
    layout = tuple(dense.shape), tuple(order), tuple(tensor.shape)
    reduction: Any = rebuild_tensor, (elements, tensor.dtype, *layout, tensor.requires_grad)
    attributes = vars(tensor)  # such as those of `nn.Buffer`
    return (*reduction, attributes, None, None, rebuild_attributes) if attributes else reduction


def _as_writable(array: Any) -> Any:
    """Older numpy marks DLPack arrays read-only. The pickler only reads them."""
    if array.flags.writeable:
        return array
    import ctypes

    writable: Any = (ctypes.c_ubyte * array.nbytes).from_address(array.ctypes.data)
    writable.owner = array
    return memoryview(writable).cast("B")


def rebuild_tensor(
    elements: Any,
    dtype: Any,
    dense_shape: tuple[int, ...],
    order: tuple[int, ...],
    shape: tuple[int, ...],
    requires_grad: bool,
) -> Any:
    """Unpickle a tensor.

    A large tensor in shared memory stays there. PyTorch has no read-only tensors, so it is mapped
    copy-on-write. Any other tensor gets memory from PyTorch, which can resize no other memory.
    """
    import torch

    if len(elements) and getattr(getattr(elements, "obj", None), "is_frozen", False):
        shared = elements.obj.make_writable(elements)  # calls then find the tensor by its address
        storage = torch.frombuffer(shared, dtype=torch.uint8).untyped_storage()
    elif len(elements) <= COPIED_BYTES_MAX:
        storage = _copy_to_storage(elements)
    elif type(elements.obj) in (PinnedBuffer, PrivateBuffer):
        storage = torch.frombuffer(map_privately(elements), dtype=torch.uint8).untyped_storage()
    elif make_writable := getattr(elements.obj, "dsm_make_writable", None):  # broadcast or frozen
        storage = torch.frombuffer(make_writable(elements), dtype=torch.uint8).untyped_storage()
    elif (storage := _storages.get(id(elements))) is None:
        finalize(elements, _storages.pop, id(elements), None)
        storage = _storages[id(elements)] = _copy_to_storage(elements)
    strides, step = [0] * len(shape), 1
    for dimension, length in zip(reversed(order), reversed(dense_shape), strict=True):
        strides[dimension] = step if length == shape[dimension] else 0  # 0 if it was expanded
        step *= max(length, 1)
    tensor = torch.empty(0, dtype=dtype, device="cpu").set_(storage, 0, shape, strides)
    return tensor.requires_grad_(requires_grad)


def rebuild_attributes(tensor: Any, attributes: dict[str, Any]) -> None:
    """Unpickle the attributes of a tensor. Its `__setstate__` expects another kind of state."""
    vars(tensor).update(attributes)


def _copy_to_storage(elements: Any) -> Any:
    """Copy without PyTorch's threads, which hang in a child that was forked after their start."""
    import ctypes

    import numpy
    import torch

    storage = torch.empty(len(elements), dtype=torch.uint8, device="cpu").untyped_storage()
    ctypes.memmove(storage.data_ptr(), numpy.frombuffer(elements, "u1").ctypes.data, len(elements))
    return storage


def map_privately(view: memoryview) -> Any:
    """Return the bytes as a writable buffer. Pinned ones are mapped copy-on-write."""
    if not view.readonly:
        return view
    pinned = view.obj
    if type(pinned) is not PinnedBuffer:
        return bytearray(view)
    import numpy

    mapping = _mappings.get(id(pinned))
    if mapping is None:
        private_view = private(memoryview(pinned), 0)
        mapping = numpy.frombuffer(private_view, "u1")
        if type(private_view.obj) is not bytearray:  # a mapping keeps `pinned`, and so its identity
            _mappings[id(pinned)] = mapping
    start = offset_of(view)
    return mapping[start : start + view.nbytes]


# ---- Arrow and polars --------------------------------------------------------------------------


def _reduce_arrow(array: Any) -> Any:
    """Tables, batches and chunked arrays are pickled as their arrays, so this covers them too."""
    pyarrow = sys.modules["pyarrow"]
    try:
        total = array.get_total_buffer_size()
        if total > SLACK_BYTES:
            flat_type = _without_views(array.type)
            if flat_type == array.type:
                if total > array.nbytes * 9 // 8 + SLACK_BYTES:
                    array = pyarrow.concat_arrays([array])
            else:  # concatenation would keep the complete data buffers of string views
                flat = array.cast(flat_type)
                if total > 2 * flat.nbytes + 16 * len(array) + SLACK_BYTES:
                    array = pyarrow.concat_arrays([flat]).cast(array.type)
    except pyarrow.ArrowException:  # Arrow cannot compact every type
        pass
    return array.__reduce__()


def _without_views(kind: Any) -> Any:
    """Return the Arrow type with ordinary strings in place of string views."""
    pyarrow, name = sys.modules["pyarrow"], str(kind)
    if "_view" not in name:
        return kind
    if name in ("string_view", "binary_view"):
        return pyarrow.large_string() if name == "string_view" else pyarrow.large_binary()
    if pyarrow.types.is_struct(kind):
        return pyarrow.struct([field.with_type(_without_views(field.type)) for field in kind])
    if pyarrow.types.is_large_list(kind) or pyarrow.types.is_list(kind):
        return pyarrow.large_list(kind.value_field.with_type(_without_views(kind.value_type)))
    return kind


def convert_frame(frame: Any) -> Any:
    """Return a table that shares the frame's memory, or None if the frame cannot go as one."""
    polars = sys.modules["polars"]
    if frame.estimated_size() <= COPIED_BYTES_MAX or polars.Object in frame.dtypes:
        return None
    try:
        # Like an unpickled frame, the stored one has a single chunk, which numpy can use in place.
        table = frame.rechunk().to_arrow(compat_level=polars.CompatLevel.newest())
        return table if rebuild_frame(table.slice(0, 1)).schema == frame.schema else None
    except Exception:  # pyarrow is not installed, or lacks one of the types
        return None


def _reduce_frame(frame: Any) -> Any:
    table = convert_frame(frame)
    return frame.__reduce_ex__(5) if table is None else _reduce_sorted(frame, rebuild_frame, table)


def _reduce_series(series: Any) -> Any:
    frame = series.to_frame("values")
    if (table := convert_frame(frame)) is None:
        return series.__reduce_ex__(5)
    return _reduce_sorted(frame, rebuild_series, table, series.name)


def _reduce_sorted(frame: Any, rebuild: Callable[..., Any], *arguments: Any) -> Any:
    """Add the columns that polars knows to be sorted, which Arrow does not record."""
    descending = {
        name: flags["SORTED_DESC"]
        for name, flags in frame.flags.items()
        if flags["SORTED_ASC"] or flags["SORTED_DESC"]
    }
    return rebuild, (*arguments, descending) if descending else arguments


def rebuild_frame(table: Any, descending: dict[str, bool] | None = None) -> Any:
    """Unpickle a polars frame. `descending` has the direction of each sorted column."""
    import polars

    frame: Any = polars.from_arrow(table, rechunk=False)
    for name, direction in (descending or {}).items():
        column = frame.get_column(name).set_sorted(descending=direction)
        frame.replace_column(frame.get_column_index(name), column)
    return frame


def rebuild_series(table: Any, name: str, descending: dict[str, bool] | None = None) -> Any:
    """Unpickle a polars series."""
    return rebuild_frame(table, descending).to_series().alias(name)


# ---- SciPy -------------------------------------------------------------------------------------

_SPARSE_KINDS = ("matrix", "array")


class _Sortable:
    """An array of a sparse matrix that SciPy may sort in place."""

    def __init__(self, array: Any) -> None:
        self.array = array

    def __reduce__(self) -> tuple[Any, ...]:
        return rebuild_writable, (self.array,)


def _reduce_sparse(matrix: Any) -> Any:
    """SciPy sorts a matrix in place on many reads, so the view of an unsorted one is writable."""
    from copy import copy

    if copy(matrix).has_canonical_format:  # the check caches its result in the matrix
        return matrix.__reduce_ex__(5)
    create, arguments, state, *_ = matrix.__reduce_ex__(5)
    arrays = {name: _Sortable(state[name]) for name in ("data", "indices", "indptr")}
    return create, arguments, state | arrays


def rebuild_writable(array: Any) -> Any:
    """Unpickle an array that must be writable. In a view, it is mapped copy-on-write."""
    import numpy

    if array.flags.writeable:
        return array
    source = array
    while isinstance(source, numpy.ndarray):
        source = source.base
    if type(source) is not memoryview or source.nbytes != array.nbytes or not array.flags["C"]:
        return array.copy()
    return numpy.ndarray(array.shape, array.dtype, map_privately(source))
