"""The control header's record of the checkpoint that a cluster last wrote or was restored from."""

from __future__ import annotations

import os
import struct
from typing import NamedTuple

from dsm_native._native.lifetime import header

RECORD = struct.Struct("<QQd")
OFFSET = header.DIRECTORY_OFFSET - RECORD.size


class Latest(NamedTuple):
    """The record, which holds zeros until the first checkpoint or restore.

    Attributes:
        number: The checkpoint's number in its directory.
        file: The identity of its newest file.
        written_at: The monotonic time of its commit, or 0 if the cluster was restored from it.
    """

    number: int
    file: int
    written_at: float = 0.0


def read_latest(descriptor: int) -> Latest:
    """Read the record from a control segment."""
    return Latest(*RECORD.unpack(os.pread(descriptor, RECORD.size, OFFSET)))


def write_latest(descriptor: int, latest: Latest) -> None:
    """Set the record, which belongs to the schedule's directory."""
    os.pwrite(descriptor, RECORD.pack(*latest), OFFSET)


def is_schedule_directory(descriptor: int, path: str) -> bool:
    """Return whether the cluster's periodic checkpoints go to this directory."""
    stored = header.read_directory(descriptor)
    return bool(stored) and (stored == path or os.path.realpath(stored) == os.path.realpath(path))
