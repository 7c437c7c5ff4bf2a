"""The files that a worker has opened by running the script's top level.

The parent and the other workers have run the same code, so an unflushed header is usually a
duplicate. The exit therefore skips such a file unless it was written again, and skips any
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
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from dsm_native._base.log import warn
from dsm_native._native import upstream
from dsm_native.nodes.open_files import get_descriptor, is_writable, list_file_objects

_END = 0, os.SEEK_END  # a buffer writes its output before it passes this seek on


class _State(NamedTuple):
    """Changes with each write to one layer of a file. Reading it does not flush."""

    has_output: bool
    buffered: object
    position: int


def _read_state(file: Any) -> _State:
    buffered: Any = None
    has_output, position = False, 0
    with contextlib.suppress(Exception):  # it is closed, or a pipe
        if type(file) is io.TextIOWrapper:
            buffered, file = upstream.list_pending_text(file), file.buffer
            has_output = any(text.strip() for text in buffered)
        elif _is_archive(file):
            has_output, file = is_writable(file), getattr(file, "fp", file)
        elif type(file) is io.BufferedRandom:  # even a refused flush would move its position
            calls = _intercept(file.raw, ("write", "seek"), partial(file.seek, *_END))
            has_output, buffered = calls != [_END], (calls, file.raw.tell())
        elif type(file) is io.BufferedWriter:
            has_output = bool(buffered := _intercept(file.raw, ("write",), file.flush))
        if _is_archive(file) or not _is_output(file):  # all processes move that position
            position = file.tell()
    return _State(has_output, buffered, position)


def _intercept(raw: Any, methods: tuple[str, ...], action: Callable[[], object]) -> list[object]:
    """Return what an action passes to a raw stream. It refuses, so its buffer stays unchanged."""
    calls: list[object] = []
    thread = threading.get_native_id()

    def refuse(method: str, *arguments: Any) -> Any:
        if threading.get_native_id() != thread:
            return getattr(type(raw), method)(raw, *arguments)
        calls.append(bytes(arguments[0]) if method == "write" else arguments)
        raise BlockingIOError

    vars(raw).update({method: partial(refuse, method) for method in methods})
    try:
        with contextlib.suppress(BlockingIOError):
            action()
    finally:
        for method in methods:
            delattr(raw, method)
    return calls


def _is_archive(file: Any) -> bool:
    return type(file).__module__ != "_io"


def _is_output(file: Any) -> bool:
    """Return whether the file leads to standard output or error."""
    for number in 1, 2:
        with contextlib.suppress(OSError):  # the script has closed it
            if os.path.sameopenfile(get_descriptor(file), number):
                return True
    return False


def _find_path(file: Any) -> str:
    path = os.readlink(f"/proc/self/fd/{get_descriptor(file)}")
    return path if path.startswith("/") else "standard output or error"


def _identify(file: Any) -> tuple[int, ...]:
    """Return the descriptor, device and inode, which all layers of an open file have in common."""
    with contextlib.suppress(OSError):
        info = os.fstat(number := get_descriptor(file))
        return number, info.st_dev, info.st_ino
    return ()


class TopLevelFiles:
    """Records the open files just after the top level.

    Args:
        parent_files: The device and inode of each file that the parent has open for writing.
    """

    def __init__(self, parent_files: set[tuple[int, int]]) -> None:
        self._states: weakref.WeakKeyDictionary[Any, _State] = weakref.WeakKeyDictionary()
        self._overwriting: dict[tuple[int, ...], str] = {}  # their paths
        self.unflushed_paths: list[str] = []
        files = [*filter(is_writable, list_file_objects(io.FileIO))]
        streams = sys.__stdout__, sys.__stderr__  # the interpreter flushes these in any case
        standard = [*streams, *(one.buffer for one in files if one in streams)]
        for file in files:
            with contextlib.suppress(OSError, ValueError):  # a thread has closed it
                if file not in standard:
                    self._record(file, parent_files)

    def _record(self, file: Any, parent_files: set[tuple[int, int]]) -> None:
        info = os.fstat(number := get_descriptor(file))
        is_output = _is_output(file) and _find_path(file) != os.devnull
        if not (is_output or (stat.S_ISREG(info.st_mode) and info.st_nlink)):
            return
        state = self._states[file] = _read_state(file)
        if state.has_output:
            self.unflushed_paths.append(_find_path(file))
        is_parents = number > 2 and (info.st_dev, info.st_ino) in parent_files
        appends = fcntl.fcntl(number, fcntl.F_GETFL) & os.O_APPEND
        if (is_parents or is_output) if _is_archive(file) else (is_parents and not appends):
            self._overwriting[_identify(file)] = _find_path(file)

    def is_spared(self, file: Any) -> bool:
        """Return whether the worker's exit must neither flush nor close the file."""
        start = self._states.get(file)
        if (path := self._overwriting.get(_identify(file))) is None:
            return start is not None and _read_state(file) == start
        state = _read_state(file)
        if state.has_output if start is None else state != start:
            warn(
                "worker %d has used %r, a file that its parent also writes, so it may be "
                "incomplete or corrupt; open it for writing in one process only",
                os.getpid(),
                path,
                once=("file of the parent", path),
            )
        return True
