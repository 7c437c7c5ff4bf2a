"""Decides how an item of an `mp.Queue` or the result of a pool carries a tensor.

A CPU tensor is copied, so it outlives its sender and holds no descriptor. One that is shared on
purpose (tensors.py) keeps PyTorch's reducer, and its receiver passes it on as shared too.

That reducer needs a live sender. A spawned producer's arguments are shared without its program's
doing, so a receiver falls back on the tensor's creator. If the creator has dropped the tensor, the
message also has a copy.
"""

from __future__ import annotations

import copyreg
import os
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch

from dsm_native._base.files.descriptors import reopen_descriptor
from dsm_native._native import upstream
from dsm_native._tasks.shipping import tensors
from dsm_native._values.arrays.sent_copies import find_storage
from dsm_native._values.arrays.tensor_copies import is_dense, reduce_to_copy

_SENDER_ERRORS = FileNotFoundError, ConnectionError, EOFError  # if it has exited
_reducers = upstream.find("multiprocessing.reduction:ForkingPickler._extra_reducers", {})


def reduce_sent(value: Any, is_result: bool) -> Any:
    """Reduce a tensor or an untyped storage. This is a `reducer_override`."""
    kind = type(value)
    if kind not in (torch.Tensor, torch.nn.Parameter, torch.UntypedStorage) and (
        kind in _reducers or kind in copyreg.dispatch_table
    ):
        return NotImplemented
    if (storage := _find_plain_storage(value)) is None:
        return reduce_to_copy(value)
    extent = find_storage(storage)
    if extent is not None and not (extent.is_frozen or is_result):
        return NotImplemented  # a copy would lose the writes to an array of `share` or `zeros`
    if not storage.is_shared():
        return reduce_to_copy(value)
    file = tensors.name_file(storage)
    if not tensors.is_shared_on_purpose(file):
        return reduce_to_copy(value)
    if storage is value and kind in _reducers:
        return _receive_shared, (file, storage.nbytes(), *_reducers[kind](storage))
    is_dropped = file.endswith(" (deleted)") and not tensors.find_at_creator(file)
    if is_dropped and kind is torch.Tensor and value.is_leaf:
        return _receive_or_copy, (file, bytes(ForkingPickler.dumps(value)), *reduce_to_copy(value))
    return NotImplemented


def _find_plain_storage(value: Any) -> Any:
    if not isinstance(value, torch.Tensor):
        return value if value.device.type == "cpu" else None
    has_storage = (
        type(value).__torch_dispatch__ is torch.Tensor.__torch_dispatch__
        and not torch.nn.parameter.is_lazy(value)
        and value.is_cpu
        and (is_dense(value) or value.is_quantized)
    )
    return value.untyped_storage() if has_storage else None


def _receive_shared(file: str, size: int, rebuild: Any, arguments: tuple[Any, ...]) -> Any:
    tensors.record_arrival(file)
    try:
        return rebuild(*arguments)
    except _SENDER_ERRORS:
        link = tensors.find_at_creator(file)
        number = link and reopen_descriptor(link, os.O_RDWR, lambda one: os.readlink(one) == file)
        if not number:
            raise
    try:
        return upstream.open_storage(number, size)
    finally:
        os.close(number)


def _receive_or_copy(file: str, shared: bytes, rebuild: Any, arguments: tuple[Any, ...]) -> Any:
    tensors.record_arrival(file)
    try:
        return ForkingPickler.loads(shared)
    except _SENDER_ERRORS:
        return rebuild(*arguments)
