"""Decides which unfinished calls the program has given up, so that no exit waits for them.

The program gives up a future when a wait for it times out. That also gives up the calls that wait
for this future, and the inputs that only given-up calls need. The futures may be of any kind. Each
is referred to weakly, so that a result which the program has dropped is freed.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from dsm_native._native.weak_set import WeakSet

_dependents: WeakSet[Any] = WeakSet()  # the futures that had unfinished inputs at their submission
_doubted: WeakSet[Any] = WeakSet()  # the inputs of a future whose wait has timed out, at any depth


def note_inputs(future: Any, inputs: Iterable[Any]) -> None:
    """Record the futures among the arguments of a call."""
    if references := [weakref.ref(one) for one in inputs if not one.done()]:
        future._inputs = references
        _dependents.add(future)


def note_timeout(future: Any) -> None:
    """Record that a wait for the future has timed out."""
    if not _has_timed_out(future):
        _doubted.update(_reach(_list_inputs(future), _list_inputs))
    future._has_timed_out = True


def _has_timed_out(future: Any) -> bool:
    return getattr(future, "_has_timed_out", False)


def _is_stalled(future: Any) -> bool:
    ahead: list[Any] = getattr(future, "_list_ahead", list)()  # an actor runs its calls in order
    return any(_has_timed_out(one) and not one.done() for one in (future, *ahead))


def _list_inputs(future: Any) -> list[Any]:
    inputs = [reference() for reference in getattr(future, "_inputs", ())]
    return [one for one in inputs if one is not None and not one.done()]


def _reach(starts: Iterable[Any], list_next: Callable[[Any], Iterable[Any]]) -> set[Any]:
    found = set(starts)
    waiting = [*found]
    while waiting:
        waiting += (new := set(list_next(waiting.pop())) - found)
        found |= new
    return found


def find_given_up() -> Callable[[Any], bool]:
    """Return a function that says whether the program has given up a future, as of now."""
    dependents = {one for one in _dependents if not one.done()}
    consumers = defaultdict(list)
    for future in dependents:
        for source in _list_inputs(future):
            consumers[source].append(future)
    stalled = _reach(filter(_is_stalled, {*dependents, *consumers}), consumers.__getitem__)
    doubted = _reach([*stalled, *_doubted], _list_inputs)
    given_up = doubted - _reach(dependents - doubted, _list_inputs)
    return lambda future: future in given_up or _has_timed_out(future)
