"""Consensus regions: replicated regions whose members order the changes by a protocol.

A change is decided once a majority of the members has it. The region therefore stays available
while one member is stopped or cut off, and a side without a majority refuses changes.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from dsm_native._base.validation import SAVED_REGIONS, check_level
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Count, Duration, optional_timeout, parse_count, parse_seconds
from dsm_native._native.regions.pending_writes import watch_reads
from dsm_native._native.regions.prefixes import Prefix
from dsm_native._native.replication.groups import open_group
from dsm_native._store.regions.consensus_transaction import ConsensusTransaction, decisions
from dsm_native._store.regions.hidden import hidden_region
from dsm_native._store.regions.region import Region, write_each
from dsm_native._store.regions.replicated import ReplicatedRegion, named
from dsm_native._store.regions.timestamp_wait import Found
from dsm_native._store.regions.trace import TracedMessage, listen
from dsm_native._store.regions.transaction import RETRIES, Result, transact
from dsm_native.exceptions import (
    DSMError,
    KeyNotFoundError,
    LockTimeoutError,
    StoreFullError,
    TransactionAbortedError,
    UnreachableError,
    UsageError,
    VersionConflictError,
)

PROTOCOLS = ("direct", "raft", "paxos", "two_phase_commit")
PAUSE_S = 0.01  # between checks of the status
CLEAR_BATCH, CLEAR_BATCH_MIN = 512, 8  # keys that `clear` deletes in one transaction
CUSTOM = 4  # the number of every protocol that is written in Python
PATHS = SAVED_REGIONS + "protocols"  # region name -> the module path of its creator


class ConsensusStatus(NamedTuple):
    """The state of a consensus region's members, as `ConsensusRegion.status` reports it.

    Attributes:
        term: The latest Raft term that any member knows. With "paxos" it is the ballot, and with
            "two_phase_commit" the number of the transaction.
        leader: The node that leads in that term, or None.
        unresponsive: The nodes whose member takes no part. It has not started yet, has lost its
            saved state, or runs a class that raised an exception.
        requests: The number of changes that wait for a decision.
        decided: The number of changes that were decided since the region was created.
        applied: The number of decided changes that the home replica has applied.
        undecided: The number of the transaction whose decision the region waits for, or None.
    """

    term: int
    leader: int | None
    unresponsive: tuple[int, ...]
    requests: int
    decided: int
    applied: int
    undecided: int | None


class ConsensusRegion(ReplicatedRegion):
    """A region whose changes are decided by a majority of its members.

    `Cluster.region(protocol=...)` returns it. The region is linearizable: a read sees every change
    that returned before the read started, whichever process is killed, stopped or cut off.
    `get(consistency="sequential")` reads the home replica without asking the members. On a side
    without a majority, a call raises `UnreachableError` after its timeout and changes nothing.
    """

    __slots__ = ()

    _timeout_error = UnreachableError

    @property
    def protocol(self) -> str:
        """The protocol: "raft", "paxos", "two_phase_commit", or a "module:Class"."""
        *_, choice, number = open_group(self._handle, self.name, 1, True, 0, (), 0, "")
        return protocol_name(number, choice)

    @property
    def voters(self) -> tuple[int, ...]:
        """The `members` that count toward a majority. The others are learners."""
        *_, size, learners, _, _ = open_group(self._handle, self.name, 1, True, 0, (), 0, "")
        return self.members[: size - learners]

    def put_many(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        *,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> None:
        """Store many objects. Hundreds are decided together, which is far faster than `put`.

        The call is not atomic. After an error, a prefix of the items is stored.

        Args:
            items: A mapping, or an iterable of `(key, value)` pairs.
            timeout: Seconds for each wait. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted for compatibility with other regions. Every write is linearizable.

        Raises:
            UnreachableError: If no majority decided within `timeout`.
            StoreFullError: If the store has no space for a value.
        """
        batch = type(self)(
            self._handle, self.name, self._number, self.replication_factor, self.allow_pickle
        )
        batch._start_posting(self)
        complete = partial(batch._await_posted, timeout)
        items = watch_reads(items, (self._handle, self._number), complete)
        try:
            try:
                ReplicatedRegion.put_many(batch, items, timeout=timeout, consistency=consistency)
            finally:  # otherwise pending requests could be decided after later changes
                complete()
        except DSMError as error:
            error._in_batch(batch._posted_count > 0)
            raise

    def _clear_at_home(self, prefix: Prefix | None) -> None:
        keys = iter(self) if prefix is None else self._iter_keys(prefix)
        write_each(iter(lambda: list(islice(keys, CLEAR_BATCH)), []), self._discard_together)

    def _discard_together(self, keys: list[Any]) -> None:
        """Delete keys by one decision, or else one by one, which needs no memory."""
        if len(keys) >= CLEAR_BATCH_MIN:
            with contextlib.suppress(StoreFullError, TransactionAbortedError):
                with ConsensusTransaction(self) as transaction:
                    for key in keys:
                        transaction._discard(key)
                return
        write_each(keys, self._discard)

    async def put_async(
        self,
        key: Any,
        value: Any,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> None:
        """Store an object from a coroutine. Concurrent calls are decided together.

        The awaited writes of one key take effect in the order of their start.

        Args:
            key: The key.
            value: The value.
            if_version: Store only if the key has this version. Such a call is decided by itself.
            timeout: Seconds for each wait. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted for compatibility with other regions. Every write is linearizable.

        Raises:
            VersionConflictError: If the key does not have `if_version`.
            UnreachableError: If no majority decided within `timeout`.
            StoreFullError: If the store has no space for a value of the batch.
        """
        from dsm_native._store.regions.group_commit import put_grouped  # it imports asyncio

        check_level(consistency)
        if if_version is None:
            await put_grouped(self, key, value, optional_timeout(timeout))
        else:
            await self._put_in_thread(key, value, timeout, if_version=if_version)

    async def delete_async(
        self,
        key: Any,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Remove a key without blocking the event loop. See `Region.delete_async`."""
        delete = partial(self.delete, key, if_version=if_version)
        return await self._write_in_thread(key, delete, timeout, check_level(consistency))

    async def _write_in_thread(
        self,
        key: Any,
        write: Callable[..., int],
        timeout: Duration | None,
        consistency: str | None,
        lane: Hashable = None,
    ) -> int:
        from dsm_native._store.regions.group_commit import flush_puts  # it imports asyncio

        await flush_puts(self, key)
        return await Region._write_in_thread(self, key, write, timeout, consistency, "writes")

    def _name_lane(self, consistency: str | None) -> Hashable:
        is_strong, missing = check_level(consistency) in (None, "strong"), self._find_missing_logs()
        return None if is_strong and not any(missing) else (is_strong, missing)

    async def _read_base(self, key: Any, level: str | None, deadline: float) -> Found | None:
        """Read before another task runs, or else the wait would miss a write of that task.

        The most advanced replica has every write that has returned, so no member must be asked.
        """
        if self._try_prepare_read(key, level):
            return await super()._read_base(key, "sequential", deadline)
        if check_level(level) in (None, "strong"):
            newest = max(map(self._at_replica, range(len(self.members))), key=_read_progress)
            if newest._is_usable and newest._awaited_transaction() is None:
                return (await newest._poll_async(key, 0, "sequential", deadline))[1]
        return await super()._read_base(key, level, deadline)

    def transaction(  # type: ignore[override]
        self, *, timeout: Duration | None = None, blocking: bool = False
    ) -> ConsensusTransaction:
        """Start a strictly serializable transaction over this and other consensus regions.

        `region(other)` adds another region. Leaving the `with` block commits by two-phase commit,
        during which other readers and writers of those regions wait. If the process is killed
        before the decision, a waiting caller aborts the transaction.

        Args:
            timeout: Seconds that the commit may wait. Defaults to the cluster's `lock_timeout`.
            blocking: If true, no waiting caller aborts it, as in textbook two-phase commit. The
                regions then wait until a process calls `abort`.

        Returns:
            The transaction, which is a context manager.
        """
        return ConsensusTransaction(self, timeout, blocking=blocking)

    def transact(  # type: ignore[override]
        self,
        function: Callable[[ConsensusTransaction], Result],
        *,
        retries: Count = RETRIES,
        timeout: Duration | None = None,
    ) -> Result:
        """Run a function in a transaction and commit it. After a conflict, run it again.

        Args:
            function: Called with the transaction. It may run several times.
            retries: How often to run it again.
            timeout: Seconds that a commit may wait. Defaults to the cluster's `lock_timeout`.

        Returns:
            The function's result from the run that committed.

        Raises:
            TransactionAbortedError: If every run met a conflict. Nothing was changed.
        """
        return transact(self, function, retries, timeout, ConsensusTransaction)

    def abort(self, transaction: int) -> None:
        """Abort a `blocking` transaction that its process has left undecided.

        Args:
            transaction: Its number, from `status().undecided`.

        Raises:
            UsageError: If that transaction is not undecided.
        """
        words = decisions(self._handle)
        try:
            word, version = words.get_versioned(transaction)
            if word <= 0:
                words.delete(transaction, if_version=version)
                return
        except (KeyNotFoundError, VersionConflictError):
            pass
        raise UsageError(
            f"cannot abort transaction {transaction}: it is not undecided; "
            f"pass region.status().undecided"
        )

    def trace(self, seconds: Duration | None = None) -> Iterator[TracedMessage]:
        """Yield the messages between the members, from the start of the iteration.

        Tracing slows each message by some microseconds. `dsm trace` prints or draws the messages.

        Args:
            seconds: How long to trace. By default, until the caller stops iterating.

        Returns:
            An iterator of messages. A slow caller misses some.
        """
        seconds = None if seconds is None else parse_seconds("seconds", seconds)
        return listen(self._handle, self, seconds)

    def transfer(self, node: Count, timeout: Duration | None = None) -> None:
        """Make a node's member the Raft leader, and wait until it leads.

        Args:
            node: One of `voters`.
            timeout: Seconds to wait. Defaults to the cluster's `lock_timeout`.

        Raises:
            UsageError: If the protocol is not "raft", or the node has no vote.
            LockTimeoutError: If the node does not lead within `timeout`. It may still do so later.
        """
        node = parse_count("node", node)
        if self.protocol != "raft":
            raise UsageError(
                f"cannot transfer the lead of region {self.name!r}: protocol {self.protocol!r} "
                f'chooses its own leader; use protocol="raft"'
            )
        if node not in self.voters:
            raise UsageError(
                f"cannot transfer the lead of region {self.name!r}: node {node!r} has no vote; "
                f"pass one of {self.voters}"
            )
        for status in self._watch(timeout, "transfer", f"node {node} did not become the leader"):
            if status.leader == node:
                return
            self._request_leader(self.members.index(node))

    def readmit(self, timeout: Duration | None = None) -> None:
        """Restart all members, so that unresponsive ones take part again.

        The members discard their saved state and continue from the decided changes. No change is
        lost or repeated. Writers wait meanwhile: for under a second, or until a stopped node has
        resumed or was replaced.

        Args:
            timeout: Seconds to wait. Defaults to the cluster's `lock_timeout`.

        Raises:
            LockTimeoutError: If a member is still unresponsive after `timeout`.
        """
        self._start_epoch()
        for status in self._watch(timeout, "readmit", "not all members restarted"):
            if not status.unresponsive:
                return

    def _watch(
        self, timeout: Duration | None, operation: str, cause: str
    ) -> Iterator[ConsensusStatus]:
        timeout = optional_timeout(timeout)
        limit = self._handle.lock_timeout if timeout is None else timeout
        end = time.monotonic() + limit
        while True:
            yield (status := self.status())
            if time.monotonic() > end:
                raise LockTimeoutError(
                    f"{operation}() of region {self.name!r} timed out: {cause} within {limit} s; "
                    f"check cluster.nodes and cluster.links ({status}){self._describe_stopped()}"
                )
            time.sleep(PAUSE_S)

    def status(self) -> ConsensusStatus:
        """Return the leader, the unresponsive members and the region's progress."""
        nodes, members = self._member_nodes(), self._member_views()
        term = max(term for term, *_ in members)
        leaders = {leader for at, leader, *_ in members if at == term and leader is not None}
        return ConsensusStatus(
            term,
            nodes[leaders.pop()] if leaders else None,
            tuple(node for node, (*_, driven, _) in zip(nodes, members, strict=True) if not driven),
            sum(waiting for *_, waiting in members),
            *self._log_progress(),
            self._awaited_transaction(),
        )


def _read_progress(replica: ReplicatedRegion) -> tuple[int, bool]:
    """Return the timestamp of the last write that a replica has started, and whether it is done."""
    started = replica._observed()[0]
    return started, replica._has_applied(started)


def protocol_number(protocol: Any) -> int:
    """Return the index in `PROTOCOLS`, or `CUSTOM` for a "module:Class", or raise UsageError."""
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
    """Return the protocol's name as the region's creator gave it."""
    return choice if number == CUSTOM else PROTOCOLS[number]


def note_path(handle: Handle, region: str) -> None:
    """Store this process's module path, so that the nodes can import the protocol."""
    hidden_region(handle, PATHS)[region] = [os.path.realpath(entry) for entry in sys.path]


def find_protocol(handle: Handle, number: int) -> Any:
    """Return the protocol class of the region with this number, for use in a node."""
    region = handle.region_names()[number]
    choice = open_group(handle, region, 1, True, 0, (), 0, "")[6]
    for entry in hidden_region(handle, PATHS).get(region, ()):
        if entry not in sys.path:
            sys.path.append(entry)
    return named("protocol", choice)
