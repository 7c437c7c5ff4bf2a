"""A joblib backend that runs on a cluster's nodes. Importing it registers "dsm_native".

    with joblib.parallel_config("dsm_native"):
        joblib.Parallel(n_jobs=-1)(joblib.delayed(work)(n) for n in range(1000))

Without `cluster=`, the backend uses the only cluster that this process has open, or the node's own
cluster inside a task. If there is none, it starts a private one, which lasts until the process
exits. `parallel_config` and `Parallel` accept the `initializer`, `initargs`,
`retries` and `task_timeout` of `Cluster.executor`. joblib is an optional dependency.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from operator import length_hint
from typing import Any, cast

from joblib.parallel import (
    AutoBatchingMixin,
    BatchedCalls,
    FallbackToBackend,
    ParallelBackendBase,
    SequentialBackend,
    register_parallel_backend,
)

from dsm_native._base.cgroups import processors
from dsm_native._base.lifetime.spare_nodes import spare_nodes
from dsm_native._base.per_process import PerProcess, declare_lock
from dsm_native._base.validation import NODES_MAX, check_name
from dsm_native._base.workers.thread_limits import (
    NUMBA,
    build_variables,
    choose_default,
    read_user_variables,
)
from dsm_native._cluster.cluster import Cluster
from dsm_native._native import upstream
from dsm_native._native.tasks.payload import address
from dsm_native._native.tasks.worker_channel import AHEAD_BYTES, ALL, CHUNK_ITEMS_MAX, MapResults
from dsm_native._native.tasks.worker_endpoint import BundleRun
from dsm_native._store.attached import default_candidates, only, own, reattach
from dsm_native._tasks.scheduling.executor import ClusterExecutor, submitter_of
from dsm_native._tasks.scheduling.maps import MapFuture, submit_chunk
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native._tasks.shipping.mapped import reduce_array
from dsm_native._tasks.shipping.namespaces import name_of
from dsm_native._tasks.shipping.pickling import Pickled, pickled
from dsm_native._tasks.shipping.sharing import share_mutable_object
from dsm_native._values.arrays.shared_views import refer

OPENMP, BLAS = "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"
DEFAULT_MEMMAPPING = (1 << 20, "r")  # joblib's default max_nbytes and mmap_mode
STRIPES = 64  # of the private cluster, which stores only arguments and results
SETTINGS = ("initializer", "initargs", "retries", "task_timeout")

_private_clusters: PerProcess[list[Cluster]] = PerProcess(list)  # at most one
_starting = declare_lock()


def _provide_private_cluster(nodes: int) -> Cluster:
    """Return the cluster for a process that has none. The first call decides its node count."""
    with _starting.get():
        clusters = _private_clusters.get()
        if not clusters or clusters[-1].closed:
            clusters[:] = [Cluster(nodes, 1, stripes=STRIPES, _private=True)]
        return clusters[-1]


def _call(threads: dict[str, str], function: Callable[[], Any]) -> Any:
    """Call the function on a node, with these thread limits for numeric libraries."""
    if all(os.environ.get(name) == count for name, count in threads.items()):
        return function()  # the usual case: the limits equal the node's share of the CPUs
    with _threads(threads):
        return function()


def _call_each(run: BundleRun) -> None:
    """Run a range of the calls of one of joblib's batches, each with its own outcome."""
    threads, batch = run.items
    # joblib's own method sets the backend for nested calls.
    batch.items = [(run.call_each, (_apply, batch.items), {})]
    _call(threads, batch)


