"""What a cluster tells of itself: plain records, as of about when they were asked for."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from dsm_native._base.aliases.names import public


@public
@dataclass(frozen=True)
class NodeInfo:
    """One node: its process, and what its segment holds. A dead node's segment goes on serving."""

    id: int
    pid: int | None  # None while it has no process yet: 0 would be a group to os.kill()
    incarnation: int
    state: str
    """"alive"; "suspected": silent for longer than it should; "dead"; "joining": added, and its
    process not ready yet; "draining": being removed."""
    heartbeat_age_s: float  # since its service thread was last seen at work
    objects: int
    bytes: int
    weight: float = 1.0  # its share, in relation to other nodes


@public
@dataclass(frozen=True)
class CheckReport:
    """Outcome of `Cluster.check`: what was seen, the problems as text, and, item by item, what was
    repaired (at most 256 messages of each sort and part)."""

    stripes: int
    objects: int
    value_bytes: int
    problems: int
    repaired: int
    messages: list[str] = field(default_factory=list)
    repairs: list[str] = field(default_factory=list)

    def joined(
        self, problems: int, repaired: int, texts: list[str], repairs: list[str]
    ) -> CheckReport:
        """This report with what else was found."""
        return replace(
            self,
            problems=self.problems + problems,
            repaired=self.repaired + repaired,
            messages=self.messages + texts,
            repairs=self.repairs + repairs,
        )

    @property
    def clean(self) -> bool:
        """Whether nothing was wrong."""
        return self.problems == 0


@dataclass(frozen=True)
class Rebalance:
    """How far the rebalance has come, since the nodes last changed."""

    done: bool
    stripes_left: int  # whose route is not yet what it is to be
    moved_stripes: int
    moved_objects: int
    moved_bytes: int
    blocked: int  # stripes that could not be moved now; they are tried again and again
    reason: str  # why, of one of them: which stripe, and which process has it
