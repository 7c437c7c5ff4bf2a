"""joblib on the nodes of a cluster: importing this module registers the backend "dsm_native".

    with dsm.Cluster(nodes=4) as cluster, joblib.parallel_config("dsm_native", cluster=cluster):
        joblib.Parallel()(joblib.delayed(work)(n) for n in range(1000))

Without `cluster=`, it is the only one that this process has started, or the one whose node this is.
`initializer`, `initargs`, `retries` and `task_timeout` are those of `Cluster.executor`, given to
`parallel_config` or to `Parallel`. joblib is an optional dependency.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from importlib.util import find_spec
from typing import Any, cast

from joblib._memmapping_reducer import (
    ArrayMemmapForwardReducer,
    TemporaryResourcesManager,
    has_shareable_memory,
)
from joblib.parallel import (
    AutoBatchingMixin,
    FallbackToBackend,
    ParallelBackendBase,
    SequentialBackend,
    register_parallel_backend,
)

from dsm_native._base.validation import NODES_MAX, check_name
from dsm_native.attached import only, reattach
from dsm_native.cluster.cluster import Cluster
from dsm_native.exceptions import UsageError
from dsm_native.nodes.preparation import THREADS
from dsm_native.tasks.executor import ClusterExecutor
from dsm_native.tasks.pickling import Pickled, pickled

BLAS = "OPENBLAS_NUM_THREADS"
USUAL = (1 << 20, "r")  # joblib's max_nbytes and mmap_mode
SETTINGS = ("initializer", "initargs", "retries", "task_timeout")


def _call(threads: dict[str, str], function: Callable[[], Any]) -> Any:
    """On a node: calls the function while numeric libraries use so many threads."""
    if all(os.environ.get(name) == count for name, count in threads.items()):
        return function()  # as a rule: it is the node's share
    with _threads(threads):
        return function()


@contextlib.contextmanager
def _threads(threads: dict[str, str]) -> Iterator[None]:
    former = {name: os.environ.get(name) for name in threads}
    os.environ.update(threads)  # for libraries that the function imports
    try:
        with contextlib.ExitStack() as limited:
            with contextlib.suppress(ImportError):
                from threadpoolctl import threadpool_limits

                limits = {"openmp": threads["OMP_NUM_THREADS"], "blas": threads[BLAS]}
                counts = {api: int(count) for api, count in limits.items() if count.isdigit()}
                limited.enter_context(threadpool_limits(counts))
            yield
    finally:
        for name, count in former.items():
            if count is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = count


class Memmaps:
    """Arrays that lie in files go by reference, as with joblib's own processes. With other settings
    than its default, so do those over `max_nbytes`: in files that joblib's code writes."""

    def __init__(self, settings: dict[str, Any]) -> None:
        limit, mode = settings.get("max_nbytes"), settings.get("mmap_mode")
        self._limit = None if (limit, mode) == USUAL or mode is None else limit
        self._files: Any = None
        if self._limit is not None:
            self._files = TemporaryResourcesManager(settings.get("temp_folder"))
        folder = self._files and self._files.resolve_temp_folder_name
        self._reducer = ArrayMemmapForwardReducer(self._limit, folder, mode, False, prewarm=False)
        self._lock = threading.Lock()  # nobody is to be told of a file that is half written

    def sent(self, function: Callable[[], Any]) -> Pickled:
        """What arrives as the batch of calls."""
        buffers: list[Any] = []
        return Pickled(pickled(function, buffers.append, buffers.clear, self._reduce), *buffers)

    def _reduce(self, array: Any) -> Any:
        large = self._limit is not None and array.nbytes > self._limit and not array.dtype.hasobject
        if type(array).__name__ in ("ndarray", "memmap") and (large or has_shareable_memory(array)):
            with self._lock:
                return self._reducer(array)
        return None

    def close(self) -> None:
        """Removes the files."""
        if self._files is not None:
            self._files._clean_temporary_resources(force=True)