def _apply(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    return function(*args, **kwargs)


@contextlib.contextmanager
def _threads(threads: dict[str, str]) -> Iterator[None]:
    previous = {name: os.environ.get(name) for name in threads}
    os.environ.update(threads)  # for libraries that the function imports
    try:
        from threadpoolctl import threadpool_limits

        openmp = threads.get(OPENMP, "")
        counts = {"openmp": openmp, "blas": threads.get(BLAS, openmp)}
        with threadpool_limits({api: int(one) for api, one in counts.items() if one.isdecimal()}):
            yield
    finally:
        for name, count in previous.items():
            if count is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = count


class Memmaps:
    """Passes file-backed arrays by reference, as joblib's own process backends do.

    If `max_nbytes` or `mmap_mode` is not the default, joblib also writes larger arrays to files.
    """

    def __init__(self, settings: dict[str, Any]) -> None:
        limit, mode = settings.get("max_nbytes"), settings.get("mmap_mode")
        self._limit = None if (limit, mode) == DEFAULT_MEMMAPPING or mode is None else limit
        self._files: Any = None
        self._joblib = None if self._limit is None else upstream.find_joblib_memmapping()
        if self._joblib is None:
            return
        self._files = self._joblib.TemporaryResourcesManager(settings.get("temp_folder"))
        folder = self._files.resolve_temp_folder_name
        self._reducer = self._joblib.ArrayMemmapForwardReducer(
            self._limit, folder, mode, False, prewarm=False
        )
        self._lock = threading.Lock()  # no task may get a partly written file

    def pickle_batch(self, batch: Callable[[], Any]) -> tuple[bytes, list[Any], list[Any]]:
        """Return a batch's pickle, its buffers, and the shared memory to which it refers."""
        buffers: list[Any] = []
        held: list[Any] = []
        views = partial(refer, held)
        data = pickled(batch, buffers.append, buffers.clear, self._reduce, views=views)
        return data, buffers, held

    def _reduce(self, array: Any) -> Any:
        if type(array).__name__ not in ("ndarray", "memmap"):
            return None
        if (reduction := reduce_array(array)) is not None or self._joblib is None:
            return reduction
        # joblib's reducer would scramble a transposed or reversed view of a mapped file.
        is_mapped = self._joblib.has_shareable_memory(array)
        if is_mapped or array.nbytes <= self._limit or array.dtype.hasobject:
            return None
        with self._lock:
            return self._reducer(array)

    def close(self) -> None:
        """Remove the temporary files."""
        if self._files is not None:
            upstream.remove_joblib_files(self._files)


class CallSizes:
    """Estimates the bytes of one call from the latest batch, to limit the size of batches."""

    def __init__(self) -> None:
        self._arguments = self._results = 0
        self._latest: dict[tuple[int, int], Any] = {}  # alive, so that no address is reused
        self._extents: set[tuple[str, int, int]] = set()  # of the arrays of `share` and `zeros`

    def add_arguments(self, calls: int, data: bytes, buffers: list[Any], held: list[Any]) -> None:
        """Record a batch. A buffer that the previous one also had is shared, and does not count."""
        known = {(address(raw), raw.nbytes): raw for raw in (one.raw() for one in buffers)}
        new_bytes = sum(size for _, size in known.keys() - self._latest.keys())
        extents = {(one.file.path, one.index, one.count_bytes()) for one in held}
        new_bytes += sum(length for *_, length in extents - self._extents)
        self._extents = extents
        self._arguments, self._latest = (len(data) + new_bytes) // calls, known

    def add_results(self, calls: int, task: Any) -> None:
        """Record the results of a finished batch."""
        self._results = task._result_bytes() // calls

    def calls_within(self, limit: int) -> int:
        """Return the number of calls that fit into so many bytes, but at least one."""
        return max(1, limit // max(1, self._arguments + self._results))


class Throttle:
    """Submits at most `limit` tasks at a time, and queues the others. `sizes` sees the results."""

    def __init__(
        self, submit: Callable[[Any], Any], limit: int, sizes: CallSizes | None = None
    ) -> None:
        self._submit, self._sizes = submit, sizes
        self._free = limit
        self._waiting: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._lock = threading.Lock()

    def submit(self, function: Callable[[], Any], callback: Any) -> Future[Any]:
        """Submit the function when a slot is free. Call `callback(future)` when it finishes."""
        future: Future[Any] = Future()
        if callback is not None:
            future.add_done_callback(callback)
        self._waiting.append((future, function))
        self._submit_next(0)
        return future

    def clear(self) -> None:
        """Drop the tasks that have not been submitted."""
        self._waiting.clear()

    def _submit_next(self, finished_count: int) -> None:
        with self._lock:
            self._free += finished_count
            if not self._free or not self._waiting:
                return
            self._free -= 1
            future, function = self._waiting.popleft()
        try:
            task = self._submit(function)
        except BaseException as error:
            future.set_exception(error)
            self._submit_next(1)
        else:
            task.add_done_callback(partial(self._finish, future, max(1, length_hint(function))))

    def _finish(self, future: Future[Any], calls: int, task: Any) -> None:
        if self._sizes is not None:
            self._sizes.add_results(calls, task)
        self._submit_next(1)
        try:
            future.set_result(task.result())
        except BaseException as error:
            future.set_exception(error)


class BatchSender:
    """Submits each of joblib's batches as a map, so that retries and timeouts apply to one call.

    A batch stays on one node if its calls share a mutable object. With `is_limited` it always does,
    because the number of batches limits the jobs.
    """

    def __init__(
        self,
        submitter: Submitter,
        threads: dict[str, str],
        memmaps: Memmaps,
        sizes: CallSizes,
        is_limited: bool,
    ) -> None:
        self._submitter, self._threads, self._memmaps = submitter, threads, memmaps
        self._sizes, self._is_limited = sizes, is_limited
        self._sent = 0  # calls, which error messages count

    def send(self, batch: Any) -> Future[Any]:
        """Submit a batch, and return the future of its list of results."""
        data, buffers, held = self._memmaps.pickle_batch(batch)
        arguments = self._threads, Pickled(data, *buffers, held=held)
        calls, submitter = max(1, length_hint(batch)), self._submitter
        self._sizes.add_arguments(calls, data, buffers, held)
        if type(batch) is not BatchedCalls or not 0 < len(batch) <= CHUNK_ITEMS_MAX:
            return submitter.submit(_call, arguments, {})
        results = MapResults(
            submitter,
            submitter.width,
            star=True,
            wrapped=True,
            stop_within=ALL,
            sliced=False,
            whole=self._is_limited or (calls > 1 and share_mutable_object(batch.items)),
            first=self._sent,
        )
        results.name, self._sent = name_of(batch.items[0][0]), self._sent + calls
        submit_chunk(submitter, _call_each, results, arguments, calls)
        return MapFuture(submitter, results, fails_fast=True)


class ClusterBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """Runs the batches of `joblib.Parallel` as tasks on a cluster's nodes.

    Args:
        cluster: The cluster or its name. Defaults to this process's only cluster, or to a private
            one if it has none.
        **settings: The `initializer`, `initargs`, `retries` and `task_timeout` of
            `Cluster.executor`, and the options of joblib's `ParallelBackendBase`.
    """

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True

    def __init__(self, cluster: Cluster | str | None = None, **settings: Any) -> None:
        self._settings = {name: settings.pop(name) for name in SETTINGS if name in settings}
        super().__init__(**settings)
        self._cluster = reattach(check_name(cluster)) if isinstance(cluster, str) else cluster
        self._executor: Any = None  # of a cluster or of hosts
        self._throttle: Throttle | None = None
        self._resources = contextlib.ExitStack()  # added nodes and temporary files
        self._sizes, self._jobs = CallSizes(), 1

    @property
    def cluster(self) -> Cluster | None:
        """The program's cluster, if it has one. Raises UsageError if it has several."""
        if self._cluster is None and default_candidates():
            self._cluster = only(None, 'parallel_config("dsm_native")')
        return cast("Cluster | None", self._cluster)

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of tasks that run at once.

        Args:
            n_jobs: The requested number. -1 means all nodes, -2 all but one, and None one.
                Without a cluster, the CPUs count as nodes.

        Returns:
            The number, limited to the most nodes that the cluster can have.

        Raises:
            ValueError: If `n_jobs` is 0.
        """
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is None or n_jobs == 1:
            return 1
        if (cluster := self.cluster) is None:
            limit, nodes = NODES_MAX, min(processors(), NODES_MAX)
        elif isinstance(cluster, Cluster):
            limit, nodes = NODES_MAX, spare_nodes.get(cluster._handle).count_others()
        else:
            limit = nodes = cluster.node_count  # hosts are not added
        return min(n_jobs, limit) if n_jobs > 0 else max(nodes + 1 + n_jobs, 1)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **settings: Any) -> int:
        """Prepare for a `Parallel` call or block. With one job, joblib runs in this process."""
        self.parallel, self._parallel_settings = parallel, settings
        jobs = self.effective_n_jobs(n_jobs)
        if jobs == 1:
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        if (cluster := self.cluster) is None:
            cluster = _provide_private_cluster(jobs)
        self._sizes, self._jobs = CallSizes(), jobs
        overrides = {name: settings[name] for name in SETTINGS if name in settings}
        executor = self._executor = cluster.executor(**self._settings | overrides)
        explicit = self.inner_max_num_threads
        threads = build_variables(explicit or choose_default(jobs), explicit is not None)
        if explicit is None:  # the nodes may have started before the user has set these
            threads |= read_user_variables()
        threads.pop(NUMBA, None)  # Numba raises if it changes after its import
        if isinstance(cluster, Cluster):
            self._resources.enter_context(cluster._at_least(jobs))
            memmaps = self._resources.enter_context(contextlib.closing(Memmaps(settings)))
            # If every node is used, the nodes enforce the limit, and each can have a batch in
            # reserve. That does not hold for subtasks, which run in threads.
            is_limited = jobs < cluster.node_count or own() is not None
            send = BatchSender(
                submitter_of(executor), threads, memmaps, self._sizes, is_limited
            ).send
            self._throttle = Throttle(send, jobs if is_limited else 2 * jobs, self._sizes)
        else:  # other hosts cannot read this host's files
            self._throttle = Throttle(partial(cast(Any, executor.submit), _call, threads), jobs)
        return jobs

    def start_call(self) -> None:
        """Start a `Parallel` call. As with loky, large arrays must not change during it."""
        if isinstance(self._executor, ClusterExecutor):
            submitter = submitter_of(self._executor)
            submitter.payloads = submitter.payloads.trusting(DEFAULT_MEMMAPPING[0])

    def compute_batch_size(self) -> int:
        """Return joblib's batch size, reduced so that the dispatched batches fit the byte limit."""
        most = self._sizes.calls_within(AHEAD_BYTES // (2 * self._jobs))
        size: int = min(super().compute_batch_size(), most)
        self._effective_batch_size = size
        return size

    def submit(self, func: Callable[[], Any], callback: Any = None) -> Future[Any]:
        """Schedule a batch of calls and return its future."""
        assert self._throttle is not None
        return self._throttle.submit(func, callback)

    apply_async = submit  # its name before joblib 1.5

    def retrieve_result_callback(self, future: Future[Any]) -> Any:
        """Return the results of a finished batch."""
        return future.result()

    def terminate(self) -> None:
        """Finish a `Parallel` call. Added nodes stay for a while, for the next call."""
        if self._executor is not None:
            self._executor.shutdown(wait=False)
            self._executor = self._throttle = None
        self._resources.close()
        self._sizes = CallSizes()
        self.reset_batch_stats()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel all submitted batches, including running ones."""
        if self._executor is not None and self._throttle is not None:
            self._throttle.clear()
            if isinstance(self._executor, ClusterExecutor):
                submitter_of(self._executor).abandon()
            else:
                self._executor.abandon()
            self._executor.shutdown(wait=False, cancel_futures=True)
            self._executor = self._throttle = None
            if ensure_ready:
                self.configure(self.parallel.n_jobs, self.parallel, **self._parallel_settings)


register_parallel_backend("dsm_native", ClusterBackend)
