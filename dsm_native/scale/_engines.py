"""Adapters for Dask and Ray, which run a function with serialized arguments on one of the hosts.

The engine chooses the host and manages its workers. The adapter limits how often a call restarts
after its worker is lost, because work submitted with `retries=0` must not run twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import uuid
import weakref
from collections.abc import Callable, Sequence
from concurrent import futures
from functools import cache, cached_property, lru_cache, partial
from typing import Any, Protocol

from dsm_native._base.log import warn
from dsm_native.exceptions import UsageError
from dsm_native.scale._boards import (
    Board,
    DaskBoard,
    OpenBoard,
    RayBoard,
    install_board,
)
from dsm_native.scale._dask_attempts import install_attempts, run_attempt, withdraw_run
from dsm_native.scale._dask_backlog import Backlog
from dsm_native.scale._sources import DaskSource, Pieces, RaySource

RAY_DIRECT_BYTES_MAX = 1 << 26  # a second copy of this size costs less than one more Ray worker
# Dask logs the last 1,000 messages of each connection with their tasks, but not those of a parcel.
DASK_INLINE_BYTES_MAX = 1 << 14
Run = Callable[..., Any]


class Engine(Protocol):
    """The operations that a session needs from Dask or Ray."""

    client: Any
    open_board: OpenBoard  # for a worker
    has_central_scheduler: bool  # which handles every call
    can_withdraw: bool  # whether `withdraw` ever succeeds

    @property
    def board(self) -> Board:
        """The submitter's access to the board."""

    def submit(
        self, workers: Sequence[str], retries: int, run: Run, /, *arguments: Any
    ) -> futures.Future[Any]:
        """Call run(*arguments), preferably on one of `workers`. Cancelling interrupts the call."""

    def count_slots(self) -> dict[str, int]:
        """Return the slots of each of Dask's workers or Ray's hosts."""

    def create_backlog(self) -> Backlog | None:
        """Return the means to report unsubmitted work to the engine, if it needs that to grow."""

    def withdraw(self, call: futures.Future[Any]) -> bool:
        """Return True if the call will never start. `cancel` also succeeds for a running call."""

    def publish(self, key: str, pieces: Pieces) -> Any:
        """Copy a parcel to a place that outlives the hosts, and return its source."""

    def hosts(self) -> dict[str, Any]:
        """Return the engine's identifier of each host, by name."""

    def ask_hosts(self, run: Run, argument: Any, seconds: float) -> dict[str, Any]:
        """Call run(argument) on each host, even a busy one. Return the results or exceptions."""

    def slots(self) -> int:
        """Return the number of submitted calls that can run at once."""

    def is_loss(self, error: BaseException) -> bool:
        """Return whether the error means that the worker was lost."""

    def watch_connection(self) -> Callable[[], bool]:
        """Return a function that reports whether the present connection can still finish calls."""


async def _relay(future: futures.Future[Any], unfinished: list[Any]) -> None:
    """In the client's event loop, give `future` the outcome of Dask's future, and release that.

    Until then, Dask runs a finished task again if it loses the worker's result. Dask's own executor
    is not used, because it mistakes or drops an outcome if a connection is lost during the fetch.
    """
    outcome: Any
    (call,) = unfinished
    try:
        outcome = await call
    except BaseException as error:
        outcome = error
    unfinished.clear()
    if isinstance(outcome, BaseException) and call.cancelled():
        future.cancel()
    call.release()
    if future.set_running_or_notify_cancel():
        _resolve(future, outcome)


def _cancel_unfinished(unfinished: list[Any], _future: futures.Future[Any]) -> None:
    for call in unfinished[:]:
        if not call.done():
            call.cancel()