class Turns:
    """An executor of which at most `limit` tasks run at once; the others wait here."""

    def __init__(self, submit: Callable[[Any], Future[Any]], limit: int) -> None:
        self._submit = submit
        self._free = limit
        self._waiting: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._lock = threading.Lock()

    def submit(self, function: Callable[[], Any], callback: Any) -> Future[Any]:
        """Calls the function on a node when it is its turn; then callback(future) is called."""
        future: Future[Any] = Future()
        if callback is not None:
            future.add_done_callback(callback)
        self._waiting.append((future, function))
        self._begin(0)
        return future

    def clear(self) -> None:
        """Forgets what waits."""
        self._waiting.clear()

    def _begin(self, ended: int) -> None:
        with self._lock:
            self._free += ended
            if not self._free or not self._waiting:
                return
            self._free -= 1
            future, function = self._waiting.popleft()
        try:
            task = self._submit(function)
        except BaseException as error:
            future.set_exception(error)
            self._begin(1)
        else:
            task.add_done_callback(partial(self._end, future))

    def _end(self, future: Future[Any], task: Future[Any]) -> None:
        self._begin(1)
        try:
            future.set_result(task.result())
        except BaseException as error:
            future.set_exception(error)


class ClusterBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """Tasks of `joblib.Parallel` as tasks of the cluster's nodes."""

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True
    default_n_jobs = -1

    def __init__(self, cluster: Cluster | str | None = None, **settings: Any) -> None:
        self._settings = {name: settings.pop(name) for name in SETTINGS if name in settings}
        super().__init__(**settings)
        self._named = reattach(check_name(cluster)) if isinstance(cluster, str) else cluster
        self._executor: ClusterExecutor | None = None
        self._turns: Turns | None = None
        self._taken = contextlib.ExitStack()  # nodes and files, for one call or block

    @property
    def cluster(self) -> Cluster:
        """Where the tasks run. UsageError if that is not clear."""
        if self._named is None:
            self._named = only(None, 'parallel_config("dsm_native")')
        return cast(Cluster, self._named)

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """How many tasks run at once: what was asked for, if there can be so many nodes.

        Below zero, so many less than all nodes: -1 is all, -2 all but one.
        """
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        nodes = self.cluster.node_count
        if n_jobs is None:
            return 1
        most = NODES_MAX if isinstance(self.cluster, Cluster) else nodes  # hosts are not added
        return min(n_jobs, most) if n_jobs > 0 else max(nodes + 1 + n_jobs, 1)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **settings: Any) -> int:
        """Begins a call of Parallel, or a block of them. One job at a time runs in this process."""
        self.parallel, self._given = parallel, settings
        jobs = self.effective_n_jobs(n_jobs)
        if jobs == 1:
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        if self.inner_max_num_threads is not None and not find_spec("threadpoolctl"):
            raise UsageError("inner_max_num_threads needs threadpoolctl: pip install threadpoolctl")
        given = {name: settings[name] for name in SETTINGS if name in settings}
        executor = self._executor = self.cluster.executor(**self._settings | given)
        variables = self._prepare_worker_env(jobs)
        threads = {name: variables[name] for name in THREADS if name in variables}
        submit: Callable[..., Any] = partial(cast(Any, executor.submit), _call, threads)
        if isinstance(self.cluster, Cluster):
            self._taken.enter_context(self.cluster._at_least(jobs))
            memmaps = self._taken.enter_context(contextlib.closing(Memmaps(settings)))
            self._turns = Turns(lambda function: submit(memmaps.sent(function)), jobs)
        else:  # other hosts do not have our files
            self._turns = Turns(submit, jobs)
        return jobs

    def submit(self, func: Callable[[], Any], callback: Any = None) -> Future[Any]:
        """Schedules a batch of calls."""
        assert self._turns is not None
        return self._turns.submit(func, callback)

    apply_async = submit  # its name before joblib 1.5

    def retrieve_result_callback(self, future: Future[Any]) -> Any:
        """The results of a batch."""
        return future.result()

    def terminate(self) -> None:
        """Ends a call of Parallel; the nodes that were there stay."""
        if self._executor is not None:
            self._executor.shutdown(wait=False)
            self._executor = self._turns = None
        self._taken.close()
        self.reset_batch_stats()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Ends what was submitted, begun or not."""
        if self._executor is not None and self._turns is not None:
            self._turns.clear()
            self._executor.abandon()
            self._executor.shutdown(wait=False)
            self._executor = self._turns = None
            if ensure_ready:
                self.configure(self.parallel.n_jobs, self.parallel, **self._given)


register_parallel_backend("dsm_native", ClusterBackend)
