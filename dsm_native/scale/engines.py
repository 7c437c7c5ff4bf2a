"""Adapters for Dask and Ray, which run a function with serialized arguments on one of the hosts.

The engine chooses the host and manages its workers. The adapter limits how often a call restarts
after its worker is lost, because work submitted with `retries=0` must not run twice.
"""

from __future__ import annotations

import contextlib
import threading
import uuid
import weakref
from collections.abc import Callable
from concurrent import futures
from functools import cache, cached_property, partial
from typing import Any, Protocol

from dsm_native.exceptions import UsageError, WorkerLostError

SHARED_BYTES = 65536  # data of this size that several chunks need is sent to each host once
COUNTS_MAX = 100_000  # above this, Dask's scheduler drops the counts of finished calls
WITHDRAWN = 1 << 40  # the start count of a call that must not start
Run = Callable[..., bytes]


class Engine(Protocol):
    """The operations that `HostsExecutor` needs from Dask or Ray."""

    def submit(self, host: Any, retries: int, run: Run, *arguments: Any) -> futures.Future[bytes]:
        """Call run(*arguments) on a worker. `host` is a preferred value of `hosts()`, or None."""

    def withdraw(self, call: futures.Future[bytes]) -> bool:
        """Return True if the call will never start. `cancel` also succeeds for a running call."""

    def share(self, data: bytes) -> Any:
        """Return an argument that represents the data, so that each host receives it once."""

    def hosts(self) -> dict[str, Any]:
        """Return the engine's identifier of each host, by name."""

    def slots(self) -> int:
        """Return the number of submitted calls that can run at once."""

    def is_loss(self, error: BaseException) -> bool:
        """Return whether the error means that the worker was lost."""


def _install_start_counter(dask_scheduler: Any = None) -> None:
    """Add a handler to Dask's scheduler that counts how often each call has started."""
    starts: dict[str, int] = {}

    async def count_start(run: str, withdraw: bool = False) -> int:
        count = starts[run] = starts.get(run, WITHDRAWN) if withdraw else starts.get(run, 0) + 1
        if len(starts) > COUNTS_MAX:
            oldest = next(iter(starts))
            oldest_count = starts.pop(oldest)
            if oldest in dask_scheduler.tasks:  # the call has not finished
                starts[oldest] = oldest_count
        return count

    dask_scheduler.handlers.setdefault("dsm_begin", count_start)


def _run_counted(name: str, retries: int, run: Run, *arguments: Any) -> bytes:
    """Enforce `retries`. Dask restarts the calls of a lost worker by its own setting."""
    from distributed import get_worker
    from distributed.utils import sync

    worker = get_worker()
    starts = sync(worker.loop, worker.scheduler.dsm_begin, run=name)
    if starts > WITHDRAWN:
        raise futures.CancelledError
    if starts > 1 + retries:
        raise WorkerLostError(
            f"cannot complete the call: its host was lost in each of {starts - 1} attempts; "
            f"check the hosts' logs, or raise retries"
        )
    return run(*arguments)


