"""The hidden directory beside frozen files on a shared file system, and the locks in it.

Its empty file `locks` is never removed, so all hosts lock the same inode. A reader *holds* a frozen
file by a read lock on a byte that follows from its inode. A lock on the frozen file itself would
make NFS drop that file from the page cache of the whole host.

The first reader or writer that may write to the directory creates `locks`.

Each lock belongs to an open file description, so a kill releases it. Equal bytes for two files only
make a writer wait, or retain a replaced file for longer.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from contextlib import suppress

from dsm_native._base.files.file_systems import refresh_path
from dsm_native._base.lifetime.unit import F_OFD_SETLK, lock_bytes
from dsm_native._base.standard_streams import move_above_streams
from dsm_native._native.arrays.files import OwnedDescriptor, may_chown
from dsm_native._native.huge_pages import SharedMapping

WORK_FOLDER = ".frozen-work"
SLOTS = 1 << 29  # of two bytes, for readers and then for writers. All offsets fit into 31 bits.

_CREATE_RETRIES = 100
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def create_work_folder(folder: str) -> str:
    """Return the work folder of a directory. All users who may write to one may use the other."""
    path = os.path.join(folder, WORK_FOLDER)
    with suppress(FileExistsError):
        os.mkdir(path)
        _share(path, status := os.stat(folder), stat.S_IMODE(status.st_mode))
    return path


def create_work_file(folder: str, name: str, mode: int) -> int:
    """Return the descriptor of a new file in the work folder. NFS may cache a removed folder."""
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
    for _ in range(_CREATE_RETRIES):
        path = os.path.join(create_work_folder(folder), name)
        try:
            return os.open(path, flags, mode)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
        refresh_path(path)
    return os.open(path, flags, mode)


def _share(file: str | int, folder: os.stat_result, mode: int) -> None:
    """Give a new file a mode, and the group of a directory."""
    with suppress(OSError):  # this user may not be in that group
        if os.stat(file).st_gid != folder.st_gid and may_chown():
            os.chown(file, -1, folder.st_gid)
    with suppress(OSError):  # the file system may have fixed modes
        os.chmod(file, mode)


def has_locks(folder: str) -> bool:
    """Return whether a directory has the file `locks`. The answer may come from a cache of NFS."""
    return os.path.exists(os.path.join(folder, WORK_FOLDER, "locks"))


def create_locks(folder: str) -> None:
    """Create the file `locks` for a directory, if it is missing and this user may write there."""
    if not has_locks(folder):
        with suppress(OSError):
            mode = 0o444 | (status := os.stat(folder)).st_mode & 0o222
            _share(number := create_work_file(folder, "locks", mode), status, mode)
            os.close(number)


def open_locks(folder: str, access: int) -> int:
    """Return a new descriptor of the file `locks` for a directory."""
    path = os.path.join(folder, WORK_FOLDER, "locks")
    return move_above_streams(os.open(path, access | os.O_NOFOLLOW | os.O_NONBLOCK))


def lock_slot(number: int, kind: int, slot: int, length: int = 1) -> None:
    """Set or release a lock. Raise BlockingIOError if another one conflicts."""
    lock_bytes(number, F_OFD_SETLK, kind, 2 * slot, length)


def is_locked(number: int, slot: int) -> bool:
    """Return whether another description has locked a slot. The descriptor must be writable."""
    try:
        lock_slot(number, fcntl.F_WRLCK, slot)  # on NFS 3, F_OFD_GETLK misses other hosts' locks
    except BlockingIOError:
        return True
    lock_slot(number, fcntl.F_UNLCK, slot)
    return False


class Hold:
    """Keeps writers on other hosts from removing a file, until this object is freed.

    The creator of a mapping locks both bytes of the slot, as it would in a memory file. An unused
    mapping of `locks` keeps the description alive, so that a hold takes up no descriptor.

    Raises:
        OSError: If the locks fail, or their file is missing.
    """

    def __init__(self, folder: str, inode: int, is_creator: bool) -> None:
        self._folder, self._slot, self._is_creator = folder, inode % SLOTS, is_creator
        locks = OwnedDescriptor(open_locks(folder, os.O_RDONLY))
        lock_slot(locks.number, fcntl.F_RDLCK, self._slot, 1 + is_creator)
        self._description: object = locks
        with suppress(OSError):  # the descriptor then stays open
            self._description = SharedMapping(locks.number, _PAGE_BYTES, 0, False)

    def is_held_by_creator(self) -> bool:
        """Return whether a process of this host has opened the file itself, and still uses it."""
        if not self._is_creator:  # or the query would find the lock of this hold
            with suppress(OSError):
                locks = OwnedDescriptor(open_locks(self._folder, os.O_RDONLY))
                return locks.is_pinned_by_creator(self._slot)
        return False


def try_hold(folder: str, inode: int, is_creator: bool) -> Hold | None:
    """Hold a file or a draft. Return None instead of an error, since reading needs no lock."""
    try:
        return Hold(folder.removesuffix(f"/{WORK_FOLDER}"), inode, is_creator)
    except OSError:
        return None
