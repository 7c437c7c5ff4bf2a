"""Adapters for Dask and Ray, which run a function with serialized arguments on one of the hosts.

The engine chooses the host and manages its workers. The adapter limits how often a call restarts
after its worker is lost, because work submitted with `retries=0` must not run twice.
"""

from __future__ import annotations

import uuid
import weakref
from collections.abc import Callable
from concurrent import futures
from functools import cached_property
from typing import Any, Protocol

from dsm_native.exceptions import UsageError, WorkerLostError

SHARED_BYTES = 65536  # from here on, what several chunks need is sent to each host once
RUNS_KEPT = 100_000  # beyond so many, Dask's scheduler forgets counts of runs that are over
WITHDRAWN = 1 << 40  # in the place of how often a call has begun
Run = Callable[..., bytes]


class Engine(Protocol):
    """What an executor needs of it."""

    def submit(self, host: Any, retries: int, run: Run, *arguments: Any) -> futures.Future[bytes]:
        """Has a worker call it; host: one of `hosts()`, if it can be had, or None."""

    def withdraw(self, call: futures.Future[bytes]) -> bool:
        """Has it never begin, if that is sure. `cancel` says yes of one that runs, too."""

    def share(self, data: bytes) -> Any:
        """What stands for the data among the arguments."""

    def hosts(self) -> dict[str, Any]:
        """The hosts by name."""

    def slots(self) -> int:
        """How many calls of `submit` run at once."""

    def is_loss(self, error: BaseException) -> bool:
        """Whether the error says that the worker was lost."""


def _begin_counting(dask_scheduler: Any = None) -> None:
    """On Dask's scheduler: notes how often a run has begun."""
    begun: dict[str, int] = {}

    async def begin(run: str, withdraw: bool = False) -> int:
        count = begun[run] = begun.get(run, WITHDRAWN) if withdraw else begun.get(run, 0) + 1
        if len(begun) > RUNS_KEPT:
            oldest = next(iter(begun))
            its = begun.pop(oldest)
            if oldest in dask_scheduler.tasks:  # it is not over
                begun[oldest] = its
        return count

    dask_scheduler.handlers.setdefault("dsm_begin", begin)


def _run_counted(name: str, retries: int, run: Run, *arguments: Any) -> bytes:
    """Dask begins a call again whose worker was lost, as often as its scheduler is set to."""
    from distributed import get_worker
    from distributed.utils import sync

    worker = get_worker()
    begun = sync(worker.loop, worker.scheduler.dsm_begin, run=name)
    if begun > WITHDRAWN:
        raise futures.CancelledError
    if begun > 1 + retries:
        raise WorkerLostError(f"the host was lost that ran this; it had begun {begun - 1} times")
    return run(*arguments)


class DaskEngine:
    """Over a `distributed.Client`."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._names = weakref.WeakKeyDictionary[futures.Future[bytes], str]()

    @cached_property
    def _executor(self) -> Any:
        self._client.run_on_scheduler(_begin_counting)
        return self._client.get_executor(pure=False)

    def submit(self, host: Any, retries: int, run: Run, *arguments: Any) -> futures.Future[bytes]:
        where = {} if host is None else {"workers": [host], "allow_other_workers": True}
        name = f"dsm-{uuid.uuid4().hex}"
        future: futures.Future[bytes] = self._executor.submit(
            _run_counted, name, retries, run, *arguments, key=name, **where
        )
        self._names[future] = name
        return future

    def withdraw(self, call: futures.Future[bytes]) -> bool:
        if call.done() or call not in self._names:
            return False
        client = self._client
        begun: int = client.sync(client.scheduler.dsm_begin, run=self._names[call], withdraw=True)
        return begun >= WITHDRAWN

    def share(self, data: bytes) -> Any:
        # What is scattered is lost with its host; the result of a call is made again.
        return data if len(data) < SHARED_BYTES else self._client.submit(bytes, data, pure=False)

    def hosts(self) -> dict[str, Any]:
        workers = self._client.scheduler_info(n_workers=-1)["workers"]
        return {str(about["name"]): address for address, about in workers.items()}

    def slots(self) -> int:
        return sum(self._client.nthreads().values())

    def is_loss(self, error: BaseException) -> bool:
        return type(error).__name__ == "KilledWorker"


class RayEngine:
    """Over Ray, as it was initialised in this process."""

    def __init__(self, ray: Any) -> None:
        self._ray = ray
        self._exported: dict[Run, Any] = {}  # Ray exports each remote function to all workers

    def submit(self, host: Any, retries: int, run: Run, *arguments: Any) -> futures.Future[bytes]:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        where = "SPREAD" if host is None else NodeAffinitySchedulingStrategy(host, soft=True)
        if run not in self._exported:
            self._exported[run] = self._ray.remote(num_cpus=1)(run)
        remote = self._exported[run].options(max_retries=retries, scheduling_strategy=where)
        call = remote.remote(*arguments)
        future: futures.Future[bytes] = call.future()
        future.add_done_callback(lambda done: done.cancelled() and self._ray.cancel(call))
        return future

    def withdraw(self, call: futures.Future[bytes]) -> bool:
        return False  # Ray does not tell whether it has begun

    def share(self, data: bytes) -> Any:
        return data if len(data) < SHARED_BYTES else self._ray.put(data)

    def hosts(self) -> dict[str, Any]:
        nodes = [node for node in self._ray.nodes() if node["Alive"] and "CPU" in node["Resources"]]
        return {node["NodeName"]: node["NodeID"] for node in nodes}

    def slots(self) -> int:
        return int(self._ray.cluster_resources().get("CPU", 1))

    def is_loss(self, error: BaseException) -> bool:
        errors = self._ray.exceptions
        return isinstance(
            error, errors.WorkerCrashedError | errors.NodeDiedError | errors.OutOfMemoryError
        )


def engine_of(client: Any) -> Engine:
    """The engine of a Dask client, or of the module `ray`. UsageError."""
    if getattr(client, "__name__", None) == "ray":
        if not client.is_initialized():
            raise UsageError("call ray.init() first, with the address of your Ray")
        return RayEngine(client)
    if hasattr(client, "scheduler_info"):
        return DaskEngine(client)
    raise UsageError(
        f"HostsExecutor takes a dask.distributed.Client, or the module ray, not {client!r}"
    )
