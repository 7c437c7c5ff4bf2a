"""Who waits for results takes them in for all: one thread pumps, the others sleep.

Any thread may wait. The first to come listens to the wakeup and lets the scheduler hand out what
comes; the others sleep until they are told, or a slice of time has passed, and then pump in their
turn if that thread has gone.

  I  nobody waits for a lock that somebody may hold while code of users runs: the place at the pump
     is tried for, and who hands out holds nothing else
  I  such code may come into anything here: a signal's handler, a finalizer. If it waits, its thread
     pumps or sleeps as any other, though it pumps already further down on its own stack
  I  if a thread is kept from the pump in that way, the collector takes in what comes meanwhile;
     and always where threads are greenlets, of which one that listens would stop the others
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from dsm_native._base.deadline import SLICE_S
from dsm_native._base.threads import green
from dsm_native._native.completion import call_holding
from dsm_native._native.handle import Handle
from dsm_native._native.worker_channel import Wakeup

if TYPE_CHECKING:
    from dsm_native.tasks.scheduler import Scheduler


class ResultPump:
    """The waiting threads of one scheduler. `wakeup` is where it listens."""

    def __init__(self, wakeup: Wakeup, handle: Handle) -> None:
        self._wakeup, self._handle = wakeup, handle
        self._place = threading.RLock()  # held by the thread that pumps
        self._listening = False
        self._sleepers: deque[Any] = deque()  # a lock for each of them

    def tell(self) -> None:
        """Something was handed out: who sleeps looks again."""
        with contextlib.suppress(IndexError):
            while self._sleepers:
                self._sleepers.popleft().release()

    def wait_until(
        self,
        scheduler: Scheduler,
        done: Callable[[], bool],
        timeout: float | None,
        sleepers: deque[Any] | None,
    ) -> bool:
        """See `Scheduler.wait_until`."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while not done():
            scheduler.check_process()
            left = SLICE_S if deadline is None else min(SLICE_S, deadline - time.monotonic())
            if left <= 0:
                return False
            scheduler.check_running()
            pump = partial(self._pump, scheduler, done, deadline)
            if green() or not call_holding(self._place, pump):
                _sleep(done, left, self._sleepers if sleepers is None else sleepers)
        return True

    def _pump(self, scheduler: Scheduler, done: Callable[[], bool], deadline: float | None) -> None:
        again = self._listening  # further down on this stack
        changes = self._wakeup.changes()
        try:
            self._listening = True
            if not again:
                self._wakeup.lead()
            while not scheduler.closed():
                changes = self._wakeup.changes()
                scheduler.pump()
                if done() or (deadline is not None and time.monotonic() >= deadline):
                    return
                self._wakeup.listen_first(self._handle, changes, 1)
        finally:
            if not again:
                self._listening = False
                self._wakeup.leave(changes)


def _sleep(done: Callable[[], bool], left: float, sleepers: deque[Any]) -> None:
    """Sleeps until somebody releases the lock that it adds to the sleepers."""
    told = threading.Lock()
    told.acquire()
    sleepers.append(told)
    try:
        if not done():
            told.acquire(timeout=left)
    finally:
        with contextlib.suppress(ValueError):
            sleepers.remove(told)
