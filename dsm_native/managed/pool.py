"""`multiprocessing.Pool` on the nodes of a cluster.

Unless it is given a cluster, a pool starts a private one with one node per process and ends it.
"""

from __future__ import annotations

import os
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, cast

from dsm_native._base.validation import NODES_MAX, check_count, check_name, processors
from dsm_native._native.parsing import Count, parse_count
from dsm_native.attached import reattach
from dsm_native.cluster.cluster import Cluster
from dsm_native.managed.logs import LogServer, LogSettings
from dsm_native.managed.mapping import PoolCalls
from dsm_native.managed.results import ResultIterator
from dsm_native.managed.workers import Preparation, is_measuring_coverage, start_worker
from dsm_native.shipping.libraries import reduce_for_pool
from dsm_native.shipping.script_globals import WithGlobals
from dsm_native.shipping.top_level import GuardedScript, find_guarded_script
from dsm_native.tasks.executor import ClusterExecutor

STRIPES = 64  # a pool's cluster stores little


class Pool(PoolCalls):
    """A pool of worker processes with the methods, results and errors of `multiprocessing.Pool`.

    Functions may be lambdas. A killed worker is replaced, and its task runs once more before it
    raises `WorkerLostError`. The program's exit does not wait for outstanding calls. Workers run
    the top level of a script that creates the pool under its main guard.

    Args:
        processes: The number of workers, at most 63. Defaults to the number of CPUs.
        initializer: Runs once in each worker.
        initargs: The arguments of `initializer`.
        maxtasksperchild: The number of tasks after which a worker is replaced.
        cluster: A cluster, or its name, whose nodes are the workers. Defaults to a private one.

    Raises:
        ValueError: If `processes` or `maxtasksperchild` is less than 1.
        TypeError: If `initializer` is not callable.
    """

    def __init__(
        self,
        processes: Count | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: Count | None = None,
        *,
        cluster: Cluster | str | None = None,
    ) -> None:
        if maxtasksperchild is not None:
            maxtasksperchild = check_count("maxtasksperchild", maxtasksperchild, 1, 1 << 62)
        processes = None if processes is None else parse_count("processes", processes)
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if isinstance(cluster, str):
            cluster = cast(Cluster, reattach(check_name(cluster)))
        self._own = None
        first, arguments = initializer, () if initializer is None else tuple(initargs)
        self._logs = LogServer()
        if cluster is None:
            count = min(processes or processors(), NODES_MAX)
            cluster = self._own = Cluster(count, 1, stripes=STRIPES, _private=True)
            try:
                guarded = _run_top_level(cluster)
                first = Preparation(initializer, guarded, LogSettings(self._logs), cluster.name)
            except BaseException:
                self._logs.close()
                cluster.close()
                raise
        self._processes = processes or cluster.node_count
        self._executor = ClusterExecutor(
            cluster._get_scheduler(),
            initializer=first,
            initargs=arguments,
            at_exit=False,
            max_tasks_per_child=maxtasksperchild,
        )
        self._running = True
        self._results = weakref.WeakSet()
        if self._own is not None:
            parts = os.getpid(), self._results, self._executor, self._own
            weakref.finalize(self._own, self._logs.close).atexit = False
            # The cluster is closed at exit anyway.
            weakref.finalize(self, _finalize_unreferenced, *parts).atexit = False
            if initializer is not None:  # the initializer may be the workers' only job
                nothing = self._executor._prepare(int, counted=False)
                for node in range(count):
                    self._executor._submit_to(node, nothing, (), {})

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
        _end(self._results, self._executor, self._own)
        self._logs.close()

    def terminate(self) -> None:
        """Cancel the outstanding calls and end the workers."""
        self._running = False
        for result in list(self._results):
            if isinstance(result, ResultIterator):
                result.stop()
        self._executor._abandon()
        self._executor.shutdown(wait=False)
        if self._own is not None:
            self._own.close()
        self._logs.close()

    def __enter__(self) -> Pool:
        self._check()
        return self

    def __exit__(self, *exception: object) -> None:
        self.terminate()

    def __reduce__(self) -> tuple[Any, ...]:
        return _same_pool, (self._executor, self._processes)


def _run_top_level(cluster: Cluster) -> GuardedScript | None:
    """Run a guarded script's top level in all workers, and choose how tasks are pickled.

    Returns:
        The script, or None if there is none or its top level failed.
    """
    scheduler, guarded = cluster._get_scheduler(), find_guarded_script()
    scheduler.payloads.extension = lambda: reduce_for_pool
    if guarded is None:
        return None
    executor = ClusterExecutor(scheduler, 0, at_exit=False)
    arguments = guarded, is_measuring_coverage()
    nodes = range(cluster.node_count)
    starts = [executor._submit_to(node, start_worker, arguments, {}) for node in nodes]
    errors = [error for start in starts if (error := start.exception()) is not None]
    if not errors:
        scheduler.payloads.extension = partial(WithGlobals, guarded.names)
        return guarded
    if len(errors) < len(starts):
        cluster.restart_nodes()  # all workers must treat the script's definitions alike
    warnings.warn(
        f"the top level of {guarded.file} raised {errors[0]!r} in a pool worker, so workers get "
        f"only the globals that their functions use; move that statement under the main guard",
        RuntimeWarning,
        stacklevel=3,
    )
    return None


def _end(results: weakref.WeakSet[Any], executor: ClusterExecutor, cluster: Cluster | None) -> None:
    """Wait for all calls, then end the workers."""
    for result in list(results):
        result.read_done()
    executor.shutdown()
    if cluster is not None:
        cluster.close()


def _finalize_unreferenced(
    pid: int, results: weakref.WeakSet[Any], executor: ClusterExecutor, cluster: Cluster
) -> None:
    """Finalize an unreferenced pool. Its calls continue, as in `multiprocessing`."""
    if pid != os.getpid() or cluster.closed or (executor._is_idle() and not results):
        cluster.close()
    else:
        threading.Thread(target=_end, args=(results, executor, cluster), daemon=True).start()


def _same_pool(executor: Any, processes: int, _limit: int | None = None) -> Pool:
    """Unpickle a pool. It submits to the same workers but does not own them."""
    pool = Pool.__new__(Pool)
    pool._own, pool._executor, pool._processes, pool._logs = None, executor, processes, LogServer()
    pool._running, pool._results = True, weakref.WeakSet()
    return pool
