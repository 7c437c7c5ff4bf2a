"""Reducers for library objects that a worker must share with its parent instead of copying.

No library is imported here until one of its objects is pickled or unpickled.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any

from dsm_native._native import upstream
from dsm_native._native.values.generators import generator_reducers, reduce_global_generator
from dsm_native._stored import stably_named


def reduce_shared_object(value: Any) -> Any:
    """Return the reduction of a global generator, loguru's logger or tqdm's lock, or None."""
    if (kind := type(value)) in generator_reducers():
        return reduce_global_generator(value)
    if kind.__name__ == "Logger" and kind.__module__.partition(".")[0] == "loguru":
        options = upstream.options_of_logger(value)
        return None if options is None else (_find_logger, (options,))
    return _reduce_tqdm_lock(value)


def _find_logger(options: Any) -> Any:
    return upstream.logger_with(options)


def _reduce_tqdm_lock(value: Any) -> Any:
    kind = type(value)
    if (
        kind.__name__ == "TqdmDefaultWriteLock"
        and kind.__module__ == "tqdm.std"
        and hasattr(value, "locks")
    ):
        return _rebuild_tqdm_lock, (_add_named_lock(value),)
    return None


def _add_named_lock(lock: Any) -> Any:
    """Extend tqdm's lock, whose own semaphore serves only forked children, with a named one."""
    import multiprocessing

    with lock:
        if "named_lock" not in vars(lock):
            lock.named_lock = multiprocessing.get_context("spawn").RLock()
            lock.named_lock.acquire()  # the end of the block releases all listed locks
            lock.locks.append(lock.named_lock)
    return lock.named_lock


@stably_named
def _rebuild_tqdm_lock(named_lock: Any) -> Any:
    from tqdm.std import TqdmDefaultWriteLock  # type: ignore[import-untyped, unused-ignore]

    lock: Any = TqdmDefaultWriteLock.__new__(TqdmDefaultWriteLock)
    lock.named_lock, lock.locks = named_lock, [named_lock]
    return lock


_ABSENT = object()
_WITH_GLOBAL_GENERATOR = ("random", "numpy.random")


def reduce_random_function(method: Any) -> Any:
    """Return a reduction by name for a function such as `random.randint`, or None.

    Such a function is a method of its module's generator. A pickle would contain a copy of that
    generator, and all workers would draw the same numbers.
    """
    for module in _WITH_GLOBAL_GENERATOR:
        if method.__self__ is _find_global_generator(module):
            return _find_method, (module, method.__name__)
    return None


def _find_global_generator(module: str) -> Any:
    return getattr(getattr(sys.modules.get(module), "random", None), "__self__", _ABSENT)


@stably_named
def _find_method(module: str, name: str) -> Any:
    return getattr(importlib.import_module(module).random.__self__, name)
