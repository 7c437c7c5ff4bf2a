"""A replacement for `multiprocessing.pool`. All names but `Pool` are the standard library's."""

from __future__ import annotations

import multiprocessing.pool
from multiprocessing.pool import ThreadPool as ThreadPool
from typing import Any

from dsm_native.pools.pool import Pool as Pool

__all__ = ["Pool", "ThreadPool"]


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(multiprocessing.pool, name)
