"""Reducers for library objects that a worker must share with its parent instead of copying.

No library is imported here until one of its objects is pickled or unpickled.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any


def reduce_tqdm_lock(value: Any) -> Any:
    """Return the reduction of tqdm's lock, or None for other values."""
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


def _rebuild_tqdm_lock(named_lock: Any) -> Any:
    from tqdm.std import TqdmDefaultWriteLock  # type: ignore[import-untyped, unused-ignore]

    lock: Any = TqdmDefaultWriteLock.__new__(TqdmDefaultWriteLock)
    lock.named_lock, lock.locks = named_lock, [named_lock]
    return lock


_ABSENT = object()
_WITH_GLOBAL_GENERATOR = ("random", "numpy.random")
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
    return not (
        isinstance(generator, getattr(sys.modules.get("random"), "SystemRandom", ()))
        or generator is getattr(sys.modules.get("torch"), "default_generator", None)
        or any(generator is _find_global_generator(module) for module in _WITH_GLOBAL_GENERATOR)
    )


def reseed_global_generators() -> None:
    """Give the global generators of `random`, numpy and PyTorch seeds from the operating system."""
    for module in _WITH_GLOBAL_GENERATOR:
        if hasattr(sys.modules.get(module), "seed"):
            sys.modules[module].seed()
    if hasattr(sys.modules.get("torch"), "default_generator"):
        sys.modules["torch"].default_generator.seed()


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


def _find_method(module: str, name: str) -> Any:
    return getattr(importlib.import_module(module).random.__self__, name)
