"""Reduces CPU tensors to their own elements, as numpy arrays that a message carries out of band.

PyTorch's reducers would move each complete storage to a file in /dev/shm, which needs a descriptor
and a live sender. Import this module only after PyTorch.
"""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import numpy
import torch

from dsm_native._values.arrays.shared_views import count_spanned, set_attributes, set_tensor_state


def is_dense(tensor: Any) -> bool:
    """Return whether a tensor's elements are plain numbers in one storage."""
    return tensor.layout is torch.strided and not (tensor.is_nested or tensor.is_quantized)


def reduce_to_copy(value: Any, *, expands: bool = False) -> Any:
    """Reduce a CPU tensor or storage to a private copy. This is a `reducer_override`.

    Args:
        value: Any object.
        expands: Whether the receiver expands overlaps, so that `view` and in-place operations work.
    """
    if type(value) is torch.UntypedStorage and value.device.type == "cpu" and value.nbytes():
        return _rebuild_storage, (_expose(value, value.nbytes()),)
    if not isinstance(value, torch.Tensor) or not value.is_cpu:
        return NotImplemented
    if (kind := type(value)) is torch.Tensor:
        if not value.is_leaf:
            return NotImplemented  # PyTorch's reducer raises the error
        if is_dense(value):
            return _reduce_plain(value, expands)
    if not _pickles_storage(value):
        return value.__reduce_ex__(4)
    plain = torch.Tensor.as_subclass(value, torch.Tensor)
    if plain.is_quantized:
        own = plain.clone()
    elif kind.__reduce_ex__ is torch.Tensor.__reduce_ex__:
        return _rebuild_subclass, (kind, _pack(plain), value.__getstate__())
    else:
        own = _rebuild_tensor(*_pack(plain.detach()))
    # The class pickles itself, so it gets an equal tensor whose storage has no other elements.
    twin = own.as_subclass(kind)
    set_attributes(twin, object.__getstate__(value))
    if plain.requires_grad:
        twin.requires_grad = True
    return twin.__reduce_ex__(4)


def _reduce_plain(tensor: Any, expands: bool) -> Any:
    packed = _pack(tensor)
    if expands and packed[0].nbytes < tensor.nbytes:
        return _rebuild_expanded, (packed, torch.empty_like(tensor).stride())
    return _rebuild_tensor, packed


def _pickles_storage(tensor: Any) -> bool:
    """Return False if the tensor's own pickle consists of plain tensors, or has no elements."""
    return not (
        type(tensor).__reduce_ex__ is torch.nn.Parameter.__reduce_ex__
        or type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
        or torch.nn.parameter.is_lazy(tensor)
        or tensor.layout is not torch.strided
        or tensor.is_nested
    )


def _pack(tensor: Any) -> tuple[Any, ...]:
    """Return the arguments of `_rebuild_tensor`."""
    dense, strides = tensor.detach(), None
    if not dense.is_contiguous():
        dense, strides = _remove_overlaps(dense)
    dense = dense.resolve_conj().resolve_neg()
    if not dense.is_contiguous():
        dense = dense.clone()  # which keeps a layout without gaps, such as channels-last
    elements = _expose(dense, dense.nbytes)
    layout = tuple(tensor.shape), strides or dense.stride()
    return elements, tensor.dtype, *layout, tensor.requires_grad


def _expose(owner: Any, size: int) -> Any:
    """Return an array of the owner's bytes. Unlike `numpy()`, this leaves a storage resizable."""
    if not size:
        return numpy.empty(0, "u1")
    interface = {
        "version": 3,
        "shape": (size,),
        "typestr": "|u1",
        "data": (owner.data_ptr(), False),
    }
    return numpy.asarray(SimpleNamespace(__array_interface__=interface, owner=owner))


def _remove_overlaps(tensor: Any) -> tuple[Any, tuple[int, ...] | None]:
    """Return the distinct elements of an expanded or unfolded tensor, and its strides within them.

    Any other tensor is returned as it is, without strides.
    """
    # Dimensions that step through one evenly spaced run of elements become a single dimension.
    steps: list[int] = []
    lengths: list[int] = []
    runs: dict[int, int] = {}  # by dimension
    shape, strides = tensor.shape, tensor.stride()
    for dimension in sorted(range(len(shape)), key=strides.__getitem__):
        if not (stride := strides[dimension]) or shape[dimension] == 1:
            continue
        for run, step in enumerate(steps):
            if stride % step == 0 and stride // step <= lengths[run]:
                lengths[run] += (shape[dimension] - 1) * (stride // step)
                break
        else:
            run = len(steps)
            steps.append(stride)
            lengths.append(shape[dimension])
        runs[dimension] = run
    if steps:  # dilated windows form no such runs, but cover nearly all of their range
        step = math.gcd(*steps)
        length = (count_spanned(shape, strides) - 1) // step + 1
        if length < math.prod(lengths):
            steps, lengths, runs = [step], [length], dict.fromkeys(runs, 0)
    if math.prod(lengths) == tensor.numel():
        return tensor, None
    inner = [0] * len(shape)
    for dimension, run in runs.items():
        inner[dimension] = strides[dimension] // steps[run] * math.prod(lengths[:run])
    return tensor.as_strided(lengths[::-1], steps[::-1]).contiguous(), tuple(inner)


def _rebuild_subclass(kind: type, packed: tuple[Any, ...], state: Any) -> Any:
    *layout, needs_grad = packed
    tensor = _rebuild_tensor(*layout).as_subclass(kind)
    set_tensor_state(tensor, state)
    if needs_grad:
        tensor.requires_grad = True  # this calls `__torch_function__`, which may need the state
    return tensor


def _rebuild_expanded(packed: tuple[Any, ...], strides: tuple[int, ...]) -> Any:
    *layout, needs_grad = packed
    source = _rebuild_tensor(*layout)
    return source.new_empty_strided(source.shape, strides).copy_(source).requires_grad_(needs_grad)


def _rebuild_storage(elements: Any) -> Any:
    return torch.from_numpy(elements).untyped_storage()


def _rebuild_tensor(
    elements: Any, dtype: Any, shape: Any, strides: Any, needs_grad: bool = False
) -> Any:
    tensor = torch.empty(0, dtype=dtype, device="cpu")
    # Only PyTorch's own memory can grow, as an empty tensor does as the `out` of an operation.
    storage = _rebuild_storage(elements) if len(elements) else tensor.untyped_storage()
    tensor.set_(storage, 0, shape, strides)
    return tensor.requires_grad_(needs_grad)
