"""Corrupts the state that members of consensus regions store in the control segment."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of

KEY_OFFSET, LOG_BYTES = 112, 1024 * 256  # csrc/replica/oplog.h
JOURNAL_END_OFFSET = 64  # csrc/replica/consensus_state.h


def find_in_control(cluster, pattern: bytes) -> Iterator[int]:
    """Yield the offsets of the pattern, without reading the holes of the segment."""
    with Path(FOLDER, control_of(cluster.name)).open("rb") as file, contextlib.suppress(OSError):
        end = 0
        while True:  # until SEEK_DATA finds no more
            start = os.lseek(file.fileno(), end, os.SEEK_DATA)
            end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            data, at = os.pread(file.fileno(), end - start, start), -1
            while (at := data.find(pattern, at + 1)) >= 0:
                yield start + at


def flip_bit(cluster, offset: int) -> None:
    with Path(FOLDER, control_of(cluster.name)).open("r+b") as file:
        (byte,) = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)


def corrupt_control(cluster, pattern: bytes) -> None:
    """Flip a bit in every occurrence of the pattern."""
    offsets = list(find_in_control(cluster, pattern))
    assert offsets, "the pattern was not found"
    for offset in offsets:
        flip_bit(cluster, offset + 2)


def find_member_state(cluster, first_key: str) -> int:
    """Return the offset of a member's state, given the key of the member's first request."""
    return next(find_in_control(cluster, first_key.encode())) - KEY_OFFSET + LOG_BYTES
