"""A recorded workload and its checker for replicated regions of each weaker level and protocol.

A session reads, writes and deletes a few keys through a random home node. It occasionally moves to
another home and retains what it has observed. The keys change several times a second, which
produces many short histories, each checked against its level. A key is deleted at most once,
because a read of an absent key does not identify the delete and trying all of them is too slow.
"""

from __future__ import annotations

import contextlib
import random
from pathlib import Path
from typing import Any

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._cluster.cluster import Cluster
from dsm_native._native import steady_time as time
from dsm_native._store.regions.consensus import PROTOCOLS
from dsm_native._store.regions.kinds import open_region
from dsm_native._store.regions.region import Region
from dsm_native._store.regions.replicated import ReplicatedRegion
from dsm_native._tasks.nodes.lifetimes import ensure_nodes
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    ReplicaBehindError,
    UnreachableError,
    UsageError,
)
from dsm_native.testing import (
    Recorder,
    check_causal,
    check_eventual,
    check_linearizable,
    check_sequential,
    merge,
)
from dsm_native.testing.history import Operation
from dsm_native.testing.verdict import Verdict

CONSENSUS_PROTOCOLS = PROTOCOLS[1:]  # their regions are linearizable
LEVELS = ("sequential", "causal", "eventual", *CONSENSUS_PROTOCOLS)
KEYS = "xyz"
KINDS = 60 * ("get",) + 40 * ("put",) + ("delete",)
ROUND_S = 0.25
MOVES = 0.03  # the share of calls that use another home
REFUSED = (KeyNotFoundError, UnreachableError, LockTimeoutError)  # nothing was changed
CATCH_UP_S = 60.0


def region_name(level: str) -> str:
    """Return the name of the region that tests a level."""
    return f"{OWN_REGIONS}chaos.{level}"


def own_region(cluster: Cluster, name: str, **settings: Any) -> Region:
    """Open a region that is hidden from users, and register it for `Cluster.region`."""
    if name not in cluster._regions:
        cluster._regions[name] = open_region(cluster._handle, name, **settings)
        ensure_nodes(cluster._handle)
    return cluster._regions[name]


def open_level(cluster: Cluster, level: str) -> ReplicatedRegion:
    """Open the region that tests a level, creating it if necessary."""
    uses_consensus = level in CONSENSUS_PROTOCOLS
    region = own_region(
        cluster,
        region_name(level),
        protocol=level if uses_consensus else None,
        consistency=None if uses_consensus else level,
    )
    assert isinstance(region, ReplicatedRegion)
    return region


class LevelSession:
    """One client's calls on the region of one level. `seed` must be unique to the client."""

    def __init__(self, cluster: Cluster, folder: Path, level: str, seed: int) -> None:
        self._cluster, self._folder, self._level = cluster, folder / level, level
        self._name, self._serial = f"client-{seed}", 0
        self._draw = random.Random(f"{seed} {level}")
        self._round = -1
        self._recorder: Recorder | None = None

    def _begin(self, number: int) -> None:
        """Start a new recorded session. Each round uses its own keys."""
        self.close()
        folder = self._folder / str(number)
        folder.mkdir(parents=True, exist_ok=True)
        self._round, self._serial = number, self._serial + 1
        self._recorder = Recorder(folder, f"{self._name}-{self._serial}")
        self._move()

    def _move(self, after: bytes | None = None) -> None:
        while True:
            home = self._draw.choice(open_level(self._cluster, self._level).members)
            with contextlib.suppress(UsageError):  # that node was removed just now
                self._session = self._cluster.session(home=home, after=after)
                break
        self._region = self._session.region(region_name(self._level))

    def step(self, _key: str = "") -> None:
        """Perform one call."""
        number = int(time.monotonic() / ROUND_S)
        if number != self._round or self._recorder is None:
            self._begin(number)
        elif self._draw.random() < MOVES:
            self._move(after=self._session.token())
        assert self._recorder is not None
        region, key, kind = self._region, self._draw.choice(KEYS), self._draw.choice(KINDS)
        if kind == "delete" and not self._may_delete(key):
            kind = "get"
        self._serial += 1
        value = f"{self._name}.{self._serial}" if kind == "put" else None
        try:
            with self._recorder.recording(kind, key, value) as outcome:
                try:
                    if kind == "get":
                        outcome.value = region.get(f"{number} {key}")
                    elif kind == "put":
                        region.put(f"{number} {key}", value)
                    else:
                        region.delete(f"{number} {key}")
                except REFUSED:
                    outcome.refuse()
        except ReplicaBehindError:  # the change may still be applied, so it ends its session
            self.close()

    def _may_delete(self, key: str) -> bool:
        """Whether no session has tried to delete this key in this round."""
        tried = self._folder.with_name(f"{self._level} deletes")
        tried.mkdir(exist_ok=True)
        try:
            (tried / f"{self._round} {key}").touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    def close(self) -> None:
        """End the recorded session."""
        if self._recorder is not None:
            self._recorder.close()
        self._recorder = None


def check_history(cluster: Cluster, folder: Path, level: str) -> tuple[int, str]:
    """Check a level after all links are healed, and return (operations, violation or "").

    Replicas that still differ after all activity has stopped are also a violation.
    """
    region = open_level(cluster, level)
    copies = [region.at(node) for node in region.members]
    for copy in copies:
        copy.catch_up(CATCH_UP_S)
    held = [dict(copy.items()) for copy in copies]
    if any(other != held[0] for other in held):
        return 0, f"the replicas of the {level} region differ"
    total = 0
    for path in sorted((folder / level).glob("*")):
        operations = merge(path)
        total += len(operations)
        verdict = _verdict(
            level, operations, {key: held[0].get(f"{path.name} {key}") for key in KEYS}
        )
        if not verdict.ok:
            return total, str(verdict)
    return total, ""


def _verdict(level: str, operations: list[Operation], held: dict[str, object]) -> Verdict:
    if level == "sequential":
        return check_sequential(operations)
    if level in CONSENSUS_PROTOCOLS:
        return check_linearizable(operations)
    if level == "causal":
        return check_causal(operations)
    return check_eventual(operations, {"every copy": held})
