"""The `buffersize` of `imap`, `imap_unordered` and an executor's `map`."""

from __future__ import annotations

import operator
import sys
from multiprocessing import pool
from typing import Any

from dsm_native._native.tasks.call_queue import StreamJob


def check_buffersize(buffersize: Any) -> int:
    """Return the bound, or 0 for None. The errors are those of the standard executor."""
    if buffersize is None:
        return 0
    if not hasattr(buffersize, "__index__"):
        raise TypeError("buffersize must be an integer or None")
    if buffersize < 1:
        raise ValueError("buffersize must be None or > 0")
    return min(operator.index(buffersize), sys.maxsize)


class BoundedIterator(pool.IMapIterator):  # type: ignore[type-arg]
    """Reads a stream that has a bound, and ends it if the program drops it halfway."""

    def __init__(self, job: StreamJob) -> None:
        self._stream = job

    def __next__(self, timeout: float | None = None) -> Any:
        return self._stream.next(timeout)

    next = __next__

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_stream"), name)

    def __del__(self) -> None:
        self._stream._abandon()
