"""A `concurrent.futures.Executor` on the nodes of all hosts.

It sends the batches of `HostsPool`, so the engine's overhead of some milliseconds is paid once for
many calls. Single calls pass through _call_queue.py, and maps through _executor_maps.py.

A normal exit waits for the calls, as it does for the tasks of a cluster (finishing.py).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from hashlib import blake2b
from typing import Any, NoReturn, TypeVar

from dsm_native._base.exit_steps import add_step, is_exit_interrupted, is_exit_normal
from dsm_native._base.per_process import PerProcess
from dsm_native._base.progress import check_progress
from dsm_native._base.workers.map_arguments import check_buffersize, check_chunksize
from dsm_native._native.parsing import Count, Duration, deadline_of
from dsm_native._native.regions.mirror import encoded_key
from dsm_native._tasks.scheduling.broadcasts import Broadcasts
from dsm_native._tasks.shipping.global_generators import refuse_bound_generators
from dsm_native._tasks.shipping.pickling import is_importable
from dsm_native.exceptions import UsageError
from dsm_native.scale._batch_sizes import Capacity
from dsm_native.scale._call_queue import CallQueue
from dsm_native.scale._encoding import Needs
from dsm_native.scale._engines import engine_of
from dsm_native.scale._executor_maps import ExecutorMap
from dsm_native.scale._session import Session
from dsm_native.scale._streams import Stream

Result = TypeVar("Result")


class HostsExecutor(futures.Executor):
    """Runs calls on the nodes of many hosts. It has the interface of `Cluster.executor()`.

    ::

        with HostsExecutor(Client("scheduler:8786")) as pool:
            results = list(pool.map(work, range(100_000)))

    Args:
        client: A `dask.distributed.Client`, or the module `ray` after `ray.init()`.
        cluster: The name of the cluster that runs the calls on each host. Within a call,
            `dsm.current()` returns it.
        retries: How often a call restarts after its process or host is lost. It then raises
            `WorkerLostError`. If a host is lost, the other calls of the same batch restart too.
        task_timeout: Seconds after which the process that runs a call is killed.
        initializer: Runs in each node before its first call.
        initargs: The arguments of `initializer`. If they are large, each host receives them once,
            and its nodes share their arrays copy-on-write.
        **options: Keywords of `dsm.open` for each host's cluster.

    Raises:
        UsageError: If a setting or the client is invalid, or Ray is not initialized.
    """

    def __init__(
        self,
        client: Any,
        *,
        cluster: str = "hosts",
        retries: Count = 0,
        task_timeout: Duration | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        **options: Any,
    ) -> None:
        if options.pop("detach", False) or options.pop("result_ttl", None) is not None:
            raise UsageError(
                "cannot detach the tasks of a HostsExecutor: Dask and Ray end them with their "
                "client; use cluster.executor(detach=True) on one host"
            )
        if options.pop("memory_limit", None) is not None:
            raise UsageError(
                "cannot create a HostsExecutor with memory_limit: it does not support that; use "
                "cluster.executor(memory_limit=...) on one host"
            )
        self._arguments = {
            "cluster": cluster,
            "retries": retries,
            "task_timeout": task_timeout,
            "initializer": initializer,
            "initargs": initargs,
        }
        self._client, self._options, self._engine = client, options, engine_of(client)
        self._capacity = Capacity(self._engine, options.get("nodes"))
        self._session = Session(
            self._engine, cluster, retries, task_timeout, initializer, initargs, options
        )
        self._calls, self._broadcasts = CallQueue(self._session, self._capacity), Broadcasts()
        self._is_shut_down = False
        self._is_connected = _awaited.get()[self._calls] = self._engine.watch_connection()

    # ---- submitting ----------------------------------------------------------------------------

    def submit(
        self, fn: Callable[..., Result], /, *args: Any, **kwargs: Any
    ) -> futures.Future[Result]:
        """Schedule `fn(*args, **kwargs)` on any host, and return its future."""
        return self._submit((), fn, args, kwargs)

    def broadcast(self, value: Any) -> Any:
        """Send a value once to each host that needs it, including hosts that join later.

        A call that contains the handle, at any depth, gets the value in its place. Its arrays are
        read-only views of the host's one copy. Each node unpickles the other parts once.

        Args:
            value: Any picklable object. Later changes to it do not reach the calls.

        Returns:
            An opaque handle. The value is freed with the handle or at `shutdown`, once the
            submitted calls that use it have finished.

        Raises:
            RuntimeError: If `shutdown` was called.
        """
        self._check_open()
        return self._broadcasts.add(Needs(self._engine, copies_frozen=True).publish(value))

    def _submit(self, workers: Any, fn: Any, args: Any, kwargs: Any) -> futures.Future[Any]:
        self._check_open()
        return self._calls.submit(fn, args, kwargs, workers)

    def _check_open(self) -> None:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")

    # ---- maps ----------------------------------------------------------------------------------

    def map(
        self,
        fn: Callable[..., Result],
        *iterables: Iterable[Any],
        timeout: Duration | None = None,
        chunksize: Count | None = None,
        buffersize: Count | None = None,
        progress: Callable[[int], None] | bool | None = None,
    ) -> Iterator[Result]:
        """Run `fn` on the items of the iterables, like `concurrent.futures.Executor.map`.

        If the iterator is closed early, batches that have not started are cancelled. Running ones
        continue under Dask, and are interrupted under Ray.

        Args:
            fn: The function to run.
            *iterables: One iterable for each positional argument of `fn`.
            timeout: Seconds from this call until the iterator raises `TimeoutError`.
            chunksize: The number of items in a chunk. If it is given, a chunk runs in order on one
                copy when `fn` has state or its items share a mutable object. Quick calls go to a
                host in larger batches, unless it is 1.
            buffersize: The most chunks that are submitted but not yet read. Defaults to all.
            progress: Called with the number of results that have arrived. True shows a progress bar
                on standard error.

        Returns:
            An iterator of the results, in order.
        """
        self._check_open()
        size, bound = check_chunksize(chunksize, 0), check_buffersize(buffersize) or 0
        check_progress(progress)
        refuse_bound_generators(fn, iterables, is_importable)
        deadline, register = deadline_of(timeout), self._register_stream
        calls = ExecutorMap(self._session, self._capacity, fn, iterables, size, bound, register)
        self._check_open()  # another thread may have closed the session meanwhile
        return calls.start(deadline, progress, self._calls.abandon)

    def _register_stream(self, stream: Stream) -> None:
        self._calls.streams.add(stream)
        _awaited.get()[stream] = self._is_connected

    # ---- placement -----------------------------------------------------------------------------

    @property
    def hosts(self) -> list[str]:
        """The names of the hosts, as Dask or Ray reports them."""
        return sorted(self._engine.hosts())

    def at(self, *, host: str | None = None, near: Any = None, region: Any = None) -> PlacedCalls:
        """Select the host for some calls. If it is lost, they run on another one.

        Args:
            host: The name of a host.
            near: A key. Calls with the same key run on the same host, so they can reuse data that
                earlier calls stored in its cluster.
            region: A region in which the key `near` holds the name of the host.

        Returns:
            An object whose `submit` schedules calls on that host.

        Raises:
            UsageError: If there is no such host, both `host` and `near` are given, or `region` is
                given without `near`.
        """
        if (host if near is not None else region) is not None:
            raise UsageError(
                "cannot select a host: pass either host=, or near= with an optional region="
            )
        hosts = self._engine.hosts()
        if not hosts:
            raise UsageError("cannot select a host: none has joined; start a worker first")
        if near is not None:
            key = encoded_key(near)
            host = region[near] if region is not None else max(
                hosts, key=lambda name: blake2b(name.encode() + b"\0" + key).digest()
            )  # fmt: skip
        if host not in hosts:
            raise UsageError(
                f"cannot select host {host!r}: it must be one of {', '.join(sorted(hosts))}"
            )
        return PlacedCalls(self, hosts[host])

    # ---- the interface of a cluster, for joblib ------------------------------------------------

    @property
    def node_count(self) -> int:
        """The number of calls of `submit` that can run at once."""
        return self._engine.slots()

    def executor(self, **settings: Any) -> HostsExecutor:
        """Return a new executor with the same client and settings, except for those given."""
        return HostsExecutor(self._client, **{**self._arguments, **self._options, **settings})

    def actor(self, *_args: Any, **_kwargs: Any) -> NoReturn:
        """Raise UsageError, because an actor serves the processes of one host."""
        raise UsageError(
            "cannot create an actor on a HostsExecutor: an actor serves one host; use an actor "
            "of Dask or Ray, or call dsm_native.current().actor(...) in a task for a separate "
            "actor on each host"
        )

    # ---- shutdown ------------------------------------------------------------------------------

    def abandon(self) -> None:
        """Cancel all calls. Those that have started are interrupted."""
        self._calls.abandon()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Call `shutdown`. After Ctrl-C in the block, do not wait for any call."""
        if kind is not None and issubclass(kind, KeyboardInterrupt):
            self._calls.close()
            self.abandon()
        self.shutdown()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls, and free the broadcast values. The hosts keep running.

        Args:
            wait: Whether to wait until all submitted calls have finished.
            cancel_futures: Whether to cancel the calls that have not started. That excludes the
                calls of a running batch, and under Ray those of every batch that it has received.
        """
        self._is_shut_down = True
        self._calls.close()
        self._broadcasts.release()
        streams = list(self._calls.streams)
        if cancel_futures:
            self._calls.cancel_waiting()
            for stream in streams:
                stream.cancel_unsent()
            self._session.cancel_batches(interrupts=False)
        if wait:
            try:
                self._calls.join()
                for stream in streams:
                    stream.await_fed()
            except KeyboardInterrupt:
                self.abandon()
                raise
        self._session.close(self._calls.is_idle() and all(one.is_over() for one in streams))


# The work of all executors, each with the function that reports whether it can still finish.
_awaited = PerProcess(weakref.WeakKeyDictionary[CallQueue | Stream, Callable[[], bool]])


def _finish_before_exit() -> None:
    for work, is_connected in [*_awaited.get().copy().items()]:
        if not is_exit_normal():
            if is_exit_interrupted() and isinstance(work, CallQueue) and is_connected():
                work.abandon()
        elif isinstance(work, CallQueue):
            work.finish_before_exit(is_connected)
        else:
            work.await_fed(is_connected)


add_step("hosts", _finish_before_exit)


class PlacedCalls:
    """Submits an executor's calls to one host. Created by `HostsExecutor.at`."""

    def __init__(self, pool: HostsExecutor, host: Any) -> None:
        self._pool, self._host = pool, host

    def submit(
        self, fn: Callable[..., Result], /, *args: Any, **kwargs: Any
    ) -> futures.Future[Result]:
        """Schedule `fn(*args, **kwargs)` on this host, and return its future."""
        return self._pool._submit([self._host], fn, args, kwargs)
