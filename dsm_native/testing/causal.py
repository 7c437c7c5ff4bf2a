"""Checker for causal+ consistency.

A history passes if one arbitration order of the writes contains happens-before, and every read
returns the latest write of its causal past. This is *causal convergence* (Bouajjani, Enea,
Guerraoui and Hamza, POPL 2017, section 3.4).

With unique values, saturation decides it without a search. Happens-before (CO) is the closure of
session order and reads-from. If a read returns ``w`` and another write ``v`` of the key is in its
causal past, arbitration must put ``v`` before ``w`` (the conflict relation, CF). The history passes
exactly when the union of CO and CF has no cycle and no read of the initial state has a write of its
key in its past (tables 2 and 3 of the paper).

Each operation has a vector clock. Only each session's latest write in a read's past adds a CF edge,
because earlier writes already precede it. The cost is therefore operations times sessions. A read
of a key that was deleted several times is tried against each delete, within a budget. All functions
are pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dsm_native.testing.happens_before import HappensBefore, Writes, sort_topologically
from dsm_native.testing.history import Operation, Plain, Session, history
from dsm_native.testing.reads_from import (
    INITIAL,
    Resting,
    at_rest,
    candidates_of_reads,
    certain_sources,
    without_unread_open_puts,
)
from dsm_native.testing.shrink import reduce_by
from dsm_native.testing.verdict import UndecidedError, Verdict, Violation

TRIALS_MAX = 2_000  # the most assignments of deletes to reads of absent keys to try
_TRIALS_MAX_SHRINKING = 50
_REPAIRS_MAX = 100  # adjustments of the likeliest assignment before the full search


def check_causal(
    operations: Iterable[Sequence[Plain]],
    initial: Mapping[Plain, Plain] | None = None,
    resting: Resting | None = None,
    trials_max: int = TRIALS_MAX,
) -> Verdict:
    """Check a history of gets, puts and deletes for causal+ consistency.

    Args:
        operations: The history. The results of deletes are ignored.
        initial: The values of keys before the history.
        resting: The state of each replica, {replica: {key: value}}, after all writes have been
            delivered. The replicas must all hold the write that arbitration puts last.
        trials_max: The budget for matching reads of absent keys with deletes.

    Returns:
        The verdict.

    Raises:
        HistoryError: If the history has other kinds of operations, or puts a value twice.
        UndecidedError: If reads of absent keys leave too many possibilities.
    """
    checked = history(operations)
    start = dict(initial or {})
    items = without_unread_open_puts(checked, resting)
    rest: frozenset[Session] = frozenset()
    if resting is not None:
        reads, rest = at_rest(items, resting)
        items = items + reads
    found = _refute(items, start, rest, trials_max)
    if found is None:
        return Verdict("causal", len(checked))

    def is_refuted(candidate: list[Operation]) -> bool:
        try:
            return _refute(candidate, start, rest, _TRIALS_MAX_SHRINKING) is not None
        except UndecidedError:
            return False

    suspects = set(found.suspects)
    for read, writes in candidates_of_reads(items, start).items():
        if read in suspects:
            suspects.update(write for write in writes if write != INITIAL)
    core = [items[number] for number in sorted(suspects)]
    if not is_refuted(core):
        core = items
    core = reduce_by(core, _leave_out, is_refuted)
    final = _refute(core, start, rest, trials_max)
    assert final is not None, "shrinking keeps the violation"
    known = {item.key: start[item.key] for item in core if item.key in start}
    return Verdict("causal", len(checked), Violation(final.reason, tuple(core), (), known))


def _leave_out(items: list[Operation], chunk: Sequence[Operation]) -> list[Operation]:
    """Remove a chunk and the reads of its writes. See ``shrink``.

    Removing a read or an unread write only removes edges.
    """
    chosen = set(map(id, chunk))
    gone = {(item.key, item.value) for item in chunk if item.kind in ("put", "delete")}
    return [
        item
        for item in items
        if id(item) not in chosen and not (item.kind == "get" and (item.key, item.value) in gone)
    ]


@dataclass(slots=True)
class _Refutation:
    reason: str
    suspects: set[int]  # indexes of the operations that probably suffice as proof


def _refute(
    items: Sequence[Operation],
    initial: Mapping[Plain, Plain],
    rest: frozenset[Session],
    trials_max: int,
) -> _Refutation | None:
    """Return the reason that no choice of sources makes the history causal, or None."""
    candidates = candidates_of_reads(items, initial)
    for number, found in candidates.items():
        if not found:
            reason = f"{_named(items[number])} returns a value that was never written"
            return _Refutation(reason, {number})
    unexplained = _narrow(items, rest, candidates)
    if unexplained is not None:
        reason = f"{_named(items[unexplained])} finds the key absent, but no delete explains that"
        same_key = {n for n, item in enumerate(items) if item.key == items[unexplained].key}
        return _Refutation(reason, same_key)
    certain = certain_sources(candidates)
    refutation = _arbitrate(items, rest, certain)
    open_reads = [number for number, found in candidates.items() if len(found) > 1]
    if refutation is not None or not open_reads:
        return refutation
    if _repair_guess(items, rest, candidates, open_reads):
        return None
    return _try_candidates(items, rest, certain, candidates, open_reads, trials_max)


def _narrow(
    items: Sequence[Operation], rest: frozenset[Session], candidates: dict[int, list[int]]
) -> int | None:
    """Drop the candidates that happens-before excludes, and put the most likely one first.

    Returns a read with no candidates left, if there is one. Each certain source extends
    happens-before, which may exclude further candidates.
    """
    writes: dict[Plain, list[int]] = {}
    for number, item in enumerate(items):
        if item.kind != "get" and not item.is_open:
            writes.setdefault(item.key, []).append(number)
    certain_count = -1
    while True:
        certain = certain_sources(candidates)
        if len(certain) in (certain_count, len(candidates)):
            return None
        certain_count = len(certain)
        past = HappensBefore(items, certain, rest)
        if past.cycle:
            return None
        for read, found in candidates.items():
            if len(found) == 1:
                continue
            known = [write for write in writes.get(items[read].key, ()) if past.holds(write, read)]
            inside = []
            outside = []
            for write in found:
                if write == INITIAL:
                    if not known:
                        inside.append(write)
                elif any(write != other and past.holds(write, other) for other in known):
                    continue
                elif past.holds(write, read):
                    inside.append(write)
                elif not past.holds(read, write):
                    outside.append(write)
            candidates[read] = inside + outside
            if not candidates[read]:
                return read


def _repair_guess(
    items: Sequence[Operation],
    rest: frozenset[Session],
    candidates: dict[int, list[int]],
    open_reads: list[int],
) -> bool:
    """Whether the most likely deletes, adjusted on conflict, make the history causal."""
    choice = dict.fromkeys(open_reads, 0)
    sources = {number: found[0] for number, found in candidates.items()}
    for _ in range(_REPAIRS_MAX):
        refutation = _arbitrate(items, rest, sources)
        if refutation is None:
            return True
        blamed = [read for read in refutation.suspects if read in choice]
        if not blamed:
            return False
        read = min(blamed, key=lambda number: (choice[number], -number))
        choice[read] = (choice[read] + 1) % len(candidates[read])
        sources[read] = candidates[read][choice[read]]
    return False


def _try_candidates(
    items: Sequence[Operation],
    rest: frozenset[Session],
    certain: dict[int, int],
    candidates: dict[int, list[int]],
    open_reads: list[int],
    trials_max: int,
) -> _Refutation | None:
    """Search by backtracking over the deletes that each read of an absent key may have seen."""
    sources = dict(certain)
    choice = [0] * len(open_reads)
    depth = 0
    suspects: set[int] = set()
    for _ in range(trials_max):
        read = open_reads[depth]
        if choice[depth] == len(candidates[read]):
            choice[depth] = 0
            sources.pop(read, None)
            depth -= 1
            if depth < 0:
                reason = "whichever deletes the reads of absent keys return, no order is left"
                return _Refutation(reason, suspects | set(open_reads))
            continue
        sources[read] = candidates[read][choice[depth]]
        choice[depth] += 1
        refutation = _arbitrate(items, rest, sources)
        if refutation is not None:
            suspects |= refutation.suspects
            del sources[read]
        elif depth + 1 == len(open_reads):
            return None
        else:
            depth += 1
    raise UndecidedError(
        f"{len(open_reads)} reads of absent keys may return several deletes each; "
        f"{trials_max} trials did not decide which"
    )


def _arbitrate(
    items: Sequence[Operation], rest: frozenset[Session], sources: Mapping[int, int]
) -> _Refutation | None:
    return _Arbitration(items, sources, HappensBefore(items, sources, rest)).refute()


def _named(operation: Operation) -> str:
    return f"{operation.describe()} of session {operation.session}"


@dataclass(slots=True)
class _Arbitration:
    """Check the write order that happens-before and the reads in ``sources`` require."""

    items: Sequence[Operation]
    sources: Mapping[int, int]
    past: HappensBefore
    # for each CF edge, a read that causes it
    conflicts: dict[tuple[int, int], int] = field(default_factory=dict)

    def refute(self) -> _Refutation | None:
        if self.past.cycle:
            reason = "these operations happen before themselves"
            return _Refutation(reason, set(self.past.cycle))
        refutation = self._find_conflicts()
        if refutation is not None or not self.conflicts:
            return refutation
        before = [list(direct) for direct in self.past.before]
        for first, second in self.conflicts:
            before[second].append(first)
        _, cycle = sort_topologically(before)
        return self._explain(cycle) if cycle else None

    def _find_conflicts(self) -> _Refutation | None:
        happened = set(self.sources.values())
        numbers = [
            number
            for number, item in enumerate(self.items)
            if item.kind != "get" and (not item.is_open or number in happened)
        ]
        writes = Writes(self.items, self.past, numbers)
        for read, source in self.sources.items():
            for write in writes.latest_before(read):
                if source == INITIAL:
                    return self._explain_initial(read, write)
                if write != source:
                    self.conflicts.setdefault((write, source), read)
        return None

    def _explain_initial(self, read: int, write: int) -> _Refutation:
        reason = (
            f"{_named(self.items[read])} returns the initial state although "
            f"{_named(self.items[write])} happened before it"
        )
        return _Refutation(reason, self.past.path(write, read))

    def _explain(self, cycle: list[int]) -> _Refutation:
        suspects = set(cycle)
        reasons = []
        for first, second in zip(cycle, cycle[1:] + cycle[:1], strict=True):
            read = self.conflicts.get((first, second))
            if read is None or first in self.past.before[second]:
                continue
            suspects |= {read} | self.past.path(first, read) | self.past.path(second, read)
            reasons.append(
                f"{_named(self.items[first])} before {_named(self.items[second])}, "
                f"as {_named(self.items[read])} knew both"
            )
        reason = (
            "no order of the writes contains happens-before and explains every read: it would "
            f"have to put {'; and '.join(reasons)}"
        )
        return _Refutation(reason, suspects)
