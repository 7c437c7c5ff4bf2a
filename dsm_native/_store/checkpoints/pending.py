"""Saves next to a directory while a backup holds its lock, so that `os._exit` need not wait.

`DIR/.NAME.pending` is a checkpoint directory that starts with symbolic links to the newest
checkpoint of `DIR/NAME`, its base. Its file `lock` names that base once the links are on the disk.
A start prefers it while the base is still the newest checkpoint. Any later checkpoint in `DIR/NAME`
was taken after the backup, and so has the pending writes too.

The backup has the same base, but restoring it must undo the pending writes. So `lock` also has the
inodes of the base and of itself. A start ignores an original whose base is a copy.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from _io import open  # noqa: A004 - tests replace the built-in name
from functools import partial
from typing import Any

from dsm_native._base.files.beside import can_write_beside, name_beside
from dsm_native._base.log import warn
from dsm_native._native.checkpoints.checkpoint import Cut
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints import directory
from dsm_native._store.checkpoints.listing import is_empty, list_files
from dsm_native._store.checkpoints.ownership import (
    SupersededError,
    create_for_user,
    find_recipient,
    is_superseded,
    pass_to_user,
    read_newest,
    refuse_if_superseded,
)
from dsm_native._store.checkpoints.replacement import is_as_left, read_cluster
from dsm_native._store.checkpoints.set_aside import has_unrestored
from dsm_native._store.checkpoints.write_back import request_flushes
from dsm_native.exceptions import CorruptError


def _read_base(path: str) -> tuple[bytes, list[str]]:
    """Return the identity and the files of the newest checkpoint, or of an empty directory."""
    for manifest in directory.valid_manifests(path):
        names = [entry.name for entry in manifest.files]
        return manifest.files[-1].file.encode(), [*names, f"{manifest.number:08d}.json"]
    return b"%d" % os.stat(os.path.join(path, "lock")).st_mtime_ns, []


def _identify(folder: str, name: str = "lock") -> bytes:
    """Distinguish a file from its copies. Unlike the change time, this survives `chown -R`."""
    status = os.stat(os.path.join(folder, name))
    return b"%d:%d" % (status.st_ino, status.st_mtime_ns)


def _write_label(pending: str, path: str, base: bytes, names: list[str]) -> None:
    status = os.stat(lock := os.path.join(pending, "lock"))
    label = base, _identify(path, *names[-1:]), _identify(pending)
    directory.write_synced(os.open(lock, os.O_WRONLY | os.O_TRUNC), b" ".join(label))
    os.utime(lock, ns=(status.st_atime_ns, status.st_mtime_ns))


def _continues(pending: str, path: str) -> bool:
    base, names = _read_base(path)
    with open(os.path.join(pending, "lock"), "rb") as file:
        label = file.read(256).split()
    if len(label) != 3 or label[0] != base:
        return False
    return label[1] == _identify(path, *names[-1:]) or label[2] != _identify(pending)


def _find_manifest(path: str) -> str | None:
    """Return the manifest of the newest pending checkpoint, whatever its base is."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if os.path.isdir(pending := name_pending(path)) and _is_own(pending, path):
            files = (file for _, file in directory.manifests(pending))
            return next((file for file in files if not os.path.islink(file)), None)
    return None


def _is_own(pending: str, path: str) -> bool:
    """Other users may be able to write to the parent, as in /tmp."""
    status, user = os.lstat(pending), os.stat(os.path.join(path, "lock")).st_uid
    return stat.S_ISDIR(status.st_mode) and status.st_uid in (user, os.geteuid())


def _link_base(pending: str, path: str) -> None:
    if not _continues(pending, path):
        base, names = _read_base(path)
        for name in list_files(pending):
            os.unlink(os.path.join(pending, name))
        origin = os.path.relpath(os.path.realpath(path), pending)
        for name in names:
            os.symlink(os.path.join(origin, name), os.path.join(pending, name))
        directory.sync_directory(pending)
        _write_label(pending, path, base, names)


def save_pending(handle: Handle, path: str, timeout: float) -> bool:
    """Save next to the cluster's directory. Return False if no start could rely on that."""
    is_expected = is_empty(path) or is_as_left(handle.descriptor, path)
    if not is_expected or not can_write_beside(path) or is_superseded(handle, path):
        return False
    directory.create_directory(pending := name_pending(path))
    if not _is_own(pending, path):
        return False
    check = partial(refuse_if_superseded, handle, path)
    request_flushes(handle, waits=False)
    with directory.writing(handle, pending, timeout) as cut:
        try:
            check()
            protect_pending(handle, path)
            _link_base(pending, path)
            pass_to_user(handle, path, pending)  # not earlier: the label needs the lock's owner
            if not directory.is_current(handle, cut, pending, True):
                user = find_recipient(handle, path)
                directory.write_generation(handle, cut, pending, False, True, user, check)
                directory.sweep(pending)
        except SupersededError:
            return False
        finally:
            pass_to_user(handle, path, pending)
    return True


def name_pending(path: str) -> str:
    """Return the path of a directory's pending checkpoints, which need not exist."""
    return name_beside(path, "pending")


def find_pending(path: str) -> str | None:
    """Return the directory that continues the newest checkpoint of `path`, or None."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if _find_manifest(path) and _continues(pending := name_pending(path), path):
            return pending
    return None


def identify_base(path: str) -> int:
    """Return the file that counts as the source of a cluster with the pending writes, or 0."""
    base, names = _read_base(path)
    return int(base, 16) if names else 0


def _is_included(handle: Handle, path: str, state: dict[str, Any]) -> bool:
    """Return whether the cluster or its directory has the writes of a pending checkpoint."""
    if state["cluster"] == read_cluster(handle.descriptor):
        return True
    if find_pending(path):
        return state["seed"] == Cut(handle).identity[1] and not has_unrestored(handle, path)
    newest = read_newest(path)
    return bool(newest.get("seed") == state["seed"] and newest["taken_at"] >= state["taken_at"])


def protect_pending(handle: Handle, path: str) -> None:
    """Inside `writing`, move away the pending checkpoints whose writes a save would lose."""
    if not (manifest := _find_manifest(path)):
        return
    pending, state = os.path.dirname(manifest), {}
    with contextlib.suppress(CorruptError, FileNotFoundError):
        state = directory.read_header(pending, directory.read_manifest(manifest))
    if state and _is_included(handle, path, state):
        return
    with contextlib.suppress(FileNotFoundError):  # a save has just removed them
        create_for_user(handle, path, target := f"{pending}-{os.stat(manifest).st_mtime_ns}")
        for name in sorted(list_files(pending)):  # a kill leaves the newest manifest for a retry
            if not os.path.islink(file := os.path.join(pending, name)):
                os.rename(file, os.path.join(target, name))
        directory.sync_directory(target)
        pass_to_user(handle, path, target)
        warn(
            "cluster %r lacks the writes that were saved during a backup of %s, so their "
            "files were moved to %s; delete them, or add them to that backup and restore it",
            handle.name, path, target,
        )  # fmt: skip


def remove_pending(path: str) -> None:
    """Inside `writing`, remove the pending checkpoints of a directory that is up to date."""
    with contextlib.suppress(OSError):
        if _is_own(pending := name_pending(path), path):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(os.path.join(pending, "lock"))  # first, so that no start uses a part
            shutil.rmtree(pending)
