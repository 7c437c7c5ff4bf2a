"""Chooses the size, the number and the hosts of a map's batches from its replies.

A map has lanes, each of which runs one batch at a time. It starts with one chunk for each of the
engine's slots, so that slow calls spread and each result arrives at once. Later batches aim at
BATCH_S and BATCH_BYTES, which makes the engine's cost of some milliseconds per batch negligible.

Dask's one scheduler handles every batch. With short calls, a host therefore has two lanes, whatever
its slots are. One fills the nodes while the other's reply travels. Ray has no such bottleneck, and
its autoscaler counts the slots that are taken, so each slot stays a lane there. It also does for a
map whose batches cannot grow.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Hashable, Iterable
from typing import Any, NamedTuple

from dsm_native._base.validation import NODES_MAX, check_count
from dsm_native._native import steady_time as time
from dsm_native.scale._batches import BATCH_BYTES, BATCH_S
from dsm_native.scale._engines import Engine
from dsm_native.scale._host_batches import OVERRUN_S, BatchReply

ENTRIES_MAX = 1 << 16
CHUNKS_PER_SLOT = 4  # so that all slots finish at about the same time
REFRESH_S = 2.0  # hosts may join or leave
SHORT_S = 0.02  # fixed costs distort the time of a shorter batch
PART_S = 0.1  # dividing a shorter batch costs more than the better balance gains
LONG_S = 1.0  # beside a longer batch, the engine's latency does not matter
SHORT_CALL_S = 0.25  # the nodes of a lane would wait too long for the last of longer calls
GROWTH_MAX = 4  # of a size that has settled
HOST_LANES = 2
SPEEDS_MAX = 64


class Host(NamedTuple):
    """The engine's workers that share one cluster."""

    workers: tuple[str, ...]
    slots: int
    nodes: int


class Capacity:
    """The recent hosts of a pool, at least one. A worker is a host of its own until it replies.

    Attributes:
        speeds: The seconds per chunk and the batch size of recent maps, by function.
    """

    def __init__(self, engine: Engine, nodes: Any) -> None:
        self.engine, self._due_at = engine, 0.0
        self._nodes = 1 if nodes is None else check_count("nodes", nodes, 1, NODES_MAX)
        self._slots: dict[str, int] = {}
        self._replied: dict[str, tuple[Hashable, int]] = {}  # each worker's host and its nodes
        self.speeds: dict[Hashable, tuple[float, int]] = {}
        self._group()

    def _group(self) -> None:
        hosts: dict[Hashable, Host] = {}
        for worker, slots in self._slots.items():
            name, nodes = self._replied.get(worker, (worker, self._nodes))
            known = hosts.get(name, Host((), 0, 0))
            hosts[name] = Host((*known.workers, worker), known.slots + slots, nodes)
        self.hosts = [host for host in hosts.values() if host.slots] or [Host((), 1, self._nodes)]
        self.slots = sum(host.slots for host in self.hosts)
        self.nodes = sum(host.nodes for host in self.hosts)

    def refresh(self) -> None:
        """Ask the engine again if the numbers are old."""
        if time.monotonic() >= self._due_at:
            with contextlib.suppress(Exception):  # the batches report a lost connection
                slots = self._slots = self.engine.count_slots()
                self._replied = {at: one for at, one in self._replied.copy().items() if at in slots}
                self._group()
            self._due_at = time.monotonic() + REFRESH_S

    def learn(self, reply: BatchReply) -> None:
        """Record the host of the worker that has replied."""
        found = reply.host, reply.width
        if reply.worker is None:  # Ray's hosts are known, but not their nodes
            is_new = self._nodes != reply.width
        elif is_new := self._replied.get(reply.worker) != found:
            self._replied[reply.worker] = found
        if is_new:
            self._nodes = reply.width
            self._group()


