"""Recognizes a second directory whose data a running cluster has inherited through its own.

A cluster with several directories records in each one which of them received its latest save. A
later cluster that descends from one of those lacks nothing that the others hold. The record is void
once the directory has a newer checkpoint, which the others may not have received.
"""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._native.checkpoints.checkpoint import Cut
from dsm_native._native.cluster.handle import Handle
from dsm_native.checkpoints.directory import valid_manifests
from dsm_native.checkpoints.file import give_file
from dsm_native.checkpoints.ownership import COPIES, find_recipient, read_newest


def _read_record(path: str) -> list[str]:
    with contextlib.suppress(OSError), open(os.path.join(path, COPIES), "rb") as file:
        return os.fsdecode(file.read()).split("\0")
    return [""]


def _identify_newest(path: str) -> str:
    """Return the identity of the newest checkpoint's last file, or ""."""
    with contextlib.suppress(OSError):
        for manifest in valid_manifests(path):
            return manifest.files[-1].file
    return ""


def record_copies(handle: Handle, paths: list[str]) -> None:
    """Record that the cluster has just been saved to exactly these directories."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_SYNC
    for path in reversed(paths):  # after a kill, a copy is the likeliest to need its record
        record = [_identify_newest(path), *map(os.path.realpath, paths)]
        if _read_record(path) != record:
            with (
                contextlib.suppress(OSError),  # the next save tries again
                open(os.open(os.path.join(path, COPIES), flags, 0o600), "wb") as file,
            ):
                give_file(file.fileno(), find_recipient(handle, path))
                file.write(os.fsencode("\0".join(record)))


def is_inherited(handle: Handle, path: str, own: str) -> bool:
    """Return whether an ancestor of the cluster saved the newest data in `path` to `own` too."""
    recorded, *paths = _read_record(path)
    return (
        _identify_newest(path) == recorded
        and read_newest(path).get("seed") == Cut(handle).identity[1]
        and os.path.realpath(own) in paths
    )
