"""Finds the users who may read all sources, so that a frozen file reveals nothing to others."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple


class Access(NamedTuple):
    """A limit on the mode of a new file. Its group bits hold only for `group`, if that is set."""

    mode: int = 0o666
    group: int | None = None


def _list_folders(path: str) -> Iterator[str]:
    while path != "/":
        yield (path := os.path.dirname(path))


def find_access(files: Iterable[str], location: str) -> Access:
    """Return the limit for a frozen file. A directory above that file protects it already."""
    known, groups = {*_list_folders(os.path.realpath(location))}, set()
    for file in map(os.path.realpath, files):
        folders = {*_list_folders(file)} - known
        known |= folders
        for path in file, *folders:
            with suppress(FileNotFoundError):
                status = os.stat(path)
                needed = 0o011 if stat.S_ISDIR(status.st_mode) else 0o044
                if status.st_mode & needed == needed:
                    continue
                if not status.st_mode & needed & 0o070 or _has_access_list(path):
                    return Access(0o600)
                groups.add(status.st_gid)
    if len(groups) > 1:
        return Access(0o600)
    return Access(0o660, groups.pop()) if groups else Access()


def _has_access_list(path: str) -> bool:
    """The group bits of such a file are only a limit for its entries."""
    with suppress(OSError):
        return bool(os.getxattr(path, "system.posix_acl_access"))
    return False
