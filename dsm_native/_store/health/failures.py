"""Decodes the cluster's events, and groups them into failures.

The core records each event once in shared memory (csrc/node/event.h). Only `recorded` reads shared
memory. The other functions are pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from dsm_native._base.exit_status import signal_name
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import Reader, oldest
from dsm_native._native.values import stored_names

KINDS = dict(enumerate((  # dsm_event_kind in csrc/node/event.h
    "joined", "suspected", "cleared", "fenced", "dead", "repaired", "exited", "replaced",
    "client_dead", "owner_dead", "draining", "left", "segment_lost", "rebuild_started",
    "rebuild_done", "rebalance_started", "rebalance_done", "checkpoint_done", "damage_found",
    "damage_repaired", "filled", "unfilled", "array_repaired", "array_lost",
), 1))  # fmt: skip
FINDINGS = ("", "kernel", "heartbeat", "parent", "checksum", "injected", "restart")  # dsm_finding
MISSED = "missed"
DEATHS = {"dead": "node", "client_dead": "client", "owner_dead": "owner"}


@dataclass(frozen=True)
class NodeEvent:
    """An event in a cluster. Its `kind` is one of these:

    - "joined": A node is ready for the first time.
    - "suspected", "cleared": A node sent no heartbeat for `suspect_ms`, or sent one again.
    - "fenced": A hung node was sent SIGKILL.
    - "dead": The kernel is terminating a node's process, and none of its tasks can continue.
      Its segment is taken over only after the kernel has freed the process's memory.
    - "repaired": `amount` locks that the dead process held were repaired.
    - "exited": The process's parent has received `exitcode`.
    - "replaced": The node's next process is ready, `recovery_ms` after the death. It repaired
      `amount` parts of the segment.
    - "client_dead", "owner_dead": A client or the owner died.
    - "draining", "left": The removal of a node has started or finished.
    - "segment_lost", "rebuild_started", "rebuild_done": A segment is lost and rebuilt.
    - "rebalance_started", "rebalance_done", "checkpoint_done": Background work started or ended.
    - "damage_found": `amount` objects are lost.
    - "damage_repaired": Corrupt data was repaired.
    - "filled": `amount` lost objects in `stripes` stripes were refilled from `checkpoint`.
    - "unfilled": `stripes` stripes have lost objects that are in no checkpoint.
    - "array_repaired": `amount` replicas of arrays were recreated.
    - "array_lost": `amount` arrays have no replica left.
    - "missed": `amount` events were overwritten or corrupted before this subscriber read them.

    Attributes:
        sequence: The event's number, which increases by one with each event of the cluster.
        when: The time of the event, in seconds since the epoch.
        kind: The type of the event.
        node: The node's id, or None if the event concerns no node.
        incarnation: The number of the node's process, which increases with each replacement.
        pid: The process id.
        detected_by: "kernel" (the process exited), "heartbeat" (it was unresponsive), "parent" (its
            parent killed it after a task timeout or a failed start), "injected" (`cluster.faults`),
            "restart" (`Cluster.restart_nodes`, which is not a failure), "checksum" or "".
        exitcode: The exit status or the negated signal number, or None if it is unknown.
        amount: A count whose meaning depends on `kind`.
        bytes: The number of bytes involved, if any.
        detection_ms: The time from the failure to this event. It counts from the last heartbeat of
            a hung node, from the kernel's immediate report of a kill, or from the call of `faults`.
        recovery_ms: For "replaced", the time since the death.
        monotonic: The value of `time.monotonic()` at the event.
        stripes: For "filled" and "unfilled", the number of stripes.
        checkpoint: For "filled", the number of the checkpoint.
        checkpoint_at: For "filled", the time of the checkpoint, in seconds since the epoch.
    """

    sequence: int
    when: float
    kind: str
    node: int | None = None
    incarnation: int = 0
    pid: int = 0
    detected_by: str = ""
    exitcode: int | None = None
    amount: int = 0
    bytes: int = 0
    detection_ms: float = 0.0
    recovery_ms: float = 0.0
    monotonic: float = 0.0
    stripes: int = 0
    checkpoint: int | None = None
    checkpoint_at: float | None = None

    __setstate__ = stored_names.rename_fields(found="detected_by")


@dataclass(frozen=True)
class Failure:
    """A process that exited without detaching, or a loss of objects.

    Consecutive losses are separate failures. Refilled objects are credited to the earliest first.

    Attributes:
        when: The time of detection, in seconds since the epoch.
        member: "node", "client" or "owner" for a process, and "objects" for a loss.
        node: The node's id, or None.
        pid: The process id.
        incarnation: The number of the node's process.
        detected_by: As in `NodeEvent`.
        detection_ms: As in `NodeEvent`.
        exitcode: The exit status or the negated signal number, or None while it is unknown.
        signal: The name of the signal that killed the process, or None.
        repaired: The number of locks whose interrupted work was finished or undone.
        successor: The incarnation that replaced the process, or None while there is none.
        recovery_ms: The time from detection until the successor was ready or the objects were
            refilled. None until then.
        lost: The number of objects that had no replica left.
        filled: The number of those that were refilled from a checkpoint.
        checkpoint: The number of the latest checkpoint that was used.
        checkpoint_at: The time of that checkpoint, in seconds since the epoch.
    """

    when: float
    member: str
    node: int | None
    pid: int
    incarnation: int
    detected_by: str
    detection_ms: float
    exitcode: int | None = None
    signal: str | None = None
    repaired: int = 0
    successor: int | None = None
    recovery_ms: float | None = None
    lost: int = 0
    filled: int = 0
    checkpoint: int | None = None
    checkpoint_at: float | None = None

    __setstate__ = stored_names.rename_fields(found="detected_by")

    def __str__(self) -> str:
        if self.member == "objects":
            return f"{self.lost:,} objects lost, {self.filled:,} filled from a checkpoint"
        subject = self.member if self.node is None else f"node {self.node}"
        ended = f", {self.signal}" if self.signal else ""
        after = "" if self.recovery_ms is None else f", replaced after {self.recovery_ms:.0f} ms"
        return (
            f"{subject}, pid {self.pid}, detected by {self.detected_by}{ended}, {self.repaired} "
            f"locks repaired{after}"
        )


def event_of(entry: dict[str, Any] | int, sequence: int) -> NodeEvent:
    """Decode an event from the core. An int is a count of missed events."""
    if isinstance(entry, int):
        return NodeEvent(sequence, 0.0, MISSED, amount=entry)
    kind = KINDS.get(entry["kind"], f"kind {entry['kind']}")
    copied_fields = ("sequence", "node", "incarnation", "pid", "amount", "bytes", "stripes")
    return NodeEvent(
        when=entry["realtime_ns"] / 1e9,
        kind=kind,
        detected_by=FINDINGS[entry["found"]],
        exitcode=entry["status"],
        detection_ms=entry["detection_ns"] / 1e6,
        recovery_ms=entry["recovery_ns"] / 1e6,
        monotonic=entry["monotonic_ns"] / 1e9,
        checkpoint=entry["checkpoint"] if kind == "filled" else None,
        checkpoint_at=entry["checkpoint_ns"] / 1e9 if kind == "filled" else None,
        **{name: entry[name] for name in copied_fields},
    )


def recorded(handle: Handle) -> Iterator[NodeEvent]:
    """Yield all events that are still stored, oldest first."""
    reader = Reader(handle, oldest(handle))
    try:
        while (entry := reader.take()) is not None:
            yield event_of(entry, reader.next)
    finally:
        reader.release()


def failures_of(events: Iterable[NodeEvent]) -> list[Failure]:
    """Group events into failures, in the order in which the failures occurred."""
    failures: list[Failure] = []
    failed_at: list[float] = []
    waiting: dict[int, list[int]] = {}  # by node: indexes of failures without a successor
    early_exits: dict[tuple[int, int], NodeEvent] = {}  # a parent may report an exit first
    for event in events:
        member = DEATHS.get(event.kind)
        if event.detected_by == "restart":
            continue
        if member is not None:
            if event.node is not None:
                waiting.setdefault(event.node, []).append(len(failures))
            failed_at.append(event.monotonic)
            failures.append(
                Failure(
                    when=event.when,
                    member=member,
                    node=event.node,
                    pid=event.pid,
                    incarnation=event.incarnation,
                    detected_by=event.detected_by,
                    detection_ms=event.detection_ms,
                )
            )
            exited = early_exits.pop((event.pid, event.incarnation), None)
            if exited is not None:
                failures[-1] = _add_details(failures[-1], exited)
        elif event.kind == "damage_found":
            failed_at.append(event.monotonic)
            loss = Failure(
                event.when, "objects", None, 0, 0, event.detected_by, 0.0, lost=event.amount
            )
            failures.append(loss)
        elif event.kind == "filled":
            _credit_refill(failures, failed_at, event)
        elif event.kind in ("repaired", "exited"):
            if event.kind == "exited":
                early_exits[event.pid, event.incarnation] = event
            for index, failure in enumerate(failures):
                if (failure.pid, failure.incarnation) == (event.pid, event.incarnation):
                    failures[index] = _add_details(failure, event)
        elif event.kind == "replaced" and event.node is not None:
            for index in waiting.pop(event.node, []):
                failures[index] = replace(
                    failures[index],
                    successor=event.incarnation,
                    recovery_ms=(event.monotonic - failed_at[index]) * 1000,
                )
    return failures


def _credit_refill(failures: list[Failure], failed_at: list[float], event: NodeEvent) -> None:
    """Distribute refilled objects over the losses that still lack some, earliest first."""
    remaining = event.amount
    for index, failure in enumerate(failures):
        share = min(remaining, failure.lost - failure.filled)
        if share <= 0:
            continue
        remaining -= share
        failures[index] = replace(
            failure,
            filled=failure.filled + share,
            checkpoint=event.checkpoint,
            checkpoint_at=event.checkpoint_at,
            recovery_ms=(event.monotonic - failed_at[index]) * 1000,
        )


def _add_details(failure: Failure, event: NodeEvent) -> Failure:
    if event.kind == "repaired":
        return replace(failure, repaired=event.amount)
    return replace(failure, exitcode=event.exitcode, signal=signal_name(event.exitcode))
