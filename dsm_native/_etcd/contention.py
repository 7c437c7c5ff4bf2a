"""Reduces the conflicts between callers that read a key and then write it conditionally."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

from dsm_native._base.entropy import chance
from dsm_native._etcd.gateway import REQUEST_S
from dsm_native._native import steady_time as time

PAUSE_MAX_S = 0.5


class Turnstile:
    """Lets the threads of one process pass one at a time. No result depends on that."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def enter(self) -> Iterator[None]:
        """Wait for the other threads, but not for one that cannot reach etcd."""
        lock = self._lock
        if not lock.acquire(timeout=REQUEST_S):
            self._lock = threading.Lock()  # an interrupt may have left the old one locked
            yield
            return
        try:
            yield
        finally:
            lock.release()


def pace_attempts(at_once: int = 1) -> Iterator[None]:
    """Yield without end. After `at_once` attempts, pause randomly for ever more of their time."""
    yield from [None] * (at_once - 1)
    factor = 2
    while True:
        started_at = time.monotonic()
        yield
        factor = min(2 * factor, 32)
        time.sleep(chance.uniform(0, min(PAUSE_MAX_S, factor * (time.monotonic() - started_at))))
