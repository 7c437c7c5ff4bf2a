"""Pickles the views of `share`, `zeros` and `freeze` by reference, for the encoders of calls.

A view is recognized by its address. An encoder asks `are_present` first, so a program without such
arrays pays nothing. An object that can be neither passed by reference nor made read-only is
refused, because its writes would be lost. other_picklers.py extends this to loky and cloudpickle,
and all other picklers copy (sent_copies.py, copying_pools.py). Any thread may call these functions.
"""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NoReturn

from dsm_native._native import upstream
from dsm_native._native.arrays.files import find_address
from dsm_native._values.arrays.arrow_views import refer_to_columns
from dsm_native._values.arrays.memory_files import (
    DiskFile,
    Extent,
    MemoryFile,
    by_address,
    find_extent,
    owner_reducers,
    reducers,
)
from dsm_native._values.arrays.other_picklers import Reducer as Reducer
from dsm_native._values.arrays.other_picklers import (
    Wrappers,
    expect_wrapper,
    select_loky_pickler,
    watch_for_loky,
)
from dsm_native._values.arrays.references import (
    Inheritance,
    describe_extent,
    inherit_extent,
    open_extent,
)
from dsm_native._values.arrays.sent_copies import (
    find_storage,
    reduce_read_only_copy,
    register_reducers,
)
from dsm_native._values.arrays.subclasses import (
    is_astropy_table,
    reduce_astropy_table,
    reduce_subclass,
)
from dsm_native._values.arrays.subclasses import (
    set_attributes as set_attributes,  # stored pickles name it
)
from dsm_native.exceptions import UsageError

_STORAGES = {"TypedStorage", "UntypedStorage"}

# The raw memory of named arrays, by address: its end, the name, and a weak reference to its owner.
_named: dict[int, tuple[int, str, Any]] = {}
_expects_references = False


def are_present() -> bool:
    """Return whether this process may have an array that the reducers must see."""
    return bool(by_address or _named or _expects_references)


def expect_references() -> None:
    """Have calls use `reducers` from now on, although this process may have no memory file."""
    global _expects_references
    _expects_references = True
    extend_process_start()


def needs_reducer(value: Any) -> bool:
    """Return whether a call must not copy this object without showing it to a reducer."""
    if type(value) in owner_reducers:
        return True
    if not (by_address or _named) or not (address := _locate(value)):
        return False
    return find_extent(address) is not None or _find_name(value, address) is not None


def identify_writable(value: Any) -> tuple[Any, ...] | None:
    """Return what identifies a writable shared array or table in every process, or else None."""
    if reduce := owner_reducers.get(type(value)):
        extent, *_, is_read_only = reduce(value)[1]
        return None if is_read_only else (extent.file.path,)
    extent = find_extent(address) if by_address and (address := _locate(value)) else None
    if extent is None or extent.is_frozen or not _is_writable(value):
        return None
    strides = value.strides if hasattr(value, "flags") else value.stride()
    layout = address - extent.address, tuple(value.shape), strides, str(value.dtype)
    return extent.file.path, extent.index, *layout


def watch_named(elements: Any, name: str) -> None:
    """Have calls send a writable view of a named array as a read-only copy."""
    if (start := find_address(elements)) not in _named:
        reference = weakref.ref(elements, partial(_named.pop, start))
        _named[start] = start + elements.nbytes, name, reference


def refer(held: list[Any], value: Any) -> Any:
    """Reduce a view to a reference, which is valid while this process retains `held`."""
    if type(value) is getattr(sys.modules.get("numpy"), "ndarray", None):
        base = value.base  # most arrays name their extent, which saves the search by address
        if type(base) is type(value):
            base = base.base
        if type(base) is Extent and value.size and not value.dtype.hasobject:
            return _rebuild_array, _describe_layout(value, base, find_address(value))
    elif type(value) is Extent:
        held.append(value)
        return _open, describe_extent(value)
    if reducer := reducers.get(type(value)) or owner_reducers.get(type(value)):
        return reducer(value)
    if not (address := _locate(value)):
        _refuse_raw_memory(value)
        if is_astropy_table(value) and any(map(needs_reducer, value.itercols())):
            return reduce_astropy_table(value)
        reduction = refer_to_columns(value)
        return _expose_values(value) if reduction is NotImplemented else reduction
    if not hasattr(value, "flags"):
        return _refer_to_tensor(value, address)
    if (extent := find_extent(address)) is None:
        return _copy_if_named(value, address)
    numpy = sys.modules["numpy"]
    if type(value) is numpy.ndarray:
        return _rebuild_array, _describe_layout(value, extent, address)
    if isinstance(value, numpy.void):
        return _rebuild_record, _describe_layout(value, extent, address)
    return reduce_subclass(value)


