"""A replacement for `multiprocessing` that exports all of its names.

A script usually needs `dsm_native.mp` instead, whose pools have the standard meaning.

`Manager` and `Pool` come from dsm_native. Locks, values, arrays, queues and events are the standard
library's, created so that pool workers can receive them through `initargs` or as script globals.
All other names are unchanged, and so are all submodules but `pool`.
"""

from __future__ import annotations

import importlib
import multiprocessing
from importlib.util import find_spec
from multiprocessing.context import SpawnContext
from typing import TYPE_CHECKING, Any

from dsm_native._base.standard_modules import forward_submodules
from dsm_native._native.parsing import as_choice
from dsm_native.pools import forking
from dsm_native.pools.pool import Pool as Pool

if TYPE_CHECKING:
    from dsm_native.managed.manager import Manager as Manager

__all__ = list(multiprocessing.__all__)

# Objects of this start method have named semaphores, and work with all start methods.
_SPAWN = SpawnContext()  # the program may have replaced `multiprocessing.get_context`
_WITH_SEMAPHORES = {
    "Lock",
    "RLock",
    "Semaphore",
    "BoundedSemaphore",
    "Condition",
    "Event",
    "Barrier",
    "Queue",
    "JoinableQueue",
    "SimpleQueue",
    "Value",
    "Array",
}


def set_start_method(method: str | None, force: bool = False) -> None:
    """Set the start method of processes and of `Pool`.

    Args:
        method: "fork", "spawn" or "forkserver". With `force`, None restores the default.
        force: Whether to replace a method that is already set.

    Raises:
        RuntimeError: If a method is already set.
        ValueError: If the method is unknown.
    """
    method = as_choice(method, forking.START_METHODS)
    multiprocessing.set_start_method(method, force)
    forking.chosen_method = method


def __getattr__(name: str) -> Any:
    if name.startswith("_"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name == "Manager":  # a script that needs only a pool starts sooner without it
        return importlib.import_module("dsm_native.managed.manager").Manager
    if not hasattr(multiprocessing, name) and find_spec(f"multiprocessing.{name}"):
        return importlib.import_module(f"multiprocessing.{name}")
    return getattr(_SPAWN if name in _WITH_SEMAPHORES else multiprocessing, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


forward_submodules(__name__, __path__)