class DaskEngine:
    """Runs calls through a `distributed.Client`."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._names = weakref.WeakKeyDictionary[futures.Future[bytes], str]()

    @cached_property
    def _executor(self) -> Any:
        self._client.run_on_scheduler(_install_start_counter)
        return self._client.get_executor(pure=False)

    def submit(self, host: Any, retries: int, run: Run, *arguments: Any) -> futures.Future[bytes]:
        placement = {} if host is None else {"workers": [host], "allow_other_workers": True}
        name = f"dsm-{uuid.uuid4().hex}"
        future: futures.Future[bytes] = self._executor.submit(
            _run_counted, name, retries, run, *arguments, key=name, **placement
        )
        self._names[future] = name
        return future

    def withdraw(self, call: futures.Future[bytes]) -> bool:
        if call.done() or call not in self._names:
            return False
        client = self._client
        starts: int = client.sync(client.scheduler.dsm_begin, run=self._names[call], withdraw=True)
        return starts >= WITHDRAWN

    def share(self, data: bytes) -> Any:
        # Scattered data is lost with its host, whereas Dask recomputes the result of a call.
        return data if len(data) < SHARED_BYTES else self._client.submit(bytes, data, pure=False)

    def hosts(self) -> dict[str, Any]:
        workers = self._client.scheduler_info(n_workers=-1)["workers"]
        return {str(worker["name"]): address for address, worker in workers.items()}

    def slots(self) -> int:
        return sum(self._client.nthreads().values())

    def is_loss(self, error: BaseException) -> bool:
        return type(error).__name__ == "KilledWorker"


@cache
def _remote_function(ray: Any, run: Run) -> Any:
    """Wrap a function once per process, because Ray exports each wrapper to all workers."""
    return ray.remote(num_cpus=1, max_retries=0)(run)


class RayEngine:
    """Runs calls through the Ray cluster that this process has connected to.

    The engine resubmits lost calls itself. With any `max_retries` above 0, Ray would restart a call
    without limit when it kills the worker for lack of memory.
    """

    def __init__(self, ray: Any) -> None:
        self._ray = ray

    def submit(self, host: Any, retries: int, run: Run, *arguments: Any) -> futures.Future[bytes]:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        placement = "SPREAD" if host is None else NodeAffinitySchedulingStrategy(host, soft=True)
        remote = _remote_function(self._ray, run).options(scheduling_strategy=placement)
        future: futures.Future[bytes] = futures.Future()
        self._start(future, partial(remote.remote, *arguments), retries)
        return future

    def _start(
        self, future: futures.Future[bytes], submit: Callable[[], Any], retries: int
    ) -> None:
        def finish(attempt: futures.Future[bytes]) -> None:
            error = attempt.exception()
            if error is not None and retries and self.is_loss(error) and not future.cancelled():
                # This runs in Ray's I/O thread, which must not call Ray.
                threading.Thread(target=restart, name="dsm ray retry", daemon=True).start()
            else:
                _resolve(future, error or attempt.result())

        def restart() -> None:
            try:
                self._start(future, submit, retries - 1)
            except Exception as error:
                _resolve(future, error)

        call = submit()
        future.add_done_callback(lambda done: done.cancelled() and self._ray.cancel(call))
        call.future().add_done_callback(finish)

    def withdraw(self, call: futures.Future[bytes]) -> bool:
        return False  # Ray does not report whether a call has started

    def share(self, data: bytes) -> Any:
        return data if len(data) < SHARED_BYTES else self._ray.put(data)

    def hosts(self) -> dict[str, Any]:
        nodes = [node for node in self._ray.nodes() if node["Alive"] and "CPU" in node["Resources"]]
        return {node["NodeName"]: node["NodeID"] for node in nodes}

    def slots(self) -> int:
        return int(self._ray.cluster_resources().get("CPU", 1))

    def is_loss(self, error: BaseException) -> bool:
        errors = self._ray.exceptions
        killed = errors.WorkerCrashedError | errors.NodeDiedError | errors.OutOfMemoryError
        # A large result stays on its host until it is fetched, and is lost with that host.
        return isinstance(error, killed | errors.ObjectLostError)


def _resolve(future: futures.Future[bytes], outcome: bytes | BaseException) -> None:
    with contextlib.suppress(futures.InvalidStateError):  # it was cancelled
        if isinstance(outcome, BaseException):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)


def engine_of(client: Any) -> Engine:
    """Return the engine for a Dask client or the module `ray`, or raise UsageError."""
    if getattr(client, "__name__", None) == "ray":
        if not client.is_initialized():
            raise UsageError(
                "cannot create a HostsExecutor: Ray is not initialized; call ray.init() first"
            )
        return RayEngine(client)
    if hasattr(client, "scheduler_info"):
        return DaskEngine(client)
    raise UsageError(
        f"cannot create a HostsExecutor for {client!r}: pass a dask.distributed.Client or the "
        f"module ray"
    )
