"""Keeps the clusters of two containers from using one data directory at once.

Each client holds a shared lock on one byte of the directory. The offset identifies its /dev/shm, in
which a name has only one cluster. A lock at any other offset therefore belongs to a second cluster.
The kernel releases the locks after a kill.
"""

from __future__ import annotations

import contextlib
import fcntl
import os

from dsm_native._base.lifetime.unit import F_OFD_SETLK, file_lock, is_locked
from dsm_native._base.per_process import PerHandle
from dsm_native._native.cluster.handle import Handle
from dsm_native.exceptions import UsageError

_DEVICES = 1 << 32


def _is_locked_by_other(folder: int, own: int) -> bool:
    return is_locked(folder, 0, own) or is_locked(folder, own + 1, _DEVICES)


def _lock_directory(handle: Handle, path: str) -> int:
    own = 1 + os.fstat(handle.descriptor).st_dev % _DEVICES
    with contextlib.ExitStack() as failing:
        folder = os.open(path, os.O_DIRECTORY)
        failing.callback(os.close, folder)
        # The first check keeps a refused opener from locking out those of the running cluster.
        if not _is_locked_by_other(folder, own):
            file_lock(folder, F_OFD_SETLK, fcntl.F_RDLCK, own)
            if not _is_locked_by_other(folder, own):
                failing.pop_all()
                return folder
        raise UsageError(
            f"cannot open cluster {handle.name!r}: another container is saving its own cluster to "
            f"{path}; stop that container first, or share its /dev/shm and PID namespace"
        )


_locks = PerHandle(_lock_directory, close=os.close)


def occupy(handle: Handle, path: str) -> None:
    """Reserve the directory until the handle closes, or raise UsageError if it is in use."""
    with contextlib.suppress(OSError):  # it does not exist yet, or its file system has no locks
        _locks.get(handle, path)


def try_occupy(handle: Handle, path: str) -> int | None:
    """Return a descriptor that reserves the directory, or None if that is impossible."""
    with contextlib.suppress(OSError, UsageError):
        return _lock_directory(handle, path)
    return None
