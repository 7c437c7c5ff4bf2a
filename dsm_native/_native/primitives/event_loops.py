"""Waits for changes in shared memory inside an event loop: asyncio, uvloop or gevent.

Each loop has one waker per cluster while it has waiters. The waker polls the descriptor of a native
listener (listener.pyx), and runs one timer that covers killed writers. Every wait has this form:

    with TaskWait(watch) as wait:          # or GreenletWait
        while not (wait.arm() and attempt()):
            await wait.sleep(seconds)      # or wait.block(seconds)

The attempts run in the waiter itself, so a cancelled waiter has acquired nothing. Waits that name
the same `line` take turns: only the first one is armed, and it wakes the next one when it ends.
Only the loop's thread uses a waker and its waits.
"""

from __future__ import annotations

import math
import sys
import threading
import weakref
from collections import OrderedDict
from collections.abc import Hashable
from contextvars import Context
from importlib import import_module
from typing import TYPE_CHECKING, Any, Self

from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.forks import call_in_child
from dsm_native._native.primitives.listener import Listener, Watch

if TYPE_CHECKING:
    import asyncio

AUDIT_S = 0.1  # the timer's period, which bounds the delay after a kill or a closed cluster
POLL_S = 0.01  # its period for a listener without a descriptor
STALLED_S = 0.04  # an attempt that takes longer may have given up on an internal lock
RUN_S = 0.0005  # how long a caller may find its operations ready before the others of its loop run


class _Running(threading.local):
    since = 0.0  # when a task or greenlet of this thread last continued after giving way


running = _Running()


class _Waker:
    """The waits of one loop in one cluster. The loop and the waits keep it alive."""

    def __init__(self, loop: Any, handle: Handle) -> None:
        self.loop, self._handle = loop, handle
        self.listener: Listener[Wait] | None = None
        self.waits: set[Wait] = set()
        self.lines: dict[Hashable, OrderedDict[Wait, None]] = {}

    def open(self) -> Listener[Wait]:
        listener = self.listener = Listener(self._handle)
        period = AUDIT_S if listener.descriptor >= 0 else POLL_S
        try:
            # The callbacks outlive the first waiter, and must not retain its context variables.
            Context().run(self._start, listener.descriptor, period)
        except BaseException:
            self.listener = None
            listener.close()
            raise
        return listener

    def close(self) -> None:
        listener, self.listener = self.listener, None
        if listener is not None:
            self._stop(listener.descriptor)
            listener.close()

    def _collect(self) -> None:
        if self.listener is not None:
            for wait in self.listener.collect():
                wait.wake()

    def _audit(self) -> None:
        if not self.waits:
            self.close()
        elif self.listener is not None:
            for wait in self.listener.audit():
                wait.wake()

    def _start(self, descriptor: int, period: float) -> None:
        """Have the loop call `_collect` for the descriptor, if any, and `_audit` periodically."""
        raise NotImplementedError

    def _stop(self, descriptor: int) -> None:
        raise NotImplementedError

    def forked(self) -> None:
        """Stop sharing the descriptor with the parent process."""
        raise NotImplementedError


class _AsyncioWaker(_Waker):
    _inherited: tuple[Wait, ...] = ()  # waits from before a fork, which must arm again

    def _start(self, descriptor: int, period: float) -> None:
        if descriptor >= 0:
            self.loop.add_reader(descriptor, self._collect)
        self.loop.call_later(period, self._tick, period)

    def _tick(self, period: float) -> None:
        inherited, self._inherited = self._inherited, ()
        try:
            for wait in inherited:
                wait.wake()
            self._audit()
        finally:
            if self.listener is not None:
                self.loop.call_later(period, self._tick, period)

    def _stop(self, descriptor: int) -> None:
        if descriptor >= 0:
            self.loop.remove_reader(descriptor)

    def forked(self) -> None:
        # Most children never run the loop. One that does, such as a daemon, wakes the waits in the
        # next tick.
        self._inherited = tuple(self.waits)
        listener, self.listener = self.listener, None
        if listener is None:
            return
        descriptor = listener.descriptor
        listener.close()
        # The selector must forget the number, or it would never poll the next socket that gets it.
        # Removing a closed descriptor leaves the epoll set unchanged, which the parent shares.
        if isinstance(self.loop, sys.modules["asyncio"].SelectorEventLoop):
            self._stop(descriptor)


class _GeventWaker(_Waker):
    def _start(self, descriptor: int, period: float) -> None:
        self._watchers = [self.loop.loop.timer(period, period)]
        self._watchers[0].start(self._audit)
        if descriptor >= 0:
            self._watchers.append(self.loop.loop.io(descriptor, 1))  # 1: readable
            self._watchers[1].start(self._collect)

    def _stop(self, descriptor: int) -> None:
        while self._watchers:
            watcher = self._watchers.pop()
            watcher.stop()
            watcher.close()

    def forked(self) -> None:
        # Greenlets continue in the child. They arm their watches again, in a new listener.
        self.close()
        if self.loop is current_hub():
            for wait in self.waits:
                wait.wake()


