"""Checker for strict serializability (Papadimitriou 1979; Herlihy and Wing 1990).

One order of all transactions must respect real time, and each read must return the latest earlier
write. Versions increase with each write of a key, so the write order is known and a graph replaces
the search (Adya 1999). Edges lead from a version's writer to its readers and to the next writer,
from its readers to the next writer, and from a finished transaction to those that started later.
The history is correct if and only if the graph has no cycle.

A transaction interrupted by a kill is open. If another transaction read from it, all of it took
effect, and each of its unobserved writes must precede the last version of its key. Values identify
their writers, so each read names its writer. All functions are pure and thread-safe.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dsm_native.testing.happens_before import sort_topologically

Key = Hashable
INITIAL = ""  # the writer of the initial state, including absent keys


@dataclass(frozen=True)
class TransactionRecord:
    """One recorded transaction.

    All times come from one clock. `returned` is None if the transaction was interrupted.

    `reads` maps each key to (version, name of the writer). The name is "" for an initial value.
    `writes` maps each key to its version, or to None if an interruption left the version unknown.
    """

    name: str
    invoked: int
    returned: int | None
    reads: Mapping[Key, tuple[int, str]] = field(default_factory=dict)
    writes: Mapping[Key, int | None] = field(default_factory=dict)


@dataclass(frozen=True)
class SerialVerdict:
    """The result of a serializability check, which is true if the history is correct.

    Otherwise, `cycle` names the transactions that contradict each other.
    """

    checked: int
    reason: str = ""
    cycle: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return not self.reason

    def __str__(self) -> str:
        if self:
            return f"strictly serializable: {self.checked} transactions"
        return f"NOT strictly serializable: {self.reason}: {' -> '.join(self.cycle)}"


Node = str | int  # a transaction by name, or an instant by number


class _ContradictionError(Exception):
    def __init__(self, reason: str, *names: str) -> None:
        super().__init__(reason)
        self.verdict = (reason, names)


def _happened(transactions: Sequence[TransactionRecord]) -> list[TransactionRecord]:
    """Return the completed transactions and the open ones that they transitively read from."""
    seen = {writer for item in transactions if item.returned is not None
            for _version, writer in item.reads.values()}  # fmt: skip
    return [item for item in transactions if item.returned is not None or item.name in seen]


def _writers(transactions: Sequence[TransactionRecord]) -> dict[Key, dict[int, str]]:
    """Map key and version to the writer, using the records of writers and readers."""
    known: dict[Key, dict[int, str]] = {}
    wrote = {(item.name, key): version for item in transactions
             for key, version in item.writes.items()}  # fmt: skip

    def note(key: Key, version: int, writer: str) -> None:
        other = known.setdefault(key, {}).setdefault(version, writer)
        if other != writer:
            raise _ContradictionError(
                f"version {version} of {key!r} has two writers", other, writer
            )

    for item in transactions:
        for key, version in item.writes.items():
            if version is not None:
                note(key, version, item.name)
        for key, (version, writer) in item.reads.items():
            if item.returned is None:
                continue
            if writer != INITIAL and wrote.get((writer, key), -1) not in (version, None):
                raise _ContradictionError(
                    f"version {version} of {key!r} is attributed to the wrong writer",
                    item.name, writer,
                )  # fmt: skip
            note(key, version, writer)
    return known


def _real_time(transactions: Sequence[TransactionRecord], edges: dict[Node, set[Node]]) -> None:
    """Chain the return times, with edges from finished transactions and to later ones."""
    returns = sorted({item.returned for item in transactions if item.returned is not None})
    number = {at: place for place, at in enumerate(returns)}
    for place in range(1, len(returns)):
        edges.setdefault(place - 1, set()).add(place)
    for item in transactions:
        if item.returned is not None:
            edges.setdefault(item.name, set()).add(number[item.returned])
        before = bisect_left(returns, item.invoked)
        if before:
            edges.setdefault(before - 1, set()).add(item.name)


def _dependencies(
    transactions: Sequence[TransactionRecord],
    known: Mapping[Key, Mapping[int, str]],
    edges: dict[Node, set[Node]],
) -> None:
    def lead(source: str, target: str) -> None:
        if source != target and INITIAL not in (source, target):
            edges.setdefault(source, set()).add(target)

    following: dict[Key, dict[int, str]] = {}
    for key, writers in known.items():
        versions = sorted(writers)
        following[key] = {}
        for earlier, later in zip(versions, versions[1:], strict=False):
            lead(writers[earlier], writers[later])
            if writers[later] == INITIAL:
                raise _ContradictionError(f"{key!r} reverted to its initial value", "")
            following[key][earlier] = writers[later]
    for item in transactions:
        for key, (version, writer) in item.reads.items():
            lead(writer, item.name)
            if version in following.get(key, {}):
                lead(item.name, following[key][version])
        for key, written in item.writes.items():
            if written is not None or item.name in known.get(key, {}).values():
                continue
            versions = sorted(known.get(key, {}))
            if not versions or known[key][versions[-1]] == INITIAL:
                raise _ContradictionError(
                    f"the transaction's write of {key!r} is missing", item.name
                )
            lead(item.name, known[key][versions[-1]])


def _cycle(edges: Mapping[Node, set[Node]]) -> list[Node]:
    """Return the nodes of a cycle, if there is one."""
    nodes = list({*edges}.union(*edges.values()))
    number = {node: place for place, node in enumerate(nodes)}
    before: list[list[int]] = [[] for _ in nodes]
    for node, following in edges.items():
        for other in following:
            before[number[other]].append(number[node])
    return [nodes[place] for place in sort_topologically(before)[1]]


def check_strictly_serializable(transactions: Iterable[TransactionRecord]) -> SerialVerdict:
    """Check a history of transactions for strict serializability.

    The running time is linear, about a microsecond per read, write and transaction.

    Args:
        transactions: The history. Its last transaction should start after all others have ended and
            read every key. Otherwise, a partly applied open transaction may go undetected.

    Returns:
        The verdict.
    """
    counted = _happened(list(transactions))
    edges: dict[Node, set[Node]] = {}
    try:
        known = _writers(counted)
        _real_time(counted, edges)
        _dependencies(counted, known, edges)
    except _ContradictionError as found:
        return SerialVerdict(len(counted), found.verdict[0], found.verdict[1])
    cycle = [node for node in _cycle(edges) if isinstance(node, str)]
    if cycle:
        return SerialVerdict(len(counted), "no order fits", tuple(cycle))
    return SerialVerdict(len(counted))