def refer_for_loky(held: list[Any], value: Any) -> Any:
    """Apply `refer` to an object in a call of loky."""
    if type(value) is Extent:
        # loky counts a retained mapping as a leak, and restarts its worker with a warning.
        function, description = refer(held, value)
        return function, (*description, False)
    if _named and (address := _locate(value)) and _find_name(value, address) is not None:
        return NotImplemented  # joblib would write each read-only copy to a file of its own
    return refer(held, value)


def _refer_to_tensor(tensor: Any, address: int) -> Any:
    _refuse_shared_gradient(tensor)
    if (extent := find_extent(address)) is None:
        return _copy_if_named(tensor, address)
    if tensor.is_neg():  # PyTorch has no public way to create such a view
        if not extent.is_frozen:
            _refuse_copy("lazily negated tensor")
        return NotImplemented
    size = count_spanned(tensor.shape, tensor.stride()) * tensor.element_size()
    if extent.has_private_writes(address, size):  # the receiver would miss them
        return NotImplemented
    layout = extent, address - extent.address, tuple(tensor.shape), tensor.stride(), tensor.dtype
    arguments = type(tensor), *layout, tensor.requires_grad, tensor.is_conj()
    return _rebuild_tensor, arguments, tensor.__getstate__(), None, None, set_tensor_state


def count_spanned(shape: Any, strides: Any) -> int:
    """Return the number of elements from the first of a tensor to its last."""
    return 1 + sum((length - 1) * step for length, step in zip(shape, strides, strict=True))


def _describe_layout(array: Any, extent: Extent, address: int) -> tuple[Any, ...]:
    """Return the arguments of `_rebuild_array`."""
    if (dtype := array.dtype).isbuiltin == 1:
        dtype = dtype.char  # pickles faster
    offset, is_writable = address - extent.address, array.flags.writeable
    return extent, offset, array.shape, array.strides, dtype, is_writable


class _Loan:
    """Exists while any unfinished call retains an extent."""


def count_new_bytes(held: list[Any]) -> int:
    """Return the bytes that a call retains and no earlier, unfinished call does.

    A map counts these toward its read-ahead. A table that all of its items refer to counts once.
    """
    total = 0
    for extent in held.copy():
        if type(extent) is Extent:
            if (loan := extent.loan and extent.loan()) is None:
                extent.loan = weakref.ref(loan := _Loan())
                total += extent.count_bytes()
            held.append(loan)
    return total


def refuse(receiver: str, value: Any) -> Any:
    """Raise UsageError for a writable view, because the receiver would write to a copy."""
    if address := _locate(value):
        extent = find_extent(address)
        is_frozen_tensor = extent is not None and extent.is_frozen and not hasattr(value, "flags")
        if extent is not None and _is_writable(value) and not is_frozen_tensor:
            raise UsageError(
                f"cannot pass a writable array of share() or zeros() to {receiver}: its writes "
                "would be lost; pass array.copy(), or set array.flags.writeable = False"
            )
        return _copy_if_named(value, address)
    _refuse_raw_memory(value)
    return _expose_values(value)


def is_frame_block(kind: type) -> bool:
    """Return whether instances of the type hold the columns of a pandas frame."""
    return kind.__name__.endswith("Block") and str(kind.__module__).startswith("pandas.")


def block_needs_reducer(block: Any) -> bool:
    """Return `needs_reducer` for the values of a frame's block."""
    values = getattr(block, "values", None)
    return are_present() and needs_reducer(getattr(values, "asi8", values))  # dates have `asi8`


