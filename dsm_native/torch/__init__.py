"""A PyTorch `DataLoader` whose batches need no file in /dev/shm and no descriptor.

PyTorch's own iterator and worker loop run unchanged, so the order, seeds and errors are theirs.
Only the queues, the memory into which a batch is stacked and the mapping of frozen data differ.
"""

# This folder imports `mp`, `_values` and the layers below that.

from __future__ import annotations

from typing import Any, TypeVar

from torch.utils import data

from dsm_native.torch._workers import Collator, Context, unwrap_context

__all__ = ["DataLoader"]

T_co = TypeVar("T_co", covariant=True)


class DataLoader(data.DataLoader[T_co]):  # type: ignore[misc]
    """A `torch.utils.data.DataLoader` with the same arguments and a faster transport.

    Batches are ordinary, private, writable tensors. Frozen containers in a sample are thawed before
    `collate_fn` gets it. A worker's writes to frozen data stay in that worker.
    """

    @property
    def multiprocessing_context(self) -> Any:
        """The caller's context. With workers, it is wrapped to carry the transport."""
        context = super().multiprocessing_context
        return Context(context) if self.num_workers > 0 else context

    @multiprocessing_context.setter
    def multiprocessing_context(self, context: Any) -> None:
        super(DataLoader, type(self)).multiprocessing_context.__set__(self, unwrap_context(context))

    def _get_iterator(self) -> Any:
        overrides: dict[str, Any] = {"collate_fn": Collator(self.collate_fn, self.num_workers > 0)}
        if self.num_workers > 0:  # a subclass may have replaced the property
            overrides["multiprocessing_context"] = Context(self.multiprocessing_context)
        loader: Any = _Overlay(self, overrides)  # this loader retains the caller's settings
        return super(DataLoader, loader)._get_iterator()


class _Overlay:
    """Overrides some attributes of a loader. A copy would run the `__del__` of a subclass."""

    def __init__(self, loader: Any, overrides: dict[str, Any]) -> None:
        vars(self).update(overrides, _overlaid=loader)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self._overlaid, name, value)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._overlaid, name)

    def __len__(self) -> int:
        return len(self._overlaid)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return type(self._overlaid)  # for `super`
