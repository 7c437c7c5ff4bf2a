"""Notices that a backup has replaced a cluster's directory, and keeps both states.

The control header names the checkpoint that the cluster last wrote there or was restored from. A
directory was replaced if its newest checkpoint is neither that one nor a later one of the cluster.

While no process uses the cluster, the directory is the data: a save then goes to `set-aside/`, and
the next opener restores the directory (_cluster/leftovers.py). While the cluster is in use, the
directory's checkpoints move to `set-aside/` instead.

A backup arrives file by file, in any order and without the lock. An unused cluster therefore adds
only to its original directory or to a complete copy, and fills an empty one by renaming.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from _io import open  # noqa: A004 - tests replace the built-in name
from typing import Any

from dsm_native._base.lifetime.stale_segments import is_used
from dsm_native._base.log import warn
from dsm_native._native import steady_time as time
from dsm_native._native.checkpoints.checkpoint import Cut
from dsm_native._native.checkpoints.frames import FRAME_HEAD_BYTES, frame_head
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header
from dsm_native._store.checkpoints.directory import (
    read_manifest,
    sync_directory,
    write_generation,
)
from dsm_native._store.checkpoints.frames import FrameReader, begin_of
from dsm_native._store.checkpoints.latest import (
    Latest,
    is_schedule_directory,
    read_latest,
    write_latest,
)
from dsm_native._store.checkpoints.listing import is_empty, list_checkpoints, list_files
from dsm_native._store.checkpoints.ownership import (
    SET_ASIDE,
    create_for_user,
    find_recipient,
    read_newest,
    refuse_if_superseded,
)
from dsm_native._store.checkpoints.set_aside import has_unrestored, set_all_aside, set_strays_aside
from dsm_native._store.sync.channel_numbers import describe_log
from dsm_native.exceptions import CorruptError

_DRAFT = "checkpoint.new"  # the subdirectory in which `fill_empty` writes


def read_cluster(descriptor: int) -> str:
    """Return the cluster's identity as its checkpoints have it."""
    return f"{header.read(descriptor, 'config.cluster_id'):016x}"


def has_latest(descriptor: int, path: str) -> bool:
    """Return whether the directory has the cluster's latest checkpoint, or a part of it."""
    number, identity, _ = read_latest(descriptor)
    stem = os.path.join(path, f"{number:08d}")
    with contextlib.suppress(CorruptError, FileNotFoundError, IsADirectoryError):
        if int(read_manifest(f"{stem}.json").files[-1].file, 16) == identity:
            return True
    for name in f"{stem}.full", f"{stem}.delta":
        with contextlib.suppress(FileNotFoundError, IsADirectoryError), open(name, "rb") as file:
            if identity and frame_head(file.read(FRAME_HEAD_BYTES), 0, identity):
                return True
    return False


def is_as_left(descriptor: int, path: str) -> bool:
    """Return whether the directory's newest checkpoint is the one that the cluster expects."""
    latest, newest = read_latest(descriptor), read_newest(path)
    is_own = newest.get("cluster") == read_cluster(descriptor)
    if latest.file and is_own and newest["monotonic"] > latest.written_at:
        return True  # its writer was killed after the commit
    if not has_latest(descriptor, path):
        return False
    is_newest = bool(newest.get("number", 0) <= latest.number)
    if is_newest or latest.written_at:
        return is_newest
    # A restore may have passed over corrupt checkpoints, but those are older than the cluster.
    return bool(newest.get("taken_at", 0) * 1e9 < header.read(descriptor, "config.created_ns"))


def is_replaced(handle: Handle, path: str) -> bool:
    """Inside `writing`, return whether an unused cluster's directory holds other data."""
    descriptor = handle.descriptor
    if is_empty(path) or is_as_left(descriptor, path):
        return False
    return bool(read_latest(descriptor).file) or has_unrestored(handle, path)


def is_continued(handle: Handle, state: dict[str, Any]) -> bool:
    """Return whether a checkpoint's header is from a later run of this cluster on another host."""
    descriptor, latest = handle.descriptor, read_latest(handle.descriptor)
    created_at = header.read(descriptor, "config.created_ns") / 1e9
    saved_at = header.read_seconds(descriptor, "saved_at")
    if state.get("number", 0) <= latest.number or state["taken_at"] <= max(created_at, saved_at):
        return False
    if state["seed"] == Cut(handle).identity[1]:  # each restore inherits this random number
        return True
    # Without a checkpoint, the later run started empty. The token identifies their directory.
    token = describe_log(handle)[:1]
    return not saved_at and bool(token) and (state.get("channel_log") or [])[:1] == token


