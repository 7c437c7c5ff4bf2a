"""The settings of a chaos run, validated before the run starts."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from dsm_native._base.entropy import chance
from dsm_native._base.validation import check_count, check_seconds, cluster_name_of
from dsm_native._cluster.cluster import Cluster
from dsm_native._tools.chaos.injectors import INJURIES
from dsm_native.exceptions import UsageError

QUIET_S = 1.0  # of fault-free load before the first fault, as a baseline
SEEDS = 1 << 31
GAP_S_MAX = 3600.0


@dataclass(frozen=True)
class Plan:
    """The settings of a chaos run.

    Attributes:
        seconds: The duration of the workload and the faults.
        seed: The random seed.
        name: An existing cluster created with `faults=True`, or None to create a cluster.
        nodes: The number of nodes of a new cluster.
        replication_factor: The number of replicas in a new cluster. Defaults to 2, or 1 with one
            node.
        kinds: The kinds of faults, from `dsm_native._tools.chaos.INJURIES`.
        clients: The number of processes that read and write. The "kill" fault also targets them.
        keys: The number of keys. Fewer keys cause more contention.
        rounds: Stop after this many faults, even if time remains.
        gap: The mean number of seconds between faults.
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
                f"kinds must be one or more of {', '.join(INJURIES)}, "
                f"not {', '.join(unknown) or 'none'}"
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
    """Raise UsageError if the plan has faults that the cluster does not guarantee to survive."""
    copies = cluster.stats()["replication_factor"]
    if "corrupt" in plan.kinds and copies < 2:
        raise UsageError(
            f"cannot inject corruption: cluster {cluster.name!r} has one replica of each "
            "object, so data would be lost; choose replication_factor=2 or leave corrupt "
            "out"
        )
    ends = [kind for kind in ("kill", "stop") if kind in plan.kinds]
    if cluster.recovery == "none" and ends:
        raise UsageError(
            f"cluster {cluster.name!r} was created with recovery='none' and replaces no "
            f"node; leave {' and '.join(ends)} out"
        )
