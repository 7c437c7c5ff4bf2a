"""Stacks and sends the batches of a loader's workers.

PyTorch's own workers stack a batch into a new file in /dev/shm. Here, the default `collate_fn`
stacks it into a draft: a reused block of the queue, which is then sent without a copy. Any other
function may retain its batch, so that is stacked in private memory and copied.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from queue import Empty
from typing import Any

import torch
from torch.utils import data
from torch.utils.data._utils.collate import collate_tensor_fn, default_collate_fn_map

from dsm_native._native.upstream import wrap_loader_error
from dsm_native._values.arrays.tensor_copies import is_dense, reduce_to_copy
from dsm_native.mp.queues import Queue

_destination: ContextVar[TensorQueue | None] = ContextVar("destination", default=None)
_reduce = partial(reduce_to_copy, expands=True)


class TensorQueue(Queue):
    """A queue that copies the elements of all CPU tensors, even of those in shared memory.

    Attributes:
        batches: For a worker's queue of indices, the queue into which that worker puts its batches.
    """

    batches: TensorQueue | None = None

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Remove and return the oldest item. An idle worker frees the blocks of its batches."""
        try:
            return super().get(block, timeout)
        except Empty:
            if self.batches is not None:
                self.batches._fifo.poll(0)
            raise

    def put(self, obj: Any, block: bool = True, timeout: float | None = None) -> None:
        """Append a copy of an item. A worker replaces an unpicklable batch by its error."""
        if self._closed:
            raise ValueError(f"Queue {self!r} is closed")
        try:
            self._fifo.put(obj, block, timeout, _reduce)
        except Exception:
            if (worker := data.get_worker_info()) is None:
                raise
            self._fifo.put((obj[0], wrap_loader_error(worker.id)), block, timeout, _reduce)

    def collate(self, function: Callable[[Any], Any], samples: Any) -> Any:
        """Return a batch that the caller will put into this queue, and then drop."""
        is_default = function is data.default_collate and all(
            one is _stack or getattr(one, "__module__", None) == collate_tensor_fn.__module__
            for one in default_collate_fn_map.values()
        )
        token = _destination.set(self if is_default else None)
        try:
            return function(samples)
        finally:
            _destination.reset(token)

    def create_tensor(self, shape: tuple[int, ...], model: Any) -> Any:
        """Return a tensor like `model.new_empty(shape)` in a draft, or None."""
        if type(model) is not torch.Tensor or not model.is_cpu:
            return None
        draft = self._fifo.blocks.create_draft(torch.Size(shape).numel() * model.element_size())
        return None if draft is None else torch.frombuffer(draft, dtype=model.dtype).view(shape)


def replace_stacking() -> None:
    """Change PyTorch's documented table, which also reaches a `collate_fn` of the program."""
    if default_collate_fn_map.get(torch.Tensor) is collate_tensor_fn:
        default_collate_fn_map[torch.Tensor] = _stack


def _stack(batch: Any, *, collate_fn_map: Any = None) -> Any:
    """As in PyTorch's workers, the result is contiguous and has the first sample's dtype."""
    first = batch[0]
    if not is_dense(first):
        return collate_tensor_fn(batch, collate_fn_map=collate_fn_map)
    shape, queue = (len(batch), *first.shape), _destination.get()
    out = None if queue is None else queue.create_tensor(shape, first)
    return torch.stack(batch, out=first.new_empty(shape) if out is None else out)
