"""Turns a node into a pool's worker: its name, coverage, the script's top level and logging.

A worker that replaces another repeats these steps before it unpickles its first task.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm_native._native.waiting import pidfd_open
from dsm_native.attached import current, own
from dsm_native.managed.logs import LogSettings
from dsm_native.shipping import script, script_globals
from dsm_native.shipping.top_level import GuardedScript

_started = False


def is_measuring_coverage() -> bool:
    """Return whether coverage.py runs in this process with `concurrency = multiprocessing`."""
    return hasattr(multiprocessing, "_coverage$patched") and "COVERAGE_RCFILE" in os.environ


def start_worker(guarded: GuardedScript | None, measure_coverage: bool) -> None:
    """Name this process, start coverage and run the script's top level. Each happens once."""
    global _started
    if not _started:
        _started = True
        process: Any = multiprocessing.current_process()
        number = current()._handle.participant
        process.name, process._identity = f"PoolWorker-{number}", (number,)
        _set_parent_process()
        if measure_coverage:
            _start_coverage()
    if guarded is not None:
        guarded.run()
        script.result_extension = partial(script_globals.ByName, guarded.names)


def _set_parent_process() -> None:
    """Make `multiprocessing.parent_process()` return the pool's owner, as in a standard worker."""
    module: Any = multiprocessing.process
    pid = os.getppid()
    try:
        sentinel = pidfd_open(pid)  # readable once that process has exited
    except OSError:  # an old kernel; a worker never outlives its owner for long
        sentinel = os.pipe()[0]
    module._parent_process = module._ParentProcess("MainProcess", pid, sentinel)


def _start_coverage() -> None:
    import coverage

    if coverage.Coverage.current() is None:  # COVERAGE_PROCESS_START may have started it
        measurement = coverage.Coverage(data_suffix=True, auto_data=True)  # saves at exit
        measurement._warn_preimported_source = measurement._warn_no_data = False
        measurement.start()


class Preparation:
    """An initializer that prepares the worker and then calls the user's initializer."""

    def __init__(
        self,
        function: Callable[..., object] | None,
        guarded: GuardedScript | None,
        logs: LogSettings,
        cluster: str,
    ) -> None:
        self.function, self._logs = function, logs
        self._start = cluster, guarded, is_measuring_coverage()

    def __reduce__(self) -> tuple[Any, ...]:
        # The top level must run before the initializer and its arguments are unpickled.
        return _start_preparation, self._start, vars(self)

    def __call__(self, /, *arguments: Any) -> None:
        self._logs.apply()
        if self.function is not None:
            by_name = script.top_level is not None
            with script_globals.initializing() if by_name else contextlib.nullcontext():
                self.function(*arguments)


def _start_preparation(
    cluster: str, guarded: GuardedScript | None, measure_coverage: bool
) -> Preparation:
    node = own()
    if node is not None and node.name == cluster:  # any process may unpickle the pool itself
        start_worker(guarded, measure_coverage)
    return Preparation.__new__(Preparation)
