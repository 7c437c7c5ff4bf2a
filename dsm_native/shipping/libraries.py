"""Reducers for library objects that a worker must share with its parent instead of copying.

No library is imported here until one of its objects is pickled or unpickled.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any


def reduce_for_pool(value: Any, _by_value: Any = None) -> Any:
    """Return the reduction of a loguru logger or of tqdm's lock, or None for other values."""
    kind = type(value)
    if kind.__name__ == "Logger" and kind.__module__ == "loguru._logger":
        if value._core is sys.modules["loguru"].logger._core:
            return _rebuild_logger, (value._options,)
    elif kind.__name__ == "TqdmDefaultWriteLock" and kind.__module__ == "tqdm.std":
        return _rebuild_tqdm_lock, (_add_named_lock(value),)
    return None


def _rebuild_logger(options: Any) -> Any:
    """Return the worker's logger with the sender's bound context. Sinks are not copied."""
    from loguru import logger

    own: Any = logger
    return own if own._options == options else type(own)(own._core, *options)


def _add_named_lock(lock: Any) -> Any:
    """Extend tqdm's lock, whose own semaphore serves only forked children, with a named one."""
    import multiprocessing

    with lock:
        if "named_lock" not in vars(lock):
            lock.named_lock = multiprocessing.get_context("spawn").RLock()
            lock.named_lock.acquire()  # the end of the block releases all listed locks
            lock.locks.append(lock.named_lock)
    return lock.named_lock


def _rebuild_tqdm_lock(named_lock: Any) -> Any:
    from tqdm.std import TqdmDefaultWriteLock  # type: ignore[import-untyped, unused-ignore]

    lock: Any = TqdmDefaultWriteLock.__new__(TqdmDefaultWriteLock)
    lock.named_lock, lock.locks = named_lock, [named_lock]
    return lock


_GENERATORS = {
    "random": ("Random",),
    "numpy.random": ("Generator", "RandomState", "BitGenerator", "SeedSequence"),
    "torch": ("Generator",),
}


def list_generator_classes() -> tuple[type, ...]:
    """Return the classes of random generators in the imported libraries."""
    found = (
        getattr(sys.modules.get(module), name, None)
        for module, names in _GENERATORS.items()
        for name in names
    )
    return tuple(kind for kind in found if kind is not None)


def is_random_generator(value: Any) -> bool:
    """Return whether the value is a random generator of the standard library, numpy or PyTorch."""
    return issubclass(type(value), list_generator_classes())


def is_private_generator(generator: Any) -> bool:
    """Return whether all forks would draw the same numbers from a generator."""
    reseeded = (
        getattr(getattr(sys.modules.get(module), "random", None), "__self__", None)
        for module in ("random", "numpy.random")
    )
    return not (
        isinstance(generator, getattr(sys.modules.get("random"), "SystemRandom", ()))
        or generator is getattr(sys.modules.get("torch"), "default_generator", None)
        or any(generator is one for one in reseeded)
    )


def reseed_global_generators() -> None:
    """Give the global generators of `random`, numpy and PyTorch seeds from the operating system."""
    for module in ("random", "numpy.random"):
        if module in sys.modules:
            sys.modules[module].seed()
    if hasattr(sys.modules.get("torch"), "default_generator"):
        sys.modules["torch"].default_generator.seed()


def reduce_random_function(method: Any) -> Any:
    """Return a reduction by name for a function such as `random.randint`, or None.

    Such a function is a method of its module's generator. A pickle would contain a copy of that
    generator, and all workers would draw the same numbers.
    """
    for module, generator in (("random", "_inst"), ("numpy.random.mtrand", "_rand")):
        if method.__self__ is getattr(sys.modules.get(module), generator, method):
            return _find_method, (module, generator, method.__name__)
    return None


def _find_method(module: str, generator: str, name: str) -> Any:
    return getattr(getattr(importlib.import_module(module), generator), name)
