"""Task data that does not fit into shared memory, in one temporary file per submitting process.

The file has no name, so the kernel frees it when the submitter exits for any reason. It holds the
submitter's arguments and the results for it. Nodes open it through /proc.

Linux hides the descriptors of a process that has changed its user. The file of such a process has a
name instead, in a private directory that the process keeps locked. After a kill, the next process
that creates such a directory removes it.

Records are appended at page boundaries, and an offset is never reused. Freeing a record punches a
hole. Each record starts with its length and checksum, so a reader detects a freed record. A node
that is killed while it writes leaves unused space until the submitter closes the cluster.

NFS gives an unlinked file a hidden name, and other network file systems have no locks. In both
cases a ledger (spill_ledger.py) replaces the lock and the holes. Its key then replaces the offset.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import struct
import sys
import weakref
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable
from posix import (
    stat,  # tests replace the name in `os`
    urandom,
)
from typing import Any

from dsm_native._base.files.descriptors import reopen_descriptor
from dsm_native._native.arrays.files import OwnedDescriptor
from dsm_native._native.tasks.payload import checksum
from dsm_native._tasks.scheduling.spill_ledger import Ledger, extract_offset, name_ledger
from dsm_native.exceptions import CorruptError, SystemCallError

_HEADER = struct.Struct("<QQ")  # length, checksum
_F_GET_SEALS = 1034  # some builds of Python lack the name
_HUGE_PAGE_BYTES = 1 << 21
_DIRECTORY_PREFIX, _FILE_NAME = "dsm-task-data-", "records"


def folder() -> str:
    """Return the directory of the temporary files."""
    chosen = os.environ.get("TMPDIR", "")
    return chosen if chosen and os.access(f"{chosen}/", os.F_OK) else "/tmp"


def allocate(size: int) -> memoryview:
    """Return writable private memory. Large blocks use huge pages, which fill much faster."""
    if size < 2 * _HUGE_PAGE_BYTES:
        return memoryview(bytearray(size))
    empty = getattr(sys.modules.get("numpy"), "empty", None)
    if empty is not None:  # it asks for huge pages too, and also reuses freed blocks
        return memoryview(empty(size, "u1"))
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(memory)


class Record:
    """A record that stays readable after its `SpillFile` has closed, until it is freed.

    Attributes:
        held: The references that keep the record from being freed.
    """

    def __init__(self, descriptor: OwnedDescriptor, key: int, ledger: Ledger | None) -> None:
        self._descriptor, self._offset = descriptor, extract_offset(key)
        self._length, self._checksum = _read_header(self, self._offset)
        if ledger is not None and not ledger.holds(key):  # the header may be a later record's
            self._length = 0
        self.held: list[Any] = []

    def __len__(self) -> int:
        return self._length

    def fileno(self) -> int:
        """Return the file's descriptor."""
        return self._descriptor.number

    def copy(self) -> memoryview:
        """Return the data in private memory. Raises OSError or CorruptError."""
        data = rest = allocate(self._length)
        end = self._offset + _HEADER.size + self._length
        while rest.nbytes and (count := os.preadv(self.fileno(), [rest], end - rest.nbytes)):
            rest = rest[count:]
        return self.verify(data)

    def map(self) -> memoryview:
        """Return the data in the page cache. It turns into zeros when the record is freed.

        The view holds a descriptor of its own, so the caller must not retain it.
        """
        size = _HEADER.size + self._length
        try:
            memory = mmap.mmap(self.fileno(), size, prot=mmap.PROT_READ, offset=self._offset)
        except OSError as error:
            message = f"cannot map task data in its temporary file: {error.strerror}"
            raise SystemCallError(error.errno, message) from None
        return self.verify(memoryview(memory)[_HEADER.size :])

    def verify(self, data: memoryview) -> memoryview:
        """Return the data if it matches the checksum, or else raise CorruptError."""
        if not self._length or checksum(data) != self._checksum:
            raise CorruptError(
                "cannot read task data from its temporary file: the record was freed or corrupted; "
                "submit the task again"
            )
        return data


