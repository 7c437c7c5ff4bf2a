"""One waiting thread receives results for all threads while the others sleep.

Any thread may wait. The first one becomes the pump: it listens for the wakeup and has the scheduler
deliver results. The others sleep until they are notified or a time slice ends, and take over if the
pump has left.

Invariants:

- No thread blocks on a lock that may be held while user code runs. The pump role is acquired
  without blocking, and the delivering thread holds no other lock.
- User code, such as a signal handler or a finalizer, may interrupt any code here. If it waits, its
  thread pumps or sleeps like any other, even if an outer frame is already pumping.
- While such code diverts a thread from the pump, the collector receives the results. It always does
  so with greenlets, because a listening greenlet would block the others.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from dsm_native._base.deadline import SLICE_S
from dsm_native._base.threads import green
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.tasks.completion import call_holding
from dsm_native._native.tasks.worker_channel import Wakeup

if TYPE_CHECKING:
    from dsm_native._tasks.scheduling.scheduler import Scheduler


class ResultPump:
    """The threads that wait for one scheduler's results. The pump listens on `wakeup`."""

    def __init__(self, wakeup: Wakeup, handle: Handle) -> None:
        self._wakeup, self._handle = wakeup, handle
        self._role = threading.RLock()  # held by the thread that pumps
        self._listening = False
        self._sleepers: deque[Any] = deque()  # one lock per sleeping thread

    def is_listening(self) -> bool:
        """Return whether a waiting thread is the pump."""
        return self._listening

    def wake_sleepers(self) -> None:
        """Wake the sleeping threads after a result was delivered."""
        while self._sleepers:
            with contextlib.suppress(IndexError):  # another thread was faster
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
            remaining = SLICE_S if deadline is None else min(SLICE_S, deadline - time.monotonic())
            if remaining <= 0:
                return False
            scheduler.check_running()
            pump = partial(self._pump, scheduler, done, deadline)
            if green() or not call_holding(self._role, pump):
                _sleep(done, remaining, self._sleepers if sleepers is None else sleepers)
        return True

    def _pump(self, scheduler: Scheduler, done: Callable[[], bool], deadline: float | None) -> None:
        is_reentrant = self._listening  # an outer frame of this thread is pumping
        changes = self._wakeup.changes()
        try:
            self._listening = True
            if not is_reentrant:
                self._wakeup.lead()
            while not scheduler.closed():
                changes = self._wakeup.changes()
                scheduler.pump()
                if done() or (deadline is not None and time.monotonic() >= deadline):
                    return
                self._wakeup.listen_first(self._handle, changes, 1, scheduler.channels)
        finally:
            if not is_reentrant:
                self._listening = False
                self._wakeup.leave(changes)


def _sleep(done: Callable[[], bool], remaining: float, sleepers: deque[Any]) -> None:
    """Add a lock to `sleepers`, and sleep until it is released or the time is up."""
    wakeup = threading.Lock()
    wakeup.acquire()
    sleepers.append(wakeup)
    try:
        if not done():
            wakeup.acquire(timeout=remaining)
    finally:
        with contextlib.suppress(ValueError):
            sleepers.remove(wakeup)
