"""Protects the copies that `multiprocessing` sends of shared and frozen memory.

Its queues, pipes and pools cannot pass such memory by reference. The copy of a writable array is
therefore read-only. A tensor cannot be read-only, and PyTorch's reducers would move its storage to
PyTorch's own shared memory. Later writes would then miss a shared array, or change a frozen tensor
for two processes. Such a tensor is copied or refused instead.

The reducers are registered with `ForkingPickler`, which finds them by exact type. A class therefore
gets them at the next `register_reducers` after its import. Any thread may call these functions.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
from functools import partial
from importlib import import_module
from typing import Any

from dsm_native._native import upstream
from dsm_native._native.arrays.files import find_address
from dsm_native._values.arrays.memory_files import Extent, find_extent
from dsm_native._values.arrays.subclasses import reduce_read_only
from dsm_native.exceptions import UsageError

_EXTRA_REDUCERS = "multiprocessing.reduction:ForkingPickler._extra_reducers"

_states: dict[bool, object] = {}  # at the latest registration; a new class changes the state


def register_reducers(has_writable_arrays: bool) -> bool:
    """Register the reducers for the imported classes. A program's own reducer stays.

    Return False if no module or class is new since the previous call.
    """
    numpy = upstream.find_imported("numpy") if has_writable_arrays else None
    state = len(sys.modules), numpy and len(numpy.ndarray.__subclasses__())
    if state == _states.get(has_writable_arrays):
        return False
    import multiprocessing.reduction  # noqa: F401 - it has the table

    if numpy:
        import_module("numpy.ma")  # numpy loads it at first use, too late for its class's reducer
    table = upstream.find(_EXTRA_REDUCERS, {})
    for kind in list_array_classes() if numpy else ():
        table.setdefault(kind, reduce_array)
    _guard_tensors(table, None)
    _states[has_writable_arrays] = state
    return True


def adapt_reducers(table: dict[type, Any], reduce: Any, is_result: bool, is_call: bool) -> None:
    """Change the dispatch table of one of our own messages. `reduce` handles a plain array.

    A result is an ordinary copy, and a call has passed its shared arrays by reference already.
    """
    array: Any = getattr(sys.modules.get("numpy"), "ndarray", None)
    if table.get(array) is reduce_array:
        if is_result or is_call:
            for kind in [kind for kind, reducer in table.items() if reducer is reduce_array]:
                del table[kind]
        table[array] = reduce if is_result or is_call else partial(reduce_array, reduce=reduce)
    _guard_tensors(table, is_result)


# ---- arrays --------------------------------------------------------------------------------------


def list_array_classes() -> list[type]:
    """Return the classes of arrays and records that exist now."""
    kinds = [sys.modules["numpy"].ndarray, sys.modules["numpy"].void]
    for kind in kinds:
        kinds += type.__subclasses__(kind)
    return kinds


def is_writable_view(array: Any) -> bool:
    """Return whether an array or a record writes to an array of `share` or `zeros`."""
    if array.base is None or not array.flags.writeable or array.dtype.hasobject:
        return False
    extent = find_extent(find_address(array))
    return extent is not None and not extent.is_frozen and array.size > 0


def reduce_array(array: Any, reduce: Any = None) -> Any:
    """Reduce an array or a record as `pickle` does, unless it writes to shared memory."""
    if is_writable_view(array):
        return reduce_read_only_copy(array)
    reduce = copyreg.dispatch_table.get(type(array), reduce)
    return reduce(array) if reduce else array.__reduce_ex__(pickle.DEFAULT_PROTOCOL)


def reduce_read_only_copy(array: Any) -> Any:
    """Reduce a writable array or record to a copy whose writes raise."""
    numpy = sys.modules["numpy"]
    if isinstance(array, numpy.void):
        return _read_record, (numpy.array(array),)
    if type(array) is not numpy.ndarray:
        return reduce_read_only(array)
    return make_read_only, (make_read_only(array.view()),)


def make_read_only(array: Any) -> Any:
    """Clear the flag `writeable` of an array, and return the array."""
    array.flags.writeable = False
    return array


def _read_record(array: Any) -> Any:
    return make_read_only(array)[()]


# ---- tensors -------------------------------------------------------------------------------------


def find_storage(storage: Any) -> Extent | None:
    """Return the extent that has the memory of a storage of PyTorch, or None."""
    try:
        # A TypedStorage wraps another storage. Its own methods issue a deprecation warning.
        wrapped = (part for part in vars(storage).values() if hasattr(part, "data_ptr"))
        return find_extent(next(wrapped, storage).data_ptr())
    except (AttributeError, RuntimeError, TypeError):  # it has no memory
        return None


def _guard_tensors(table: dict[type, Any], is_result: bool | None) -> None:
    """Wrap PyTorch's reducers. `is_result` is None if the table serves every kind of message."""
    torch: Any = sys.modules.get("torch")
    if getattr(torch, "UntypedStorage", None) not in table:
        return
    tensors = dict.fromkeys((torch.Tensor, torch.nn.Parameter), _reduce_tensor)
    for kind, guard in (tensors | {torch.UntypedStorage: _reduce_storage}).items():
        if (reduce := table.get(kind)) is not None:
            is_guarded = getattr(reduce, "func", None) is guard
            table[kind] = _Guard(guard, reduce.args[0] if is_guarded else reduce, is_result)


class _Guard(partial[Any]):
    """A reducer whose `__module__` shows that it is ours."""


def _may_copy(extent: Extent, is_result: bool | None) -> bool:
    """Return False if the receiver may write for the sender. A standard worker sends results."""
    from multiprocessing import parent_process

    return extent.is_frozen or (parent_process() is not None if is_result is None else is_result)


def _reduce_storage(reduce: Any, is_result: bool | None, storage: Any) -> Any:
    if (extent := find_storage(storage)) is None:
        return reduce(storage)
    if not _may_copy(extent, is_result):
        raise UsageError(
            "cannot send a tensor on an array of share() or zeros() this way: PyTorch would move "
            "it out of that array, so writes would be lost; send tensor.clone(), or pass a dense "
            "tensor as an argument to a Process or to a pool of dsm_native"
        )
    return reduce(storage.clone())


def _reduce_tensor(reduce: Any, is_result: bool | None, tensor: Any) -> Any:
    """Copy only the elements of the view, which may be one row of a large storage."""
    torch: Any = sys.modules["torch"]
    if tensor.layout is not torch.strided or not tensor.is_leaf or tensor.is_nested:
        return reduce(tensor)
    storage = tensor.untyped_storage()
    if (extent := find_storage(storage)) is None:
        return reduce(tensor)
    # Overlapping windows may be far larger than their storage.
    size = tensor.numel() * tensor.element_size()
    if size > storage.nbytes() or (size and not _may_copy(extent, is_result)):
        return reduce(tensor)
    if type(tensor) is torch.nn.Parameter:
        return type(tensor), (tensor.detach(), tensor.requires_grad)
    if vars(tensor):  # PyTorch's reducer also omits the attributes
        tensor = tensor.detach().requires_grad_(tensor.requires_grad)
    from dsm_native._native import containers

    pickler = pickle.Pickler(file := io.BytesIO(), 5)
    pickler.dispatch_table = containers.reducers(False)
    pickler.dump(tensor)
    return pickle.loads, (file.getvalue(),)
