"""Saves next to a directory while a backup holds its lock, so that `os._exit` need not wait.

`DIR/.NAME.pending` is a checkpoint directory that starts with symbolic links to the newest
checkpoint of `DIR/NAME`, its base. Its file `lock` names that base once the links are on the disk.
A start prefers it while the base is still the newest checkpoint. Any later checkpoint in `DIR/NAME`
was taken after the backup, and so has the pending writes too.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._base.beside import can_write_beside, name_beside
from dsm_native._native.cluster.handle import Handle
from dsm_native.checkpoints import directory
from dsm_native.checkpoints.listing import is_empty, list_files
from dsm_native.checkpoints.ownership import divert_if_superseded, pass_to_user
from dsm_native.checkpoints.replacement import is_as_left


def _read_base(path: str) -> tuple[bytes, list[str]]:
    """Return the identity and the files of the newest checkpoint, or of an empty directory."""
    for manifest in directory.valid_manifests(path):
        names = [entry.name for entry in manifest.files]
        return manifest.files[-1].file.encode(), [*names, f"{manifest.number:08d}.json"]
    return b"%d" % os.stat(os.path.join(path, "lock")).st_mtime_ns, []


def _read_label(pending: str) -> bytes:
    with open(os.path.join(pending, "lock"), "rb") as file:
        return file.read(64)


def _is_own(pending: str, path: str) -> bool:
    """Other users may be able to write to the parent, as in /tmp."""
    status, user = os.lstat(pending), os.stat(os.path.join(path, "lock")).st_uid
    return stat.S_ISDIR(status.st_mode) and status.st_uid in (user, os.geteuid())


def _link_base(pending: str, path: str) -> None:
    label, names = _read_base(path)
    if _read_label(pending) != label:
        for name in list_files(pending):
            os.unlink(os.path.join(pending, name))
        origin = os.path.relpath(os.path.realpath(path), pending)
        for name in names:
            os.symlink(os.path.join(origin, name), os.path.join(pending, name))
        directory.sync_directory(pending)
        directory.write_synced(os.path.join(pending, "lock"), label)


def save_pending(handle: Handle, path: str, timeout: float) -> bool:
    """Save next to the cluster's directory. Return False if no start could rely on that."""
    is_expected = is_empty(path) or is_as_left(handle.descriptor, path)
    if not is_expected or not can_write_beside(path) or divert_if_superseded(handle, path) != path:
        return False
    directory.create_directory(pending := name_pending(path))
    if not _is_own(pending, path):
        return False
    with directory.writing(handle, pending, timeout) as cut:
        try:
            _link_base(pending, path)
            if not directory.is_current(handle, cut, pending, True):
                directory.write_generation(handle, cut, pending, False, True)
                directory.sweep(pending)
        finally:
            pass_to_user(handle, path, pending)
    return True


def name_pending(path: str) -> str:
    """Return the path of a directory's pending checkpoints, which need not exist."""
    return name_beside(path, "pending")


def find_pending(path: str) -> str | None:
    """Return the directory that continues the newest checkpoint of `path`, or None."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if os.path.isdir(pending := name_pending(path)) and _is_own(pending, path):
            has_own = any(not os.path.islink(file) for _, file in directory.manifests(pending))
            if has_own and _read_label(pending) == _read_base(path)[0]:
                return pending
    return None


def remove_pending(path: str) -> None:
    """Inside `writing`, remove the pending checkpoints of a directory that is up to date."""
    with contextlib.suppress(OSError):
        if _is_own(pending := name_pending(path), path):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(os.path.join(pending, "lock"))  # first, so that no start uses a part
            shutil.rmtree(pending)
