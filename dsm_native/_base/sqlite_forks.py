"""Keeps a fork from happening while another thread is in a call of an SQLite store.

The child would inherit SQLite's mutexes without their owner, and hang at its first query. It would
also take the file locks of that call for its own.

A call first lists itself and then looks for a fork, and a fork does the reverse, so one of them
sees the other. Both waits are bounded, because either side may need a lock that the other holds.
"""

from __future__ import annotations

import threading

from dsm_native._base.log import warn
from dsm_native._base.per_process import PerProcess
from dsm_native._base.threads import sleep
from dsm_native._native import steady_time as time

WAIT_S_MAX = 5.0  # of a fork. A call that waits for the forking thread's transaction outlasts it.
_HANDLERS_S = 0.1  # for the other fork handlers, which may wait for further calls
_PAUSE_S = 0.0005


class ForkGate:
    """A context manager for each call, and the handlers of a fork."""

    def __init__(self) -> None:
        self._callers: list[int] = []
        self._forks: dict[int, float] = {}  # until when each thread holds back new calls
        self._unsafe_forks: set[int] = set()  # the threads whose wait has timed out

    def __enter__(self) -> None:
        self._callers.append(caller := threading.get_ident())
        while self._forks and self._must_yield(caller):
            self._callers.remove(caller)
            sleep(_PAUSE_S)
            self._callers.append(caller)

    def _must_yield(self, caller: int) -> bool:
        forks = self._forks.copy()
        is_nested = caller in forks or self._callers.count(caller) > 1
        return not is_nested and time.monotonic() < max(forks.values(), default=0)

    def __exit__(self, *_error: object) -> None:
        self._callers.remove(threading.get_ident())

    def close(self) -> None:
        """Hold back new calls, and wait for those of other threads."""
        forker = threading.get_ident()
        self._forks[forker] = deadline = time.monotonic() + WAIT_S_MAX
        while {*self._callers} - {forker}:
            if time.monotonic() >= deadline:
                self._unsafe_forks.add(forker)
                break
            sleep(_PAUSE_S)
        self._forks[forker] = time.monotonic() + _HANDLERS_S

    def open(self) -> None:
        """Admit calls again, and report a wait that timed out."""
        self._forks.pop(forker := threading.get_ident(), None)
        if forker in self._unsafe_forks:
            self._unsafe_forks.remove(forker)
            # Before the fork, an import of `logging` would register only half of its handlers.
            warn(
                "this process forked while another thread had been in a call of stores.SQLite for "
                "%g s, so the child may hang when it uses SQLite; let that call finish first, or "
                'start the child with "spawn" or "forkserver"',
                WAIT_S_MAX,
                once="fork during an SQLite call",
            )


gate = PerProcess(ForkGate)
