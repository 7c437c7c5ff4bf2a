"""Guards the tensors on shared arrays against the reducers that PyTorch gives `multiprocessing`.

Those reducers move a storage to PyTorch's own shared memory. Later writes to any view of that
storage then miss the array. Only our own picklers are guarded. Any thread may call these functions.
"""

from __future__ import annotations

import io
import pickle
import sys
from functools import partial
from typing import Any

from dsm_native._base.log import warn
from dsm_native.arrays.memory_files import Extent, by_address, find_extent


def guard_reducers(table: dict[type, Any], is_result: bool) -> None:
    """Change a dispatch table so that it copies such tensors in a result.

    A queue must still move them, because the sender may read the receiver's writes in its tensor,
    so it logs a warning. An empty slice has nothing to write to, so it is always copied.
    """
    torch: Any = sys.modules["torch"]
    if by_address and (storage := getattr(torch, "UntypedStorage", None)) in table:
        table[storage] = partial(_copy_storage if is_result else _move_storage, table[storage])
        for kind in torch.Tensor, torch.nn.Parameter:
            if kind in table:
                table[kind] = partial(_copy_tensor, table[kind], is_result)


def is_on_shared_array(storage: Any) -> bool:
    """Return whether a storage of PyTorch has the memory of `share` or `zeros`."""
    extent = _find_storage(storage)
    return extent is not None and not extent.is_frozen


def warn_of_shared_gradient(value: Any) -> None:
    """Log a warning for a tensor whose `grad` is on a shared array, because no call gets `grad`."""
    torch: Any = sys.modules.get("torch")
    if not issubclass(type(value), getattr(torch, "Tensor", ())):
        return
    try:
        gradient = value.grad if value.is_leaf else None
        is_shared = gradient is not None and is_on_shared_array(gradient.untyped_storage())
    except Exception:  # a sparse gradient has no storage, and a subclass may redefine anything
        return
    if is_shared:
        warn(
            "a call gets a tensor without its grad, so backward() does not write to that array of "
            "share() or zeros(); pass the gradient as an argument, and assign it in the task",
            once="shared gradient",
        )


def _find_storage(storage: Any) -> Extent | None:
    try:
        # A TypedStorage wraps another storage. Its own methods issue a deprecation warning.
        wrapped = (part for part in vars(storage).values() if hasattr(part, "data_ptr"))
        return find_extent(next(wrapped, storage).data_ptr())
    except (AttributeError, RuntimeError, TypeError):  # it has no memory
        return None


def _move_storage(reduce: Any, storage: Any) -> Any:
    if is_on_shared_array(storage):
        warn(
            "PyTorch moves a tensor out of an array of share() or zeros() to send it, so later "
            "writes to the tensor do not reach that array; send tensor.clone(), or pass the array "
            "as an argument of a task or a Process",
            once="moved tensor",
        )
    return reduce(storage)


def _copy_storage(reduce: Any, storage: Any) -> Any:
    return reduce(storage.clone() if is_on_shared_array(storage) else storage)


def _copy_tensor(reduce: Any, is_result: bool, tensor: Any) -> Any:
    """Copy only the elements of the view, which may be one row of a large storage."""
    torch: Any = sys.modules["torch"]
    is_plain = tensor.layout is torch.strided and tensor.is_leaf
    if not is_plain or (not is_result and tensor.numel()):
        return reduce(tensor)
    storage = tensor.untyped_storage()
    # Overlapping windows may be far larger than their storage.
    if _find_storage(storage) is None or tensor.numel() * tensor.element_size() > storage.nbytes():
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
