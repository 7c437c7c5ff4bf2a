"""The files that a build writes: its draft, and scratch files in the same directory or in memory.

A scratch file has no name, so a kill leaves none. `/tmp` is not used, because it may be memory.
A failed system call is explained here, since the errors of a stream must pass unchanged.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
from contextlib import AbstractContextManager
from posix import urandom
from typing import TYPE_CHECKING

from dsm_native._base.standard_streams import move_above_streams
from dsm_native._native.arrays.files import OwnedDescriptor, read_available_bytes
from dsm_native._values.arrays.memory_files import DiskFile, Extent, create_memfd

if TYPE_CHECKING:
    from dsm_native._values.frozen.drafts import Draft


class BuildFile:
    """A file for one thread. Without a draft, it is a scratch file, created at its first use.

    Without a folder, scratch files are in memory. A lack of memory then counts as a full disk.

    Attributes:
        batch_bytes: The size at which a buffer of the native writer moves to its file.
        is_durable: Whether the bytes must reach the disk.
    """

    batch_bytes = 1 << 21

    def __init__(
        self,
        folder: str | None,
        explaining: AbstractContextManager[None],
        draft: Draft | None = None,
    ) -> None:
        self._folder, self._explaining, self._draft = folder, explaining, draft
        self._scratch: OwnedDescriptor | None = None
        self.is_durable = draft is not None

    def create_scratch(self) -> BuildFile:
        """Return an empty file, whose space is freed with the object and its mappings."""
        return BuildFile(self._folder, self._explaining)

    def fileno(self) -> int:
        """Return the descriptor for mappings."""
        return self._draft.unlocked if self._draft else self._open_scratch().number

    @property
    def descriptor(self) -> int:
        """The descriptor for reads and writes."""
        return self._draft.descriptor if self._draft else self.fileno()

    def _open_scratch(self) -> OwnedDescriptor:
        if self._scratch is None:
            with self._explaining:
                self._scratch = OwnedDescriptor(move_above_streams(_open_unnamed(self._folder)))
        return self._scratch

    def write(self, data: bytes | memoryview, offset: int) -> None:
        """Write all bytes."""
        is_in_memory = self._folder is None and self._draft is None
        if is_in_memory and read_available_bytes(len(data)) < len(data):
            self.fail(errno.ENOSPC)
        done = 0
        with self._explaining:
            while done < len(data):
                done += os.pwrite(self.descriptor, memoryview(data)[done:], offset + done)

    def read_into(self, buffer: memoryview, offset: int) -> None:
        """Fill a buffer with bytes that were written."""
        done = 0
        with self._explaining:
            while done < len(buffer):
                if (count := os.preadv(self.descriptor, [buffer[done:]], offset + done)) == 0:
                    self.fail(errno.EIO)
                done += count

    def map(self, start: int, length: int) -> memoryview:
        """Return a read-only view of bytes that were written."""
        with self._explaining:
            memory = mmap.mmap(self.fileno(), start + length, mmap.MAP_PRIVATE, mmap.PROT_READ)
        return memoryview(memory)[start:]

    def map_extent(self, length: int) -> Extent:
        """Map a finished scratch file as a reader maps a frozen one."""
        with self._explaining:
            os.ftruncate(self.descriptor, length)
            return DiskFile(self._open_scratch(), length).map_extent(0)

    def disable_read_ahead(self) -> None:
        """Have `read_into` fetch only the requested pages."""
        with contextlib.suppress(OSError):
            os.posix_fadvise(self.descriptor, 0, 0, os.POSIX_FADV_RANDOM)

    def fail(self, number: int) -> None:
        """Raise SystemCallError for an error number."""
        with self._explaining:
            raise OSError(number, os.strerror(number))


def _open_unnamed(folder: str | None) -> int:
    if folder is None:
        return create_memfd("dsm-scratch")
    with contextlib.suppress(OSError):  # some file systems lack this
        return os.open(folder, os.O_RDWR | os.O_TMPFILE | os.O_EXCL, 0o600)
    path = os.path.join(folder, f".{urandom(8).hex()}.draft")
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.unlink(path)
    return descriptor
