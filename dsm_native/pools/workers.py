"""Turns a node into a pool's worker: its name, coverage, the script's top level and logging.

A worker that replaces another repeats these steps before it unpickles its first task.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
from collections.abc import Callable
from typing import Any

from dsm_native._native import upstream
from dsm_native._native.address_space import exempting_segments
from dsm_native._native.waiting import pidfd_open
from dsm_native.attached import current, own
from dsm_native.exceptions import UsageError
from dsm_native.pools.logs import LogSettings
from dsm_native.shipping import libraries, script, script_globals
from dsm_native.shipping.top_level import GuardedScript

_started = False
_arguments: list[object] = []  # of the initializer; their finalizers belong to the pool's owner
# In a forked worker: the pid of the pool's owner, and the initializer with its arguments.
_inherited: tuple[int, Callable[[], object] | None] | None = None


def inherit(owner: int, initializer: Callable[[], object] | None) -> None:
    """Record that this process is a forked worker."""
    global _inherited, _started
    _inherited, _started = (owner, initializer), False


def start_worker(guarded: GuardedScript | None, measure_coverage: bool) -> list[str]:
    """Name this process, start coverage and run the script's top level. Each happens once.

    Returns:
        The paths of the files in which the top level has left unflushed output.
    """
    global _started
    if not _started:
        _started = True
        _set_identity(current()._handle.participant)
        if measure_coverage:
            _start_coverage()
    if guarded is not None and script.top_level is None:
        from dsm_native.nodes import open_files  # the pool's owner needs neither module
        from dsm_native.pools.top_level_files import TopLevelFiles

        guarded.run()
        files = TopLevelFiles(guarded.output_files)
        open_files.exemptions.append(files.is_spared)
        script_globals.serve(script_globals.Known(guarded.names))
        if guarded.reseeds:
            libraries.reseed_global_generators()
        return files.unflushed_paths
    return []


def _set_identity(number: int) -> None:
    """Name this process, and make the pool's owner its `parent_process()`."""
    process = multiprocessing.current_process()
    process.name = f"PoolWorker-{number}"
    pid = os.getppid() if _inherited is None else _inherited[0]
    try:
        sentinel = pidfd_open(pid)  # readable once that process has exited
    except OSError:  # an old kernel; a worker never outlives its owner for long
        sentinel = os.pipe()[0]
    upstream.set_process_identity(process, number, pid, sentinel)


def _start_coverage() -> None:
    import coverage

    if coverage.Coverage.current() is None:  # COVERAGE_PROCESS_START may have started it
        measurement = coverage.Coverage(data_suffix=True, auto_data=True)  # saves at exit
        upstream.silence_coverage(measurement)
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
        self._start = cluster, guarded, upstream.is_measuring_coverage()

    def __reduce__(self) -> tuple[Any, ...]:
        # The top level must run before the initializer and its arguments are unpickled.
        return _start_preparation, self._start, vars(self)

    def __call__(self, /, *arguments: Any) -> None:
        self._logs.apply(is_fork=_inherited is not None)
        if _inherited is not None:
            if (initializer := _inherited[1]) is not None:
                with script_globals.initializing(initializer), exempting_segments():
                    initializer()
        elif self.function is not None:
            if by_name := script.top_level is not None:
                _arguments.append(arguments)
            tracking = script_globals.initializing() if by_name else contextlib.nullcontext()
            with tracking, exempting_segments():
                self.function(*arguments)


def refuse_lost_initializer() -> None:
    """Stand in for the initializer that only forked workers have."""
    raise UsageError(
        "cannot run the pool's initializer: the process that created the pool has exited, and this "
        "worker is not a fork of it; create a new pool"
    )


def _start_preparation(
    cluster: str, guarded: GuardedScript | None, measure_coverage: bool
) -> Preparation:
    node = own()
    if node is not None and node.name == cluster:  # any process may unpickle the pool itself
        start_worker(guarded, measure_coverage)
    return Preparation.__new__(Preparation)