_wakers: weakref.WeakValueDictionary[tuple[int, Handle], _Waker] = weakref.WeakValueDictionary()
_line_names: set[tuple[int, Hashable]] = set()  # of all wakers, which are slower to look up


def _after_fork() -> None:
    for waker in list(_wakers.values()):
        waker.forked()


call_in_child(_after_fork)


class Wait:
    """One wait for a watch, as a context manager.

    Args:
        watch: The awaited change.
        line: Names the waits of this loop that take turns with this one, or None.
    """

    __slots__ = ("_armed_at", "_line", "_listener", "_waker", "_watch")

    def __init__(self, kind: type[_Waker], loop: Any, watch: Watch, line: Hashable) -> None:
        waker = _wakers.get((id(loop), watch.handle))
        if waker is None:
            waker = _wakers[id(loop), watch.handle] = kind(loop, watch.handle)
        self._waker, self._watch, self._line = waker, watch, line
        self._listener: Listener[Wait] | None = None
        self._armed_at = math.inf

    def __enter__(self) -> Self:
        self._waker.waits.add(self)
        if self._line is not None:
            self._waker.lines.setdefault(self._line, OrderedDict())[self] = None
            _line_names.add((id(self._waker), self._line))
        return self

    def __exit__(self, *exception: object) -> None:
        self._waker.waits.discard(self)
        if self._listener is not None:
            self._listener.remove(self._watch)
        if self._line is None:
            return
        was_first, line = self.is_first(), self._waker.lines[self._line]
        del line[self]
        if not line:
            del self._waker.lines[self._line]
            _line_names.discard((id(self._waker), self._line))
        elif was_first:
            next(iter(line)).wake()

    def is_first(self) -> bool:
        """Return whether no other wait is ahead in the line."""
        return self._line is None or next(iter(self._waker.lines[self._line])) is self

    def arm(self) -> bool:
        """Make the next change end the sleep. Return False if another wait is ahead in the line."""
        if not self.is_first():
            return False
        self.arm_out_of_turn()
        return True

    def arm_out_of_turn(self) -> None:
        """Make the next change end the sleep, wherever the wait is in its line."""
        listener = self._waker.listener or self._waker.open()
        if listener is not self._listener:
            self._listener = listener
            listener.add(self._watch, self)
        listener.arm(self._watch)
        self._armed_at = time.monotonic()

    def _limit(self, seconds: float) -> float | None:
        """Return the timeout of a sleep. No writer signals the release of an internal lock."""
        if time.monotonic() - self._armed_at >= STALLED_S:
            return min(seconds, AUDIT_S)
        return None if seconds == math.inf else seconds

    def wake(self) -> None:
        """End the current sleep."""
        raise NotImplementedError


class TaskWait(Wait):
    """The wait of an asyncio task. It must not suspend between `arm` and `sleep`."""

    __slots__ = ("_future",)

    def __init__(self, watch: Watch, line: Hashable = None) -> None:
        super().__init__(_AsyncioWaker, sys.modules["asyncio"].get_running_loop(), watch, line)
        self._future: asyncio.Future[None] | None = None

    def wake(self) -> None:
        """End the current sleep."""
        # The tasks of a closed loop leave their lines when they are collected.
        if not (self._future is None or self._future.done() or self._waker.loop.is_closed()):
            self._future.set_result(None)

    async def sleep(self, seconds: float) -> None:
        """Suspend the task until a change, its turn, or the end of `seconds`, which may be inf."""
        loop = self._waker.loop
        self._future = future = loop.create_future()
        limit = self._limit(seconds)
        timer = None if limit is None else loop.call_later(limit, self.wake)
        try:
            await future
        finally:
            self._future = None
            if timer is not None:
                timer.cancel()


def has_line(handle: Handle, line: Hashable) -> bool:
    """Return whether a task of the running loop waits in that line."""
    if not _line_names:
        return False
    waker = _wakers.get((id(sys.modules["asyncio"].get_running_loop()), handle))
    return waker is not None and line in waker.lines


def current_hub() -> Any:
    """Return the gevent hub of this thread, or None if the caller cannot switch to one."""
    hub = upstream.find_gevent_hub() if "gevent" in sys.modules else None
    return None if hub is None or hub.dead or sys.modules["greenlet"].getcurrent() is hub else hub


def give_way_to_greenlets() -> None:
    """Let other greenlets run, unless they just did."""
    if time.monotonic() - running.since >= RUN_S and current_hub() is not None:
        sys.modules["gevent"].sleep(0)
        running.since = time.monotonic()


class GreenletWait(Wait):
    """The wait of a greenlet, in a thread for which `current_hub` is not None."""

    __slots__ = ("_woken",)

    def __init__(self, watch: Watch, line: Hashable = None) -> None:
        super().__init__(_GeventWaker, current_hub(), watch, line)
        self._woken = import_module("gevent.event").Event()

    def wake(self) -> None:
        """End the current or the next sleep."""
        self._woken.set()

    def block(self, seconds: float) -> None:
        """Run other greenlets until a change, this one's turn, or the end of `seconds`."""
        self._woken.wait(self._limit(seconds))
        self._woken.clear()
