"""Fault injection: kills and pauses nodes, and corrupts and unlinks their segments.

It needs a cluster with `faults=True`, and works from any attached process. Segments are changed
through their files, as a stray process or a faulty memory cell would change them.
"""

from __future__ import annotations

import contextlib
import math
import os
import random
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from dsm_native._base.lifetime.stale_segments import FOLDER, segment_of
from dsm_native._base.validation import check_count, check_flag, check_node, check_seconds
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import areas, place_of, report_death, signal_node, watching
from dsm_native._native.parsing import (
    Count,
    Duration,
    as_choice,
    as_integer,
    parse_count,
    parse_size,
)
from dsm_native._store.regions.region import Region
from dsm_native.exceptions import KeyNotFoundError, NodeLostError, UsageError, WaitTimeoutError

AREAS = ("header", "checksums_owed", "routes", "stripe_copies", "pages", "data", "any")
EXIT_POLL_S, EXIT_TIMEOUT_S = 0.0005, 30.0
RECOVERY_POLL_S = 0.005


@dataclass(frozen=True)
class Damage:
    """The corruption that `Faults.corrupt` or `Faults.corrupt_object` caused.

    Attributes:
        node: The node's id.
        area: The area of its segment.
        seed: The seed that selected the offsets.
        zeroed: Whether a range was zeroed. Otherwise, bits were flipped.
        offsets: The offsets of the changed bytes in the segment, or the range's start and end.
    """

    node: int
    area: str
    seed: int
    zeroed: bool
    offsets: tuple[int, ...]


