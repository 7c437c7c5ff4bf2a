"""Opens and replaces a frozen file that other hosts may read through NFS.

An NFS 3 server does not know that a file is open, and a reader dies with SIGBUS once its file has
no name. So a writer first gives the old file a second name in the work folder, which *retires* it.
It then renames its draft, and removes the retired files that no reader holds. A reader takes its
hold first, and then checks that the file still has its name, so that writer will see the hold.

Linux refuses a link to another user's read-only file. The writer then moves the old file to a fixed
name in the work folder. Readers on any file system open it there until the draft has its place.

Where locks do not reach the server, a writer removes only files that were retired before it began.
In a directory without the file `locks`, no reader has a hold, and no file is retired.

Writers take *turns* for these few steps by creating a file, because their lock may not exclude
another host. A kill leaves a retired file or a turn, and the next writer removes both.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from dsm_native._base.files.file_systems import has_global_locks, refresh_path, refresh_status
from dsm_native._base.files.work_folders import (
    SLOTS,
    WORK_FOLDER,
    Hold,
    create_locks,
    has_locks,
    is_locked,
    open_locks,
    try_hold,
)
from dsm_native._base.standard_streams import move_above_streams
from dsm_native._native import steady_time as time
from dsm_native._native.arrays.files import OwnedDescriptor, is_on_nfs
from dsm_native._native.frozen.frozen import hash_bytes

TURN_S = 10.0  # after which the writer that has the turn counts as killed
_PAUSE_S = 0.02
_OPEN_ATTEMPTS = 8  # a writer may be between two other steps at each attempt
_STEM_BYTES_MAX = 160


def shorten_name(name: str) -> str:
    """Return the start of the names of all work files that belong to a frozen one."""
    if len(data := os.fsencode(name)) <= _STEM_BYTES_MAX:
        return name
    return f"{os.fsdecode(data[:_STEM_BYTES_MAX])}{hash_bytes(data):016x}"


def _locate_stem(target: str) -> str:
    folder, name = os.path.split(target)
    return os.path.join(folder, WORK_FOLDER, shorten_name(name))


def _wait_for_turn(turn: str) -> bool:
    """Return False if another writer has had the turn for too long."""
    deadline = time.monotonic() + TURN_S
    while True:
        refresh_path(turn)
        if not os.path.exists(turn):
            return True
        if time.monotonic() > deadline:
            return False
        time.sleep(_PAUSE_S)


def _open_named(location: str) -> int:
    """Open a file under its own name, or where a writer has moved it."""
    for attempt in range(_OPEN_ATTEMPTS):
        refresh_path(location)
        with suppress(FileNotFoundError):
            return os.open(location, os.O_RDONLY | os.O_NONBLOCK)
        stem = _locate_stem(target := os.path.realpath(location))
        refresh_path(moved := f"{stem}.moved")
        with suppress(FileNotFoundError):
            return os.open(moved, os.O_RDONLY | os.O_NONBLOCK)
        # An NFS client replaces a file that it has open in two steps.
        is_last = attempt and not has_locks(os.path.dirname(target))
        if is_last or not _wait_for_turn(f"{stem}.turn"):
            break
    return os.open(location, os.O_RDONLY | os.O_NONBLOCK)


def open_held(location: str) -> tuple[OwnedDescriptor, Hold | None]:
    """Open the file that the server has at a path now."""
    hold, inode = None, None
    while True:
        descriptor = OwnedDescriptor(move_above_streams(_open_named(location)))
        if inode == (inode := os.fstat(descriptor.number).st_ino):
            return descriptor, hold
        folder = os.path.dirname(os.path.realpath(location))
        create_locks(folder)
        refresh_status(os.path.join(folder, WORK_FOLDER))
        hold = try_hold(folder, inode, True)


def may_have_remote_readers(folder: str) -> bool:
    """Return whether a directory is on NFS, or is one that this host exports to a reader."""
    return is_on_nfs(folder, os.stat(folder).st_dev) or has_locks(folder)


class Replacement:
    """Replaces one file and removes its spares, for the writer that has a draft."""

    def __init__(self, target: str) -> None:
        self._target, self._stem = target, _locate_stem(target)
        self._older = self._list_retired()

    def _list_retired(self) -> dict[str, int]:
        """Return the inode of each path."""
        work, stem = os.path.split(self._stem)
        pattern = re.compile(rf"{re.escape(stem)}\.(\d+)\.retired")
        try:
            matches = [*filter(None, map(pattern.fullmatch, os.listdir(work)))]
        except OSError:
            return {}
        return {os.path.join(work, match[0]): int(match[1]) for match in matches}

    def retire(self, path: str, refuge: str | None = None) -> None:
        """Give a file a second name, or else move it there or to a `refuge`."""
        refresh_path(path)
        if not has_locks(os.path.dirname(self._target)):
            return
        with suppress(OSError):  # there is no such file, or the work folder is not writable
            retired = f"{self._stem}.{os.stat(path).st_ino}.retired"
            self._older.pop(retired, None)
            try:
                os.link(path, retired)
            except OSError as error:  # Linux refuses a link to another user's read-only file
                if error.errno in (errno.EPERM, errno.EOPNOTSUPP):
                    os.rename(path, refuge or retired)

    def rename(self, draft: str) -> None:
        """Put the draft in the file's place."""
        with self._take_turn():
            moved = f"{self._stem}.moved"
            if os.path.exists(self._target):
                self._retire_moved(moved)  # a killed writer may have left it
            self.retire(self._target, moved)
            os.rename(draft, self._target)
            self._retire_moved(moved)
            for path in self._list_unused():
                with suppress(OSError):
                    os.unlink(path)

    def _retire_moved(self, moved: str) -> None:
        self.retire(moved)
        with suppress(OSError):
            os.unlink(moved)

    @contextmanager
    def _take_turn(self) -> Iterator[None]:
        turn = f"{self._stem}.turn"
        with suppress(OSError):  # the work folder may belong to another user
            while True:
                with suppress(FileExistsError):
                    os.close(os.open(turn, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666))
                    break
                if not _wait_for_turn(turn):
                    os.unlink(turn)
        try:
            yield
        finally:
            with suppress(OSError):
                os.unlink(turn)

    def _list_unused(self) -> list[str]:
        folder, retired = os.path.dirname(self._target), self._list_retired()
        try:
            locks = OwnedDescriptor(open_locks(folder, os.O_RDWR))
            unused = [it for it in retired if not is_locked(locks.number, retired[it] % SLOTS)]
        except OSError:
            return [*self._older]
        is_certain = has_global_locks(folder) or not is_on_nfs(folder, os.stat(folder).st_dev)
        return [path for path in unused if is_certain or path in self._older]
