"""A cluster's activity in the last 30 seconds, sampled only while a page is open.

The history is bounded: at most BARS_MAX bars per node, and one value of each series per sample.
Bars come from the nodes' traces, which hold tasks of a millisecond or more. Shorter tasks are known
only as time spent.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.members import available_bytes
from dsm_native._native.tasks.mailbox import Mailbox, progress
from dsm_native._store.cache.base import MAINTENANCE
from dsm_native._store.cache.contents import cache_names
from dsm_native._store.health.stats import used_bytes
from dsm_native._tasks.scheduling.scheduler import workload_of
from dsm_native._tasks.scheduling.workload import Progress, read_workloads

if TYPE_CHECKING:
    from dsm_native._store.attached import ClusterLike
    from dsm_native._store.health.failures import Failure

SPAN_S = 30.0
BARS_MAX = 4000
ASLEEP = "SDTt"  # the states of a process that is sleeping or stopped


class Bar(NamedTuple):
    """A task, or part of a running task, on one node. Times come from `time.monotonic`."""

    name: str  # the function's name, or "" while the task runs
    start: float
    end: float
    waited: float  # the share of its time without a CPU
    failed: bool = False


class Load(NamedTuple):
    """The share of the time between two samples that a node spent in untraced tasks."""

    start: float
    end: float
    share: float


@dataclass
class Lane:
    """The recent activity of one node."""

    traced: int = 0
    busy_s: float = 0.0
    bars: deque[Bar] = field(default_factory=lambda: deque(maxlen=BARS_MAX))
    running: list[Bar] = field(default_factory=list)
    loads: deque[Load] = field(default_factory=deque)
    # (time, whether the process slept).
    states: deque[tuple[float, bool]] = field(default_factory=deque)

    def forget(self, before: float) -> None:
        """Drop the samples that are too old to be shown."""
        for samples in (self.bars, self.loads):
            while samples and samples[0].end < before:
                samples.popleft()
        while self.states and self.states[0][0] < before:
            self.states.popleft()

    def asleep(self, since: float) -> float:
        """Return the share of the samples since then in which the node's process slept."""
        seen = [slept for when, slept in self.states if when >= since]
        return sum(seen) / len(seen) if seen else 0.0


class History:
    """The samples of one dashboard. Only one thread at a time may call `sample`."""

    def __init__(self) -> None:
        self.lanes: dict[int, Lane] = {}
        self.now = 0.0
        self.stats: dict[str, Any] = {}
        self.failures: list[Failure] = []
        self.maps: dict[int, tuple[int, int]] = {}
        self.rates: deque[tuple[float, float]] = deque()  # (time, tasks per second)
        self.memory: deque[tuple[float, float]] = deque()  # (time, bytes in use)
        self.functions: dict[str, Progress] = {}
        self.memory_limit = 0
        self._done = -1

    def sample(self, cluster: ClusterLike) -> None:
        """Take the next sample."""
        before = self.now
        for name in cache_names(cluster._handle):
            if maintenance := MAINTENANCE.peek(cluster._handle, name):
                maintenance.publish_reads()
        self.stats = cluster.stats()
        self.failures = cluster.failures()
        self.maps = progress(cluster._handle)
        self.functions = read_workloads(cluster._handle, workload_of(cluster._handle))
        self.memory_limit = self.stats["shm_bytes"] + available_bytes()
        self.now = time.monotonic()
        nodes = self.stats["nodes"]
        states = {entry["pid"]: entry["process_state"] for entry in self.stats["participants"]}
        for node in [node for node in self.lanes if node not in nodes]:
            del self.lanes[node]
        for node, metrics in nodes.items():
            lane = self.lanes.setdefault(node, Lane())
            lane.states.append((self.now, states.get(metrics["pid"], "S") in ASLEEP))
            self._follow(lane, Mailbox(cluster._handle, node), before)
            lane.forget(self.now - SPAN_S)
        done = sum(metrics["tasks_done"] for metrics in nodes.values())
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