class Faults:
    """Injects faults into nodes. Available as `cluster.faults`.

    Every method except `wait_for_recovery` raises `UsageError` if the cluster was created without
    `faults=True`.
    """

    def __init__(self, handle: Handle, _list_pending: Callable[[], list[str]] = list) -> None:
        self._handle, self._list_pending = handle, _list_pending

    def __repr__(self) -> str:
        return f"<Faults of cluster {self._handle.name!r}>"

    def kill(self, node: Count) -> int:
        """Send SIGKILL to a node's process, and wait until it is dead.

        `Cluster.failures` then lists the process, and `Cluster.nodes` no longer shows it as alive.
        Recovery continues in the background; see `wait_for_recovery`.

        Args:
            node: The node's id.

        Returns:
            The process id.

        Raises:
            NodeLostError: If the node has no process.
        """
        self._check_enabled()
        pid = signal_node(self._handle, node, "kill", True)
        deadline = time.monotonic() + EXIT_TIMEOUT_S  # the kernel may hold it in a system call
        while not self._record_death(pid) and time.monotonic() < deadline:
            time.sleep(EXIT_POLL_S)
        return pid

    def _record_death(self, pid: int) -> bool:
        """Return whether a killed node's death is recorded. No other process may be watching."""
        if self._handle.closed:
            return True
        for entry in self._handle.participants(clients=False):
            if entry["pid"] == pid:
                node, incarnation = entry["index"] - 1, entry["incarnation"]
                return not entry["alive"] and report_death(self._handle, node, incarnation)
        return True  # its successor has recorded the death

    def wait_for_recovery(self, timeout: Duration | None = 30.0) -> None:
        """Wait until every node that will return is serving, and no repair or move is pending.

        A paused node counts as pending until it is resumed or replaced. With `recovery="none"`,
        dead nodes do not count. Corruption counts once a read or the scrubber has found it;
        `Cluster.check(repair=True)` finds all of it. Replicas may still lag behind their links.

        Args:
            timeout: Seconds to wait, or None for no limit.

        Raises:
            WaitTimeoutError: If the timeout expires. The message says what is still pending.
            NodeLostError: If the cluster has no owner, and its nodes cannot be started.
        """
        limit = math.inf if timeout is None else check_seconds("timeout", timeout)
        deadline = time.monotonic() + limit
        # The list is not read atomically, so it must be empty twice.
        while pending := self._list_pending() or self._list_pending():
            if time.monotonic() >= deadline:
                raise WaitTimeoutError(
                    f"cluster {self._handle.name!r} has not recovered after {limit:g} s: "
                    f"{'; '.join(pending)}. The recovery continues in the background"
                )
            time.sleep(RECOVERY_POLL_S)

    def pause(self, node: Count) -> int:
        """Send SIGSTOP to a node's process. It stays stopped until `resume`, or is killed as hung.

        Args:
            node: The node's id.

        Returns:
            The process id.

        Raises:
            NodeLostError: If the node has no process.
        """
        self._check_enabled()
        return signal_node(self._handle, node, "stop")

    def resume(self, node: Count) -> int:
        """Send SIGCONT to a node's process.

        Args:
            node: The node's id.

        Returns:
            The process id.

        Raises:
            NodeLostError: If the node has no process.
        """
        self._check_enabled()
        return signal_node(self._handle, node, "continue")

    def corrupt(
        self,
        node: Count,
        *,
        area: str = "data",
        flips: Count = 1,
        zero: bool = False,
        offset: Count | None = None,
        size: int = 4096,
        seed: Count = 0,
    ) -> Damage:
        """Corrupt allocated memory in a node's segment.

        Args:
            node: The node's id.
            area: "header", "checksums_owed", "routes", "stripe_copies", "pages" (the page map),
                "data" (tables and objects) or "any".
            flips: The number of bits to flip. Ignored with `zero`.
            zero: Zero a range instead of flipping bits.
            offset: With `zero`, the range's offset in the segment. Defaults to a random one.
            size: With `zero`, the length of the range in bytes.
            seed: Selects the offsets. The same seed selects the same ones while the segment's
                allocated memory is unchanged.

        Returns:
            A `Damage` with the offsets.

        Raises:
            UsageError: If an argument is invalid, or the area has no memory yet.
            NodeLostError: If the segment has been unlinked.
        """
        self._check_enabled()
        area = as_choice(area, AREAS)
        if area not in AREAS:
            raise UsageError(f"area must be one of {', '.join(map(repr, AREAS))}, not {area!r}")
        node, size = check_node(self._handle, node), parse_size("size", size)
        flips, seed = parse_count("flips", flips), parse_count("seed", seed)
        for name, value, low in (("flips", flips, 1), ("size", size, 1), ("seed", seed, 0)):
            if value < low:
                raise UsageError(f"{name} must be an int of at least {low}, not {value!r}")
        check_flag("zero", zero)
        end = areas(self._handle)["end"]
        if size > end:
            raise UsageError(f"size must be an int from 1 to {end:,}, not {size:,}")
        if offset is not None:
            if not zero:
                raise UsageError(
                    "cannot corrupt at an offset without zero=True: bit flips use random offsets"
                )
            offset = parse_count("offset", offset)
            _check_range(offset, size, end)
        generator = random.Random(seed)
        with self._open_segment(node) as file:
            ranges = list(_allocated_ranges(file, *self._area_bounds(area)))
            total = sum(end - start for start, end in ranges)
            if not total:
                raise UsageError(
                    f"cannot corrupt area {area!r} of node {node}: it has no memory yet; store "
                    "data first"
                )
            if zero:
                first = _place(ranges, generator.randrange(total)) if offset is None else offset
                first = min(first, end - size)
                os.pwrite(file, bytes(size), first)
                return Damage(node, area, seed, True, (first, first + size))
            offsets = [_place(ranges, generator.randrange(total)) for _ in range(flips)]
            for at in offsets:
                _flip(file, at, generator)
            return Damage(node, area, seed, False, tuple(offsets))

    def holder(self, region: Region, key: Any) -> int:
        """Find the node that holds the primary replica of an object.

        Args:
            region: The object's region.
            key: The object's key.

        Returns:
            The node's id.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        return self._place(region, key)[0]

    def corrupt_object(
        self, region: Region, key: Any, *, flips: Count = 1, seed: int = 0
    ) -> Damage:
        """Flip bits in the primary replica of a value.

        Args:
            region: The object's region.
            key: The object's key.
            flips: The number of bits to flip.
            seed: Selects the bits.

        Returns:
            A `Damage` with the offsets.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        flips = check_count("flips", flips, 1, 1 << 30)
        node, offset, size = self._place(region, key)
        generator = random.Random(seed)
        with self._open_segment(node) as file:
            offsets = [
                _flip(file, offset + generator.randrange(size), generator) for _ in range(flips)
            ]
        return Damage(node, "data", seed, False, tuple(offsets))

    def _place(self, region: Region, key: Any) -> tuple[int, int, int]:
        self._check_enabled()
        place = place_of(self._handle, region._index, key)
        if place[0] < 0:
            raise KeyNotFoundError(key)
        return place

    def drop_updates(self, region: Region, node: Count, count: Count = 1) -> None:
        """Make the replica at a node miss its next updates from other replicas.

        An eventual replica does not notice. It shows no lag, and returns stale values until a
        round of anti-entropy repairs it, even to sessions and strong reads. A causal, sequential or
        consensus replica notices the gap, and is repaired before it applies later updates.

        Args:
            region: A replicated region of this cluster.
            node: One of `region.members`.
            count: The number of updates. It replaces the count of an earlier call, so 0 cancels.

        Raises:
            UsageError: If an argument is invalid, or the cluster does not allow faults.
        """
        from dsm_native._native.replication.anti_entropy import drop_updates
        from dsm_native._store.regions.replicated import ReplicatedRegion

        self._check_enabled()
        if not isinstance(region, ReplicatedRegion) or region._handle.name != self._handle.name:
            raise UsageError(
                f"drop_updates() takes a replicated region of cluster {self._handle.name!r}, not "
                f"{region!r}"
            )
        if as_integer(node) not in region.members:
            raise UsageError(
                f"node must be one of {sorted(set(region.members))}, which hold the replicas of "
                f"region {region.name!r}, not {node!r}"
            )
        drop_updates(
            region,
            region._home_of(parse_count("node", node)),
            check_count("count", count, 0, (1 << 63) - 1),
        )

    def unlink(self, node: Count) -> str:
        """Remove a node's segment from /dev/shm. Processes that have mapped it keep their mapping.

        Args:
            node: The node's id.

        Returns:
            The segment's name.

        Raises:
            NodeLostError: If the segment is already unlinked.
        """
        self._check_enabled()
        with self._path(node) as path:
            os.unlink(path)
        return os.path.basename(path)

    # ---- inside ---------------------------------------------------------------------------------

    def _check_enabled(self) -> None:
        """Raise UsageError unless the cluster was created with `faults=True`."""
        if not watching(self._handle)[-1]:
            raise UsageError(
                f"cannot inject faults into cluster {self._handle.name!r}: it was created without "
                "faults=True"
            )

    @contextlib.contextmanager
    def _path(self, node: Count) -> Iterator[str]:
        node = check_node(self._handle, node)
        name = segment_of(self._handle.name, node)
        try:
            yield f"{FOLDER}/{name}"
        except FileNotFoundError:
            raise NodeLostError(
                f"cannot open segment {name} of node {node}: it has been unlinked"
            ) from None

    @contextlib.contextmanager
    def _open_segment(self, node: int) -> Iterator[int]:
        with self._path(node) as path, open(path, "r+b", buffering=0) as file:
            yield file.fileno()

    def _area_bounds(self, area: str) -> tuple[int, int]:
        starts = areas(self._handle)
        if area == "any":
            return 0, starts["end"]
        names = list(starts)
        return starts[area], starts[names[names.index(area) + 1]]


def _flip(file: int, at: int, generator: random.Random) -> int:
    """Flip a random bit of the byte at an offset, and return the offset."""
    old = os.pread(file, 1, at)[0]
    os.pwrite(file, bytes([old ^ 1 << generator.randrange(8)]), at)
    return at


def _allocated_ranges(file: int, low: int, high: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges between two offsets that are backed by memory."""
    at = low
    while at < high:
        try:
            start = os.lseek(file, at, os.SEEK_DATA)
        except OSError:  # the rest of the file is a hole
            return
        end = os.lseek(file, start, os.SEEK_HOLE)
        if start < high:
            yield start, min(end, high)
        at = end


def _place(ranges: list[tuple[int, int]], number: int) -> int:
    for start, end in ranges:
        if number < end - start:
            return start + number
        number -= end - start
    raise IndexError(number)


def _check_range(first: Any, size: int, end: int) -> None:
    if not 0 <= first <= end - size:
        raise UsageError(
            f"offset must be an int from 0 to {end - size:,} for {size:,} bytes, not {first!r}"
        )
