"""A replacement for `multiprocessing` that exports all of its names.

`Manager` and `Pool` come from dsm_native. Locks, values, arrays, queues and events are the standard
library's, created so that pool workers can receive them through `initargs` or as script globals.
All other names are unchanged.
"""

from __future__ import annotations

import importlib
import multiprocessing
from importlib.util import find_spec
from typing import Any

from dsm_native.managed.manager import Manager as Manager
from dsm_native.managed.pool import Pool as Pool

__all__ = list(multiprocessing.__all__)

# Objects of this start method have named semaphores, and work with all start methods.
_SPAWN = multiprocessing.get_context("spawn")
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


def __getattr__(name: str) -> Any:
    if name.startswith("_"):  # with its __path__, its modules would be imported a second time
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if not hasattr(multiprocessing, name) and find_spec(f"multiprocessing.{name}"):
        return importlib.import_module(f"multiprocessing.{name}")
    return getattr(_SPAWN if name in _WITH_SEMAPHORES else multiprocessing, name)