class BatchSizes:
    """The plan of one map.

    Args:
        capacity: That of the pool.
        total: The number of chunks, or 0 if it is unknown.
        function: Identifies the function, if the map may start as fast as its last one has ended.
        most: The largest size.

    Attributes:
        total: The argument, which the map may correct.
        size: The number of chunks for the next batch.
        least: The size that occupies all nodes.
        lanes: The number of batches that run at once.
        window: The most batches that may be under way.
    """

    def __init__(
        self, capacity: Capacity, total: int = 0, function: Hashable = None, most: int = ENTRIES_MAX
    ) -> None:
        self._capacity, self.total, self._function, self._most = capacity, total, function, most
        self._depth, self._is_starting, self._overdue = 1, True, 0
        self._call_s, self._size = capacity.speeds.get(function, (float("inf"), 1))
        self._planned: object = None
        self._has_reply = False
        self._plan()

    def _plan(self) -> None:
        capacity, is_short = self._capacity, self._call_s < SHORT_CALL_S
        if self._planned != (planned := (capacity.hosts, is_short, self._depth)):
            is_grouped = is_short and self._most > 1 and capacity.engine.has_central_scheduler
            lanes = {it: min(it.slots, HOST_LANES) if is_grouped else it.slots for it in planned[0]}
            self._shares = {it: n if n < it.slots else n * self._depth for it, n in lanes.items()}
            self._is_placed = any(count < host.slots for host, count in lanes.items())
            self._planned, self.lanes = planned, sum(lanes.values())
        self.least = -(-capacity.nodes // self.lanes)
        size = self._size
        if self.total:  # so that all hosts take part, and finish at about the same time
            most = CHUNKS_PER_SLOT * self.lanes
            rounds = math.ceil(min(self.total * self._call_s / capacity.nodes / PART_S, most))
            parts = min(max(rounds, 1) * len(self._shares), most)
            size = min(size, -(-self.total // parts))
        self.size, self.window = min(max(size, self.least), self._most), sum(self._shares.values())
        if self._is_placed:  # a batch that waits for its last call leaves most nodes idle
            self.window = min(self.window + self._overdue, max(self.window, capacity.slots))

    def follow(self, running: Iterable[tuple[Host | None, float]]) -> Host | None:
        """Update the plan from the hosts and start times of the batches that are under way.

        Returns the host for the next one, or None to leave the choice to the engine.
        """
        self._plan()
        if not self._is_placed:
            return None
        loads, due = dict.fromkeys(self._shares, 0), time.monotonic() - OVERRUN_S
        self._overdue = 0
        for host, started_at in running:
            self._overdue += started_at < due
            if host in loads:
                loads[host] += 1
        self._plan()
        return min(loads, key=lambda host: loads[host] / self._shares[host])

    def compute_limit(self, count: int) -> float:
        """Return the seconds after which a host returns a batch's unstarted chunks.

        The first batches trust an earlier map, whose calls may have been far quicker.
        """
        if self._has_reply:
            return OVERRUN_S
        return min(OVERRUN_S, PART_S + OVERRUN_S * count / max(self._size, 1))

    def adapt(self, reply: BatchReply) -> None:
        """Take the measurements of a batch into account."""
        count, self._has_reply = len(reply.outcomes), True
        size = int(count * BATCH_S / max(reply.seconds, 1e-6))
        self._is_starting &= len(reply.spans) == 1 and count <= self.least
        if self._is_starting and reply.entry_seconds:  # this saves a round of small batches
            size = max(size, int(BATCH_S / reply.entry_seconds))
        if len(reply.spans) > 1:  # the calls have changed, so their average says nothing
            size = 1
        elif reply.seconds < SHORT_S:
            size = max(size, self._size)
        self._size = min(size, count * BATCH_BYTES // max(reply.size, 1), ENTRIES_MAX)
        self._call_s = reply.entry_seconds or self._call_s
        self._capacity.learn(reply)
        self._plan()
        self._depth = 2 if self.size <= GROWTH_MAX * count and reply.seconds < LONG_S else 1
        self._plan()
        if self._function is not None:
            speeds = self._capacity.speeds
            if len(speeds) >= SPEEDS_MAX:
                speeds.clear()
            speeds[self._function] = self._call_s, self._size


class Demand:
    """Estimates the work that a map could give to further hosts. Its dispatcher calls this."""

    BUSY_SHARE = 0.8  # of the time in which all lanes are taken, if the hosts limit the map

    def __init__(self, capacity: Capacity) -> None:
        self._capacity, self._backlog = capacity, capacity.engine.create_backlog()
        self._seen_at = self._shown_at = time.monotonic()
        self._is_busy, self._busy_s, self._slot_s = False, 0.0, 0.0

    def update(self, is_busy: bool, started: int, waiting: float, room: float) -> None:
        """Record whether all lanes are taken from now on, and show the engine the work at times.

        Args:
            is_busy: Whether all lanes are taken.
            started: About how many chunks have used the slots so far.
            waiting: The number of chunks that are not sent, which may be infinite.
            room: The most further chunks that may run at once.
        """
        now, capacity = time.monotonic(), self._capacity
        self._busy_s += (now - self._seen_at) * self._is_busy
        # The wait for a first worker says nothing about the work.
        self._seen_at, self._is_busy = now, is_busy and bool(capacity.hosts[0].workers)
        if self._backlog is None:
            return
        with contextlib.suppress(Exception):  # the batches report a lost connection
            self._backlog.renew()
        if now < self._shown_at + REFRESH_S:
            return
        self._slot_s += self._busy_s * capacity.slots
        threads = 0
        if self._busy_s > self.BUSY_SHARE * (now - self._shown_at):
            # A cluster that cannot grow gets these tasks too, so they are bounded by its size.
            useful = min(waiting, room) * min(1, capacity.slots / capacity.nodes)
            threads = max(0, round(min(useful, 2 * capacity.slots + 2)))
        self._shown_at, self._busy_s = now, 0.0
        with contextlib.suppress(Exception):  # the batches report a lost connection
            self._backlog.show(
                threads, threads and waiting * self._slot_s / max(started, 1) / threads
            )
