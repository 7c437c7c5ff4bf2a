"""Faults on purpose: killing and pausing nodes, damaging and unlinking their segments.

Only in a cluster that was made with `faults=True`; from any process that is attached to it. What is
done to a segment is done through its file, as a stray process or a bad memory cell would do it.
"""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from dsm_native._base.aliases.names import current_value, public
from dsm_native._base.stale_segments import FOLDER, segment_of
from dsm_native._base.validation import check_count, check_flag, check_node
from dsm_native._native.handle import Handle
from dsm_native._native.members import areas, place_of, signal_node, watching
from dsm_native._native.parsing import as_choice, as_integer, parse_count, parse_size
from dsm_native.exceptions import KeyNotFoundError, NodeLostError, UsageError
from dsm_native.regions.region import Region

AREAS = ("header", "checksums_owed", "routes", "stripe_copies", "pages", "data", "any")


@public
@dataclass(frozen=True)
class Damage:
    """What `corrupt` did: bytes changed, by their offset in the node's segment."""

    node: int
    area: str
    seed: int
    zeroed: bool
    offsets: tuple[int, ...]


class Faults:
    """`cluster.faults`: does to nodes what failures do. Each call names its node by id."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def __repr__(self) -> str:
        return f"<Faults of cluster {self._handle.name!r}>"

    def kill(self, node: int) -> int:
        """SIGKILL of the node's process; returns its pid. NodeLostError if there is none."""
        self.check()
        return signal_node(self._handle, node, "kill", True)

    def pause(self, node: int) -> int:
        """SIGSTOP of the node's process: it hangs until `resume`, or until it is found hung."""
        self.check()
        return signal_node(self._handle, node, "stop")

    def resume(self, node: int) -> int:
        """SIGCONT of the node's process; returns its pid."""
        self.check()
        return signal_node(self._handle, node, "continue")

    def corrupt(
        self,
        node: int,
        *,
        area: str = "data",
        flips: int = 1,
        zero: bool = False,
        offset: int | None = None,
        size: int = 4096,
        seed: int = 0,
    ) -> Damage:
        """Damages bytes of the node's segment that are in use; returns which.

        area: "header", "checksums_owed", "routes", "stripe_copies", "pages" (the page map), "data"
        (tables and objects), or "any". flips: so many single bits, chosen by `seed`. zero: zeroes a
        range of `size` bytes instead, from `offset` in the segment on, or from a place chosen by
        `seed` (`flips` then means nothing; `offset` is for zeroing alone).
        The same seed damages the same places while the segment has the same memory.
        """
        self.check()
        area = current_value(as_choice(area, AREAS))
        if area not in AREAS:
            raise UsageError(f"area must be one of {', '.join(map(repr, AREAS))}, not {area!r}")
        node, size = check_node(self._handle, node), parse_size("size", size)
        flips, seed = parse_count("flips", flips), parse_count("seed", seed)
        for name, value, low in (("flips", flips, 1), ("size", size, 1), ("seed", seed, 0)):
            if value < low:
                raise UsageError(f"{name} must be an int from {low} on, not {value!r}")
        check_flag("zero", zero)
        end = areas(self._handle)["end"]
        if size > end:
            raise UsageError(f"size must be an int from 1 to {end:,}, not {size:,}")
        if offset is not None:
            if not zero:
                raise UsageError("offset is where to zero: it needs zero=True; flips choose places")
            offset = parse_count("offset", offset)
            _check_range(offset, size, end)
        chance = random.Random(seed)
        with self._opened(node) as file:
            ranges = list(_backed(file, *self._limits(area)))
            total = sum(end - start for start, end in ranges)
            if not total:
                raise UsageError(f"area {area!r} of node {node} has no memory yet")
            if zero:
                first = _place(ranges, chance.randrange(total)) if offset is None else offset
                first = min(first, end - size)
                os.pwrite(file, bytes(size), first)
                return Damage(node, area, seed, True, (first, first + size))
            offsets = [_place(ranges, chance.randrange(total)) for _ in range(flips)]
            for at in offsets:
                _flip(file, at, chance)
            return Damage(node, area, seed, False, tuple(offsets))

    def holder(self, region: Region, key: Any) -> int:
        """The node that holds the first copy of the object under the key, for the other calls.

        KeyNotFoundError.
        """
        return self._place(region, key)[0]

    def corrupt_object(self, region: Region, key: Any, *, flips: int = 1, seed: int = 0) -> Damage:
        """Flips so many bits, chosen by `seed`, in the first copy of the value under the key.

        KeyNotFoundError.
        """
        flips = check_count("flips", flips, 1, 1 << 30)
        node, offset, size = self._place(region, key)
        chance = random.Random(seed)
        with self._opened(node) as file:
            offsets = [_flip(file, offset + chance.randrange(size), chance) for _ in range(flips)]
        return Damage(node, "data", seed, False, tuple(offsets))

    def _place(self, region: Region, key: Any) -> tuple[int, int, int]:
        self.check()
        place = place_of(self._handle, region.index, key)
        if place[0] < 0:
            raise KeyNotFoundError(key)
        return place

    def drop_updates(self, region: Region, node: int, count: int = 1) -> None:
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
        from dsm_native._native.anti_entropy import drop_updates
        from dsm_native.regions.replicated import ReplicatedRegion

        self.check()
        if not isinstance(region, ReplicatedRegion) or region.handle.name != self._handle.name:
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
            region.home_of(parse_count("node", node)),
            check_count("count", count, 0, (1 << 63) - 1),
        )

    def unlink(self, node: int) -> str:
        """Removes the name of the node's segment; who has it mapped keeps it. Returns the name."""
        self.check()
        with self._path(node) as path:
            os.unlink(path)
        return os.path.basename(path)

    # ---- inside ---------------------------------------------------------------------------------

    def check(self) -> None:
        """Raises UsageError unless the cluster allows faults."""
        if not watching(self._handle)[-1]:
            raise UsageError(
                f"cluster {self._handle.name!r} was made without faults=True, so none are injected"
            )

    @contextlib.contextmanager
    def _path(self, node: int) -> Iterator[str]:
        node = check_node(self._handle, node)
        name = segment_of(self._handle.name, node)
        try:
            yield f"{FOLDER}/{name}"
        except FileNotFoundError:
            raise NodeLostError(f"the segment {name} of node {node} has no name any more") from None

    @contextlib.contextmanager
    def _opened(self, node: int) -> Iterator[int]:
        with self._path(node) as path, open(path, "r+b", buffering=0) as file:
            yield file.fileno()

    def _limits(self, area: str) -> tuple[int, int]:
        begins = areas(self._handle)
        if area == "any":
            return 0, begins["end"]
        names = list(begins)
        return begins[area], begins[names[names.index(area) + 1]]


def _flip(file: int, at: int, chance: random.Random) -> int:
    """Flips one bit of that byte."""
    old = os.pread(file, 1, at)[0]
    os.pwrite(file, bytes([old ^ 1 << chance.randrange(8)]), at)
    return at


def _backed(file: int, low: int, high: int) -> Iterator[tuple[int, int]]:
    """The ranges between two offsets that have memory."""
    at = low
    while at < high:
        try:
            start = os.lseek(file, at, os.SEEK_DATA)
        except OSError:  # nothing but a hole up to the end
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
