"""What a run of chaos is asked to do: settings that are checked before anything begins."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from dsm_native._base.entropy import chance
from dsm_native._base.validation import check_count, check_seconds, cluster_name_of
from dsm_native.chaos.injuries import INJURIES
from dsm_native.cluster import Cluster
from dsm_native.exceptions import UsageError

QUIET_S = 1.0  # of load without faults, for comparison, before the first of them
SEEDS = 1 << 31
GAP_S_MAX = 3600.0


@dataclass(frozen=True)
class Plan:
    """A run: `seconds` of load and faults of the named kinds, drawn from `seed`.

    name: an existing cluster (created with `faults=True`), or None for one of its own with `nodes`
    nodes and `replication_factor` copies (by default 2, or 1 with one node). kinds: of
    `dsm_native.chaos.INJURIES`. clients: processes that read and write; they are killed, too, if
    "kill" is among the kinds. keys: fewer of them mean more contention. rounds: stop after so many
    faults, however much time is left. gap: mean seconds between faults.
    """

    kinds: tuple[str, ...] = ("kill", "stop")
    seconds: float = 10.0
    name: str | None = None
    nodes: int = 3
    replication_factor: int | None = None
    clients: int = 3
    keys: int = 60
    rounds: int | None = None
    gap: float = 0.15
    seed: int = field(default_factory=lambda: chance.randrange(SEEDS))

    def __post_init__(self) -> None:
        unknown = [kind for kind in self.kinds if kind not in INJURIES]
        if unknown or not self.kinds:
            raise UsageError(
                f"kinds of faults are {', '.join(INJURIES)}; not {', '.join(unknown) or 'none'}"
            )
        keep = partial(object.__setattr__, self)
        keep("name", cluster_name_of(self.name))
        keep("seconds", check_seconds("seconds", self.seconds))
        keep("gap", check_seconds("gap", self.gap))
        if self.gap > GAP_S_MAX:
            raise UsageError(f"gap must be at most {GAP_S_MAX:g} seconds, not {self.gap!r}")
        keep("nodes", check_count("nodes", self.nodes, 1, 32))
        keep("clients", check_count("clients", self.clients, 1, 64))
        keep("keys", check_count("keys", self.keys, 4, 100_000))
        keep("seed", check_count("seed", self.seed, 0, SEEDS - 1))
        for name, most in (("replication_factor", min(5, self.nodes)), ("rounds", 1_000_000)):
            if getattr(self, name) is not None:
                keep(name, check_count(name, getattr(self, name), 1, most))


def check_promise(plan: Plan, cluster: Cluster) -> None:
    """UsageError if the plan goes beyond what the cluster promises: that would prove nothing."""
    copies = cluster.stats()["replication_factor"]
    if "corrupt" in plan.kinds and copies < 2:
        raise UsageError(
            f"cluster {cluster.name!r} keeps one copy of each object, and damage loses some, as "
            f"documented; choose replication_factor=2 or leave corrupt out"
        )
    ends = [kind for kind in ("kill", "stop") if kind in plan.kinds]
    if cluster.recovery == "none" and ends:
        raise UsageError(
            f"cluster {cluster.name!r} was made with recovery='none' and replaces no node; leave "
            f"{' and '.join(ends)} out"
        )
