"""Replaces a file atomically, with one writer at a time.

The writer creates a *draft* with a fixed name beside the file, locks it, fills it, and renames it.
Only the holder of a draft's lock renames or removes it. A draft that still has its name when
another process gets the lock was abandoned, and that process removes it. A kill thus leaves the old
file, and at most one draft until the next write.

That needs a lock which excludes all writers. On a shared file system, and where `flock` fails, each
writer has a draft of its own instead (shared_drafts.py).
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

from dsm_native._base.files.file_systems import is_local, refresh_path
from dsm_native._base.files.work_folders import create_locks
from dsm_native._base.log import inform
from dsm_native._base.standard_streams import move_above_streams
from dsm_native._base.threads import sleep
from dsm_native._native.arrays.files import may_chown
from dsm_native._values.frozen.nfs_files import Replacement, may_have_remote_readers
from dsm_native._values.frozen.source_access import Access
from dsm_native.exceptions import UsageError

T = TypeVar("T")

_NAME_BYTES_MAX = 240
_TRY_LOCK = fcntl.LOCK_EX | fcntl.LOCK_NB
_NO_LOCK_ERRORS = errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM
_PAUSE_S_MAX, _SHARED_PAUSE_S_MAX = 0.02, 0.25

_open: dict[int, tuple[int, str]] = {}  # the thread and the target of each descriptor of a lock


def _close_in_child() -> None:
    while _open:
        with contextlib.suppress(OSError):
            os.close(_open.popitem()[0])


os.register_at_fork(after_in_child=_close_in_child)


class _NoLocksError(Exception):
    """The file system or a sandbox refuses `flock`."""


class Draft:
    """An empty file that only this thread may write, and that can replace its target."""

    def __init__(self, descriptor: int, path: str, target: str, access: Access) -> None:
        self.descriptor, self.path, self._target = descriptor, path, target
        new = os.fstat(descriptor)
        self._mode, self._old_inode = new.st_mode & 0o666, None
        is_watched = may_have_remote_readers(os.path.dirname(target))
        self._replacement = Replacement(target) if is_watched else None
        with contextlib.suppress(OSError):  # there is no old file, or this user is not in its group
            old = os.stat(target)
            self._mode, self._old_inode = old.st_mode & 0o666, old.st_ino
            if old.st_gid != new.st_gid and may_chown():
                os.fchown(descriptor, -1, old.st_gid)
        self._mode &= access.mode
        if access.group not in (None, os.fstat(descriptor).st_gid):
            self._mode &= 0o600
            if self._old_inode is None and may_chown():
                with contextlib.suppress(OSError):  # this user is not in the group of the sources
                    os.fchown(descriptor, -1, access.group or 0)
                    self._mode = new.st_mode & access.mode
        self._set_mode(self._mode | 0o600)  # a private file stays private
        # For mappings. A forked child inherits them, and one of `descriptor` would hold the lock.
        self.unlocked = move_above_streams(os.open(path, os.O_RDONLY | os.O_NOFOLLOW))

    def close(self) -> None:
        """Close `unlocked`. `claim_draft` owns the other descriptor."""
        os.close(self.unlocked)

    def _set_mode(self, mode: int) -> None:
        with contextlib.suppress(OSError):  # the file system may have fixed modes
            os.fchmod(self.descriptor, mode)

    def is_overtaken(self) -> bool:
        """Return whether a writer that the lock did not exclude has replaced the target."""
        refresh_path(self._target)
        with contextlib.suppress(OSError):
            return os.stat(self._target).st_ino != self._old_inode
        return False

    def remove_spare(self, path: str) -> None:
        """Remove another version of the target, if it exists."""
        if self._replacement and os.path.exists(path):
            self._replacement.retire(path)
        with contextlib.suppress(OSError):
            os.unlink(path)

    def flush(self) -> None:
        """Write the finished draft to the disk."""
        self._set_mode(self._mode & 0o444)  # a write to a mapped file would kill its readers
        os.fsync(self.descriptor)

    def publish(self) -> None:
        """Replace the target after `flush`. A power failure leaves the old file or the new one."""
        if self._replacement:
            self._replacement.rename(self.path)
        else:
            os.rename(self.path, self._target)
        with contextlib.suppress(OSError):  # the file is in place, and some directories refuse this
            directory = os.open(os.path.dirname(self._target), os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)


@contextlib.contextmanager
def claim_draft(path: str, access: Access | None = None) -> Iterator[Draft | None]:
    """Give the draft of a file, or wait until another writer has finished and give None.

    A symbolic link stays, and its target is replaced. Only a call with `build` passes `access`.
    """
    target = os.path.realpath(path)
    with contextlib.suppress(FileNotFoundError):
        if not stat.S_ISREG(os.stat(target).st_mode):
            raise UsageError(
                f"cannot replace {path!r}: it is not a regular file; pass another path"
            )
    if (user := (threading.get_ident(), target)) in _open.copy().values():
        raise UsageError(f"cannot write {path!r} within its own `build`; return the value instead")
    if is_shared := not is_local(folder := os.path.dirname(target)):
        create_locks(folder)
    access = access or Access()
    with contextlib.ExitStack() as stack:
        try:
            claim = _claim_own if is_shared else _claim_fixed
            draft = stack.enter_context(claim(target, user, access))
        except _NoLocksError:
            draft = stack.enter_context(_claim_own(target, user, access))
        yield draft


@contextlib.contextmanager
def _claim_fixed(target: str, user: tuple[int, str], access: Access) -> Iterator[Draft | None]:
    folder, name = os.path.split(target)
    location = os.path.join(folder, f".{os.fsdecode(os.fsencode(name)[:_NAME_BYTES_MAX])}.draft")
    descriptor, is_new = _open_draft(location, access.mode)
    if descriptor is None:
        yield None
        return
    _open[descriptor], pid, is_locked = user, os.getpid(), False
    try:
        try:
            _poll(lambda: fcntl.flock(descriptor, _TRY_LOCK), target, _PAUSE_S_MAX)
        except OSError as error:
            if error.errno not in _NO_LOCK_ERRORS:
                raise
            if is_new:
                with contextlib.suppress(OSError):
                    os.unlink(location)
            raise _NoLocksError from error
        is_locked = True
        if is_new and _has_name(descriptor, location):
            with contextlib.closing(Draft(descriptor, location, target, access)) as draft:
                yield draft
        else:
            yield None
    finally:
        if os.getpid() == pid:
            try:
                if is_locked and _has_name(descriptor, location):
                    os.unlink(location)
            finally:
                if is_locked:  # also for a child that C code has forked
                    fcntl.flock(descriptor, fcntl.LOCK_UN)
                del _open[descriptor]
                os.close(descriptor)


@contextlib.contextmanager
def _claim_own(target: str, user: tuple[int, str], access: Access) -> Iterator[Draft | None]:
    from dsm_native._values.frozen.shared_drafts import WriterLock, create_draft, lock_draft

    lock, has_waited = _poll(lambda: WriterLock(target), target, _SHARED_PAUSE_S_MAX)
    pid, descriptor = os.getpid(), None
    if lock.descriptor is not None:
        _open[lock.descriptor] = user
    try:
        if has_waited:
            yield None
            return
        descriptor, location = create_draft(target, access.mode)
        _open[descriptor] = user
        location = lock_draft(descriptor, location)
        with contextlib.closing(Draft(descriptor, location, target, access)) as draft:
            yield draft
    finally:
        if os.getpid() == pid:
            if descriptor is not None:
                del _open[descriptor]
                with contextlib.suppress(OSError):  # NFS may repeat the error of a write
                    os.close(descriptor)
                with contextlib.suppress(OSError):  # it has been published
                    os.unlink(location)
            _open.pop(-1 if lock.descriptor is None else lock.descriptor, None)
            lock.release()


def _open_draft(location: str, mode: int) -> tuple[int | None, bool]:
    """Return a descriptor, or None if the draft has just vanished, and whether it is new."""
    with contextlib.suppress(FileExistsError):
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        return move_above_streams(os.open(location, flags, mode)), True
    flags = os.O_NOFOLLOW | os.O_NONBLOCK
    try:
        try:
            return move_above_streams(os.open(location, flags | os.O_RDWR)), False
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EROFS):
                raise
            return move_above_streams(os.open(location, flags | os.O_RDONLY)), False
    except FileNotFoundError:
        return None, False


def _poll(lock: Callable[[], T], target: str, pause_s_max: float) -> tuple[T, bool]:
    """Return the first lock, and whether it took several attempts.

    This must not block, because under gevent the holder may be another greenlet of this thread.
    """
    pause, has_waited = 0.001, False
    while True:
        with contextlib.suppress(BlockingIOError):
            return lock(), has_waited
        if not has_waited:
            inform("waiting for another writer of the frozen file %r", target)
        sleep(pause)
        pause, has_waited = min(2 * pause, pause_s_max), True


def _has_name(descriptor: int, location: str) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), os.lstat(location))
    except FileNotFoundError:
        return False
