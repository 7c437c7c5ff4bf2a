"""Reads the program's files without releasing its locks on them.

Closing any descriptor of a file releases all POSIX locks of the process on that file, and so those
of SQLite. A descriptor of a locked file therefore stays open. Later reads use it again, and close
it once the file has no lock. Any thread may call these functions.
"""

from __future__ import annotations

import _thread
import os
import struct
from contextlib import suppress

from dsm_native._native.arrays.files import OwnedDescriptor

_SQLITE_MAGIC = b"SQLite format 3\0"
_FLOCK = struct.Struct("hhqqi4x")
_F_OFD_GETLK = 36  # also reports the POSIX locks of this process
_UNLOCKED_MAX = 32

_retained: dict[OwnedDescriptor, os.stat_result] = {}


def find_retained(status: os.stat_result) -> OwnedDescriptor | None:
    """Return the descriptor of a file that `retain_if_locked` has kept open."""
    for descriptor, known in _retained.copy().items():
        if os.path.samestat(status, known) and descriptor.is_open():
            return descriptor
    return None


def retain_if_locked(descriptor: OwnedDescriptor) -> None:
    """Keep a file open if closing it could release a lock. Call this after the last read."""
    with suppress(OSError):
        if _may_be_locked(descriptor.number):
            _retained[descriptor] = os.fstat(descriptor.number)


def close_unlocked() -> None:
    """Close the retained descriptors that no longer protect a lock."""
    for descriptor in _retained.copy():
        with suppress(OSError):
            if not descriptor.is_open() or not _may_be_locked(descriptor.number):
                _retained.pop(descriptor, None)


def _may_be_locked(number: int) -> bool:
    import fcntl

    # Another thread could connect to a database between the check of its locks and the close.
    if _thread._count() and len(_retained) < _UNLOCKED_MAX and _is_database(number):
        return True
    try:
        found = fcntl.fcntl(number, _F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    except OSError:  # a sandbox may have only POSIX locks
        return _is_database(number)
    return bool(_FLOCK.unpack(found)[0] != fcntl.F_UNLCK)


def _is_database(number: int) -> bool:
    return os.pread(number, len(_SQLITE_MAGIC), 0) == _SQLITE_MAGIC
