"""Named barriers with the interface of `threading.Barrier`, plus an `await` form.

A party that dies breaks the barrier, so that no process waits for it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Duration, deadline_of, optional_timeout
from dsm_native._native.primitives.rendezvous import BarrierCore
from dsm_native._store.attached import reattach_object
from dsm_native._store.regions.steps import call_or_defer, run_step
from dsm_native._store.sync import waiting
from dsm_native.exceptions import BrokenBarrierError


class Barrier(BarrierCore):
    """A named `threading.Barrier`. Open one with `Cluster.barrier`.

    `action` and `timeout` belong to this handle. The last party to arrive runs its own action
    before the others continue. If the action raises, the barrier breaks.

    The barrier also breaks when a process dies that is waiting, or that passed it the last time. A
    process that dies before its first wait is not known as a party, so use a timeout for that case.

    Attributes:
        action: The function that this handle calls if it arrives last, or None.
        timeout: The default timeout of `wait` in seconds, or None.
    """

    __slots__ = ("action", "timeout")

    def __init__(
        self,
        handle: Handle,
        name: str,
        parties: int,
        action: Callable[[], object] | None = None,
        timeout: Duration | None = None,
    ) -> None:
        super().__init__(handle, name, parties)
        self.action, self.timeout = action, optional_timeout(timeout)

    def wait(self, timeout: Duration | None = None) -> int:
        """Wait until all parties have arrived.

        Args:
            timeout: Seconds to wait. Defaults to the barrier's `timeout`.

        Returns:
            The number of parties that arrived before this one.

        Raises:
            BrokenBarrierError: If the barrier is broken or reset, or if the timeout expires, which
                breaks it.
        """
        end = self._end(timeout)
        while True:
            index, generation, last = self._arrive(self.action is not None)
            if last:
                self._act(generation)
                return int(index)
            with self._broken_by_exceptions(generation):
                if not self._await_generation(generation, self._left(end)):
                    return self._given_up(index, generation)
            if index < self.parties:
                return int(index)

    async def wait_async(self, timeout: Duration | None = None) -> int:
        """Wait for all parties without blocking the event loop. See `wait`.

        Cancelling the waiting task breaks the barrier.

        Args:
            timeout: Seconds to wait. Defaults to the barrier's `timeout`.

        Returns:
            The number of parties that arrived before this one.

        Raises:
            BrokenBarrierError: If the barrier is broken or reset, or if the timeout expires.
        """
        end = self._end(timeout)
        while True:
            action = self.action
            index, generation, last = await run_step(None, self._arrive, action is not None)
            try:
                if last:
                    if action is not None:
                        action()
                        await run_step(None, self._release_generation, generation)
                    return int(index)
                passed = partial(self._has_passed, generation)
                if not await waiting.until(self, 0, passed, self._left(end)):
                    return await run_step(None, self._given_up, index, generation)
            except BaseException:
                call_or_defer(self._break_generation, generation)
                raise
            if index < self.parties:
                return int(index)

    def _end(self, timeout: Duration | None) -> float | None:
        timeout = self.timeout if timeout is None else timeout
        return deadline_of(timeout)

    @staticmethod
    def _left(end: float | None) -> float | None:
        return None if end is None else end - time.monotonic()

    def _act(self, generation: int) -> None:
        if self.action is not None:
            with self._broken_by_exceptions(generation):
                self.action()
            self._release_generation(generation)

    @contextlib.contextmanager
    def _broken_by_exceptions(self, generation: int) -> Iterator[None]:
        try:
            yield
        except BaseException:
            # Does nothing if the barrier is broken or has been passed.
            self._break_generation(generation)
            raise

    def _given_up(self, index: int, generation: int) -> int:
        self._break_generation(generation)
        if index < self.parties and self._has_passed(generation):
            return index
        raise BrokenBarrierError(
            f"wait on barrier {self.name!r} timed out before all parties arrived"
        )

    @property
    def n_waiting(self) -> int:
        """The number of parties that are waiting."""
        waiting_now, broken = self._state()
        return 0 if broken else int(waiting_now)

    @property
    def broken(self) -> bool:
        """Whether the barrier is broken."""
        return bool(self._state()[1])

    def __repr__(self) -> str:
        return f"<Barrier {self.name!r}, {self.n_waiting} of {self.parties} wait>"

    def __reduce__(self) -> tuple[Any, ...]:
        arguments = (self._handle.name, "barrier", self.name, self.parties)
        return reattach_object, (*arguments, self.action, self.timeout)
