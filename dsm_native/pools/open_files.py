"""Gives each forked worker its own position in the files that it reads through `initargs`.

A file that is open for writing stays shared, so that workers do not overwrite each other's output.
The exception is a readable file within a picklable argument, whose copies never share a position.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import os
import stat
from collections.abc import Iterable
from typing import Any

from dsm_native.shipping.pickling import pickled
from dsm_native.shipping.sharing import list_within

Positions = dict[io.FileIO, int]


def list_positions(arguments: Iterable[Any]) -> Positions:
    """Return the files that each worker must open again. Call this just before the fork."""
    positions: Positions = {}
    for argument in arguments:
        files = [*filter(_is_regular_input, list_within(argument, io.FileIO))]
        if any(file.writable() for file in files) and not _is_picklable(argument):
            files = [file for file in files if not file.writable()]
        positions.update((file, file.tell()) for file in files if not file.closed)
    return positions


def _is_regular_input(file: io.FileIO) -> bool:
    try:
        is_regular = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
        return is_regular and file.fileno() > 2 and file.readable()
    except (OSError, ValueError):  # it is closed
        return False


def _is_picklable(value: Any) -> bool:
    try:
        pickled(value, lambda _: False)
    except Exception:
        return False
    return True


def reopen(positions: Positions) -> None:
    """In a fork, replace the descriptor of each file by one with a position of its own."""
    for file, position in positions.items():
        with contextlib.suppress(OSError, ValueError):  # it is closed or no longer accessible
            descriptor = file.fileno()
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
            own = os.open(f"/proc/self/fd/{descriptor}", flags)
            os.lseek(own, position, os.SEEK_SET)
            os.dup2(own, descriptor, os.get_inheritable(descriptor))
            os.close(own)
