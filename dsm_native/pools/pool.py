"""`multiprocessing.Pool` on the nodes of a cluster.

Unless it is given a cluster, a pool starts a private one with one node per process and ends it.
"""

from __future__ import annotations

import contextlib
import logging
import multiprocessing  # noqa: F401 - first, or its submodule can deadlock with another thread
import os
import resource
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from multiprocessing.context import BaseContext
from typing import Any, cast

from dsm_native._base.log import warn
from dsm_native._base.validation import (
    NODES_MAX,
    WORKERS_MAX,
    check_name,
    processors,
)
from dsm_native._native import upstream
from dsm_native._native.parsing import Count, Duration, as_choice, parse_count
from dsm_native._native.weak_set import WeakSet
from dsm_native.attached import reattach
from dsm_native.cluster.cluster import Cluster
from dsm_native.exceptions import UsageError
from dsm_native.pools import forking
from dsm_native.pools.logs import LogServer, LogSettings
from dsm_native.pools.mapping import PoolCalls
from dsm_native.pools.results import ResultIterator
from dsm_native.pools.workers import (
    Preparation,
    refuse_lost_initializer,
    start_worker,
)
from dsm_native.shipping.libraries import reduce_for_pool
from dsm_native.shipping.script_globals import Known, WithGlobals
from dsm_native.shipping.top_level import (
    GuardedScript,
    find_guarded_script,
    find_unrecognized_guard,
)
from dsm_native.tasks.executor import ClusterExecutor, submitter_of
from dsm_native.tasks.settings import TaskSettings, check_settings
from dsm_native.tasks.submitter import Submitter

STRIPES = 64  # a pool's cluster stores little
DESCRIPTORS_USUAL = 1024  # the usual soft limit, which stays available to the program
DESCRIPTORS_PER_WORKER = 4