class SpillFile:
    """The temporary file of a submitting process. Safe for any process and thread.

    `name` is the path of a file without a descriptor, or else the link to its ledger, if any.
    """

    def __init__(self, pid: int, descriptor: int, inode: int, name: str = "") -> None:
        self.address = pid, descriptor, inode, name
        self._ledger = Ledger(name, inode) if name and descriptor >= 0 else None
        self._close: weakref.finalize[..., SpillFile] | None = None
        self._reader: OwnedDescriptor | None = None  # shared by the creator's records

    @classmethod
    def create(cls) -> SpillFile | None:
        """Create this process's file. Return None if that fails."""
        try:
            if stat("/proc/self/fd").st_uid != os.geteuid():
                return cls._create_named()
            try:
                descriptor = os.open(folder(), os.O_TMPFILE | os.O_RDWR, 0o600)
            except OSError:  # some file systems lack O_TMPFILE
                path = os.path.join(folder(), f"dsm-spill-{urandom(8).hex()}")
                descriptor = os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
                os.unlink(path)
            return cls._adopt(descriptor)
        except OSError:
            return None

    @classmethod
    def _adopt(cls, descriptor: int) -> SpillFile:
        info, pid = os.fstat(descriptor), os.getpid()
        link, owned = "", [(descriptor, info.st_ino)]
        if info.st_nlink or not _can_lock(descriptor):
            from dsm_native._values.arrays.memory_files import create_memfd

            try:
                ledger = create_memfd(name_ledger(info.st_ino))
            except OSError:
                os.close(descriptor)
                raise
            link = f"/proc/{pid}/fd/{ledger}"
            owned.insert(0, (ledger, os.fstat(ledger).st_ino))  # it must close first
        return cls(pid, descriptor, info.st_ino, link)._closed_by(_close_if_same, owned)

    @classmethod
    def _create_named(cls) -> SpillFile:
        parent = os.path.abspath(folder())
        _remove_abandoned(parent)
        while True:
            directory = os.path.join(parent, _DIRECTORY_PREFIX + urandom(8).hex())
            path = os.path.join(directory, _FILE_NAME)
            os.mkdir(directory, 0o700)
            # Until the directory is locked, another process may remove it as abandoned.
            with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as undo:
                lock = _open_directory(directory)
                undo.callback(os.close, lock)
                fcntl.flock(lock, fcntl.LOCK_SH)
                os.close(os.open(_FILE_NAME, os.O_CREAT | os.O_EXCL, 0o600, dir_fd=lock))
                file = cls(os.getpid(), -1, stat(path).st_ino, path)
                undo.pop_all()
                return file._closed_by(
                    _release, os.getpid(), directory, lock, os.fstat(lock).st_ino
                )

    def _closed_by(self, close: Callable[..., None], *arguments: Any) -> SpillFile:
        finalizer = weakref.finalize(self, close, *arguments)
        finalizer.atexit = False  # tasks may still run at exit
        self._close = finalizer
        return self

    def close(self) -> None:
        """Close the descriptor, in the creator or in a child that it has forked."""
        self._reader = None
        # Calling the finalizer does nothing once the exit handler of `weakref` has run.
        if self._close is not None and (pending := self._close.detach()):
            _, close, arguments, _ = pending
            close(*arguments)

    def _open(self) -> Any:
        return open(self._reopen(), "r+b", buffering=0)

    def _reopen(self) -> int:
        pid, descriptor, inode, name = self.address

        def is_expected(link: str) -> bool:
            info = stat(link)
            if self._ledger is not None:
                return info.st_ino == inode and self._ledger.is_open()
            return info.st_ino == inode and bool(name or not info.st_nlink)

        path = name if descriptor < 0 else f"/proc/{pid}/fd/{descriptor}"
        number = reopen_descriptor(path, os.O_RDWR, is_expected)
        if number is None:
            raise FileNotFoundError(f"process {pid} has closed its temporary file")
        return number

    def measure_disk_space(self) -> int:
        """Return the bytes by which the file can grow, or 0 if it is in memory or unreachable."""
        with contextlib.suppress(OSError), self._open() as file:
            try:
                fcntl.fcntl(file, _F_GET_SEALS)
            except OSError:  # only a file in memory has seals
                space = os.fstatvfs(file.fileno())
                return space.f_bavail * space.f_frsize
        return 0

    def write(self, parts: list[Any]) -> int:
        """Store the buffers as one record and return its key. Raises OSError."""
        length, ledger = sum(map(len, parts)), self._ledger
        size = _round_up(_HEADER.size + length)
        with self._open() as file:
            key = _extend(file, size) if ledger is None else ledger.reserve(size)
            offset = extract_offset(key)
            try:
                file.seek(offset + _HEADER.size)
                for buffer in parts:
                    part = memoryview(buffer)
                    while part.nbytes:
                        part = part[file.write(part) :]
                if ledger is not None:  # NFS reports a full disk late, in a mapping by SIGBUS
                    os.fdatasync(file)
                with _map(file, offset, length) as record:
                    with memoryview(record) as view:
                        header = _HEADER.pack(length, checksum(view[_HEADER.size :]))
                    os.pwrite(file.fileno(), header, offset)
            except BaseException:
                if ledger is None:
                    _punch(file, offset, length)
                else:
                    self.free(key)
                raise
        return key

    def read(self, key: int, prepare: Callable[[int], object] = int) -> memoryview:
        """Return a private copy of a record. Raises OSError or CorruptError.

        `prepare` gets the length before the copy is allocated.
        """
        record = Record(OwnedDescriptor(self._reopen()), key, self._ledger)
        prepare(len(record))
        return record.copy()

    def open_record(self, key: int) -> Record:
        """Return a record without reading its data. Raises OSError."""
        descriptor = self._reader or OwnedDescriptor(self._reopen())
        if self._close is not None and self._close.alive:  # a node must not keep the file alive
            self._reader = descriptor
        return Record(descriptor, key, self._ledger)

    def free(self, key: int) -> None:
        """Release a record's disk space. Doing so twice is harmless."""
        with contextlib.suppress(OSError):
            if self._ledger is not None:
                self._ledger.free(key)
                return
            with self._open() as file:
                _punch(file, key, _read_header(file, key)[0])