def _expose_values(value: Any) -> Any:
    """Reduce a frame's block, which at protocol 5 would copy scattered values first."""
    if is_frame_block(type(value)) and block_needs_reducer(value):
        return value.__reduce_ex__(4)
    return NotImplemented


def _locate(value: Any) -> int:
    """Return the address of an array, record or tensor that may borrow its memory, or else 0."""
    numpy, kind = sys.modules.get("numpy"), type(value)
    if issubclass(kind, (getattr(numpy, "ndarray", ()), getattr(numpy, "void", ()))):
        is_view = value.base is not None and value.size and not value.dtype.hasobject
        return find_address(value) if is_view else 0
    torch: Any = sys.modules.get("torch")
    if issubclass(kind, getattr(torch, "Tensor", ())):
        with contextlib.suppress(RuntimeError, TypeError, ValueError):  # it may have no storage
            is_dense = value.layout is torch.strided and not (value.is_nested or value.is_quantized)
            return int(value.data_ptr()) if value.is_cpu and is_dense else 0
    return 0


def _is_writable(value: Any) -> bool:
    return not hasattr(value, "flags") or bool(value.flags.writeable)


def _find_name(value: Any, address: int) -> str | None:
    for start, (end, name, _) in _named.copy().items():
        if start <= address < end and _is_writable(value):
            return name
    return None


def is_shared_buffer(buffer: Any) -> bool:
    """Return whether a buffer can write to an array of `share` or `zeros`."""
    if not by_address:
        return False
    extent = find_extent(find_address(buffer))
    if extent is None or extent.is_frozen:
        return False
    with memoryview(buffer) as view:
        # `Writable` (pickles.pyx) wraps a read-only array that another host gets as a copy.
        return view.nbytes > 0 and not view.readonly and type(view.obj).__name__ != "Writable"


def check_buffer(buffer: Any, buffer_callback: Callable[[Any], Any] | None = None) -> Any:
    """Raise UsageError for a shared buffer. Otherwise return the result of `buffer_callback`.

    This is a pickler's `buffer_callback`, because no reducer sees a `PickleBuffer`.
    """
    if is_shared_buffer(buffer):
        _refuse_copy("PickleBuffer")
    return buffer_callback is None or buffer_callback(buffer)


def _refuse_raw_memory(value: Any) -> None:
    """Raise UsageError for a ctypes object or a storage of PyTorch on a shared array."""
    kind, array = type(value), getattr(sys.modules.get("ctypes"), "Array", None)
    if array is not None and issubclass(kind, array.__base__):
        extent = find_extent(find_address(value))
    else:
        extent = find_storage(value) if kind.__name__ in _STORAGES else None
    if extent is not None and not extent.is_frozen:
        _refuse_copy(kind.__name__)


def _refuse_copy(kind: str) -> NoReturn:
    raise UsageError(
        f"cannot pass a {kind} on an array of share() or zeros(): the call would get a copy, so "
        "its writes would be lost; pass the array and create that object in the task, or pass a "
        "copy"
    )


def _refuse_shared_gradient(tensor: Any) -> None:
    try:
        gradient = tensor.grad if tensor.is_leaf else None
        extent = None if gradient is None else find_storage(gradient.untyped_storage())
    except Exception:  # a sparse gradient has no storage, and a subclass may redefine anything
        return
    if extent is not None and not extent.is_frozen:
        raise UsageError(
            "cannot pass a tensor whose grad is on an array of share() or zeros(): a call gets no "
            "grad, so backward() would not write to that array; pass the gradient as its own "
            "argument, and assign it in the task"
        )


def _copy_if_named(value: Any, address: int) -> Any:
    if (name := _find_name(value, address)) is None:
        return NotImplemented
    if not hasattr(value, "flags"):
        raise UsageError(
            f"cannot pass a tensor on the memory of array {name!r}: the call would get a copy, so "
            "its writes would be lost; pass the Array itself, or tensor.clone()"
        )
    return reduce_read_only_copy(value)


# ---- the arguments of a process ------------------------------------------------------------------


