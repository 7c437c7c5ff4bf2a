"""Notices that the data behind a fingerprint has changed.

A *slot* is a place that the code names, such as a global or `args.rate`. A *part* is an object that
counts in full. A `Watch` has those of one fingerprint.

What a stored function changes while it runs keeps its *earlier* value in this process, for as long
as it stays as that function left it. Another thread may have made the change instead, and another
function may depend on it. So this applies only to code that can make such a change itself.

Any thread may use a watch. A race can only cause a needless computation.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container
from posix import getpid
from time import thread_time
from typing import Any

from dsm_native._native.steady_time import monotonic
from dsm_native._values.fingerprints.contents import Contents, State, is_unused
from dsm_native._values.fingerprints.program import ABSENT, LITERALS, read_variable

# How the code uses a part: only for lookups of scalars, in any way, or with a statement that writes
LOOKED_UP, PASSED, WRITTEN = range(3)
_SMALL_S = 0.0002  # a part whose hash takes less is never skipped
_CREDIT_S, _CREDIT_SHARE = 0.05, 0.05  # for the others: at once, and of the time that passes

_running: list[tuple[int, Watch]] = []  # with the pid, for each call in progress
_rebound: dict[Any, tuple[Slot, State]] = {}  # as a stored function has left them
_changed: dict[int, Part] = {}  # likewise


class Slot:
    """A variable, an attribute or an item.

    Attributes:
        owner: The dict, class or cell that has it, or else the argument of `probe`.
        key: Its key there.
        name: Its name or key in the code.
        holder: The identity of the object of which the code reads it.
        probe: None, or the function that reads it.
        earlier: The object that counts for it, or only the `State` of that object.
    """

    __slots__ = "earlier", "holder", "key", "name", "owner", "probe", "value"

    def __init__(
        self, owner: Any, key: Any, name: Any, holder: int, probe: Callable[[Any], Any] | None
    ) -> None:
        self.owner, self.key, self.name, self.holder, self.probe = owner, key, name, holder, probe
        self.value = self.earlier = self.read()

    def read(self) -> Any:
        """Return the present value, or ABSENT."""
        try:
            return self.probe(self.owner) if self.probe else read_variable(self.owner, self.key)
        except Exception:  # the program may never read it
            return ABSENT


class Part:
    """An object with its last state, the state that counts for it, and the cost of its hash."""

    __slots__ = "earlier", "is_changing", "seconds", "state", "value"

    def __init__(self, value: Any, state: State | None, earlier: State, seconds: float = 0) -> None:
        self.value, self.state, self.earlier, self.seconds = value, state, earlier, seconds
        self.is_changing = False  # whether the function is known to change it


class Watch:
    """The slots and the parts of one fingerprint.

    Args:
        contents: Hashes the parts.
        subject: Identifies the stored function.
        may_skip: Whether the check of a cheap call may skip large parts.

    Attributes:
        parts: By identity. That of a dict whose order does not count is negated.
        uses: By the identity of a part, its most general use.
        written: The identities of the objects in which the code assigns a named place.
        assigned: The names and keys that the code assigns.
        functions: The functions whose code counts.
        is_outdated: Whether the next call needs a new fingerprint.
    """

    def __init__(self, contents: Contents, subject: Any, may_skip: bool) -> None:
        self._contents, self._subject, self._may_skip = contents, subject, may_skip
        self.slots: dict[Any, Slot] = {}
        self.parts: dict[int, Part] = {}
        self.uses: dict[int, int] = {}
        self.written: set[int] = set()
        self.assigned: set[Any] = set()
        self.functions: dict[Any, Any] = {}  # with their code
        self.is_outdated = False
        self._shared: dict[int, Any] = {}  # for the hashes of the walk
        # While all parts are small and stay the same, one hash of their list checks them.
        self._quick: tuple[list[Any], State] | None = None
        self._call_seconds, self._credit, self._credited_at = math.inf, _CREDIT_S, monotonic()
        for watch in _list_running():
            watch._follow_slots(is_own=True)
        _drop_obsolete()

    # ---- the walk -------------------------------------------------------------------------------

    def read(
        self, holder: Any, owner: Any, name: Any, probe: Any = None, *, key: Any = ABSENT
    ) -> Any:
        """Return the object or the `State` that counts for a slot."""
        key = name if key is ABSENT else key
        if (slot := self.slots.get(place := (id(owner), key))) is None:
            slot = self.slots[place] = Slot(owner, key, name, id(holder), probe)
        return slot.earlier

    def is_rebound(self, owner: Any, key: Any) -> bool:
        """Return whether a stored function has assigned a slot."""
        return (id(owner), key) in _rebound

    def hash(self, value: Any, use: int = PASSED, is_ordered: bool = True) -> State:
        """Return the state that counts for a part."""
        self.uses[id(value)] = max(use, self.uses.get(id(value), use))
        if (part := self.parts.get(key := id(value) if is_ordered else -id(value))) is None:
            state, seconds = self._measure(key, value, self._shared)
            part = self.parts[key] = Part(value, state, state, seconds)
        return part.earlier

    def recall_earlier(self) -> bool:
        """After a walk, undo the changes of stored functions. Return whether there are any."""
        has_earlier = False
        self.uses |= dict.fromkeys(self.written & self.uses.keys(), WRITTEN)
        for place, slot in [*self.slots.items()] if _rebound else ():
            left, state = _rebound.get(place, (None, None))
            if not (left and left.value is slot.value and self._may_assign(slot)):
                continue
            if type(slot.value) in LITERALS or self._recall_state(slot.value) == state:
                slot.earlier, has_earlier = left.earlier, True
        for key, part in self.parts.items() if _changed or _running else ():
            part.earlier = self._find_earlier(key, part.state)
            has_earlier |= part.earlier != part.state
        return has_earlier

    def end_walk(self) -> None:
        """Release the objects that only the hashes have needed."""
        self._shared = {}

    def _measure(self, key: int, value: Any, shared: dict[int, Any]) -> tuple[State, float]:
        started = thread_time()
        if key < 0 and {*map(type, value := value.copy())} == {str}:
            value = {name: value[name] for name in sorted(value)}
        return self._contents.hash(value, shared), thread_time() - started

    def _may_assign(self, slot: Slot) -> bool:
        return slot.name in self.assigned or self.uses.get(slot.holder, LOOKED_UP) != LOOKED_UP

    def _recall_state(self, value: Any) -> State:
        return self._find_earlier(id(value), self.hash(value))

    def _find_earlier(self, key: int, state: Any, ending: Watch | None = None) -> State:
        if (use := self.uses[abs(key)]) != LOOKED_UP:
            for watch in _list_running(ending):
                if key in watch.parts and (use == WRITTEN or watch._subject is self._subject):
                    return watch.parts[key].earlier
            if (left := _changed.get(key)) and left.state == state:
                return left.earlier
            if left and not _running:
                _changed.pop(key, None)
        return State(*state)

    # ---- later calls ----------------------------------------------------------------------------

    def has_same_slots(self) -> bool:
        """Return whether only stored functions have assigned slots, and follow those changes."""
        is_same = all(it.__code__ is code for it, code in self.functions.items())
        for watch in _list_running():
            watch._follow_slots(is_own=True)
        return is_same and self._follow_slots(is_own=False) and not self.is_outdated

    def _follow_slots(self, is_own: bool) -> bool:
        is_same = True
        for place, slot in self.slots.items():
            if (value := slot.read()) is slot.value:
                continue
            earlier = self._reduce_earlier(slot.earlier)
            left = _rebound.get(place, (None,))[0]
            is_known = left and left.value is value and _is_equal(left.earlier, earlier)
            if not (self._may_assign(slot) and (is_own or is_known)):
                is_same = False
                continue
            slot.value, is_literal = value, type(value) in LITERALS
            self.is_outdated |= not is_literal  # the code may name slots of the new object
            if is_own:
                left = Slot(slot.owner, slot.key, slot.name, slot.holder, slot.probe)
                left.value, left.earlier = value, earlier
                _rebound[place] = left, self._contents.hash(None if is_literal else value, {})
        return is_same

    def _reduce_earlier(self, value: Any) -> Any:
        """A replaced object may be large, so only its state is retained if no slot needs it."""
        if (part := self.parts.get(id(value))) is None:
            return value
        has_slots = any(
            it.holder == id(value) and it.value is not ABSENT for it in self.slots.values()
        )
        return value if has_slots else part.earlier

    def _list_due(self) -> dict[int, Part]:
        """Return the parts to hash. A cheap call skips the large ones, except now and then."""
        parts = {key: it for key, it in self.parts.items() if it.earlier.digest is not None}
        cost = sum(it.seconds for it in parts.values() if it.seconds > _SMALL_S)
        if cost <= self._call_seconds or not self._may_skip:
            return parts
        passed, self._credited_at = monotonic() - self._credited_at, monotonic()
        self._credit = min(self._credit + passed * _CREDIT_SHARE, max(cost, _CREDIT_S))
        if cost > self._credit:
            return {key: it for key, it in parts.items() if it.seconds <= _SMALL_S}
        self._credit -= cost
        return parts

    def _follow_part(
        self, key: int, shared: dict[int, Any], is_own: bool, ending: Watch | None = None
    ) -> bool:
        part = self.parts[key]
        state, part.seconds = self._measure(key, part.value, shared)
        if state == part.state:
            return True
        if self.uses[abs(key)] != LOOKED_UP and (is_own or part.state is None):
            _changed[key], part.is_changing = Part(part.value, state, part.earlier), True
        elif self._find_earlier(key, state, ending) != part.earlier:
            return False
        part.state = state
        return True

    def _is_untouched(self) -> bool:
        if (quick := self._quick) is None:
            return False
        if quick[0] and self._contents.hash(quick[0], {}) != quick[1]:
            self._quick = None
        return self._quick is not None

    def check_parts(self) -> Container[int] | None:
        """Before a call, return the keys of the parts that were checked, or None after a change."""
        if self._is_untouched():
            return self.parts
        due, shared = self._list_due(), dict[int, Any]()
        is_quiet = not any(it.is_changing or it.seconds > _SMALL_S for it in self.parts.values())
        state = self._contents.hash(values := [it.value for it in due.values() if is_quiet], {})
        if all(self._follow_part(key, shared, False) for key in due):
            self._quick = (values, state) if is_quiet and self not in _list_running() else None
            return due
        self.is_outdated = True
        return None

    def start_call(self) -> float:
        """Note that the function runs, until `end_call`. Return the time."""
        _running.append((getpid(), self))
        return monotonic()

    def end_call(
        self, started: float, checked: Container[int] | None, has_slots: bool = False
    ) -> bool:
        """Record the function's own changes. Return False if there are others.

        Args:
            started: The result of `start_call`.
            checked: The result of `check_parts`, or None if the fingerprint was new.
            has_slots: Whether all slots are known to be unchanged.
        """
        try:
            self._call_seconds = monotonic() - started
            if has_slots and self._is_untouched():
                return True
            shared: dict[int, Any] = {}
            is_same = has_slots or self._follow_slots(is_own=True)
            due = self._list_due()
            for key, part in self.parts.items():
                is_changing = part.is_changing or self.uses[abs(key)] == WRITTEN
                if key in due:
                    is_own = is_changing or checked is None or key in checked
                    is_same &= self._follow_part(key, shared, is_own, self)
                elif is_changing:
                    part.state = None
            self.is_outdated |= not is_same
            return is_same
        finally:
            if (entry := (getpid(), self)) in _running:  # not in a forked child
                _running.remove(entry)


def _list_running(ending: Watch | None = None) -> list[Watch]:
    """Return the watches of the calls in progress, without the one call of `ending`."""
    watches = [watch for pid, watch in _running.copy() if pid == getpid()]
    if ending in watches:
        watches.remove(ending)
    return [*dict.fromkeys(watches)]


def _is_equal(one: Any, other: Any) -> bool:
    return one is other or (type(one) is type(other) is State and one == other)


def _drop_obsolete() -> None:
    for place, (slot, _) in _rebound.copy().items():
        if is_unused(slot.owner) or slot.read() is not slot.value:
            _rebound.pop(place, None)
    for key, part in _changed.copy().items():
        if is_unused(part.value):
            _changed.pop(key, None)
