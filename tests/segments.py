"""Locates a cluster's segment files and the values in them, for corruption tests."""

from __future__ import annotations

import errno
import mmap
import os
import weakref
from collections.abc import Iterator

import dsm_native as dsm

SMALL = 16 << 20  # a segment small enough to be searched
KEYS = 200


def needle(index: int) -> bytes:
    """Return the first bytes of the value with that number."""
    return b"value%06d" % index


def value_of(index: int) -> bytes:
    """Return the value of `key INDEX`. Every tenth one is large."""
    return needle(index) * (1 if index % 10 else 9000)


def create_filled_cluster(nodes: int, copies: int, **options: object) -> dsm.Cluster:
    """Return a cluster with `KEYS` such values, all of which have their checksums."""
    options = {"stripes": 32, "segment_bytes": SMALL} | options
    cluster = dsm.Cluster(nodes, copies, **options)  # type: ignore[arg-type]
    cluster.default.put_many({f"key {index}": value_of(index) for index in range(KEYS)})
    assert cluster.check().clean
    return cluster


def is_intact(cluster: dsm.Cluster) -> bool:
    """Return whether every value is intact."""
    return all(cluster[f"key {index}"] == value_of(index) for index in range(KEYS))


class Segment:
    """The bytes of node `node` (or of the control segment) of a running cluster."""

    def __init__(self, name: str, node: int | None = None) -> None:
        tail = "" if node is None else f"-n{node}"
        self.path = f"/dev/shm/dsm-{os.getuid()}-{name}{tail}"
        self.descriptor = descriptor = os.open(self.path, os.O_RDWR)
        self.bytes = mmap.mmap(descriptor, os.fstat(descriptor).st_size)
        weakref.finalize(self, os.close, descriptor)

    def flip(self, needle: bytes, at: int = 0, bit: int = 1) -> bool:
        """Flips a bit `at` bytes behind the start of the first place that holds the needle."""
        found = next(self._search(needle), -1)
        if found >= 0:
            self.bytes[found + at] ^= bit
        return found >= 0

    def flip_all(self, needle: bytes) -> int:
        """Flip a bit in every occurrence, because the first may be in freed memory.

        Return the count.
        """
        places = self.find_all(needle)
        for place in places:
            self.bytes[place] ^= 1
        return len(places)

    def find_all(self, needle: bytes) -> list[int]:
        """Every place that holds the needle."""
        return list(self._search(needle))

    def _search(self, needle: bytes) -> Iterator[int]:
        """Search only backed pages, because reading a hole would take memory from /dev/shm."""
        end = 0
        while end < len(self.bytes):
            try:
                start = os.lseek(self.descriptor, end, os.SEEK_DATA)
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return
                raise
            end = os.lseek(self.descriptor, start, os.SEEK_HOLE)
            while (at := self.bytes.find(needle, start, end)) >= 0:
                yield at
                start = at + 1

    def empty(self) -> None:
        """Zero everything at once, before another process can copy a part of it elsewhere."""
        self.bytes.madvise(mmap.MADV_REMOVE)

    def zero(self, start: int = 0, end: int | None = None) -> None:
        """Zeroes a range, or all."""
        end = len(self.bytes) if end is None else end
        for at in range(start, end, 1 << 20):
            self.bytes[at : min(at + (1 << 20), end)] = bytes(min(1 << 20, end - at))


def outcome(cluster: dsm.Cluster, key: str):
    """Return the value of a key, or "lost" if no replica has it."""
    try:
        return cluster.default.get(key)
    except dsm.NoReplicasAvailableError:
        return "lost"


def outcomes(cluster: dsm.Cluster, count: int = KEYS) -> list:
    """Return the outcomes of `key 0`, `key 1` and so on."""
    return [outcome(cluster, f"key {index}") for index in range(count)]
