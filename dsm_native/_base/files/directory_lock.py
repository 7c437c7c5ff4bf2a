"""Distinguishes our own processes from a backup, which takes the same `flock` of a directory.

Ours also lock bytes of the directory itself. The kernel releases all of these locks after a kill.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable

from dsm_native._base.lifetime.unit import F_OFD_SETLK, file_lock, is_locked

WRITER = 1 << 34  # has or tries the lock; the bytes of checkpoints/occupancy.py are lower
HOLDER = WRITER + 1  # has the lock


def run_unless_backup(path: str, action: Callable[[], None]) -> bool:
    """Run a short action that may overlap a checkpoint. Return False if a backup may be running.

    The result is also False for a moment while one of our processes takes or releases the lock.
    """
    folder = lock = -1  # context managers would cost more than the system calls
    is_held = is_marked = False
    try:
        try:
            folder = os.open(path, os.O_DIRECTORY)
            lock = os.open("lock", os.O_RDWR, dir_fd=folder)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                is_held = True
                file_lock(folder, F_OFD_SETLK, fcntl.F_RDLCK, WRITER, 2)
                is_marked = True
            except BlockingIOError:
                if not is_locked(folder, HOLDER):
                    return False
        except OSError:  # not every file system has these locks
            pass
        action()
        return True
    finally:  # closing releases no lock if a forked child shares the descriptor
        if is_marked:
            file_lock(folder, F_OFD_SETLK, fcntl.F_UNLCK, WRITER, 2)
        if is_held:
            fcntl.flock(lock, fcntl.LOCK_UN)
        for descriptor in lock, folder:
            if descriptor >= 0:
                os.close(descriptor)
