"""The snapshots that a cluster returns about its nodes, checks and rebalances."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from dsm_native._native.values import stored_names


@dataclass(frozen=True)
class NodeInfo:
    """The state of one node. The segment of a dead node stays readable and writable.

    Attributes:
        id: The node's id.
        pid: Its process id, or None if it has no process yet.
        incarnation: The number of its process, which increases with each replacement.
        state: "alive", "suspected" (heartbeats are overdue), "dead", "joining" (its process is not
            ready yet) or "draining" (it is being removed).
        heartbeat_age_s: Seconds since its last heartbeat.
        objects: The number of objects in its segment, including replicas.
        bytes: The memory in use in its segment.
        weight: Its share of the objects, relative to other nodes.
    """

    id: int
    pid: int | None  # never 0, which os.kill() would take for a process group
    incarnation: int
    state: str
    heartbeat_age_s: float
    objects: int
    bytes: int
    weight: float = 1.0


@dataclass(frozen=True)
class CheckReport:
    """The result of `Cluster.check`.

    Attributes:
        stripes: The number of stripes that were checked.
        objects: The number of objects that were checked.
        value_bytes: The size of their values.
        problems: The number of problems found.
        repaired: The number of problems repaired.
        messages: Descriptions of the problems, at most 256 for each part of the check.
        repairs: Descriptions of the repairs, at most 256 for each part of the check.
    """

    stripes: int
    objects: int
    value_bytes: int
    problems: int
    repaired: int
    messages: list[str] = field(default_factory=list)
    repairs: list[str] = field(default_factory=list)

    __setstate__ = stored_names.rename_fields(texts="messages")

    def _extend(
        self, problems: int, repaired: int, messages: list[str], repairs: list[str]
    ) -> CheckReport:
        """Return a copy of this report with more problems and repairs added."""
        return replace(
            self,
            problems=self.problems + problems,
            repaired=self.repaired + repaired,
            messages=self.messages + messages,
            repairs=self.repairs + repairs,
        )

    @property
    def clean(self) -> bool:
        """Whether no problem was found."""
        return self.problems == 0


@dataclass(frozen=True)
class Rebalance:
    """The progress of the rebalance since the nodes last changed.

    Attributes:
        done: Whether all stripes are in place.
        stripes_left: The number of stripes that still have to move.
        moved_stripes: The number of stripes moved.
        moved_objects: The number of objects moved.
        moved_bytes: The number of bytes moved.
        blocked: The number of stripes that cannot move now. They are retried.
        reason: Why one of those is blocked, including the process that holds it.
    """

    done: bool
    stripes_left: int
    moved_stripes: int
    moved_objects: int
    moved_bytes: int
    blocked: int
    reason: str
