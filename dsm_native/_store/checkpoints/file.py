"""Writes a checkpoint file, bypassing the page cache where the file system allows it.

A checkpoint is written once and rarely read. Caching it would cost a copy and evict memory that the
cluster may need. Complete blocks therefore use direct I/O from aligned buffers. The final partial
block uses buffered I/O, as does the whole file on tmpfs and some network file systems. An instance
is not thread-safe.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from typing import Any

from dsm_native._native.checkpoints.frames import DISK_BLOCK_BYTES

FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC


def give_file(descriptor: int, user: int) -> None:
    """Make `user` the owner of an open file. With 0, the owner stays."""
    if user:
        with contextlib.suppress(OSError):  # not every file system allows it
            os.fchown(descriptor, user, -1)


def create_file(path: str, user: int, flags: int = 0) -> int:
    """Create a file for `user`. It replaces that of a killed writer, which may belong to root."""
    try:
        descriptor = os.open(path, FLAGS | flags, 0o600)
    except FileExistsError:
        os.unlink(path)
        descriptor = os.open(path, FLAGS | flags, 0o600)
    give_file(descriptor, user)
    return descriptor


def write_all(descriptor: int, buffer: Any) -> None:
    """Call `os.write` until the whole buffer is written."""
    view = memoryview(buffer)
    while len(view):
        view = view[os.write(descriptor, view) :]


class CheckpointFile:
    """A new file that is open for writing. `direct` is true while it uses direct I/O."""

    def __init__(self, path: str, user: int = 0) -> None:
        self.direct = True
        try:
            self._descriptor = create_file(path, user, os.O_DIRECT)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self.direct = False
            self._descriptor = create_file(path, user)

    def write(self, buffer: Any) -> None:
        """Append the buffer to the file."""
        view = memoryview(buffer)
        aligned = len(view) - len(view) % DISK_BLOCK_BYTES
        while self.direct and aligned:
            try:
                written = os.write(self._descriptor, view[:aligned])
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                self._stop_direct()  # the device needs another alignment
                break
            view, aligned = view[written:], aligned - written
        if len(view):
            self._stop_direct()
            write_all(self._descriptor, view)

    def _stop_direct(self) -> None:
        if self.direct:
            flags = fcntl.fcntl(self._descriptor, fcntl.F_GETFL)
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, flags & ~os.O_DIRECT)
            self.direct = False

    def sync(self) -> None:
        """Wait until all written data is on the disk."""
        os.fsync(self._descriptor)

    def close(self) -> None:
        """Close the file. Closing it again does nothing."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
