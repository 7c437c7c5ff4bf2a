"""The iterators of `imap` and `imap_unordered` that have a `buffersize` or a progress bar."""

from __future__ import annotations

from collections.abc import Callable
from multiprocessing import pool

from dsm_native._native.mp.call_queue import StreamJob

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class StreamIterator(pool.IMapIterator):  # type: ignore[type-arg]
    """Reads a stream. If the program drops it halfway, a stream with a bound ends.

    `close` is called when the stream has ended or is dropped.
    """

    def __init__(self, job: StreamJob, close: Callable[[], object]) -> None:
        self._stream, self._close = job, close

    def __next__(self, timeout: float | None = None) -> Any:
        try:
            return self._stream.next(timeout)
        except StopIteration:
            self._close()
            raise

    next = __next__

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_stream"), name)

    def __del__(self) -> None:
        self._stream._abandon()
        self._close()