class Pool(PoolCalls):
    """A pool of worker processes with the methods, results and errors of `multiprocessing.Pool`.

    A script usually needs `dsm_native.mp.Pool` instead, and a notebook `Cluster.map`.

    Functions may be lambdas. A killed worker is replaced, and its task runs once more before it
    raises `WorkerLostError`. The program's exit does not wait for outstanding calls. Workers are
    forked if that is safe. Otherwise they are new interpreters, and run the top level of a script
    that creates the pool under its main guard.

    Args:
        processes: The number of workers, at most 256. Defaults to the number of CPUs.
        initializer: Runs once in each worker.
        initargs: The arguments of `initializer`.
        maxtasksperchild: The number of tasks after which a worker is replaced.
        cluster: A cluster, or its name, whose nodes are the workers. Defaults to a private one.
        start_method: "fork", or "spawn" or "forkserver" for new interpreters. Defaults to the
            method that `set_start_method` has set, or else to a fork if that is safe.
        context: A context of `multiprocessing`, as another way to give the start method.
        retries: How often a task runs again after its worker was killed.
        task_timeout: Seconds after which the worker of one call or item is killed and replaced.
            After its last attempt, the call raises `TaskTimeoutError`.
        memory_limit: The private memory that the calls may allocate in one worker, in bytes or as a
            string such as "2G". Memory that a forked worker has inherited does not count. A call
            that exceeds the limit gets `MemoryError`.

    Raises:
        ValueError: If `processes` or `maxtasksperchild` is less than 1.
        TypeError: If `initializer` is not callable.
        UsageError: If the start method is unknown, or is given together with `cluster`.
    """

    def __init__(
        self,
        processes: Count | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: Count | None = None,
        *,
        cluster: Cluster | str | None = None,
        start_method: str | None = None,
        context: BaseContext | None = None,
        retries: Count = 1,
        task_timeout: Duration | None = None,
        memory_limit: Count | str | None = None,
    ) -> None:
        settings = check_settings(
            retries=retries,
            task_timeout=task_timeout,
            initializer=initializer,
            max_tasks_per_child=maxtasksperchild,
            memory_limit=memory_limit,
            task_limit_name="maxtasksperchild",
        )
        processes = None if processes is None else parse_count("processes", processes)
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        start_method = _check_start_method(start_method, context, cluster)
        if isinstance(cluster, str):
            cluster = cast(Cluster, reattach(check_name(cluster)))
        self._own = None
        first, arguments = initializer, () if initializer is None else tuple(initargs)
        self._logs = LogServer()
        if cluster is None:
            count = _count_workers(processes or processors())
            cluster, first, arguments = self._start(count, start_method, initializer, arguments)
            self._own = cluster
        self._processes = processes or (cluster.node_count if self._own is None else count)
        settings = settings._replace(initializer=first, initargs=arguments)
        self._submitter = Submitter(cluster._get_scheduler(), settings)
        self._running = True
        self._results = WeakSet()
        if self._own is not None:
            parts = os.getpid(), self._results, self._submitter, self._own
            weakref.finalize(self._own, self._logs.close).atexit = False
            # The cluster is closed at exit anyway.
            weakref.finalize(self, _finalize_unreferenced, *parts).atexit = False
            if initializer is not None:  # the initializer may be the workers' only job
                nothing = self._submitter.prepare(int, counted=False)
                for node in range(count):
                    self._submitter.submit(nothing, (), {}, node)

    def _start(
        self,
        count: int,
        method: str | None,
        initializer: Callable[..., object] | None,
        arguments: tuple[Any, ...],
    ) -> tuple[Cluster, Preparation, tuple[Any, ...]]:
        """Start a private cluster. Return it, its workers' first call and that call's arguments."""
        guarded, method = find_guarded_script(), method or forking.find_start_method()
        call = None if initializer is None else partial(initializer, *arguments)
        fork = forking.fork_if_safe(method, guarded, count, call)
        with contextlib.ExitStack() as on_failure:
            template = fork and on_failure.enter_context(contextlib.closing(fork.template))
            nodes = min(count, NODES_MAX)
            cluster = Cluster(
                nodes, 1, stripes=STRIPES, _private=True, _template=template, _workers=count
            )
            on_failure.callback(cluster.close)
            on_failure.callback(self._logs.close)
            if fork is None:
                guarded = _run_top_level(cluster, guarded, reseeds=method in (None, "fork"))
            else:
                cluster._get_scheduler().payloads.extension = partial(WithGlobals, fork.snapshot)
                guarded, initializer, arguments = None, call and refuse_lost_initializer, ()
            first = Preparation(initializer, guarded, LogSettings(self._logs), cluster.name)
            on_failure.pop_all()
        return cluster, first, arguments

    def close(self) -> None:
        """Accept no more calls. Outstanding calls continue."""
        self._running = False

    def join(self) -> None:
        """Wait for all calls, then end the workers.

        Raises:
            ValueError: If neither `close` nor `terminate` was called.
        """
        if self._running:
            raise ValueError("Pool is still running")
        _end(self._results, self._submitter, self._own)
        self._logs.close()

    def terminate(self) -> None:
        """Cancel the outstanding calls and end the workers."""
        self._running = False
        for result in list(self._results):
            if isinstance(result, ResultIterator):
                result.stop()
        self._submitter.abandon()
        self._submitter.shutdown(wait=False)
        if self._own is not None:
            self._own.close()
        self._logs.close()

    def __enter__(self) -> Pool:
        self._check()
        return self

    def __exit__(self, *exception: object) -> None:
        self.terminate()

    def __reduce__(self) -> tuple[Any, ...]:
        return _same_pool, (ClusterExecutor(self._submitter), self._processes)


def _count_workers(requested: int) -> int:
    """Cap the number of workers, and let this process open the descriptors for them."""
    count = min(requested, WORKERS_MAX)
    if count < requested:
        logging.getLogger("dsm_native").warning(
            "the pool starts %d workers instead of %d, which is its limit", count, requested
        )
    if count > NODES_MAX:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = min(DESCRIPTORS_USUAL + count * DESCRIPTORS_PER_WORKER, hard)
        if 0 <= soft < wanted:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return count