def prepare_sending(*, is_frozen: bool) -> None:
    """Prepare `multiprocessing` for the arrays or tensors of an extent."""
    extend_process_start()
    select_loky_pickler()  # the program may have restored the default
    if not is_frozen or "torch" in sys.modules:
        register_reducers(has_writable_arrays=not is_frozen)
    if not is_frozen:
        _prepare_copying_pools()


def _prepare_copying_pools() -> None:
    if "dask" in sys.modules or "joblib" in sys.modules or "multiprocess" in sys.modules:
        from dsm_native._values.arrays.copying_pools import protect_copies

        protect_copies()


@cache
def extend_process_start() -> None:
    """Let spawned processes inherit the views among their arguments, as forked ones do."""
    upstream.wrap_process_pickling(_dump_process)
    watch_for_loky()


def _dump_process(dump: Any, value: Any, file: Any, protocol: int | None = None) -> None:
    if (reduce := _find_child_reducer()) is None:
        dump(value, file, protocol)
    else:
        with Wrappers(reduce).watching():
            create_process_pickler(file, protocol).dump(value)


def create_process_pickler(file: Any, protocol: int | None = None) -> Any:
    """Return the pickler for a process that is starting, or None if the standard one suffices."""
    if (reduce := _find_child_reducer()) is None:
        return None

    def reduce_part(part: Any) -> Any:
        expect_wrapper(part)
        return reduce(part)

    return upstream.create_forking_pickler(file, protocol, reduce_part, check_buffer)


def _find_child_reducer() -> Reducer | None:
    from multiprocessing import context

    if not are_present() or (popen := context.get_spawning_popen()) is None:
        return None
    return partial(reduce_for_child, Inheritance.find(popen))


def reduce_for_child(inheritance: Inheritance, part: Any) -> Any:
    """Reduce a view to a reference for a starting process, which inherits the descriptors."""
    if type(part) is Extent:
        return _inherit, inheritance.describe_extent(part)
    if type(part) is MemoryFile or type(part) is DiskFile:
        return inheritance.reduce_file(part)
    return refer([], part)


# ---- in the receiver -----------------------------------------------------------------------------


def _open(*description: Any) -> Extent:
    extend_process_start()
    return open_extent(*description)


def _inherit(file: MemoryFile, index: int) -> Extent:
    extend_process_start()
    return inherit_extent(file, index)


def _rebuild_array(
    extent: Extent, offset: int, shape: Any, strides: Any, dtype: Any, is_writable: bool
) -> Any:
    import numpy

    base: Any = view_read_only(extent) if extent.is_frozen and not is_writable else extent
    array: Any = numpy.ndarray(shape, dtype, base, offset, strides or None)
    if not is_writable:
        array.flags.writeable = False
    elif not extent.is_frozen and register_reducers(has_writable_arrays=True):
        _prepare_copying_pools()
    return array


def view_read_only(extent: Extent) -> Any:
    """Return a base for arrays whose `writeable` flag cannot be set. scikit-learn tries that."""
    import numpy

    return numpy.frombuffer(memoryview(extent).toreadonly(), "u1")


def _rebuild_record(*layout: Any) -> Any:
    return _rebuild_array(*layout)[()]


def set_tensor_state(tensor: Any, state: Any) -> None:
    """Apply a result of the tensor's `__getstate__`."""
    if type(tensor).__setstate__ is sys.modules["torch"].Tensor.__setstate__:
        set_attributes(tensor, state)
    else:
        tensor.__setstate__(state)


def _rebuild_tensor(
    kind: Any, extent: Extent, offset: int, shape: Any, strides: Any, dtype: Any, *flags: bool
) -> Any:
    import torch

    requires_grad, is_conjugate = flags
    register_reducers(has_writable_arrays=not extent.is_frozen)
    count = count_spanned(shape, strides)
    flat = torch.frombuffer(extent, dtype=dtype, count=count, offset=offset)
    tensor = flat.as_strided(shape, strides)
    if is_conjugate:
        tensor = tensor.conj()
    return tensor.as_subclass(kind).requires_grad_(requires_grad)
