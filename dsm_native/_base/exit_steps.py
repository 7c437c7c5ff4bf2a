"""The steps of this process's exit, in order, and whether they wait for unfinished work.

A module adds its step when it is imported, so an unused feature costs nothing. Each step may run
more than once. An exception or Ctrl-C in one step skips no other.

This module is imported with the package, so that the program's `atexit` handlers precede the last
steps.
"""

from __future__ import annotations

import _thread
import atexit
import contextlib
import os
import sys
from collections.abc import Callable, Sequence

from dsm_native._native import steady_time as time
from dsm_native._native import upstream

# These run while the program's threads, temporary files and log handlers still exist.
EARLY_STEPS = (
    "tasks",  # wait for the tasks of clusters, their subtasks and their callbacks
    "actors",  # wait for the calls of actors
    "hosts",  # wait for the calls of each `HostsExecutor`
    "executors",  # close the executors of `mp`, to which the callbacks above may still submit
    "caches",  # save what all this work has written
    "parcels",  # let our threads leave Ray's native code, before Ray's own exit handler
    "logs",  # handle the records of all this work
)
# These run after the program's threads and its own exit handlers.
LATE_STEPS = (
    "leases",  # release the locks and items of etcd
    "clusters",  # wait for any further tasks, save, and close
    "parcels",
)
_NEED_THREAD_POOLS = "hosts", "caches"  # Dask's client and a backing store may use one
_WAIT_FOR_WORK = "tasks", "actors", "hosts", "executors"  # or cancel it, after an interrupt
QUIET_S = 2.0  # until the exit says what it waits for
_POLL_MIN_S, _POLL_MAX_S = 0.0002, 0.02

_steps: dict[str, Callable[[], object]] = {}
_is_early_run_due = False
_interrupted_pid = 0  # a forked child has another one
_quiet_until: dict[tuple[int, int], float] = {}  # by the process and thread that run the steps


def add_step(name: str, step: Callable[[], object]) -> None:
    """Supply the function of a listed step."""
    global _is_early_run_due
    assert name in (*EARLY_STEPS, *LATE_STEPS), name
    _steps[name] = step
    if name in EARLY_STEPS:
        _is_early_run_due = True
        if name in _NEED_THREAD_POOLS:
            upstream.call_before_thread_pools_stop(_run_early_steps_once)
        else:
            upstream.call_before_threads_are_joined(_run_early_steps_once)


def _run(names: Sequence[str]) -> None:
    runner = os.getpid(), _thread.get_ident()
    _quiet_until[runner] = time.monotonic() + QUIET_S
    try:
        _run_each(names)
    finally:
        _quiet_until.pop(runner, None)


def _run_each(names: Sequence[str]) -> None:
    rest = names[1:]
    try:
        if step := _steps.get(names[0]):
            step()
    except (KeyboardInterrupt, SystemExit) as error:  # the latter from a signal handler
        if names[0] in _WAIT_FOR_WORK and not is_exit_interrupted():
            rest = names
        if rest is names or isinstance(error, KeyboardInterrupt):
            note_interrupted_exit()
        raise
    finally:
        if rest:
            _run_each(rest)


def _run_early_steps_once() -> None:
    global _is_early_run_due
    if _is_early_run_due:
        _is_early_run_due = False
        _run(EARLY_STEPS)


def run_all_steps() -> None:
    """Run the steps in a child of `multiprocessing`, which may skip the exit handlers."""
    _run(EARLY_STEPS + LATE_STEPS)


def _find_uncaught_error() -> object:
    is_interactive = hasattr(sys, "ps1") or sys.flags.inspect  # the session has survived its errors
    return None if is_interactive else getattr(sys, "last_value", None)


def is_exit_normal() -> bool:
    """Return False if this process exits because of an exception, or its exit was interrupted."""
    return _find_uncaught_error() is None and _interrupted_pid != os.getpid()


def is_exit_interrupted() -> bool:
    """Return whether Ctrl-C has caused or interrupted this process's exit."""
    return isinstance(_find_uncaught_error(), KeyboardInterrupt) or _interrupted_pid == os.getpid()


def note_interrupted_exit() -> None:
    """Have the remaining steps cancel their work, and replace the exit status 0 by 1."""
    global _interrupted_pid
    _interrupted_pid = os.getpid()
    from dsm_native._native.cluster.members import fail_exit  # a user of `mp` has not loaded it

    fail_exit()


def announce_wait(is_done: Callable[[], bool], describe: Callable[[], str]) -> None:
    """Precede a wait for work. In an exit that takes `QUIET_S`, name that work on stderr."""
    quiet_until, pause = _quiet_until.get((os.getpid(), _thread.get_ident())), _POLL_MIN_S
    if quiet_until is None:
        return
    quiet_until = max(quiet_until, time.monotonic() + QUIET_S / 10)  # a brief wait needs no line
    while not is_done():  # some Pythons start no timer thread during the exit
        if time.monotonic() >= quiet_until:
            line = f"dsm_native: the exit waits for {describe()}; press Ctrl-C to cancel\n"
            with contextlib.suppress(AttributeError, OSError, ValueError):  # stderr is unusable
                sys.stderr.write(line)
                sys.stderr.flush()
            return
        time.sleep(pause)
        pause = min(2 * pause, _POLL_MAX_S)


atexit.register(_run, LATE_STEPS)
