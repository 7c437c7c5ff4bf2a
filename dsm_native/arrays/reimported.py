"""Warns when a worker uses an array that it has created again by importing a module.

The parent has its own array of that name, and neither sees the other's writes. A worker compares
such arrays with their state after the import when it exits. A pool may kill its worker, which
therefore also compares before each result. A node may outlive the program, and compares when idle.

An array of `zeros` gets no memory before its first use. If the import leaves it untouched, any
later read or write is a mistake. A filled array may be a constant table, so only a change counts.

Only a worker with such an array imports this module. Any thread may call these functions.
"""

from __future__ import annotations

import dis
import math
import os
import sys
import weakref
from functools import partial
from multiprocessing import util
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any

from dsm_native._base.log import warn
from dsm_native._native import upstream
from dsm_native._native.tasks.payload import checksum

_UNTOUCHED = -1
_REPEATED_BYTES = 1 << 16  # the most that a repeated check reads
_ARRAY_BYTES_MIN = 1 << 12  # charged for the system calls of a tiny array


class _Watch:
    """One array, which the program may retain only through a view."""

    def __init__(self, array: Any, place: str) -> None:
        self.array, self.place = weakref.ref(array), place
        self.size = max(array.nbytes, _ARRAY_BYTES_MIN)
        self.state: int | None = None  # after the import

    def read_state(self) -> int | None:
        """Return a checksum or _UNTOUCHED. Return None for an array that needs no check."""
        array = self.array()
        if array is None or array.base.is_sent:  # a worker may share it with its own workers
            return None
        if self.state in (None, _UNTOUCHED):
            if not array.base.file.descriptor.is_open():  # the program has closed all descriptors
                return None
            if not os.fstat(array.base.file.descriptor.number).st_blocks:
                return _UNTOUCHED
            if self.state == _UNTOUCHED:
                return 0  # a checksum would give memory to all of it
            array.base.prefault(0, array.nbytes)  # for huge pages, which `zeros` has skipped
        return checksum(memoryview(array.ravel("K").view("u1")))


class _ImportEnd:
    """Starts the watches when the module's frame releases it. Tracing stays disabled."""

    def __call__(self, *_event: object) -> None:
        pass

    def __del__(self) -> None:
        start_watches()


_watches: list[_Watch] = []
_checked: set[object] = set()  # the code or the class of each task so far


def watch_array(array: Any, frames: list[FrameType], is_fork_server: bool) -> None:
    """Watch a new array. `frames` are the running top levels of modules, the innermost first."""
    _watches.append(_Watch(array, f"{frames[0].f_code.co_filename}:{frames[0].f_lineno}"))
    if frames[-1].f_trace is None and sys.gettrace() is None:
        frames[-1].f_trace = _ImportEnd()
    if len(_watches) == 1 and not is_fork_server:  # whose children use its arrays
        _check_at_exit()


def start_watches() -> None:
    """Record the state of each array whose import has ended since the last call."""
    for watch in _watches.copy():
        if watch.state is None:
            watch.state = watch.read_state()


def check_function(function: Any = None) -> None:
    """Log the warning if a task has used an array. Only its first call reads large arrays.

    None stands for all the tasks whose functions the caller does not know.
    """
    while type(function) in (partial, MethodType):
        function = function.func if type(function) is partial else function.__func__
    code = function.__code__ if type(function) is FunctionType else type(function)
    if code not in _checked and type(function) is FunctionType:
        _check_globals(function)
    _check_arrays(_REPEATED_BYTES if code in _checked else math.inf)
    _checked.add(code)


def _check_globals(function: FunctionType) -> None:
    """Report a shared copy of zeros that the function reads, because only the parent fills it."""
    used = {id(function.__globals__.get(name)) for name in _list_globals(function.__code__)}
    for watch in _watches.copy():
        array: Any = watch.array()
        is_used = array is not None and id(array) in used and not array.base.is_sent
        if is_used and watch.state != _UNTOUCHED and not array.ravel("K").view("u1").any():
            _report(watch)


def _list_globals(code: CodeType) -> set[str]:
    names = {step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL"}
    return names.union(*(_list_globals(one) for one in code.co_consts if type(one) is CodeType))


def _check_arrays(bytes_left: float = math.inf) -> None:
    for watch in _watches.copy():
        size = 0 if watch.state == _UNTOUCHED else watch.size
        if watch.state is not None and size <= bytes_left:
            bytes_left -= size
            if watch.read_state() not in (None, watch.state):
                _report(watch)


def _report(watch: _Watch) -> None:
    _watches.clear()
    warn(
        "a worker uses the array that zeros() or share() creates at %s, but it has created its own "
        "by importing that file, so it shares no write with its parent; pass the array to the "
        "task as an argument, or to the pool in initargs",
        watch.place,
        once="array of an imported module",
    )


def _check_at_exit(_owner: object = None) -> None:
    util.Finalize(None, _check_arrays, exitpriority=0)


util.register_after_fork(_Watch, _check_at_exit)  # a starting process clears its finalizers
upstream.call_before_pool_results(check_function)  # a standard pool terminates its workers
