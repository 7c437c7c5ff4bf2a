"""Forwards the output of tasks to their submitter, on a node without an owner.

The submitter's standard output or error is opened for each line and closed again, because the node
outlives the submitter and the reader of a pipe must see its end. Unwritable output is dropped.
A submitter appends to a redirected file, so that it does not overwrite the lines of its tasks.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import os
import stat
import sys
from typing import Any

from dsm_native.shipping.script import served


class _Forwarded(io.FileIO):
    def write(self, data: Any) -> int:
        with contextlib.suppress(OSError):
            folder, number = f"/proc/{served().process}", self.fileno()
            path = f"{folder}/fd/{number}"
            if not stat.S_ISREG(os.stat(path).st_mode) or _appends(f"{folder}/fdinfo/{number}"):
                flags = os.O_WRONLY | os.O_APPEND | os.O_NOCTTY
                # Without O_NONBLOCK it would wait for a reader of a named pipe.
                with open(os.open(path, flags | os.O_NONBLOCK), "wb") as file:
                    os.set_blocking(file.fileno(), True)
                    file.write(data)
        return memoryview(data).nbytes


def _appends(info: str) -> bool:
    """Return whether a descriptor appends. If not, its owner would overwrite forwarded output."""
    with open(info) as file:
        return bool(int(file.read().partition("flags:")[2].split()[0], 8) & os.O_APPEND)


def share_output_files() -> None:
    """In a submitter, make output that goes to the end of a file append, as `>>` does."""
    for number in (1, 2):
        with contextlib.suppress(OSError):  # it is closed
            info = os.fstat(number)
            if stat.S_ISREG(info.st_mode) and os.lseek(number, 0, os.SEEK_CUR) >= info.st_size:
                flags = fcntl.fcntl(number, fcntl.F_GETFL)
                fcntl.fcntl(number, fcntl.F_SETFL, flags | os.O_APPEND)


def forward() -> None:
    """Start forwarding `sys.stdout` and `sys.stderr`. Writes to descriptors are not forwarded."""
    sys.stdout, sys.stderr = (
        io.TextIOWrapper(
            io.BufferedWriter(_Forwarded(number, "w", closefd=False)),
            errors="backslashreplace",
            line_buffering=True,
        )
        for number in (1, 2)
    )
