"""Records on the disk whether a checkpoint has the names of all channels.

A restart may rely on the saved names only if no channel has started at 1 since they were listed.
The second line of the directory's file `lock` says so. It has a sign, and identifies a checkpoint:

    step                                          writes
    a final save is about to list the names       "+", and no checkpoint
    that save is complete                         its checkpoint, and leaves the sign
    a process has created a channel               "-", which is flushed before the first message

A channel is thus either listed or changes the sign, wherever a process is killed. The line has the
change time of the checkpoint's manifest, so it matches no backup, which may lack later names.
"""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._base.per_process import HandleSlot
from dsm_native._lifetime import header
from dsm_native._native.cluster.handle import Handle

LISTED, OUTDATED = b"+", b"-"
IDENTITY_BYTES = 32
_HEAD_BYTES = 256
_directory: HandleSlot[str] = HandleSlot()


def read_line(path: str) -> tuple[int, bytes]:
    """Return the line's offset and content. The offset is 0 in an unclaimed directory."""
    try:
        descriptor = os.open(f"{path}/lock", os.O_RDWR | os.O_NOFOLLOW)
    except OSError:  # a line that cannot be changed proves nothing
        return 0, b""
    try:
        claim, newline, rest = os.read(descriptor, _HEAD_BYTES).partition(b"\n")
    finally:
        os.close(descriptor)
    return len(claim) + 1 if newline else 0, rest[: 1 + IDENTITY_BYTES]


def write_line(path: str, offset: int, data: bytes, *, flushes: bool = False) -> None:
    """Overwrite a part of the line, or raise OSError."""
    with open(os.open(f"{path}/lock", os.O_WRONLY | os.O_NOFOLLOW), "wb", 0) as file:
        os.pwrite(file.fileno(), data, offset)
        if flushes:
            os.fdatasync(file.fileno())


def report_new_channel(handle: Handle) -> None:
    """Record that the saved names may lack a channel which the caller has opened."""
    if not (path := _directory.peek(handle)):
        if not header.read(handle.descriptor, "schedule"):
            return
        _directory.set(handle, path := header.read_directory(handle.descriptor))
    offset, line = read_line(path) if path else (0, b"")
    if offset and not line.startswith(OUTDATED):
        with contextlib.suppress(OSError):  # channels must work on a failing disk too
            write_line(path, offset, OUTDATED, flushes=line.startswith(LISTED))
