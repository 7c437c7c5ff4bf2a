"""Checker for eventual consistency.

During writes, a read may return any value that was ever written. After all writes have been
delivered, the checker replays the history. A write supersedes another write of its key if its
session had written or read that write, directly or transitively. This is happens-before for a
single key, as a per-key version vector records it. The resolver picks among the surviving writes,
and every replica must hold its result. Replicas therefore agree, and an acknowledged write
disappears only if a later write or the resolver replaced it. An open write may or may not count.

The checker also rejects out-of-thin-air values: a value that was never written, or a cycle of reads
and writes that cause each other. All functions are pure, and the resolver must be pure too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import combinations

from dsm_native.testing.happens_before import HappensBefore
from dsm_native.testing.history import HistoryError, Operation, Plain, history
from dsm_native.testing.reads_from import (
    Resting,
    at_rest,
    candidates_of_reads,
    certain_sources,
    without_unread_open_puts,
)
from dsm_native.testing.verdict import UndecidedError, Verdict, Violation

# Receives a key's surviving puts and deletes in any order. Returns the value, or None if absent.
Resolver = Callable[[Plain, Sequence[Operation]], Plain]

_DOUBTFUL_MAX = 12  # the most open writes of one key whose combinations are tried


def check_eventual(
    operations: Iterable[Sequence[Plain]],
    resting: Resting | None = None,
    resolver: Resolver | None = None,
    initial: Mapping[Plain, Plain] | None = None,
) -> Verdict:
    """Check a history of gets, puts and deletes for eventual consistency.

    Args:
        operations: The history.
        resting: The state of each replica, {replica: {key: value}}, after all writes have been
            delivered. If omitted, only the reads are checked.
        resolver: Picks the final value among concurrent writes. If omitted, the replicas may agree
            on any write that was not superseded.
        initial: The values of keys before the history.

    Returns:
        The verdict.

    Raises:
        HistoryError: If the history has other kinds of operations, or puts a value twice.
        UndecidedError: If more than a dozen open writes of one key leave too many possibilities.
    """
    checked = history(operations)
    start = dict(initial or {})
    violation = _check_reads(checked, start)
    if violation is None and resting is not None:
        reads, _ = at_rest(checked, resting)
        of_key: dict[Plain, list[Operation]] = {}
        for read in reads:
            of_key.setdefault(read.key, []).append(read)
        for key, held in of_key.items():
            writes = [item for item in checked if item.key == key]
            violation = violation or _check_rest(key, writes, held, resolver, start)
    return Verdict("eventual", len(checked), violation)


def last_write_wins(key: Plain, survivors: Sequence[Operation]) -> Plain:
    """Resolve a conflict in favor of the write with the greatest timestamp.

    Args:
        key: The key in conflict.
        survivors: The concurrent writes, each with its timestamp as ``result``. An open write has
            no timestamp. If it counts at all, it counts as the latest.

    Returns:
        The value of the winning write.

    Raises:
        HistoryError: If a completed write has no timestamp.
    """
    for item in survivors:
        if not item.is_open and type(item.result) is not int:
            raise HistoryError(f"{item.describe()} of session {item.session!r} has no timestamp")
    last = max(survivors, key=lambda item: (item.is_open, item.result or 0))
    return last.value


def _check_reads(items: list[Operation], initial: Mapping[Plain, Plain]) -> Violation | None:
    candidates = candidates_of_reads(items, initial)
    for number, found in candidates.items():
        if not found:
            read = items[number]
            reason = f"{read.describe()} of session {read.session} returns a value out of thin air"
            return Violation(reason, (read,))
    cycle = HappensBefore(items, certain_sources(candidates)).cycle
    if not cycle:
        return None
    reason = "values out of thin air: each of these operations happened only because of the others"
    return Violation(reason, tuple(items[number] for number in sorted(_ends(items, cycle))))


def _ends(items: list[Operation], cycle: list[int]) -> set[int]:
    """Return the operations at which a cycle changes session or goes back in time."""
    ends = set()
    for first, second in zip(cycle, cycle[1:] + cycle[:1], strict=True):
        if items[first].session != items[second].session or first > second:
            ends |= {first, second}
    return ends


def _check_rest(
    key: Plain,
    items: list[Operation],
    held: list[Operation],
    resolver: Resolver | None,
    initial: Mapping[Plain, Plain],
) -> Violation | None:
    first = held[0]
    for other in held[1:]:
        if (type(other.value), other.value) != (type(first.value), first.value):
            reason = (
                f"replicas disagree on key {key!r}: {first.value!r} in {first.session}, "
                f"{other.value!r} in {other.session}"
            )
            return Violation(reason, (first, other))
    survivors: list[Operation] = []
    for happened in _possible_histories(key, items, first):
        survivors = _survivors(happened, initial)
        for counted in _possible_survivors(survivors, happened):
            if not counted:
                answers = [initial.get(key)]
            elif resolver is not None:
                answers = [resolver(key, counted)]
            else:
                answers = [item.value for item in counted]
            if any(type(a) is type(first.value) and a == first.value for a in answers):
                return None
    shown = ", ".join(item.describe() for item in survivors) or "the initial state"
    reason = (
        f"all replicas hold {first.value!r} for key {key!r}, which is not what the resolver picks "
        f"among the writes that none supersedes: {shown}"
    )
    written = [item for item in items if item.may_write and item.value == first.value]
    core = sorted({*written, *survivors}, key=lambda item: item.invoked)
    return Violation(reason, (*core, first))


def _possible_histories(
    key: Plain, items: list[Operation], held: Operation
) -> Iterator[list[Operation]]:
    """Yield a key's operations for each subset of its open writes. Observed writes always count."""
    seen = {id(item) for item in without_unread_open_puts(items) if item.kind == "put"}
    doubtful = [item for item in items if item.is_open and item.may_write and id(item) not in seen]
    certain = [item for item in items if not item.is_open or id(item) in seen]
    for chosen in _combinations(key, doubtful):
        yield sorted([*certain, *chosen], key=lambda item: item.invoked)


def _survivors(items: list[Operation], initial: Mapping[Plain, Plain]) -> list[Operation]:
    """Return the writes of one key that no other write supersedes."""
    past = HappensBefore(items, certain_sources(candidates_of_reads(items, initial)))
    latest = [0] * (max(past.lane, default=0) + 1)
    writes = [number for number, item in enumerate(items) if item.may_write]
    for number in writes:
        for lane, count in enumerate(past.clocks[number]):
            own = lane == past.lane[number]
            latest[lane] = max(latest[lane], count - 1 if own else count)
    return [items[n] for n in writes if latest[past.lane[n]] <= past.place[n]]


def _possible_survivors(
    survivors: list[Operation], items: list[Operation]
) -> Iterator[list[Operation]]:
    """Return the survivors for each choice of the deletes that reads of absent keys observed.

    Such a read does not identify the delete that it observed, and may have observed none.
    """
    absent_seen = any(item.kind == "get" and item.value is None for item in items)
    doubtful = [item for item in survivors if item.kind == "delete" and absent_seen]
    certain = [item for item in survivors if item not in doubtful]
    for chosen in _combinations("of deletes", doubtful):
        if certain or chosen or not survivors:
            yield [*certain, *chosen]


def _combinations(key: Plain, doubtful: list[Operation]) -> Iterator[tuple[Operation, ...]]:
    if len(doubtful) > _DOUBTFUL_MAX:
        raise UndecidedError(
            f"key {key!r}: {len(doubtful)} writes may count or not, more than {_DOUBTFUL_MAX}"
        )
    for count in range(len(doubtful) + 1):
        yield from combinations(doubtful, count)
