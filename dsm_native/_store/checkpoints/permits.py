"""The files that let a restore load the unsaved values of a write-back cache.

A *permit* is beside the checkpoint's newest file. Its name depends on that file's identity, so it
never applies to another checkpoint. It records its own path, inode and time of creation, because a
copy would outlast its withdrawal. Any process may withdraw one, without the directory's lock.
"""

from __future__ import annotations

import contextlib
import os
import re
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._native.arrays.files import read_birth_time
from dsm_native._native.checkpoints.frames import hash64

PERMIT = re.compile(r"(.+)\.[0-9a-f]{16}\.unsaved")  # the group is the checkpoint file


def name_permit(file: str, identity: int, cache: str) -> str:
    """Return the absolute path of a cache's permit for a checkpoint file."""
    key = f"{identity:016x}{cache}".encode(errors="surrogatepass")
    return f"{os.path.realpath(file)}.{hash64(key):016x}.unsaved"


def _identify(permit: str) -> bytes:
    return os.fsencode(f"{os.stat(permit).st_ino} {read_birth_time(permit)} {permit}")


def create_permit(permit: str) -> None:
    """Create a permit. The commit of its checkpoint syncs the directory."""
    with open(permit, "xb", buffering=0) as file:
        os.fchmod(file.fileno(), 0o644)  # root may write the checkpoint of another user
        file.write(_identify(permit))
        os.fsync(file.fileno())


def is_permit_valid(permit: str) -> bool:
    """Return whether a permit exists and is no copy."""
    with contextlib.suppress(OSError), open(permit, "rb") as file:
        return file.read() == _identify(permit)
    return False


def withdraw_permit(permit: str) -> None:
    """Remove a permit durably, if it exists. That needs no free space."""
    with contextlib.suppress(OSError):
        os.unlink(permit)
        folder = os.open(os.path.dirname(permit), os.O_DIRECTORY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
