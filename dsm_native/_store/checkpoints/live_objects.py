"""Decides which objects of a chain's older files still existed at its newest checkpoint."""

from __future__ import annotations

import bisect
from typing import NamedTuple

from dsm_native._native.checkpoints.frames import sorted_marks
from dsm_native._store.checkpoints.frames import LIVE
from dsm_native.exceptions import CorruptError


class LiveObjects(NamedTuple):
    """Sorted tables of the versions and key hashes that newer files list for one stripe."""

    live: bytearray | None = None  # None admits every object that is not gone
    gone: bytearray | None = None

    def with_older(self, kind: int, payloads: list[bytes]) -> LiveObjects:
        """Add the LIVE or GONE frames of the next older file."""
        if self.live is not None:
            return self
        table = sorted_marks(payloads if kind == LIVE else [bytes(self.gone or b""), *payloads])
        if table is None:
            raise CorruptError("the list of live or deleted objects is truncated")
        return LiveObjects(table, self.gone) if kind == LIVE else LiveObjects(None, table)

    def admits(self, version: int, key_hash: int) -> bool:
        """Return whether an object of an older file is restored."""
        if self.gone and _contains(self.gone, (version, key_hash)):
            return False
        return self.live is None or _contains(self.live, (version, key_hash))


def _contains(table: bytearray, mark: tuple[int, int]) -> bool:
    words = memoryview(table).cast("Q")
    count = len(words) // 2
    at = bisect.bisect_left(range(count), mark, key=lambda at: (words[2 * at], words[2 * at + 1]))
    return at < count and (words[2 * at], words[2 * at + 1]) == mark
