"""The files that a worker has opened by running the script's top level.

The parent and the other workers have run the same code, so an unflushed header is usually a
duplicate. `complete_files` therefore skips such a file unless it was written again, and skips any
file in which it would overwrite the parent's data. Both cases get a warning. The interpreter still
closes the files that it frees: those of imported modules, and all in a worker that ran no task.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import os
import stat
import sys
import weakref
from typing import Any, NamedTuple

from dsm_native._base.log import warn
from dsm_native._native import upstream
from dsm_native.nodes.open_files import get_descriptor, is_writable, list_file_objects


class _State(NamedTuple):
    """Changes with each write to one layer of a file. Reading it does not flush."""

    unflushed: object  # false if the layer has nothing to write
    position: int


def _read_state(file: Any) -> _State:
    unflushed: object = None
    position = 0
    with contextlib.suppress(Exception):  # it is closed, or a pipe
        if type(file) is io.TextIOWrapper:
            unflushed, file = upstream.list_pending_text(file), file.buffer
        elif type(file) in (io.BufferedWriter, io.BufferedRandom):
            unflushed = max(0, file.tell() - file.raw.tell())
        else:
            unflushed, file = is_writable(file), getattr(file, "fp", file)
        if _is_archive(file) or not _is_output(file):  # all processes move that position
            position = file.tell()
    return _State(unflushed, position)


def _is_archive(file: Any) -> bool:
    return type(file).__module__ != "_io"


def _is_output(file: Any) -> bool:
    """Return whether the file leads to standard output or error."""
    for number in 1, 2:
        with contextlib.suppress(OSError):  # the script has closed it
            if os.path.sameopenfile(get_descriptor(file), number):
                return True
    return False


def _find_path(descriptor: int) -> str:
    return os.path.realpath(f"/proc/self/fd/{descriptor}")


class TopLevelFiles:
    """Records the open files just after the top level.

    Args:
        parent_files: The device and inode of each file that the parent has open for writing.
    """

    def __init__(self, parent_files: set[tuple[int, int]]) -> None:
        self._states: weakref.WeakKeyDictionary[Any, _State] = weakref.WeakKeyDictionary()
        self._unflushed: set[int] = set()  # descriptors
        self._overwriting: set[int] = set()
        files = [*filter(is_writable, list_file_objects())]
        wrapped = [one.buffer for one in files if type(one) is io.TextIOWrapper]
        streams = sys.__stdout__, sys.__stderr__  # the interpreter flushes these in any case
        standard = [*streams, *(one.buffer for one in files if one in streams)]
        for file in files:
            with contextlib.suppress(OSError, ValueError):  # a thread has closed it
                if file not in standard:
                    self._record(file, parent_files, file in wrapped)

    def _record(self, file: Any, parent_files: set[tuple[int, int]], is_wrapped: bool) -> None:
        info = os.fstat(number := get_descriptor(file))
        is_output = _is_output(file)
        if not (is_output or (stat.S_ISREG(info.st_mode) and info.st_nlink)):
            return
        state = self._states[file] = _read_state(file)
        is_unknown = state.unflushed is None and not is_wrapped  # bytes in front of a pipe
        if state.unflushed or is_unknown:
            self._unflushed.add(number)
        is_parents = (info.st_dev, info.st_ino) in parent_files
        appends = fcntl.fcntl(number, fcntl.F_GETFL) & os.O_APPEND
        if (is_parents or is_output) if _is_archive(file) else (is_parents and not appends):
            self._overwriting.add(number)

    def list_unflushed(self) -> list[str]:
        """Return the paths of the files in which the top level has left output."""
        return [*map(_find_path, self._unflushed)]

    def is_spared(self, file: Any) -> bool:
        """Return whether the worker's exit must neither flush nor close the file."""
        if (start := self._states.get(file)) is None:
            return False
        state, number = _read_state(file), get_descriptor(file)
        if number not in self._overwriting:
            return number in self._unflushed and state == start
        if state.unflushed and state != start:
            warn(
                "worker %d has written to %r, a file that its parent also writes, so it may be "
                "incomplete or corrupt; open it in one process only",
                os.getpid(),
                _find_path(number),
                once=("file of the parent", number),
            )
        return True
