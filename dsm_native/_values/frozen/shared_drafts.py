"""The lock and the drafts of a file whose writers may not exclude each other.

Each writer has a draft with a name of its own, so the lock only saves work. The name identifies the
writer, and says whether all hosts can see that writer's lock on the draft. Another one removes the
draft only if that writer is certainly dead, or after a week.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
from _io import open  # noqa: A004 - tests replace the built-in name
from _socket import AF_UNIX, socket
from contextlib import suppress
from posix import urandom

from dsm_native._base.files.file_systems import has_global_locks, is_local, refresh_path
from dsm_native._base.files.work_folders import (
    SLOTS,
    WORK_FOLDER,
    create_work_file,
    lock_slot,
    open_locks,
)
from dsm_native._base.standard_streams import move_above_streams
from dsm_native._native.arrays.files import OwnedDescriptor
from dsm_native._native.lifetime.proc import read_start
from dsm_native._values.frozen.nfs_files import shorten_name
from dsm_native._values.frozen.proofs import hash_fields

_ABANDONED_S = 7 * 24 * 3600  # without a write. `build` may compute for days before its first.
_UNLOCKED, _LOCKED = "0.draft", "1.draft"
_DRAFT_SLOT = 1  # slot 0 is for the pins of readers, which may come before the writer closes


class WriterLock:
    """One attempt to lock a file for writing, on all hosts if possible, or else on this one.

    Attributes:
        descriptor: Closing it releases the lock. It is None if no kind of lock works.

    Raises:
        BlockingIOError: If another writer has the lock.
    """

    def __init__(self, target: str) -> None:
        self._folder, self._name = os.path.split(target)
        self._slot = SLOTS + hash_fields(self._name) % SLOTS
        self.descriptor = None if is_local(self._folder) else self._lock_slot()
        if self.descriptor is None:
            self.descriptor = self._bind_socket()

    def _lock_slot(self) -> int | None:
        refresh_path(os.path.join(self._folder, WORK_FOLDER))
        # A user who cannot write still waits for a writer.
        for access, kind in (os.O_RDWR, fcntl.F_WRLCK), (os.O_RDONLY, fcntl.F_RDLCK):
            try:
                number = open_locks(self._folder, access)
            except OSError:
                continue
            try:
                lock_slot(number, kind, self._slot)
            except BaseException as error:
                os.close(number)
                if isinstance(error, BlockingIOError) or not isinstance(error, OSError):
                    raise
                return None
            if kind == fcntl.F_WRLCK:
                return number
            os.close(number)
        return None

    def _bind_socket(self) -> int | None:
        """The name of an abstract socket is a lock that needs no file system, and no clean-up."""
        folder = os.stat(self._folder)
        key = hash_fields(os.geteuid(), folder.st_dev, folder.st_ino, self._name)
        try:
            endpoint = socket(AF_UNIX)
            try:
                endpoint.bind(f"\0dsm-draft-{key:016x}")
                return move_above_streams(endpoint.detach())
            finally:
                endpoint.close()
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise BlockingIOError(errno.EAGAIN, "another writer has the lock") from None
        return None

    def release(self) -> None:
        """Release the lock, also for a child that C code has forked."""
        if self.descriptor is not None:
            with suppress(OSError):
                lock_slot(self.descriptor, fcntl.F_UNLCK, self._slot)
            os.close(self.descriptor)


def create_draft(target: str, mode: int) -> tuple[int, str]:
    """Return the descriptor and the path of a new draft, and remove those of dead writers."""
    folder, name = os.path.split(target)
    start, host, descriptor = f".{shorten_name(name)}.", _identify_host(), None
    writer = f"{host}-{os.getpid()}-{read_start(os.getpid()) or 0}"
    name = f"{start}{writer}-{urandom(4).hex()}{_UNLOCKED}"
    if not is_local(folder) and os.access(folder, os.W_OK | os.X_OK, effective_ids=True):
        with suppress(OSError):  # the work folder may belong to another user
            descriptor = create_work_file(folder, name, mode)
            folder = os.path.join(folder, WORK_FOLDER)
    if descriptor is None:
        descriptor = os.open(os.path.join(folder, name), os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
    pattern = re.compile(rf"{re.escape(start)}(\w{{16}})-(\d+)-(\d+)-\w{{9}}\.draft")
    with suppress(OSError):
        for match in filter(None, map(pattern.fullmatch, os.listdir(folder))):
            with suppress(OSError):
                if match[0] != name and _is_abandoned(folder, match, host):
                    os.unlink(os.path.join(folder, match[0]))
    return move_above_streams(descriptor), os.path.join(folder, name)


def lock_draft(descriptor: int, path: str) -> str:
    """Lock a new draft if all hosts would see that. Return its path, which then says so."""
    with suppress(OSError):
        if has_global_locks(path):
            lock_slot(descriptor, fcntl.F_WRLCK, _DRAFT_SLOT)
            os.rename(path, locked := path.removesuffix(_UNLOCKED) + _LOCKED)
            return locked
    return path


def _has_lost_lock(path: str) -> bool:
    if path.endswith(_LOCKED) and has_global_locks(path):
        with suppress(OSError):
            draft = OwnedDescriptor(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK))
            lock_slot(draft.number, fcntl.F_RDLCK, _DRAFT_SLOT)
            return True
    return False


def _is_abandoned(folder: str, name: re.Match[str], host: str) -> bool:
    if _has_lost_lock(os.path.join(folder, name[0])):
        return True
    if name[1] == host:
        return read_start(int(name[2])) != int(name[3])
    written = os.stat(os.path.join(folder, name[0])).st_mtime
    return os.stat(folder).st_mtime - written > _ABANDONED_S  # both are times of the server


def _identify_host() -> str:
    """Return a name that only processes which can see each other in /proc have in common."""
    with suppress(OSError), open("/proc/sys/kernel/random/boot_id", "rb") as file:
        if os.readlink("/proc/self") == str(os.getpid()) and read_start(os.getpid()):
            place = file.read(), os.readlink("/proc/self/ns/pid"), os.geteuid()
            return f"{hash_fields(*place):016x}"
    return urandom(8).hex()