class DaskEngine:
    """Runs calls through a `distributed.Client`."""

    has_central_scheduler = can_withdraw = True

    def __init__(self, client: Any) -> None:
        self.client = client
        self._names = weakref.WeakKeyDictionary[futures.Future[Any], str]()
        self.open_board: OpenBoard = partial(DaskBoard, client.id)

    @cached_property
    def board(self) -> DaskBoard:
        self.client.run_on_scheduler(install_board)
        return DaskBoard(self.client.id, self.client)

    @cached_property
    def _counting_client(self) -> Any:
        self.client.run_on_scheduler(install_attempts)
        return self.client

    def submit(
        self, workers: Sequence[str], retries: int, run: Run, *arguments: Any
    ) -> futures.Future[Any]:
        client, future = self._counting_client, futures.Future[Any]()
        placement = {"workers": [*workers], "allow_other_workers": True} if workers else {}
        name = self._names[future] = f"dsm-{uuid.uuid4().hex}"
        call = run_attempt, name, retries, run, *arguments
        unfinished = [client.submit(*call, key=name, pure=False, **placement)]
        future.add_done_callback(partial(_cancel_unfinished, unfinished))
        client.loop.add_callback(_relay, future, unfinished)
        return future

    def count_slots(self) -> dict[str, int]:
        return dict(self.client.nthreads())

    def create_backlog(self) -> Backlog:
        return Backlog(self.client)

    def withdraw(self, call: futures.Future[Any]) -> bool:
        if call.done() or call not in self._names:
            return False
        return withdraw_run(self.client, self._names[call])

    def publish(self, key: str, pieces: Pieces) -> Any:
        # Scattered data would be lost with its hosts, and be sent to each worker of a host.
        for index, piece in enumerate(pieces):
            self.board.put_piece(key, index, piece)
        return DaskSource(self.client.id, key, pieces.size)

    def hosts(self) -> dict[str, Any]:
        workers = self.client.scheduler_info(n_workers=-1)["workers"]
        return {str(worker["name"]): address for address, worker in workers.items()}

    def ask_hosts(self, run: Run, argument: Any, seconds: float) -> dict[str, Any]:
        hosts = self.hosts()

        async def ask(address: str) -> Any:
            call = self.client.run(asyncio.to_thread, run, argument, workers=[address])
            return (await asyncio.wait_for(call, seconds))[address]

        async def ask_all() -> list[Any]:
            return await asyncio.gather(*map(ask, hosts.values()), return_exceptions=True)

        return dict(zip(hosts, self.client.sync(ask_all), strict=True))

    def slots(self) -> int:
        return sum(self.count_slots().values())

    def is_loss(self, error: BaseException) -> bool:
        return type(error).__name__ == "KilledWorker"

    def watch_connection(self) -> Callable[[], bool]:
        return lambda: self.client.status == "running"


@cache
def _remote_function(ray: Any, run: Run) -> Any:
    """Wrap a function once per process, because Ray exports each wrapper to all workers."""
    return ray.remote(num_cpus=1, max_retries=0)(run)


@lru_cache(maxsize=1024)
def _place_function(ray: Any, run: Run, host: Any, cpus: int = 1) -> Any:
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    placement = "SPREAD" if host is None else NodeAffinitySchedulingStrategy(host, soft=True)
    return _remote_function(ray, run).options(scheduling_strategy=placement, num_cpus=cpus)


