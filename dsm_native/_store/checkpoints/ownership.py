"""A directory from which a cluster restores belongs to one cluster name and one user.

The name is the first line of the file `lock`, and the user is that file's owner. A cluster of
another name is refused, unless an earlier release has saved it to `clusters/NAME` in the directory.
Root may stand in for the user while that user has no such cluster, because a server can start as
root and drop its privileges later.
"""

from __future__ import annotations

import contextlib
import os
import re
from _io import open  # noqa: A004 - tests replace the built-in name
from typing import Any

from dsm_native._base.lifetime.stale_segments import FOLDER, NAME
from dsm_native._base.log import warn
from dsm_native._native.arrays.files import may_chown
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header
from dsm_native._store.checkpoints.directory import (
    CHECKPOINT_FILE,
    create_directory,
    read_header,
    valid_manifests,
)
from dsm_native.exceptions import CorruptError, DSMError, UsageError

GUESTS, SET_ASIDE, COPIES = "clusters", "set-aside", "copies"


class SupersededError(Exception):
    """The directory's user has started the cluster during root's save."""


def normalize_name(name: str) -> str:
    """Return "" for a generated name, and the original for the fallback name of an adapter."""
    return "" if name.startswith("anon.") else re.sub(r"\.layout\d+$", "", name)


def read_newest(path: str) -> dict[str, Any]:
    """Return the header of the newest checkpoint that has a readable one, or an empty dict."""
    with contextlib.suppress(DSMError, OSError):
        for manifest in valid_manifests(path):
            with contextlib.suppress(CorruptError):
                return read_header(path, manifest)
    return {}


def read_writer(path: str) -> str:
    """Return the name of the cluster that wrote the newest checkpoint, or ""."""
    return normalize_name(read_newest(path).get("name", ""))


def read_claim(path: str) -> str:
    """Return the name of the cluster that has claimed the directory, or ""."""
    with contextlib.suppress(OSError), open(os.path.join(path, "lock"), "rb") as file:
        name, newline, _ = file.read(80).decode(errors="replace").partition("\n")
        return name if newline and NAME.fullmatch(name) else ""
    return ""


def is_claimed_by_other(name: str, path: str) -> bool:
    """Return whether a cluster of another name has claimed the directory."""
    return read_claim(path) not in ("", normalize_name(name))


def claim(name: str, path: str, is_data_dir: bool) -> None:
    """Create the directory, and claim it unless it is claimed. The first of several callers wins.

    Raises:
        OSError: If the directory cannot be written.
    """
    user = _find_user(path if os.path.exists(path) or not is_data_dir else os.path.dirname(path))
    create_directory(path)
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW
    with open(os.open(os.path.join(path, "lock"), flags, 0o600), "ab", 0) as file:
        _give_files(path, user if _may_give(user) else 0)
        if not file.tell() and normalize_name(name):
            file.write(f"{normalize_name(name)}\n".encode())


def choose_directory(name: str, path: str, restores: bool) -> str:
    """Return the directory for the checkpoints of a cluster that has requested `path`.

    Raises:
        UsageError: If root would get a second cluster beside that of the directory's user, or if
            the directory belongs to another name.
    """
    owner = read_claim(path) or (read_writer(path) if restores else "")
    if owner in ("", normalize_name(name)):
        if restores and (user := _find_represented_user(path)) and _has_cluster(user, name):
            raise UsageError(
                f"cannot open cluster {name!r} as root: {path} belongs to user {user}, whose "
                f"cluster would not see this process's writes; run it with `sudo -u '#{user}'`"
            )
        return path
    former = os.path.join(path, GUESTS, normalize_name(name))
    if normalize_name(name) and read_newest(former):
        return former
    raise UsageError(
        f"cannot open cluster {name!r}: {path} belongs to cluster {owner!r}; give each cluster its "
        f"own directory, and run `dsm restore DIR {name}` to use that data under the new name"
    )


