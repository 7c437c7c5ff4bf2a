"""Agreed regions: replicated regions whose members agree on the order of changes by a protocol.

A change is decided once a majority of the members has it, so the region goes on while one of them
hangs, or is cut off; a side without a majority refuses. Without such needs a strong region does the
same in a hundredth of the time.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from dsm_native._base.aliases.names import public
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.groups import open_group
from dsm_native._native.handle import Handle
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    UsageError,
    VersionConflictError,
)
from dsm_native.regions.agreed_transaction import AgreedTransaction, decisions
from dsm_native.regions.hidden import hidden_region
from dsm_native.regions.replicated import ReplicatedRegion, named
from dsm_native.regions.trace import PassedMessage, listen
from dsm_native.regions.transaction import RETRIES, Result, transact

PROTOCOLS = ("direct", "raft", "paxos", "two_phase_commit")
PAUSE_S = 0.01  # a leader looks some times as often as it beats
CUSTOM = 4  # the number of all others, which are written in Python
PATHS = OWN_REGIONS + "protocols"  # region's name -> where the modules of its maker are found


@public
class AgreementStatus(NamedTuple):
    """What the members of an agreed region know of each other, as of about now.

    term: of the latest election that any of them knows; with "paxos" the ballot, with
    "two_phase_commit" the number of the transaction. leader: the node that leads in it, or
    None. silent: nodes that do not drive their member yet, or whose member found its memory
    lost. requests: changes that were asked for and are not decided yet. decided: changes that
    are, since the region was made. applied: how many of them the home's copy has. undecided: the
    number of the transaction for whose decision the region waits, or None.
    """

    term: int
    leader: int | None
    silent: tuple[int, ...]
    requests: int
    decided: int
    applied: int
    undecided: int | None


class AgreedRegion(ReplicatedRegion):
    """Objects under keys whose changes a majority of the members agrees on. Made by
    `Cluster.region(protocol=)`.

    Linearizable: a read sees every change that returned before it began, whatever is killed,
    stopped or cut off. `get(consistency="sequential")` reads the home's copy without
    asking. A call on a side without a majority raises UnreachableError after its time-out, and
    nothing was changed.
    """

    __slots__ = ()

    @property
    def protocol(self) -> str:
        """By which its members agree: "raft", "paxos", "two_phase_commit", or a "module:class"."""
        *_, choice, number = open_group(self.handle, self.name, 1, True, 0, (), 0, "")
        return protocol_name(number, choice)

    @property
    def voters(self) -> tuple[int, ...]:
        """The `members` of which a majority decides; the others are learners."""
        *_, seats, learners, _, _ = open_group(self.handle, self.name, 1, True, 0, (), 0, "")
        return self.members[: seats - learners]

    def put_many(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        *,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> None:
        """Stores many objects: a mapping, or an iterable of (key, value).

        Some hundred are decided together, which makes each a hundred times cheaper than a put.

        After any error some are stored, in their order.
        """
        batch = type(self)(
            self.handle, self.name, self.number, self.replication_factor, self.allow_pickle
        )
        batch.posting(self)
        try:
            ReplicatedRegion.put_many(batch, items, timeout=timeout, consistency=consistency)
        finally:  # what was left as requests would else be decided after later changes
            batch.await_posted(timeout)

    async def put_async(self, key: Any, value: Any, *, timeout: float | None = None) -> None:
        """put() for asyncio: what coroutines store meanwhile is decided together, as by put_many.

        Who awaits one before he begins the next has them in that order.
        """
        from dsm_native.regions.group_commit import (
            put_grouped,  # asyncio, for whom it is there anyway
        )

        await put_grouped(self, key, value, timeout)

    def transaction(  # type: ignore[override]
        self, *, timeout: float | None = None, blocking: bool = False
    ) -> AgreedTransaction:
        """A transaction over keys of this region, and of other agreed ones by its `region(other)`.

        Strictly serialisable. Leaving the block commits, by two-phase commit over the regions: some
        0.2 ms for each, in which the region's other readers and writers wait. When its process is
        killed before the decision, whoever waits aborts it. With `blocking` nobody does, as in the
        books: the regions wait until somebody calls `abort()`.
        """
        return AgreedTransaction(self, timeout, blocking=blocking)

    def transact(  # type: ignore[override]
        self,
        function: Callable[[AgreedTransaction], Result],
        *,
        retries: int = RETRIES,
        timeout: float | None = None,
    ) -> Result:
        """Runs function(transaction), commits, and returns what it returned; again, when something
        that it read was changed meanwhile. See Region.transact."""
        return transact(self, function, retries, timeout, AgreedTransaction)

    def abort(self, transaction: int) -> None:
        """Ends a `blocking` transaction that its process has left undecided: `status()` names it.

        UsageError: nothing waits for it.
        """
        words = decisions(self.handle)
        try:
            word, version = words.get_versioned(transaction)
            if word == 0:
                words.delete(transaction, if_version=version)
                return
        except (KeyNotFoundError, VersionConflictError):
            pass
        raise UsageError(f"transaction {transaction} is not undecided; see region.status()")

    def trace(self, seconds: float | None = None) -> Iterator[PassedMessage]:
        """The members' messages as they pass, once you iterate; without `seconds` until you stop.

        Each message costs its members some µs more while somebody listens. `dsm trace` prints them,
        or draws a chart.
        """
        return listen(self.handle, self, seconds)

    def transfer(self, node: int, timeout: float | None = None) -> None:
        """Has that node's member lead from now on; for regions with `protocol="raft"`.

        Blocks until it does, some milliseconds; LockTimeoutError after `timeout` seconds (default:
        lock_timeout): it may still come. UsageError: the node has no vote.
        """
        if self.protocol != "raft":
            raise UsageError(
                f"protocol {self.protocol!r} finds its leader by itself; raft's is chosen"
            )
        if node not in self.voters:
            raise UsageError(f"node must be one of {self.voters}, not {node!r}")
        for status in self._watch(timeout, f"node {node} did not come to lead"):
            if status.leader == node:
                return
            self.wish_leader(self.members.index(node))

    def readmit(self, timeout: float | None = None) -> None:
        """Has silent members take part again: those that lost their votes, or whose class raised.

        All members stop, forget their votes, and begin at term 1 from what is decided; no change is
        lost or made twice. The region's writers wait meanwhile: under a second, or until a node
        that hangs is replaced. LockTimeoutError after `timeout` seconds (default: lock_timeout).
        """
        self.next_epoch()
        for status in self._watch(timeout, "not all members came back to"):
            if not status.silent:
                return

    def _watch(self, timeout: float | None, otherwise: str) -> Iterator[AgreementStatus]:
        limit = self.handle.lock_timeout if timeout is None else timeout
        end = time.monotonic() + limit
        while True:
            yield (status := self.status())
            if time.monotonic() > end:
                raise LockTimeoutError(f"{otherwise} region {self.name!r} in {limit} s; {status}")
            time.sleep(PAUSE_S)

    def status(self) -> AgreementStatus:
        """Who leads, who is silent, how much waits."""
        nodes, members = self.nodes(), self.views()
        term = max(term for term, *_ in members)
        leaders = {leader for at, leader, *_ in members if at == term and leader is not None}
        return AgreementStatus(
            term,
            nodes[leaders.pop()] if leaders else None,
            tuple(node for node, (*_, driven, _) in zip(nodes, members, strict=True) if not driven),
            sum(waiting for *_, waiting in members),
            *self.progress(),
            self.awaited(),
        )


def protocol_number(protocol: Any) -> int:
    """Its place among the names; CUSTOM for "module:class". UsageError."""
    if protocol is None:
        return 0
    if protocol in PROTOCOLS:
        return PROTOCOLS.index(protocol)
    if type(protocol) is str and ":" in protocol:
        if protocol.startswith(("__main__:", "__mp_main__:")):
            raise UsageError(f"protocol={protocol!r} must be in a module that nodes can import")
        named("protocol", protocol)
        return CUSTOM
    raise UsageError(
        f'protocol must be one of {", ".join(PROTOCOLS)}, or the "module:class" of one that is '
        f"written in Python, not {protocol!r}"
    )


def protocol_name(number: int, choice: str) -> str:
    """How the region's maker has named it."""
    return choice if number == CUSTOM else PROTOCOLS[number]


def note_path(handle: Handle, region: str) -> None:
    """The nodes are to find the modules that this process finds."""
    hidden_region(handle, PATHS)[region] = [os.path.realpath(entry) for entry in sys.path]


def factory_finder(handle: Handle) -> Callable[[int], Any]:
    """For a node: (region's number) -> what makes its protocol."""

    def find(number: int) -> Any:
        region = handle.region_names()[number]
        choice = open_group(handle, region, 1, True, 0, (), 0, "")[6]
        for entry in hidden_region(handle, PATHS).get(region, ()):
            if entry not in sys.path:
                sys.path.append(entry)
        return named("protocol", choice)

    return find
