"""Chooses the size and the number of a `HostsPool` map's batches from its replies."""

from __future__ import annotations

import contextlib

from dsm_native._native import steady_time as time
from dsm_native.scale.batches import BATCH_BYTES, BATCH_S
from dsm_native.scale.engines import Engine
from dsm_native.scale.host_batches import BatchReply

ENTRIES_MAX = 1 << 16
REFRESH_S = 2.0  # hosts may join or leave
SHORT_S = BATCH_S / 10  # fixed costs distort the time of a shorter batch
LONG_S = 5 * BATCH_S  # beside a longer batch, the engine's latency does not matter
GROWTH_MAX = 4  # of a size that has settled


class Capacity:
    """The recent numbers of the engine's slots, its hosts and a host's nodes, each at least 1."""

    def __init__(self, engine: Engine, nodes: int) -> None:
        self._engine, self._due_at = engine, 0.0
        self.slots, self.hosts, self.nodes = 1, 1, nodes

    @property
    def nodes_per_slot(self) -> int:
        """The chunks that a batch needs, so that each node gets one."""
        return -(-self.nodes * self.hosts // self.slots)

    def refresh(self) -> None:
        """Ask the engine again if the numbers are old."""
        if time.monotonic() >= self._due_at:
            with contextlib.suppress(Exception):  # the batches report a lost connection
                self.slots, self.hosts = self._engine.slots() or 1, len(self._engine.hosts()) or 1
            self._due_at = time.monotonic() + REFRESH_S


class BatchSizes:
    """`size` is the number of chunks for the next batch, and `least` occupies all nodes."""

    def __init__(self, capacity: Capacity) -> None:
        self._capacity, self._batches_per_slot, self._is_starting = capacity, 1, True
        self.size = self.least = capacity.nodes_per_slot

    @property
    def window(self) -> int:
        """The most batches that may be under way."""
        return self._batches_per_slot * self._capacity.slots

    def adapt(self, reply: BatchReply) -> None:
        """Take the measurements of a batch into account."""
        count = len(reply.outcomes)
        size = int(count * BATCH_S / max(reply.seconds, 1e-6))
        self._is_starting &= len(reply.spans) == 1 and count <= self.least
        if self._is_starting and reply.entry_seconds:  # this saves a round of small batches
            size = int(BATCH_S / reply.entry_seconds)
        if len(reply.spans) > 1:  # the calls have changed, so their average says nothing
            size = 1
        elif reply.seconds < SHORT_S:
            size = max(size, self.size)
        size = min(size, count * BATCH_BYTES // max(reply.size, 1), ENTRIES_MAX)
        is_steady = size <= GROWTH_MAX * count and reply.seconds < LONG_S
        self._batches_per_slot = 2 if is_steady else 1
        self._capacity.nodes = reply.width or 1
        self.least = self._capacity.nodes_per_slot
        self.size = max(size, self.least)
