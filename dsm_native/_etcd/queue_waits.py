"""Waits for an item, for space or for the end of a queue in etcd.

One thread per process and queue watches the queue's counts, and exits when it is no longer used.
Callers that wait for the same condition form a line, of which only the first is woken.

Processes form no line, because a dead one would hold up the others until its lease expires.
Instead, a process that has lost races hesitates for a random time. It sends no request if the watch
shows meanwhile that another process was faster.
"""

from __future__ import annotations

import contextlib
import copy
import encodings.idna  # noqa: F401 - a fork must not find the thread importing it
import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from dsm_native._base.entropy import chance
from dsm_native._etcd.gateway import PAUSE_S, REQUEST_S, LostError, Watch, seconds_left
from dsm_native._etcd.queue_store import QueueState, QueueStore
from dsm_native._native import steady_time as time
from dsm_native.exceptions import DSMError, UnreachableError

Result = TypeVar("Result")
Condition = Callable[[QueueState], bool]
QUIET_S = 5.0  # after this long without a change, the thread checks that its member is alive
LINGER_S = 5.0  # the thread outlives the last wait by this
HESITATION_MIN_S, HESITATION_MAX_S = 0.02, 0.25
SLEEP_MAX_S = 3600.0


@dataclass(eq=False)
class _Waiter:
    condition: Condition
    wake: Callable[[], object]
    refused: QueueState  # the state in which its latest attempt failed
    connections: int  # the watcher's count before that attempt
    loop: object = None  # has its own line, so that it holds up no thread while it is blocked
    is_overtaken: bool = False  # the queue was empty at some time while it hesitated