def _check_start_method(method: Any, context: BaseContext | None, cluster: object) -> str | None:
    method = as_choice(method, forking.START_METHODS)
    if context is not None:
        if method not in (None, context.get_start_method()):
            raise UsageError(f"cannot create a Pool: start_method={method!r} contradicts context")
        method = context.get_start_method()
    if method is not None and method not in forking.START_METHODS:
        raise UsageError(
            f"cannot create a Pool with start_method={method!r}: pass 'fork', 'spawn', "
            "'forkserver' or None"
        )
    if method is not None and cluster is not None:
        raise UsageError(
            "cannot choose a start method for a Pool on an existing cluster, whose nodes are "
            "already running; pass only one of the two"
        )
    return cast(str | None, method)


def _run_top_level(
    cluster: Cluster, guarded: GuardedScript | None, reseeds: bool
) -> GuardedScript | None:
    """Run a guarded script's top level in all workers, and choose how tasks are pickled.

    Returns:
        The script, or None if there is none or its top level failed.
    """
    scheduler = cluster._get_scheduler()
    scheduler.payloads.extension = lambda: reduce_for_pool
    if guarded is None:
        if place := find_unrecognized_guard():
            warnings.warn(
                f"the main guard at {place} is not recognized, so the pool's workers do not run "
                "the script's top level and get only the globals that their functions use; create "
                'the pool under `if __name__ == "__main__":`',
                RuntimeWarning,
                stacklevel=4,
            )
        return None
    guarded.reseeds = reseeds
    submitter = Submitter(scheduler, TaskSettings(retries=0))
    arguments = guarded, upstream.is_measuring_coverage()
    nodes = range(cluster._handle.worker_count)
    starts = [submitter.submit(start_worker, arguments, {}, node) for node in nodes]
    errors = [error for start in starts if (error := start.exception()) is not None]
    if not errors:
        if paths := sorted({path for start in starts for path in start.result()}):
            warn(
                "each worker runs the script's top level, so its unflushed output may be "
                "repeated, lost or corrupt (%s); open such files under the main guard or in an "
                "initializer",
                ", ".join(map(repr, paths)),
                once="output of the top level",
            )
        scheduler.payloads.extension = partial(WithGlobals, Known(guarded.names))
        return guarded
    if len(errors) < len(starts):
        cluster.restart_nodes()  # all workers must treat the script's definitions alike
    warnings.warn(
        f"the top level of {guarded.file} raised {errors[0]!r} in a pool worker, so workers get "
        f"only the globals that their functions use; move that statement under the main guard",
        RuntimeWarning,
        stacklevel=4,
    )
    return None


def _end(results: WeakSet[Any], submitter: Submitter, cluster: Cluster | None) -> None:
    """Wait for all calls, then end the workers."""
    for result in list(results):
        result.read_done()
    submitter.shutdown()
    if cluster is not None:
        cluster.close()


def _finalize_unreferenced(
    pid: int, results: WeakSet[Any], submitter: Submitter, cluster: Cluster
) -> None:
    """Finalize an unreferenced pool. Its calls continue, as in `multiprocessing`."""
    if pid != os.getpid() or cluster.closed or (submitter.is_idle() and not results):
        cluster.close()
    else:
        threading.Thread(target=_end, args=(results, submitter, cluster), daemon=True).start()


def _same_pool(executor: ClusterExecutor, processes: int, _limit: int | None = None) -> Pool:
    """Unpickle a pool. It submits to the same workers but does not own them."""
    pool = Pool.__new__(Pool)
    pool._submitter = submitter_of(executor)
    pool._own, pool._processes, pool._logs = None, processes, LogServer()
    pool._running, pool._results = True, WeakSet()
    return pool
