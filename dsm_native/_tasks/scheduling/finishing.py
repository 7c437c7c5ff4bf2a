"""Waits for the submitted tasks when a program closes a cluster or exits.

The wait covers the tasks of `Cluster.submit` and of executors that exist at its start, with their
subtasks and callbacks. Callbacks cannot submit meanwhile, and a thread that keeps submitting cannot
prolong the wait. It omits the tasks that the program has given up (_base/giving_up.py). After an
exception or Ctrl-C, nothing waits, and the tasks end with their scheduler.
"""

from __future__ import annotations

from typing import Any

from dsm_native._base.exit_steps import add_step, is_exit_normal
from dsm_native._base.giving_up import find_given_up
from dsm_native._store import attached
from dsm_native._tasks.scheduling.orphans import await_orphans, has_orphans, take_losses
from dsm_native._tasks.scheduling.scheduler import Scheduler, unfinished
from dsm_native._tasks.scheduling.submitter import Submitter, executors
from dsm_native.exceptions import ClosedError, DSMError, WorkerLostError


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


def describe_lost_subtasks(scheduler: Scheduler) -> list[DSMError]:
    """After `finish_tasks`, return an error for each worker whose end has canceled subtasks."""
    handle, tokens = scheduler._handle, () if scheduler.foreign else scheduler.watch.tokens.copy()
    return [
        WorkerLostError(
            f"cannot finish the subtasks of cluster {handle.name!r}: process {pid} ended before "
            "the subtasks of its returned tasks, so some may not have run; submit those tasks "
            "again. A task that waits for its subtasks is retried instead",
            pid,
        )
        for pid in take_losses(handle, tokens)
    ]


def _list_submitters(scheduler: Scheduler) -> list[Submitter]:
    own = [one for one in list(executors.get()) if one.scheduler is scheduler]
    return own if attached.own() is not None else [*own, *scheduler.submitters]


def _wait_for(scheduler: Scheduler, futures: list[Any], maps: list[Any]) -> None:
    is_given_up = find_given_up()
    awaited = [future for future in futures if not is_given_up(future)]

    def is_finished() -> bool:
        for _ in range(len(awaited)):
            if not awaited[-1].done():
                return False
            awaited.pop()
        return not any(results.missing for results in maps)

    def list_tokens() -> set[str]:
        return scheduler.watch.tokens.copy() if attached.own() is None else set()

    if not is_finished() or any(has_orphans(scheduler._handle, one) for one in list_tokens()):
        for future in filter(is_given_up, futures):
            future.interrupt(force=True)  # the other tasks may need its node
        scheduler.wait_until(is_finished, None)
        await_orphans(scheduler._handle, list_tokens())
    for submitter in _list_submitters(scheduler):
        submitter.callbacks.wait()


def _finish_before_exit() -> None:
    """Wait while the program's threads, temporary files and log handlers still exist."""
    submitters = list(executors.get())
    for submitter in submitters:
        submitter.shutdown(wait=False)
    if is_exit_normal():
        clusters: list[Any] = attached.clusters()
        current = [one._scheduler for one in clusters if one._scheduler and not attached.own()]
        for scheduler in {*current, *unfinished, *(one.scheduler for one in submitters)}:
            finish_tasks(scheduler)


add_step("tasks", _finish_before_exit)
