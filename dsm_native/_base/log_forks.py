"""Keeps forks apart from the log handlers that this package's threads run.

The child would inherit the locks of a running handler, and hang at its own first record. Each side
first announces itself and then checks for the other, so no lock is held that Ctrl-C could leak.
A handler may need the forking thread, so an announcement expires after `STALL_S`.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Iterator

from dsm_native._base import threads
from dsm_native._native import steady_time as time
from dsm_native._native.forks import call_in_child

STALL_S = 10.0
POLL_S = 0.0002
REGISTRATIONS_MAX = 16  # Python cannot remove a fork handler

# The time of each thread's announcement.
_handling: dict[int | None, float] = {}
_forking: dict[int | None, float] = {}
_module_counts = [0]  # followed by the number of modules at each registration


def _has_others(times: dict[int | None, float]) -> bool:
    own, oldest = threading.get_ident(), time.monotonic() - STALL_S
    return any(thread != own and since > oldest for thread, since in times.copy().items())


def is_stalled(thread: int | None) -> bool:
    """Return whether a thread has been running one handler for more than `STALL_S`."""
    now = time.monotonic()
    return now - _handling.get(thread, now) > STALL_S


@contextlib.contextmanager
def running_handlers() -> Iterator[None]:
    """Wait for the forks that have started, and have later ones wait for the block."""
    if _module_counts[-1] < len(sys.modules) and len(_module_counts) <= REGISTRATIONS_MAX:
        _register()
    own = threading.get_ident()
    try:
        _handling[own] = time.monotonic()
        while _forking and _has_others(_forking):
            del _handling[own]
            threads.sleep(POLL_S)
            _handling[own] = time.monotonic()
        yield
    finally:
        _handling.pop(own, None)


def _register() -> None:
    """The newest fork handler runs first. Others take locks that a log handler may need.

    Behind such a newer one, a fork waits for `STALL_S` at worst.
    """
    with threads.importing:
        import logging  # noqa: F401 - it has such a fork handler
    _module_counts.append(len(sys.modules))
    os.register_at_fork(before=_pause, after_in_parent=_resume)


def _pause() -> None:
    own = threading.get_ident()
    _forking[own] = time.monotonic()
    while _has_others(_handling) and not threads.is_in_hub():
        threads.sleep(POLL_S)
        _forking[own] = time.monotonic()


def _resume() -> None:
    _forking.pop(threading.get_ident(), None)


def _forget() -> None:
    _handling.clear()
    _forking.clear()


call_in_child(_forget)


@contextlib.contextmanager
def pausing_handlers() -> Iterator[None]:
    """Wait before a fork in the block. Python would ignore Ctrl-C during the fork's own wait."""
    try:
        _pause()
        yield
    finally:
        _resume()
