"""What a cluster did in the last half minute, sampled while somebody looks.

Nothing runs while nobody does. What is kept is bounded: bars of the last SPAN_S seconds, at most
BARS_MAX of a node, and one sample of each figure per look. Tasks come from the nodes' traces, which
have those of a millisecond and more; shorter ones are only known as time spent.
"""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from dsm_native._native.mailbox import Mailbox, progress
from dsm_native.health.figures import used_bytes

if TYPE_CHECKING:
    from dsm_native.attached import ClusterLike
    from dsm_native.health.failures import Failure

SPAN_S = 30.0
BARS_MAX = 4000
ASLEEP = "SDTt"  # states of a process that has no use for a processor, or is stopped


class Bar(NamedTuple):
    """A task of a node, or part of one that still runs. Times as of time.monotonic()."""

    name: str  # of its function; "" while it runs
    start: float
    end: float
    waited: float  # share of the time without a processor
    failed: bool = False


class Load(NamedTuple):
    """How much of the time between two looks a node spent in tasks, traced ones not counted."""

    start: float
    end: float
    share: float


@dataclass
class Lane:
    """One node's time."""

    traced: int = 0
    busy_s: float = 0.0
    bars: deque[Bar] = field(default_factory=lambda: deque(maxlen=BARS_MAX))
    running: list[Bar] = field(default_factory=list)
    loads: deque[Load] = field(default_factory=deque)
    states: deque[tuple[float, bool]] = field(default_factory=deque)  # when, whether it slept

    def forget(self, before: float) -> None:
        """Lets go of what has left the page."""
        for kept in (self.bars, self.loads):
            while kept and kept[0].end < before:
                kept.popleft()
        while self.states and self.states[0][0] < before:
            self.states.popleft()

    def asleep(self, since: float) -> float:
        """The share of the looks since then at which its process slept."""
        seen = [slept for when, slept in self.states if when >= since]
        return sum(seen) / len(seen) if seen else 0.0


class History:
    """One per page; `look` is for one thread at a time."""

    def __init__(self) -> None:
        self.lanes: dict[int, Lane] = {}
        self.now = 0.0
        self.stats: dict[str, Any] = {}
        self.failures: list[Failure] = []
        self.maps: dict[int, tuple[int, int]] = {}
        self.rates: deque[tuple[float, float]] = deque()  # when, tasks per second
        self.memory: deque[tuple[float, float]] = deque()  # when, bytes in use
        self._done = -1

    def look(self, cluster: ClusterLike) -> None:
        """Takes the next sample."""
        before = self.now
        self.stats = cluster.stats()
        self.failures = cluster.failures()
        self.maps = progress(cluster._handle)
        self.now = time.monotonic()
        nodes = self.stats["nodes"]
        states = {entry["pid"]: entry["process_state"] for entry in self.stats["participants"]}
        for node in [node for node in self.lanes if node not in nodes]:
            del self.lanes[node]
        for node, figures in nodes.items():
            lane = self.lanes.setdefault(node, Lane())
            lane.states.append((self.now, states.get(figures["pid"], "S") in ASLEEP))
            self._follow(lane, Mailbox(cluster._handle, node), before)
            lane.forget(self.now - SPAN_S)
        done = sum(figures["tasks_done"] for figures in nodes.values())
        if self._done >= 0:
            rate = max(done - self._done, 0) / max(self.now - before, 1e-6)
            self.rates.append((self.now, rate))
        self._done = done
        self.memory.append((self.now, used_bytes(self.stats)))
        for series in (self.rates, self.memory):
            while series and series[0][0] < self.now - SPAN_S:
                series.popleft()

    def _follow(self, lane: Lane, mailbox: Mailbox, before: float) -> None:
        first = not lane.traced and not lane.loads
        lane.traced, tasks = mailbox.traced(lane.traced)
        busy = mailbox.counts()[1]
        for name, start, seconds, processor, failed in tasks:
            waited = 1 - processor / seconds if seconds else 0.0
            lane.bars.append(Bar(name, start, start + seconds, waited, failed))
        if not first:
            traced = sum(seconds for _, _, seconds, _, _ in tasks)
            share = max(busy - lane.busy_s - traced, 0.0) / max(self.now - before, 1e-6)
            lane.loads.append(Load(before, self.now, min(share, 1.0)))
        lane.busy_s = busy
        lane.running = [
            Bar("", start, self.now, lane.asleep(start)) for _, _, start in mailbox.claimed()
        ]