def is_superseded(handle: Handle, path: str) -> bool:
    """Return whether this is root's cluster, and the directory's user has started a later one."""
    descriptor, user = handle.descriptor, _find_represented_user(path)
    if not user or os.fstat(descriptor).st_uid or not read_claim(path):
        return False
    newest = read_newest(path)
    is_later = newest.get("taken_at", 0) * 1e9 > header.read(descriptor, "config.created_ns")
    is_own = newest.get("cluster") == f"{header.read(descriptor, 'config.cluster_id'):016x}"
    return _has_cluster(user, handle.name) or (is_later and not is_own)


def refuse_if_superseded(handle: Handle, path: str) -> None:
    """Raise SupersededError if a checkpoint would replace newer data of the directory's user.

    A start takes no lock, so a writer calls this once it has the lock, and again before its commit.
    """
    if is_superseded(handle, path):
        raise SupersededError


def divert_if_superseded(handle: Handle, path: str) -> str:
    """Return the directory for a checkpoint. Root's cluster yields to a later one of the user."""
    if not is_superseded(handle, path):
        return path
    chosen = os.path.join(path, GUESTS, f"{handle.name}@root")
    with contextlib.suppress(OSError):  # the save reports it
        create_for_user(handle, path, os.path.dirname(chosen))  # for the user's other clusters
    warn(
        "user %d has started cluster %r from %s, so root's cluster of that name is saved to %s; "
        "run `dsm stop %s` as root",
        _find_user(path), handle.name, path, chosen, handle.name, once=chosen,
    )  # fmt: skip
    return chosen


def find_recipient(handle: Handle, path: str) -> int:
    """Return the user that gets root's checkpoints: the cluster's, or that of `path`, or else 0."""
    if os.geteuid():
        return 0
    user = _find_user(path) if read_claim(path) else 0
    with contextlib.suppress(DSMError, OSError):  # the cluster has stopped meanwhile
        user = os.fstat(handle.descriptor).st_uid or user
    return user if _may_give(user) else 0


def pass_to_user(handle: Handle, path: str, target: str | None = None) -> None:
    """Give root's checkpoints in `target` or `path` to the recipient for `path`."""
    _give_files(target or path, find_recipient(handle, path))


def create_for_user(handle: Handle, path: str, target: str) -> None:
    """Create a directory for checkpoints of `path`, and give it away before it has any."""
    create_directory(target)
    pass_to_user(handle, path)  # with the parent of a set
    pass_to_user(handle, path, target)


def _may_give(user: int) -> bool:
    return user != 0 and not os.geteuid() and may_chown()


def _find_user(path: str) -> int:
    for file in (os.path.join(path, "lock"), path):
        with contextlib.suppress(OSError):
            return os.stat(file).st_uid
    return 0


def _find_represented_user(path: str) -> int:
    return 0 if os.geteuid() else _find_user(path)


def _has_cluster(user: int, name: str) -> bool:
    with contextlib.suppress(OSError):
        return os.lstat(f"{FOLDER}/dsm-{user}-{name.replace('-', '+')}").st_uid == user
    return False


def _give_files(path: str, user: int) -> None:
    if not user:
        return
    with contextlib.suppress(OSError), contextlib.ExitStack() as opened:  # the user's saves warn
        folder = os.open(path, os.O_DIRECTORY)
        opened.callback(os.close, folder)
        if os.path.islink(path) and os.fstat(folder).st_uid != user:
            return
        names, fixed = os.listdir(folder), ("lock", "channels", GUESTS, SET_ASIDE, COPIES)
        own = [name for name in names if name in fixed or CHECKPOINT_FILE.fullmatch(name)]
        for name in own:
            if os.lstat(name, dir_fd=folder).st_uid != user:  # sync/channel_log.py reads its ctime
                os.chown(name, user, -1, dir_fd=folder, follow_symlinks=False)
        if own == names and os.fstat(folder).st_uid != user:
            os.fchown(folder, user, -1)
