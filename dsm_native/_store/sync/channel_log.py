"""A log on the disk with the name of each channel that has started at 1.

A process appends a name before it can send a message, so a kill loses none. Any number of processes
may append at once. A restart trusts the log only if it can rule out each way to lose a name:

    loss                   evidence
    a copy, such as a      The log's token comes from the change time of the directory's file
    restored backup        `lock`, which no copy has. Each checkpoint states the token and the size.
    a rollback in place    The tool has set the time of the log, or of a directory without one.
    a failed append        The process touches `lock`.
    a power failure        The log is from an earlier boot, and ends with no seal. Each save
                           flushes and seals the log. A process flushes its first name after a seal.
"""

from __future__ import annotations

import contextlib
import os
import struct
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterator
from functools import cache
from posix import urandom

from dsm_native._base.files.beside import name_beside
from dsm_native._native.arrays import files
from dsm_native._native.checkpoints.frames import hash64

BYTES_MAX = 16 << 20
_RECORD = struct.Struct("<QII")  # a name's hash, the token, the boot; or its own offset, token, 0
_SCAN_BYTES_MAX = 1 << 16  # a flush is cheaper than a longer search for a seal
_RECENT_MAX = 4096
_FLAGS = os.O_RDWR | os.O_APPEND | os.O_NOFOLLOW


def hash_name(name: str) -> int:
    """Return the number that stands for a channel in the log."""
    return hash64(name.encode(errors="surrogatepass"))


def compute_token(directory: str, is_beside: bool) -> int:
    """Identify a directory as long as it is not copied. The lowest bit says where its log is."""
    parent = os.stat(os.path.join(directory, os.pardir)).st_ino if is_beside else 0
    changed_ns = os.stat(os.path.join(directory, "lock")).st_ctime_ns
    return hash64(b"%d" % changed_ns, parent) & 0xFFFFFFFC | 2 | is_beside


@cache
def _identify_boot() -> int:
    with contextlib.suppress(OSError), open("/proc/sys/kernel/random/boot_id", "rb") as file:
        return hash64(file.read()) >> 32 | 1
    return int.from_bytes(urandom(4)) | 1  # so only a sealed log is trusted


class ChannelLog:
    """The log of one checkpoint directory. Its file is created with the first name."""

    def __init__(self, directory: str, token: int, path: str = "") -> None:
        self._directory, self.token = directory, token
        usual = name_beside(directory, "channels") if token & 1 else f"{directory}/channels"
        self.path = path or usual
        self._seal_tail = _RECORD.pack(0, token, 0)[8:]
        self._end = 0  # of this process's last record; a flushed name follows each seal before it
        self._recent: set[str] = set()  # readers may open an empty channel again and again

    def _is_original(self) -> bool:
        return compute_token(self._directory, bool(self.token & 1)) == self.token

    def read_size(self) -> int:
        """Return the size of the file, or 0 if there is none."""
        with contextlib.suppress(OSError):
            return os.stat(self.path).st_size
        return 0

    def remove_if_stale(self) -> None:
        """Remove the log of an earlier directory with the same path."""
        with contextlib.suppress(FileNotFoundError), open(self.path, "rb") as file:
            if file.read(12)[8:] != self._seal_tail[:4]:
                os.unlink(self.path)

    def read_names(self, saved_size: int) -> Iterator[int] | None:
        """Return the hashes of all names, or None if the log may lack one."""
        data = b""
        # Unlike `stat`, opening the file makes NFS show what another host has appended.
        with contextlib.suppress(FileNotFoundError), open(self.path, "rb") as file:
            data, status = file.read(BYTES_MAX), os.fstat(file.fileno())
        if not self._is_original() or not saved_size <= len(data) < BYTES_MAX:
            return None
        if not data:
            return None if self._may_be_rolled_back() else iter(())
        if len(data) % _RECORD.size or status.st_mtime_ns != status.st_ctime_ns:
            return None  # it is torn, or a tool has replaced it and set its time
        offset, token, boot = _RECORD.unpack(data[-_RECORD.size :])
        is_sealed = not boot and offset == len(data) - _RECORD.size
        if token != self.token or not (is_sealed or self._is_from_this_boot(data)):
            return None
        return (name for name, _, boot in _RECORD.iter_unpack(data) if boot)

    def _may_be_rolled_back(self) -> bool:
        """`rsync -a --delete` spares `lock`, but sets the time of each directory that differs."""
        claimed_ns = os.stat(os.path.join(self._directory, "lock")).st_ctime_ns
        folders = map(os.stat, (self._directory, os.path.dirname(self.path)))
        return any(one.st_ctime_ns > max(one.st_mtime_ns, claimed_ns) for one in folders)

    def _is_from_this_boot(self, data: bytes) -> bool:
        return _RECORD.pack(0, self.token, _identify_boot())[8:] in data

    def add(self, name: str) -> None:
        """Record a name, unless this process has just done so."""
        if name in self._recent:
            return
        if len(self._recent) >= _RECENT_MAX:
            self._recent.clear()
        self.record(hash_name(name))
        self._recent.add(name)

    def record(self, number: int) -> None:
        """Append a name's hash, or else invalidate the log. Channels must work on a full disk."""
        with contextlib.suppress(OSError):
            descriptor = os.open(self.path, _FLAGS | os.O_CREAT, 0o600)
            try:
                if self._append(descriptor, number):
                    return
            finally:
                os.close(descriptor)
        self.invalidate()

    def invalidate(self) -> None:
        """Make every later start distrust the log."""
        with contextlib.suppress(OSError):
            if self._is_original():
                status = os.stat(lock := os.path.join(self._directory, "lock"))
                os.utime(lock, ns=(status.st_atime_ns, status.st_mtime_ns))  # only the change time

    def _append(self, descriptor: int, number: int) -> bool:
        if (self._end or self.read_size()) >= BYTES_MAX:
            return True  # no start trusts a full log
        if not (start := self._end):
            self._prepare(descriptor)
        record = _RECORD.pack(number, self.token, _identify_boot())
        if os.write(descriptor, record) < len(record):
            return False
        end = os.lseek(descriptor, 0, os.SEEK_CUR)
        gap = end - len(record) - start
        is_known = start and 0 <= gap <= _SCAN_BYTES_MAX
        if not is_known or (gap and self._seal_tail in os.pread(descriptor, gap, start)):
            os.fdatasync(descriptor)
        self._end = end
        return True

    def _prepare(self, descriptor: int) -> None:
        """Give a new file to the directory's user, and flush its name."""
        if not os.fstat(descriptor).st_size:
            user = os.stat(os.path.join(self._directory, "lock")).st_uid
            if user and not os.geteuid() and files.may_chown():
                os.fchown(descriptor, user, -1)
            folder = os.open(os.path.dirname(self.path), os.O_DIRECTORY)
            with contextlib.suppress(OSError):  # not every file system flushes directories
                os.fsync(folder)
            os.close(folder)

    def seal(self) -> None:
        """Flush the names, so that the log is trusted after a reboot."""
        with contextlib.suppress(OSError), open(os.open(self.path, _FLAGS), "r+b", 0) as file:
            descriptor, size = file.fileno(), file.seek(0, os.SEEK_END)
            last = size - _RECORD.size
            if not 0 <= last < BYTES_MAX or not self._is_original():
                return
            if os.pread(descriptor, _RECORD.size, last) != _RECORD.pack(last, self.token, 0):
                os.fdatasync(descriptor)
                file.write(_RECORD.pack(size, self.token, 0))  # void if a name came first
                os.fdatasync(descriptor)
