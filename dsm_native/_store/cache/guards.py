"""Keeps the result of a memoized function from being stored under the key of other data.

Any thread may use a guard. A race only repeats work.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container
from typing import Any

from dsm_native._native.caches.cache import Bindings
from dsm_native._native.regions.reader import missing
from dsm_native._stored import stably_named
from dsm_native._values.fingerprints.changes import Watch
from dsm_native._values.fingerprints.program import ABSENT


@stably_named
class OutdatedError(BaseException):
    """Ends a miss before its call, because the data has changed since the key was chosen."""


@stably_named
class UnkeyedError(BaseException):
    """Carries a result past the cache, because other code has changed the data during the call."""


class Guard:
    """Checks the data of one fingerprint.

    Attributes:
        bindings: The check of a hit.
        is_new: Whether the fingerprint was taken for the present call.
    """

    def __init__(self, watch: Watch) -> None:
        self._watch, self.is_new = watch, True
        self.bindings = self._bind()

    def _bind(self) -> Bindings:
        owners: dict[int, tuple[Any, dict[Any, Any]]] = {}
        probes = []
        for slot in self._watch.slots.values():
            value = missing() if slot.value is ABSENT else slot.value
            if slot.probe:
                probes.append((slot.probe, slot.owner, value))
            else:
                owners.setdefault(id(slot.owner), (slot.owner, {}))[1][slot.key] = value
        return Bindings([*owners.values()], [*self._watch.functions], probes)

    def is_current(self) -> bool:
        """Return whether the fingerprint holds for a hit. That may replace `bindings`."""
        self.is_new = False
        if (bindings := self.bindings).are_current():
            return True
        bindings.expire()
        if is_same := self._watch.has_same_slots():
            self.bindings = self._bind()
        return is_same

    def expire(self) -> None:
        """Have the next call take a new fingerprint."""
        self._watch.is_outdated = True
        self.bindings.expire()

    def _check(self, is_new: bool) -> Container[int] | None:
        if is_new:
            return None
        if (checked := self._watch.check_parts()) is None:
            self.expire()
            raise OutdatedError
        return checked

    def _end(self, started: float, checked: Container[int] | None) -> bool:
        is_same = self._watch.end_call(started, checked, self.bindings.are_current())
        if self._watch.is_outdated:
            self.expire()
        return is_same

    def call(self, is_new: bool, function: Callable[..., Any], /, *given: Any, **named: Any) -> Any:
        """Return the result of a miss, or raise one of the two errors above."""
        checked, started = self._check(is_new), self._watch.start_call()
        try:
            result = function(*given, **named)
        finally:
            is_same = self._end(started, checked)
        if not is_same:
            raise UnkeyedError(result)
        return result

    async def call_async(self, is_new: bool, function: Callable[[], Awaitable[Any]]) -> Any:
        """Return the result of a miss of an `async def`, as `call` does."""
        checked, started = self._check(is_new), self._watch.start_call()
        try:
            result = await function()
        finally:
            is_same = self._end(started, checked)
        if not is_same:
            raise UnkeyedError(result)
        return result
