"""The steps of this process's exit, in order, and whether they wait for unfinished work.

A module adds its step when it is imported, so an unused feature costs nothing. Each step may run
more than once. An exception or Ctrl-C in one step skips no other.

This module is imported with the package, so that the program's `atexit` handlers precede the last
steps.
"""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable, Sequence

from dsm_native._native import upstream
from dsm_native._native.ctrl_c import note_interrupt, was_interrupted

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

_steps: dict[str, Callable[[], object]] = {}
_is_early_run_due = False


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
    try:
        if step := _steps.get(names[0]):
            step()
    except KeyboardInterrupt:
        note_interrupt()
        raise
    finally:
        if names[1:]:
            _run(names[1:])


def _run_early_steps_once() -> None:
    global _is_early_run_due
    if _is_early_run_due:
        _is_early_run_due = False
        _run(EARLY_STEPS)


def run_all_steps() -> None:
    """Run the steps in a child of `multiprocessing`, which may skip the exit handlers."""
    _run(EARLY_STEPS + LATE_STEPS)


def is_exit_normal() -> bool:
    """Return False if this process exits because of an exception or Ctrl-C."""
    is_interactive = hasattr(sys, "ps1") or sys.flags.inspect  # the session has survived its errors
    has_failed = not is_interactive and getattr(sys, "last_value", None) is not None
    return not has_failed and not was_interrupted()


def stems_from_ctrl_c(error: object) -> bool:
    """Return whether the exception that ends a block is Ctrl-C, or a handler's answer to it."""
    return isinstance(error, KeyboardInterrupt) or (error is not None and was_interrupted())


atexit.register(_run, LATE_STEPS)
