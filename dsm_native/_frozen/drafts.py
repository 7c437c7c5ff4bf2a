"""Replaces a file atomically, with one writer at a time.

The writer creates a *draft* with a fixed name beside the file, locks it, fills it, and renames it.
Only the holder of a draft's lock renames or removes it. A draft that still has its name when
another process gets the lock was abandoned, and that process removes it. A kill thus leaves the old
file, and at most one draft until the next write.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import threading
from collections.abc import Iterator

from dsm_native._base.standard_streams import move_above_streams
from dsm_native._base.threads import sleep
from dsm_native._native.arrays.files import may_chown
from dsm_native.exceptions import UsageError

_NAME_BYTES_MAX = 240
_PAUSE_S_MAX = 0.02

_open: dict[int, tuple[int, str]] = {}  # the thread and the path of each descriptor of a draft


def _close_in_child() -> None:
    while _open:
        with contextlib.suppress(OSError):
            os.close(_open.popitem()[0])


os.register_at_fork(after_in_child=_close_in_child)


class Draft:
    """An empty file that only this thread may write, and that can replace its target."""

    def __init__(self, descriptor: int, path: str, target: str) -> None:
        self.descriptor, self.path, self._target = descriptor, path, target
        new = os.fstat(descriptor)
        self._mode = new.st_mode & 0o666
        with contextlib.suppress(OSError):  # there is no old file, or this user is not in its group
            old = os.stat(target)
            self._mode = old.st_mode & 0o666
            if old.st_gid != new.st_gid and may_chown():
                os.fchown(descriptor, -1, old.st_gid)
        self._set_mode(self._mode | 0o600)  # a private file stays private
        # For mappings. A forked child inherits them, and one of `descriptor` would hold the lock.
        self.unlocked = move_above_streams(os.open(path, os.O_RDONLY | os.O_NOFOLLOW))

    def close(self) -> None:
        """Close `unlocked`. `claim_draft` owns the other descriptor."""
        os.close(self.unlocked)

    def _set_mode(self, mode: int) -> None:
        with contextlib.suppress(OSError):  # the file system may have fixed modes
            os.fchmod(self.descriptor, mode)

    def publish(self) -> None:
        """Replace the target. After a power failure, it is either the old file or the new one."""
        self._set_mode(self._mode & 0o444)  # a write to a mapped file would kill its readers
        os.fsync(self.descriptor)
        os.rename(self.path, self._target)
        with contextlib.suppress(OSError):  # the file is in place, and some directories refuse this
            directory = os.open(os.path.dirname(self._target), os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)


@contextlib.contextmanager
def claim_draft(path: str) -> Iterator[Draft | None]:
    """Give the draft of a file, or wait until another writer has finished and give None.

    A symbolic link stays, and its target is replaced.
    """
    folder, name = os.path.split(target := os.path.realpath(path))
    with contextlib.suppress(FileNotFoundError):
        if not stat.S_ISREG(os.stat(target).st_mode):
            raise UsageError(
                f"cannot replace {path!r}: it is not a regular file; pass another path"
            )
    location = os.path.join(folder, f".{os.fsdecode(os.fsencode(name)[:_NAME_BYTES_MAX])}.draft")
    if (user := (threading.get_ident(), location)) in _open.copy().values():
        raise UsageError(f"cannot write {path!r} within its own `build`; return the value instead")
    descriptor, is_new = _open_draft(location)
    if descriptor is None:
        yield None
        return
    _open[descriptor], pid, is_locked = user, os.getpid(), False
    try:
        _wait_for_lock(descriptor)
        is_locked = True
        if is_new and _has_name(descriptor, location):
            with contextlib.closing(Draft(descriptor, location, target)) as draft:
                yield draft
        else:
            yield None
    finally:
        if os.getpid() == pid:
            try:
                if is_locked and _has_name(descriptor, location):
                    os.unlink(location)
            finally:
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # also for a child that C code has forked
                del _open[descriptor]
                os.close(descriptor)


def _open_draft(location: str) -> tuple[int | None, bool]:
    """Return a descriptor, or None if the draft has just vanished, and whether it is new."""
    with contextlib.suppress(FileExistsError):
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        return move_above_streams(os.open(location, flags, 0o666)), True
    flags = os.O_NOFOLLOW | os.O_NONBLOCK
    try:
        try:
            return move_above_streams(os.open(location, flags | os.O_RDWR)), False  # for NFS
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EROFS):
                raise
            return move_above_streams(os.open(location, flags | os.O_RDONLY)), False
    except FileNotFoundError:
        return None, False


def _wait_for_lock(descriptor: int) -> None:
    """Poll, because under gevent the holder may be another greenlet of this thread."""
    pause = 0.001
    while True:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        sleep(pause)
        pause = min(2 * pause, _PAUSE_S_MAX)


def _has_name(descriptor: int, location: str) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), os.lstat(location))
    except FileNotFoundError:
        return False
