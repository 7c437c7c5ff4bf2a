"""Find the writes that each read may have returned, for the checkers of the weaker levels.

Causal and eventual consistency are defined for gets, puts and deletes with unique values, so a
value identifies its write. A read of an absent key may reflect the initial state or any delete of
the key. Each read therefore has a list of candidates, usually of length one.

``at_rest`` converts each replica's final state into reads by an extra session that follows all
other operations. All functions are pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeAlias

from dsm_native.testing.history import HistoryError, Operation, Plain, Session

INITIAL = -1  # the candidate that stands for the state before the history

SUPPORTED_KINDS = ("get", "put", "delete")
Resting: TypeAlias = Mapping[Plain, Mapping[Plain, Plain]]  # replica: {key: value}


def form_of(operation: Operation) -> tuple[Plain, type, Plain]:
    """Return the identity of a write: its key and value. 1, 1.0 and True are distinct."""
    return (operation.key, type(operation.value), operation.value)


def writers_of(items: Sequence[Operation]) -> dict[tuple[Plain, type, Plain], int]:
    """Map each key and value to the index of its put. A duplicate put raises HistoryError."""
    writers: dict[tuple[Plain, type, Plain], int] = {}
    for number, item in enumerate(items):
        if item.kind not in SUPPORTED_KINDS:
            raise HistoryError(
                f"{item.describe()} of session {item.session!r}: this level is defined for "
                f"{', '.join(SUPPORTED_KINDS)} alone"
            )
        if item.kind == "put":
            other = writers.setdefault(form_of(item), number)
            if other != number:
                raise HistoryError(
                    f"sessions {items[other].session!r} and {item.session!r} both put "
                    f"{item.value!r} to key {item.key!r}; this level needs unique values"
                )
    return writers


def candidates_of_reads(
    items: Sequence[Operation], initial: Mapping[Plain, Plain]
) -> dict[int, list[int]]:
    """Map the index of each get to the indexes of the writes that it may have returned.

    An empty list means an out-of-thin-air value. The most likely delete comes first.
    """
    writers = writers_of(items)
    deletes: dict[Plain, list[int]] = {}
    for number, item in enumerate(items):
        if item.kind == "delete":
            deletes.setdefault(item.key, []).append(number)
    candidates: dict[int, list[int]] = {}
    for number, item in enumerate(items):
        if item.kind != "get" or item.is_open:
            continue
        found = []
        begins_with = initial.get(item.key)
        if item.value is None:
            found = _deletes_for(number, items, deletes.get(item.key, []))
        elif form_of(item) in writers:
            found = [writers[form_of(item)]]
        if type(begins_with) is type(item.value) and begins_with == item.value:
            if found and item.value is not None:
                raise HistoryError(
                    f"key {item.key!r} begins with {item.value!r}, which session "
                    f"{items[found[0]].session!r} puts as well; this level needs unique values"
                )
            found.append(INITIAL)
        candidates[number] = found
    return candidates


def certain_sources(candidates: Mapping[int, list[int]]) -> dict[int, int]:
    """Map each read that has only one candidate to that write."""
    return {number: found[0] for number, found in candidates.items() if len(found) == 1}


def _deletes_for(read: int, items: Sequence[Operation], deletes: list[int]) -> list[int]:
    """List the deletes that a read of an absent key may have seen, latest completed first."""
    get = items[read]

    def unlikelihood(number: int) -> tuple[bool, bool, int]:
        delete = items[number]
        is_late = get.returned is not None and delete.invoked > get.returned
        return (is_late, not delete.precedes(get), -(delete.returned or delete.invoked))

    found = [n for n in deletes if n < read or items[n].session != get.session]
    return sorted(found, key=unlikelihood)


def without_unread_open_puts(
    items: Sequence[Operation], resting: Resting | None = None
) -> list[Operation]:
    """Return the history without unobserved open operations, which need not have happened."""
    read = {form_of(item) for item in items if item.kind == "get" and not item.is_open}
    for state in (resting or {}).values():
        read |= {(key, type(value), value) for key, value in state.items()}
    return [
        item
        for item in items
        if not item.is_open
        or item.kind == "delete"
        or (item.kind == "put" and form_of(item) in read)
    ]


def at_rest(
    items: Sequence[Operation], resting: Resting
) -> tuple[list[Operation], frozenset[Session]]:
    """Return reads of every key at every replica, and the names of their sessions.

    A key that a replica does not list is absent there.
    """
    keys = list(dict.fromkeys([item.key for item in items]))
    for state in resting.values():
        keys += [key for key in state if key not in keys]
    instant = max((item.returned or item.invoked for item in items), default=0) + 1
    reads = []
    sessions = set()
    for replica, state in resting.items():
        name = f"replica {replica} at rest"
        sessions.add(name)
        for number, key in enumerate(keys):
            time = instant + 2 * number
            reads.append(Operation(name, "get", key, state.get(key), time, time + 1))
    return reads, frozenset(sessions)
