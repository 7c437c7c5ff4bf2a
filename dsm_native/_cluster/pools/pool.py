"""The methods of `multiprocessing.Pool` on the nodes of a cluster."""

from __future__ import annotations

import multiprocessing  # noqa: F401 - first, or its submodule can deadlock with another thread
from collections.abc import Callable, Iterable
from typing import Any, cast

from dsm_native._base.task_settings import check_settings
from dsm_native._base.validation import check_name
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.pools.mapping import PoolCalls
from dsm_native._cluster.pools.results import ResultIterator
from dsm_native._native.parsing import Count, Duration, parse_count
from dsm_native._native.weak_set import WeakSet
from dsm_native._store.attached import reattach
from dsm_native._stored import stably_named
from dsm_native._tasks.scheduling.executor import ClusterExecutor, submitter_of
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native.exceptions import UsageError


class Pool(PoolCalls):
    """Runs calls on the nodes of a cluster. It has the methods of `multiprocessing.Pool`.

    A call gets its function with the globals that it uses, as they were at submission, as with
    `Cluster.executor`. A script usually needs `dsm_native.mp.Pool` instead. The program's exit does
    not wait for outstanding calls.

    Args:
        processes: The most calls that run at once. Defaults to the number of nodes.
        initializer: Runs once in each node, before its first call.
        initargs: The arguments of `initializer`.
        maxtasksperchild: The number of tasks after which a node's process is replaced.
        cluster: A cluster, or its name, whose nodes are the workers. It is required.
        retries: How often a call runs again after its worker was killed.
        task_timeout: Seconds after which the worker of one call or item is killed and replaced.
            After its last attempt, the call raises `TaskTimeoutError`.
        memory_limit: The private memory that the calls may allocate in one worker, in bytes or as a
            string such as "2G". A call that exceeds the limit gets `MemoryError`.

    Raises:
        UsageError: If `cluster` is missing.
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
        retries: Count = 0,
        task_timeout: Duration | None = None,
        memory_limit: Count | str | None = None,
    ) -> None:
        processes = None if processes is None else parse_count("processes", processes)
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        settings = check_settings(
            retries=retries,
            task_timeout=task_timeout,
            initializer=initializer,
            initargs=() if initializer is None else initargs,
            max_tasks_per_child=maxtasksperchild,
            memory_limit=memory_limit,
            task_limit_name="maxtasksperchild",
        )
        if isinstance(cluster, str):
            cluster = cast(Cluster, reattach(check_name(cluster)))
        if not isinstance(cluster, Cluster):
            raise UsageError(
                "cannot create a dsm.Pool without a cluster: in a script, use dsm_native.mp.Pool; "
                "in a notebook, pass cluster=dsm.Cluster()"
            )
        if processes is not None and processes < cluster.node_count:
            settings = settings._replace(max_workers=processes)
        self._open(Submitter(cluster._get_scheduler(), settings), processes or cluster.node_count)
        self._cluster = cluster  # an unreferenced one would stop

    def _open(self, submitter: Submitter, processes: int) -> None:
        self._submitter, self._processes = submitter, processes
        self._running, self._results = True, WeakSet()

    def close(self) -> None:
        """Accept no more calls. Outstanding calls continue."""
        self._running = False

    def join(self) -> None:
        """Wait for all calls. The nodes keep running.

        Raises:
            ValueError: If neither `close` nor `terminate` was called.
        """
        if self._running:
            raise ValueError("Pool is still running")
        for result in list(self._results):
            result.read_done()
        self._submitter.shutdown()

    def terminate(self) -> None:
        """Cancel the outstanding calls, and interrupt those that have started."""
        self._running = False
        for result in list(self._results):
            if isinstance(result, ResultIterator):
                result.stop()
        self._submitter.abandon()
        self._submitter.shutdown(wait=False)

    def __enter__(self) -> Pool:
        self._check()
        return self

    def __exit__(self, *exception: object) -> None:
        self.terminate()

    def __reduce__(self) -> tuple[Any, ...]:
        return _same_pool, (ClusterExecutor(self._submitter), self._processes)


@stably_named
def _same_pool(executor: ClusterExecutor, processes: int, _limit: int | None = None) -> Pool:
    """Unpickle a pool. It submits to the same nodes."""
    pool = Pool.__new__(Pool)
    pool._open(submitter_of(executor), processes)
    return pool