class QueueWatcher:
    """The waits of one process on one queue.

    An attempt returns its result, or the `QueueState` that made it fail.
    """

    def __init__(self, store: QueueStore) -> None:
        self.store = store
        self._lock = threading.RLock()
        self._lines: dict[tuple[Condition, object], list[_Waiter]] = {}
        self._hesitation_s = 0.0
        self._state: QueueState | None = None
        self._connections = 0
        self._watch: Watch | None = None
        self._thread: threading.Thread | None = None
        self._used_at = 0.0

    def wait(
        self, condition: Condition, attempt: Callable[[], Result | QueueState], deadline: float
    ) -> Result | QueueState:
        """Repeat an attempt when the condition holds, until it succeeds or the deadline passes."""
        connections, result = self._connections, attempt()
        if not isinstance(result, QueueState) or not seconds_left(deadline):
            return result
        woken = threading.Event()
        with self._line_up(_Waiter(condition, woken.set, result, connections)) as waiter:
            while True:
                woken.wait(min(seconds_left(deadline), SLEEP_MAX_S))
                time.sleep(self._hesitate(waiter, deadline))
                woken.clear()
                if self._should_attempt(waiter, deadline):
                    waiter.connections, result = self._connections, attempt()
                    if self._is_last_attempt(waiter, result, deadline):
                        return result

    async def wait_async(
        self,
        condition: Condition,
        attempt: Callable[[], Result | QueueState],
        deadline: float,
        undo: Callable[[Result], object] = lambda _: None,
    ) -> Result | QueueState:
        """Wait like `wait`. If the task is canceled, `undo` gets a result that it has missed."""
        import asyncio  # imported on demand

        run_attempt = partial(_run_in_thread, self.store, condition, attempt, undo)
        connections, result = self._connections, await run_attempt()
        if not isinstance(result, QueueState) or not seconds_left(deadline):
            return result
        loop, woken = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(woken.set)

        with self._line_up(_Waiter(condition, wake, result, connections, loop)) as waiter:
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(seconds_left(deadline), SLEEP_MAX_S)):
                        await woken.wait()
                await asyncio.sleep(self._hesitate(waiter, deadline))
                woken.clear()
                if self._should_attempt(waiter, deadline):
                    waiter.connections = self._connections
                    result = await run_attempt()
                    if self._is_last_attempt(waiter, result, deadline):
                        return result

    @contextlib.contextmanager
    def _line_up(self, waiter: _Waiter) -> Iterator[_Waiter]:
        name = waiter.condition, waiter.loop
        try:
            with self._lock:
                self._lines.setdefault(name, []).append(waiter)
                if self._thread is None or not self._thread.is_alive():
                    self._thread = threading.Thread(target=self._run, name="dsm queue", daemon=True)
                    self._thread.start()
                self._wake_first()
            yield waiter
        finally:
            with self._lock:
                line = self._lines.pop(name, [])
                if others := [each for each in line if each is not waiter]:
                    self._lines[name] = others
                self._used_at = time.monotonic()
                self._wake_first()

    def _is_due(self, waiter: _Waiter) -> bool:
        """Return whether another attempt may succeed or raise."""
        is_reconnected, state = waiter.connections != self._connections, self._state
        if self.store.gateway.closed or state is None:
            return self.store.gateway.closed or is_reconnected
        # A state from before this process's latest write would wake the next in line for nothing.
        if state.revision < self.store.written_revision:
            return False
        # A restored etcd reuses revisions, so they are compared within one connection only.
        is_newer = is_reconnected or state.revision > waiter.refused.revision
        return is_newer and waiter.condition(state)

    def _should_attempt(self, waiter: _Waiter, deadline: float) -> bool:
        is_due = self._is_due(waiter)
        if is_due and waiter.is_overtaken:
            waiter.wake()  # this is a new race, so it hesitates again
        return (is_due and not waiter.is_overtaken) or not seconds_left(deadline)

    def _hesitate(self, waiter: _Waiter, deadline: float) -> float:
        waiter.is_overtaken = False
        return min(chance.uniform(0, self._hesitation_s), seconds_left(deadline))

    def _is_last_attempt(self, waiter: _Waiter, result: object, deadline: float) -> bool:
        if not isinstance(result, QueueState):
            self._hesitation_s = 0.0
            return True
        if not seconds_left(deadline):
            return True
        self._hesitation_s = min(4 * self._hesitation_s or HESITATION_MIN_S, HESITATION_MAX_S)
        waiter.refused = result
        return False

    def _wake_first(self) -> None:
        with self._lock:
            for line in list(self._lines.values()):
                if line and self._is_due(line[0]):
                    line[0].wake()
                elif line and line[0].condition is QueueState.has_item:  # others must not starve
                    line[0].is_overtaken = True

    def close(self) -> None:
        """Stop the thread, and let the waiters find that the application is closed."""
        if (watch := self._watch) is not None:
            watch.close()
        self._wake_first()

    # ---- the thread ----------------------------------------------------------------------------

    def _is_needed(self) -> bool:
        is_used = self._lines or time.monotonic() < self._used_at + LINGER_S
        return bool(is_used) and not self.store.gateway.closed

    def _probe(self) -> bool:
        if self._is_needed():
            self.store.gateway.read("/v3/kv/range", {"key": self.store.state_range["key"]})
        return self._is_needed()

    def _run(self) -> None:
        while True:
            try:
                if self._probe():  # also selects a member that is alive
                    self._follow()
            except (LostError, UnreachableError):
                pass
            except DSMError:
                self._publish(None, reconnected=True)  # the waiters' own attempts report the error
            with self._lock:
                if not self._is_needed():
                    self._thread = self._state = self._watch = None
                    self.store.gateway.close_connection()
                    return
            time.sleep(PAUSE_S)

    def _follow(self) -> None:
        request = {"create_request": self.store.state_range}
        with self.store.gateway.watch(request, QUIET_S, self._probe) as self._watch:
            # The watch starts first. etcd would serve one from an earlier revision after a delay.
            messages = iter(self._watch)
            if next(messages, {"canceled": True}).get("canceled"):
                return
            state = self.store.read()
            first_revision, self.store.written_revision = state.revision, 0
            self._publish(state, reconnected=True)
            for message in messages:
                if message.get("canceled") or not self._is_needed():
                    return
                for event in message.get("events", ()):
                    if (revision := int(event["kv"]["mod_revision"])) > first_revision:
                        state.revision = revision
                        self.store.update(state, event["kv"])
                self._publish(state)

    def _publish(self, state: QueueState | None, reconnected: bool = False) -> None:
        self._state = copy.copy(state)
        self._connections += reconnected
        self._wake_first()


async def _run_in_thread(
    store: QueueStore,
    condition: Condition,
    attempt: Callable[[], Result | QueueState],
    undo: Callable[[Result], object],
) -> Result | QueueState:
    import asyncio  # imported on demand

    loop = asyncio.get_running_loop()
    outcome: Future[Result | QueueState] = Future()

    def run(_: float) -> None:
        if outcome.set_running_or_notify_cancel():
            try:
                outcome.set_result(attempt())
            except BaseException as error:
                outcome.set_exception(error)

    def revert() -> None:
        if not outcome.exception() and not isinstance(result := outcome.result(), QueueState):
            undo(result)

    try:
        await store._application._call_threads.get().submit(run, math.inf, lane=condition)
    except asyncio.CancelledError:
        if not outcome.cancel():  # `asyncio.run` waits for the loop's executor
            await asyncio.wait([loop.run_in_executor(None, revert)], timeout=REQUEST_S)
        raise
    return outcome.result()
