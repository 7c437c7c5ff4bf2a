"""Warns when a worker uses an array that it has created again by importing a module.

The parent has its own array of that name, and neither sees the other's writes. A worker checks its
arrays before it reports a result, in a polling thread, and when it exits.

An array of `zeros` gets no memory before its first use. If the import leaves it *untouched*, any
later read or write is a mistake, and one system call detects it at any size. An array that the
import has filled may be a constant table, so only a change of its checksum counts. Checksums of
large arrays have a time budget, so a worker that is killed may miss a late write to those.

Only a worker with such an array imports this module. Any thread may call these functions.
"""

from __future__ import annotations

import contextlib
import dis
import os
import sys
import threading
import weakref
from functools import cache, lru_cache, partial
from multiprocessing import util
from types import CodeType, FrameType, FunctionType, MethodType

from dsm_native._base.log import warn
from dsm_native._base.per_process import PerProcess
from dsm_native._base.retention import hidden_ids, poll_hidden
from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._native.tasks.payload import checksum
from dsm_native._typing import Any

FREE_BYTES = 1 << 16  # that are compared before each result, whatever the budget
FREE_S = 0.02  # for comparisons without a pause
_PAUSE_FACTOR = 200  # later comparisons are this many times their duration apart
_REPORT_S = 5.0


class _Watch:
    """One array, which the program may retain only through a view."""

    def __init__(self, array: Any, place: str) -> None:
        self.array, self.place = weakref.ref(array), place
        self.checksum: int | None = None
        self.is_started = self.is_untouched = False
        self.cost_bytes = max(array.nbytes, FREE_BYTES // 16)

    def start(self) -> None:
        """Record the state in which the import has left the array."""
        if not self.is_started and (array := self.array()) is not None:
            self.is_untouched = not _has_memory(array)
            if self.is_untouched:
                self.cost_bytes = 0
            else:
                array.base.prefault(0, array.nbytes)  # for huge pages, which `zeros` has skipped
                self.checksum = _compute_checksum(array)
            self.is_started = True

    def is_misused(self) -> bool:
        """Compare the state with that at the start."""
        array = self.array()
        # A worker may share the array with its own workers.
        if array is None or array.base.is_sent or not self.is_started:
            return False
        if self.is_untouched:
            return _has_memory(array) and array.base.file.descriptor.is_open()
        return _compute_checksum(array) != self.checksum


def _has_memory(array: Any) -> bool:
    try:
        return os.fstat(array.base.file.descriptor.number).st_blocks > 0
    except OSError:  # the program has closed all descriptors
        return True


def _compute_checksum(array: Any) -> int:
    return checksum(memoryview(array.ravel("K").view("u1")))


class _ImportEnd:
    """Starts the watches when the module's frame releases it as its trace function.

    Tracing is not enabled, so the import is not slowed down.
    """

    def __call__(self, *_event: object) -> None:
        pass

    def __del__(self) -> None:
        start_watches()


class _Budget:
    spent_s = 0.0
    next_at = 0.0


_watches: list[_Watch] = []
_reporting = PerProcess(threading.RLock)  # a log handler may write to a queue, which checks again


def watch_array(array: Any, frames: list[FrameType], is_fork_server: bool) -> None:
    """Watch a new array. `frames` are the running top levels of modules, the innermost first."""
    _watches.append(_Watch(array, f"{frames[0].f_code.co_filename}:{frames[0].f_lineno}"))
    if frames[-1].f_trace is None and sys.gettrace() is None:
        frames[-1].f_trace = _ImportEnd()
    _install_checks()
    if not is_fork_server:  # which must have no threads, and leaves the checks to its children
        if len(_watches) == 1:
            _check_at_exit()
        _start_polling()


@cache
def _install_checks() -> None:
    util.register_after_fork(_Budget, _check_at_exit)  # a starting process clears its finalizers
    util.register_after_fork(_Budget, _start_polling)
    upstream.call_before_pool_results(check_before_result)


def _check_at_exit(_owner: object = None) -> None:
    util.Finalize(None, check_arrays, exitpriority=0)


def _start_polling(_owner: object = None) -> None:
    with contextlib.suppress(RuntimeError):  # no thread can be started
        poll_hidden(_Watch, _poll)


def _poll() -> bool:
    _check_if_due()
    return any(watch.array() is not None for watch in _watches.copy())


def start_watches() -> None:
    """Record the state of each array whose import has ended since the last call."""
    for watch in _watches.copy():
        watch.start()


def _report(watch: _Watch) -> None:
    if threading.get_native_id() in hidden_ids.get():
        # Logging would make `threading` list the caller, as a thread that cannot be joined.
        threading.Thread(target=_report, args=[watch], name="dsm warning", daemon=True).start()
        return
    # A result waits for another thread's message, because a kill may follow the result. The wait is
    # bounded, because the caller may hold the lock of a log handler.
    if (lock := _reporting.get()).acquire(timeout=_REPORT_S):
        try:
            _log_warning(watch)
            _watches.clear()
        finally:
            lock.release()


def _log_warning(watch: _Watch) -> None:
    warn(
        "a worker uses the array that zeros() or share() creates at %s, but it has created its own "
        "by importing that file, so it shares no write with its parent; pass the array to the "
        "task as an argument, or to the pool in initargs",
        watch.place,
        once="array of an imported module",
    )


def check_arrays() -> None:
    """Log the warning if an array has changed since its import."""
    for watch in _watches.copy():
        if watch.is_misused():
            _report(watch)


def check_before_result() -> None:
    """Check the untouched and the small arrays, and the others if the time budget allows it."""
    left_bytes, has_skipped = FREE_BYTES, False
    for watch in _watches.copy():
        watch.start()
        if watch.cost_bytes > left_bytes:
            has_skipped = True
        elif watch.is_misused():
            _report(watch)
        else:
            left_bytes -= watch.cost_bytes
    if has_skipped:
        _check_if_due()


def _check_if_due() -> None:
    """Call `check_arrays` if the time budget allows it."""
    if _watches and time.monotonic() >= _Budget.next_at:
        start = time.thread_time()
        check_arrays()
        _Budget.spent_s += (spent_s := time.thread_time() - start)
        if _Budget.spent_s > FREE_S:
            _Budget.next_at = time.monotonic() + _PAUSE_FACTOR * spent_s


def check_function(function: Any) -> None:
    """Log the warning if a task uses a watched array of zeros, which only its parent can fill."""
    while type(function) in (partial, MethodType):
        function = function.func if type(function) is partial else function.__func__
    if _watches and type(function) is FunctionType:
        _check_globals(function)


@lru_cache(maxsize=64)
def _check_globals(function: FunctionType) -> None:
    used = {id(function.__globals__.get(name)) for name in _list_globals(function.__code__)}
    for watch in _watches.copy():
        array: Any = watch.array()
        is_used = array is not None and id(array) in used and not array.base.is_sent
        if is_used and not watch.is_untouched and not array.ravel("K").view("u1").any():
            _report(watch)


def _list_globals(code: CodeType) -> set[str]:
    names = {step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL"}
    return names.union(*(_list_globals(one) for one in code.co_consts if type(one) is CodeType))