def may_get_backup(handle: Handle, path: str) -> bool:
    """Return whether this is the directory of an unused cluster, which an operator may replace."""
    return not is_used(handle.descriptor) and is_schedule_directory(handle.descriptor, path)


def is_in_place(descriptor: int, path: str) -> bool:
    """Return whether the directory has all files of the checkpoint that the cluster expects."""
    is_complete = read_newest(path).get("number", 0) >= read_latest(descriptor).number
    return is_complete and is_as_left(descriptor, path)


def is_vacant(descriptor: int, path: str) -> bool:
    """Return whether the directory has at most the remains of a killed first checkpoint."""
    latest, names = read_latest(descriptor), list_files(path)
    if not names or not is_empty(path):
        return not names
    with (
        contextlib.suppress(CorruptError, OSError),
        open(os.path.join(path, min(names)), "rb") as file,
    ):
        first = begin_of(FrameReader(file.read, file.name))
        if first["cluster"] == read_cluster(descriptor):
            return bool(first["monotonic"] > latest.written_at)
    if latest.file:
        return False
    changed_ns = os.stat(os.path.join(path, min(names))).st_ctime_ns
    return changed_ns < header.read(descriptor, "config.created_ns") or not _has_data(path, names)


def _has_data(path: str, names: set[str]) -> bool:
    return any(os.path.getsize(os.path.join(path, name)) for name in names)


def fill_empty(handle: Handle, cut: Cut, path: str, is_final: bool) -> bool:
    """Inside `writing`, save to a vacant directory. Return False if a backup arrives first."""
    descriptor, draft = handle.descriptor, os.path.join(path, _DRAFT)
    shutil.rmtree(draft, ignore_errors=True)  # from a killed attempt
    create_for_user(handle, path, draft)
    try:
        user = find_recipient(handle, path)
        manifest, _ = write_generation(handle, cut, draft, True, is_final, user, home=path)
        refuse_if_superseded(handle, path)
        if not is_vacant(descriptor, path):
            return False
        (entry,) = manifest.files
        os.rename(os.path.join(draft, entry.name), os.path.join(path, entry.name))
        os.rename(*(os.path.join(one, f"{manifest.number:08d}.json") for one in (draft, path)))
        write_latest(descriptor, Latest(manifest.number, int(entry.file, 16), time.monotonic()))
        sync_directory(path)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return True


def _is_original(descriptor: int, path: str) -> bool:
    """Return whether a file predates the cluster's last save. No unpacked or copied one does."""
    saved_at = header.read(descriptor, "config.created_ns") / 1e9
    if written_at := read_latest(descriptor).written_at:
        saved_at = time.convert_to_date(written_at)
    with contextlib.suppress(OSError):
        files = (os.stat(os.path.join(path, name)) for name in list_files(path))
        return has_latest(descriptor, path) and any(one.st_ctime < saved_at for one in files)
    return False


def _is_partial(descriptor: int, path: str) -> bool:
    """Return whether the directory has only a part of a backup."""
    if read_latest(descriptor).file:
        return not is_in_place(descriptor, path) and not _is_original(descriptor, path)
    return not read_newest(path) and not any(one.found for one in list_checkpoints(path))


def choose_target(handle: Handle, path: str, restores: bool) -> str:
    """Inside `writing`, return the directory in which a scheduled checkpoint harms no backup."""
    descriptor = handle.descriptor
    if restores and may_get_backup(handle, path):
        target, is_other = name_own_set(descriptor, path), is_replaced(handle, path)
        if is_other or _is_partial(descriptor, path):
            if not is_other:
                warn(
                    "%s has an incomplete checkpoint, so cluster %r is saved to %s; unless a "
                    "backup is being unpacked there, put that directory in its place",
                    path, handle.name, target,
                )  # fmt: skip
            create_for_user(handle, path, target)
            return target
    protect_backup(handle, path)
    return path


def name_own_set(descriptor: int, path: str) -> str:
    """Return the directory that receives the data of a cluster whose directory was replaced."""
    number = read_latest(descriptor).number
    return os.path.join(path, SET_ASIDE, f"{number:08d}-{read_cluster(descriptor)}")


def protect_backup(handle: Handle, path: str) -> None:
    """Inside `writing`, set aside the checkpoints that were put into the cluster's directory."""
    descriptor = handle.descriptor
    if is_schedule_directory(descriptor, path) and read_latest(descriptor).file:
        if is_as_left(descriptor, path):
            set_strays_aside(handle, path)
        elif not is_vacant(descriptor, path):
            set_all_aside(handle, path)
