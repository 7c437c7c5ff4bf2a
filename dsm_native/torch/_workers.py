"""The context that gives any PyTorch loader our queues and workers.

Libraries rebuild a loader from its public attributes, and the context is one of them. It therefore
carries everything, and `collate_fn`, `dataset` and `worker_init_fn` remain the caller's objects.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from multiprocessing.context import BaseContext
from typing import Any

import numpy
import torch
from torch.utils import data

from dsm_native._native import upstream
from dsm_native.mp._reducers import Target
from dsm_native.torch._batches import TensorQueue, replace_stacking


class Collator:
    """Calls a `collate_fn` with samples that hold no frozen containers.

    Attributes:
        queue: The queue into which a worker puts its batches, or None.
    """

    def __init__(self, collate: Callable[[Any], Any], is_in_worker: bool) -> None:
        self._collate, self._is_in_worker = collate, is_in_worker
        self.queue: TensorQueue | None = None

    def __call__(self, samples: Any) -> Any:
        """Return the batch."""
        frozen = upstream.find_imported("dsm_native._native.frozen.frozen")
        if frozen is not None:
            # Neither stacking nor a queue copies such a sample, and a tensor is never read-only.
            copies_arrays = self._collate is data.default_convert and not self._is_in_worker
            samples = frozen.thaw_samples(samples, numpy.ndarray if copies_arrays else None)
        if self.queue is None:
            return self._collate(samples)
        return self.queue.collate(self._collate, samples)


class Context:
    """Stands for the caller's context or None, and compares equal to it.

    It passes as an instance of that context's class, and has all of its attributes. The pickle of a
    rebuilt loader names this class, which must keep its module and name.
    """

    def __init__(self, context: Any) -> None:
        self.original: Any = unwrap_context(context)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return BaseContext if self.original is None else type(self.original)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._resolve(), name)

    def _resolve(self) -> Any:
        # This fixes the default start method, so merely reading the loader's attribute must not.
        return torch.multiprocessing.get_context() if self.original is None else self.original

    def __eq__(self, other: object) -> bool:
        return bool(self.original == unwrap_context(other))

    def __hash__(self) -> int:
        return hash(self.original)

    def __bool__(self) -> bool:
        return self.original is not None

    def __repr__(self) -> str:
        return f"<dsm_native.torch context for {self.original!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return Context, (self.original,)

    def Queue(self, maxsize: int = 0) -> Any:  # noqa: N802
        """Return a queue that needs no file for a tensor."""
        return TensorQueue(maxsize)

    def Process(self, *args: Any, **options: Any) -> Any:  # noqa: N802
        """Return a process of the context. Only a loader's worker is changed."""
        arguments = [*options.get("args", ())]
        index = _find_collate_fn(options.get("target"), arguments)
        if index is not None:
            if type(arguments[index]) is not Collator:
                arguments[index] = Collator(arguments[index], True)
            target = partial(_run_worker, options["target"], *arguments)
            options.update(target=Target(target, self._resolve().get_start_method()), args=())
        return self._resolve().Process(*args, **options)


def unwrap_context(context: Any) -> Any:
    """Return the context that the caller has passed to a loader."""
    return context.original if type(context) is Context else context


def _find_collate_fn(target: Any, arguments: list[Any]) -> int | None:
    """Return the index of `collate_fn` among the arguments of a worker's loop, or else None."""
    for index, argument in enumerate(arguments):
        if type(argument) is Collator:
            return index
    try:
        return [*inspect.signature(target).parameters][: len(arguments)].index("collate_fn")
    except (TypeError, ValueError):
        return None


def _run_worker(loop: Callable[..., None], /, *args: Any, **options: Any) -> None:
    from dsm_native._native.frozen import frozen

    frozen.separate_equal_arrays()
    replace_stacking()  # a data set may collate its own batches
    queues = [one for one in args if type(one) is TensorQueue]  # of indices, and then of batches
    for collator in [one for one in args if type(one) is Collator and queues]:
        collator.queue = queues[0].batches = queues[-1]
    loop(*args, **options)
