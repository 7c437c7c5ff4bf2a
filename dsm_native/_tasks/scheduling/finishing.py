"""Waits for the submitted tasks when a program closes a cluster or exits.

The wait covers the tasks of `Cluster.submit` and of executors that exist at its start, and their
callbacks. Those cannot submit meanwhile, and a thread that keeps submitting cannot prolong it.
The program has given up on a task whose `result` has timed out. After an exception or Ctrl-C,
nothing waits, and the tasks end with their scheduler.
"""

from __future__ import annotations

from typing import Any

from dsm_native._base.normal_exit import is_exit_normal, waiting_at_exit
from dsm_native._native import upstream
from dsm_native._store import attached
from dsm_native._tasks.scheduling.scheduler import Scheduler, unfinished
from dsm_native._tasks.scheduling.submitter import Submitter, executors
from dsm_native.exceptions import ClosedError


def finish_tasks(scheduler: Scheduler) -> None:
    """Wait for the tasks of a scheduler's executors, and for those of `Cluster.submit`.

    A worker omits the latter, because its own node may have them. Calls of `Cluster.map` in other
    threads get ClosedError.
    """
    if scheduler.foreign:
        return
    scheduler.is_finishing = True
    try:
        submitters = _list_submitters(scheduler)
        futures = [future for one in submitters for future in one.futures.copy()]
        own = [one for one in submitters if one not in scheduler.submitters]
        _wait_for(scheduler, futures, [results for one in own for results in one.maps.copy()])
    except ClosedError:  # the stop of the cluster has ended all tasks
        pass
    finally:
        scheduler.is_finishing = False


def _list_submitters(scheduler: Scheduler) -> list[Submitter]:
    own = [one for one in list(executors.get()) if one.scheduler is scheduler]
    return own if attached.own() is not None else [*own, *scheduler.submitters]


def _wait_for(scheduler: Scheduler, futures: list[Any], maps: list[Any]) -> None:
    awaited = [future for future in futures if not future._has_timed_out]

    def is_finished() -> bool:
        for _ in range(len(awaited)):
            if not awaited[-1].done():
                return False
            awaited.pop()
        return not any(results.missing for results in maps)

    if not is_finished():
        for future in futures:
            if future._has_timed_out:  # the other tasks may need its node
                future.interrupt(force=True)
        scheduler.wait_until(is_finished, None)
    for submitter in _list_submitters(scheduler):
        submitter.callbacks.wait()


def _finish_before_exit() -> None:
    """Wait while the program's threads, temporary files and log handlers still exist."""
    submitters = list(executors.get())
    for submitter in submitters:
        submitter.shutdown(wait=False)
    if not is_exit_normal():
        return
    clusters: list[Any] = attached.clusters()
    with waiting_at_exit():
        for cluster in clusters:
            cluster._finish_tasks()
        for scheduler in unfinished | {submitter.scheduler for submitter in submitters}:
            finish_tasks(scheduler)


upstream.call_before_threads_are_joined(_finish_before_exit)
attached.before_child_closes.append(_finish_before_exit)