class RayEngine:
    """Runs calls through the Ray cluster that this process has connected to.

    The engine resubmits lost calls itself. With any `max_retries` above 0, Ray would restart a call
    without limit when it kills the worker for lack of memory.
    """

    has_central_scheduler = can_withdraw = False

    def __init__(self, ray: Any) -> None:
        self.client, self.board = ray, RayBoard()
        self.open_board: OpenBoard = RayBoard

    def submit(
        self, workers: Sequence[str], retries: int, run: Run, *arguments: Any
    ) -> futures.Future[Any]:
        remote = _place_function(self.client, run, workers[0] if workers else None)
        future: futures.Future[Any] = futures.Future()
        self._start(future, partial(remote.remote, *arguments), retries)
        return future

    def count_slots(self) -> dict[str, int]:
        return {node["NodeID"]: int(node["Resources"]["CPU"]) for node in self._list_nodes()}

    def create_backlog(self) -> None:
        return None  # the batches that wait for a slot make Ray's autoscaler add hosts

    def _start(self, future: futures.Future[Any], submit: Callable[[], Any], retries: int) -> None:
        def finish(attempt: futures.Future[Any]) -> None:
            error = attempt.exception()
            if error is not None and retries and self.is_loss(error) and not future.cancelled():
                # This runs in Ray's I/O thread, which must not call Ray.
                threading.Thread(None, restart, "dsm ray retry", [error], daemon=True).start()
            else:
                _resolve(future, error or attempt.result())

        def restart(error: BaseException) -> None:
            warn("a worker of Ray was lost, so its calls run again (%s)", type(error).__name__)
            try:
                self._start(future, submit, retries - 1)
            except Exception as failure:
                _resolve(future, failure)

        call = submit()
        future.add_done_callback(lambda done: done.cancelled() and self.client.cancel(call))
        call.future().add_done_callback(finish)

    def withdraw(self, call: futures.Future[Any]) -> bool:
        return False  # Ray does not report whether a call has started

    def publish(self, key: str, pieces: Pieces) -> Any:
        source = self.client.put(pieces)
        self.board.put(key, b"needed")
        if pieces.size <= RAY_DIRECT_BYTES_MAX:
            return source
        return RaySource(source, self.client.get_runtime_context().get_node_id(), pieces.size)

    def _list_nodes(self) -> list[Any]:
        return [
            node for node in self.client.nodes() if node["Alive"] and "CPU" in node["Resources"]
        ]

    def hosts(self) -> dict[str, Any]:
        return {node["NodeName"]: node["NodeID"] for node in self._list_nodes()}

    def ask_hosts(self, run: Run, argument: Any, seconds: float) -> dict[str, Any]:
        calls = {
            node["NodeID"]: _place_function(self.client, run, node["NodeID"], 0).remote(argument)
            for node in self._list_nodes()
        }
        answers = {name: call.future() for name, call in calls.items()}
        done, _ = futures.wait(answers.values(), seconds)
        return {
            name: (answer.exception() or answer.result()) if answer in done else TimeoutError()
            for name, answer in answers.items()
        }

    def slots(self) -> int:
        return int(self.client.cluster_resources().get("CPU", 1))

    def is_loss(self, error: BaseException) -> bool:
        errors = self.client.exceptions
        killed = errors.WorkerCrashedError | errors.NodeDiedError | errors.OutOfMemoryError
        # A large result stays on its host until it is fetched, and is lost with that host.
        return isinstance(error, killed | errors.ObjectLostError)

    def watch_connection(self) -> Callable[[], bool]:
        def identify() -> str | None:  # each `ray.init` has another
            ray = self.client
            return ray.get_runtime_context().get_worker_id() if ray.is_initialized() else None

        first = identify()
        return lambda: identify() == first


def _resolve(future: futures.Future[Any], outcome: object) -> None:
    with contextlib.suppress(futures.InvalidStateError):  # it was cancelled
        if isinstance(outcome, BaseException):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)


def engine_of(client: Any, owner: str = "HostsExecutor") -> Engine:
    """Return the engine for a Dask client or the module `ray`, or raise UsageError."""
    if getattr(client, "__name__", None) == "ray":
        if not client.is_initialized():
            raise UsageError(
                f"cannot create a {owner}: Ray is not initialized; call ray.init() first"
            )
        return RayEngine(client)
    if hasattr(client, "scheduler_info") and hasattr(client, "submit"):  # a cluster has no `submit`
        return DaskEngine(client)
    raise UsageError(
        f"cannot create a {owner} for {client!r}: pass a dask.distributed.Client or the "
        f'module ray, as in {owner}(Client("scheduler:8786")) or {owner}(ray)'
    )
