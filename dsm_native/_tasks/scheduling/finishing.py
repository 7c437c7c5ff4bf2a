"""Waits for the submitted tasks when a program closes a cluster or exits.

The wait covers the tasks of `Cluster.submit` and of executors that exist at its start, with their
subtasks and callbacks. Callbacks cannot submit meanwhile, and a thread that keeps submitting cannot
prolong the wait. After an uncaught exception, the tasks end with their scheduler instead.
"""

from __future__ import annotations

from typing import Any

from dsm_native._base.exit_steps import add_step, announce_wait, is_exit_interrupted, is_exit_normal
from dsm_native._native.cluster.handle import Handle
from dsm_native._store import attached
from dsm_native._tasks.scheduling.ctrl_c import cancel_cluster_work, cancelers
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
    except KeyboardInterrupt:
        cancel_cluster_work(scheduler._handle)
        raise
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


def _list_schedulers() -> set[Scheduler]:
    clusters: list[Any] = attached.clusters()
    current = [one._scheduler for one in clusters if one._scheduler and not attached.own()]
    return {*current, *unfinished, *(one.scheduler for one in list(executors.get()))}


def _wait_for(scheduler: Scheduler, futures: list[Any], maps: list[Any]) -> None:
    def is_finished() -> bool:
        while futures and futures[-1].done():
            futures.pop()
        return not futures and not any(results.missing for results in maps)

    def list_tokens() -> set[str]:
        return scheduler.watch.tokens.copy() if attached.own() is None else set()

    def is_all_finished() -> bool:
        return is_finished() and not any(has_orphans(handle, one) for one in list_tokens())

    def describe() -> str:
        tasks = [task for one in futures if (task := one._task) is not None]
        count = len(tasks) + sum(results.missing for results in maps)
        names = sorted({function.name for one in tasks if (function := one.function)})[:3]
        work = f"{count:,} task{'s' * (count > 1)}" if count else "subtasks"
        return f"{work} of cluster {scheduler.name!r}" + f" ({', '.join(names)})" * bool(names)

    handle = scheduler._handle
    for future in futures:
        if future._is_interrupted:  # it may ignore the interrupt, and others may need its node
            future.interrupt(force=True)
    if attached.own() is None:
        announce_wait(is_all_finished, describe)
    scheduler.wait_until(is_finished, None)
    await_orphans(handle, list_tokens())
    for submitter in _list_submitters(scheduler):
        submitter.callbacks.wait()


def _cancel_tasks(handle: Handle | None = None) -> None:
    for scheduler in _list_schedulers():
        if handle in (None, scheduler._handle):
            for submitter in _list_submitters(scheduler):
                submitter.cancel_work()


def _finish_before_exit() -> None:
    """Wait while the program's threads, temporary files and log handlers still exist."""
    for submitter in list(executors.get()):
        submitter.shutdown(wait=False)
    if is_exit_interrupted():
        _cancel_tasks()
    for scheduler in _list_schedulers() if is_exit_normal() else ():
        finish_tasks(scheduler)


add_step("tasks", _finish_before_exit)
cancelers.append(_cancel_tasks)
