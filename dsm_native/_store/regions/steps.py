"""Continues the steps of coroutines that have stalled behind a stopped process (stalls.pyx).

    run_step      repeats a step in its own task, so a cancellation leaves no effect
    finish_step   moves a step that must happen, such as a release, to a thread and awaits it
    defer_step    does that without waiting, for the work that follows an effect

Hot paths try `call_step` first, which saves a coroutine. asyncio is imported on demand.
"""

from __future__ import annotations

from _thread import get_ident
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any, TypeVar

from dsm_native._base.awaiting import STALL_POLL_S
from dsm_native._base.log import warn
from dsm_native._native import steady_time as time
from dsm_native._native.stalls import StalledError, call_step, stalled_lines
from dsm_native.exceptions import ClosedError, LockTimeoutError

if TYPE_CHECKING:
    from concurrent.futures import Future

Result = TypeVar("Result")


class _Line:
    """The stalled steps of one name in one loop. They run in order, and only the first polls."""

    def __init__(self) -> None:
        import asyncio

        self._loop, self._get_task = asyncio.get_running_loop(), asyncio.current_task
        self._is_moving = asyncio.Event()
        self._last_task: object = None
        self.tickets: dict[object, None] = {}

    def is_current(self) -> bool:
        """Return False if the line's loop has stopped, or belongs to the parent process."""
        import asyncio

        return asyncio._get_running_loop() is self._loop

    def holds_back(self) -> bool:
        """Let a task continue after its turn, or busy tasks would keep the line alive forever."""
        return self.is_current() and not (
            self._is_moving.is_set() and self._get_task() is self._last_task
        )

    async def run(self, step: Callable[..., Result], arguments: tuple[Any, ...]) -> Result:
        import asyncio

        ticket, start = object(), time.monotonic()
        self.tickets[ticket] = None
        try:
            while next(iter(self.tickets)) is not ticket:
                await (asyncio.sleep(0) if self._is_moving.is_set() else self._is_moving.wait())
            while True:
                try:
                    result = call_step(None, step, *arguments)
                    self._last_task = self._get_task()
                    return result
                except StalledError as stall:
                    if time.monotonic() - start >= stall.handle.lock_timeout:
                        raise stall.__cause__ or stall from None
                self._is_moving.clear()
                self._last_task = None
                await asyncio.sleep(STALL_POLL_S)
        finally:
            if next(iter(self.tickets)) is ticket and not self._loop.is_closed():
                self._is_moving.set()
            del self.tickets[ticket]


async def run_step(name: Hashable, step: Callable[..., Result], *arguments: Any) -> Result:
    """Return `step(*arguments)`, after the stalled steps of the same `name` unless that is None.

    Raises:
        LockTimeoutError: If the step still stalls after `lock_timeout`.
    """
    try:
        return call_step(name, step, *arguments)
    except StalledError:
        pass
    key = get_ident(), name
    if (line := stalled_lines.get(key)) is None or not line.is_current():
        line = _Line()
        if name is not None:
            stalled_lines[key] = line
    try:
        return await line.run(step, arguments)
    finally:
        if not line.tickets and stalled_lines.get(key) is line:
            del stalled_lines[key]


def _start_thread(handle: Any, step: Callable[..., object], *arguments: Any) -> Future[object]:
    from dsm_native._store.regions.call_threads import replica_threads

    threads = replica_threads.get(handle, None, handle.name, LockTimeoutError)
    return threads.start(lambda _: step(*arguments))


def _report_failure(future: Future[object]) -> None:
    if (error := future.exception()) is not None and not isinstance(error, ClosedError):
        warn("cannot finish an awaited call in the background: %s", error)


async def finish_step(stall: StalledError, step: Callable[..., object], *arguments: Any) -> None:
    """Repeat a stalled step as a plain call in a thread, which a cancellation does not stop."""
    import asyncio

    future = _start_thread(stall.handle, step, *arguments)
    try:
        await asyncio.shield(asyncio.wrap_future(future))
    except asyncio.CancelledError:
        future.add_done_callback(_report_failure)
        raise


def defer_step(stall: StalledError, step: Callable[..., object], *arguments: Any) -> None:
    """Repeat a stalled step as a plain call in a thread, and return at once."""
    _start_thread(stall.handle, step, *arguments).add_done_callback(_report_failure)


def call_or_defer(step: Callable[..., object], *arguments: Any) -> None:
    """Run a step, and defer it if it stalls."""
    try:
        call_step(None, step, *arguments)
    except StalledError as stall:
        defer_step(stall, step, *arguments)