def _can_lock(descriptor: int) -> bool:
    with contextlib.suppress(OSError):
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        return True
    return False


def _extend(file: Any, size: int) -> int:
    fcntl.flock(file, fcntl.LOCK_EX)
    try:
        offset: int = file.seek(0, os.SEEK_END)
        file.truncate(offset + size)
    finally:
        fcntl.flock(file, fcntl.LOCK_UN)
    return offset


def _close_if_same(files: list[tuple[int, int]]) -> None:
    for descriptor, inode in files:
        with contextlib.suppress(OSError):
            if os.fstat(descriptor).st_ino == inode:
                os.close(descriptor)


def _open_directory(directory: str) -> int:
    return os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)


def _remove(directory: str, descriptor: int) -> None:
    with contextlib.suppress(OSError):
        os.unlink(_FILE_NAME, dir_fd=descriptor)
    with contextlib.suppress(OSError):
        os.rmdir(directory)


def _release(creator: int, directory: str, lock: int, inode: int) -> None:
    """Close the lock of a named file's directory. The creator also removes both."""
    with contextlib.suppress(OSError):
        if os.fstat(lock).st_ino == inode:
            if os.getpid() == creator:
                _remove(directory, lock)
            os.close(lock)


def _remove_abandoned(parent: str) -> None:
    """Remove this user's directories that no process has locked."""
    names: list[str] = []
    with contextlib.suppress(OSError):  # the parent may be writable but not readable
        names = [name for name in os.listdir(parent) if name.startswith(_DIRECTORY_PREFIX)]
    for name in names:
        directory = os.path.join(parent, name)
        with contextlib.suppress(OSError), contextlib.ExitStack() as held:
            lock = _open_directory(directory)
            held.callback(os.close, lock)
            if os.fstat(lock).st_uid == os.geteuid():
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                _remove(directory, lock)


def _round_up(size: int) -> int:
    return size + -size % mmap.PAGESIZE


def _read_header(file: Any, offset: int) -> tuple[int, int]:
    header = os.pread(file.fileno(), _HEADER.size, offset)
    length, expected = _HEADER.unpack(header.ljust(_HEADER.size, b"\0"))
    return (length, expected) if offset + length < os.fstat(file.fileno()).st_size else (0, 0)


def _map(file: Any, offset: int, length: int) -> mmap.mmap:
    return mmap.mmap(file.fileno(), _HEADER.size + length, offset=offset)


def _punch(file: Any, offset: int, length: int) -> None:
    with contextlib.suppress(OSError), _map(file, offset, length) as record:
        record.madvise(mmap.MADV_REMOVE)
