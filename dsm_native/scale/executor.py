"""`concurrent.futures.Executor` on the nodes of all hosts.

Calls travel in chunks, each to one worker of the engine, which has the nodes of its host run them.
So the engine's milliseconds are paid once for many calls, and each host works as one that is alone.
"""

from __future__ import annotations

import itertools
import os
import pickle
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from hashlib import blake2b
from operator import length_hint
from typing import Any

from dsm_native._base.deadline import time_left
from dsm_native._base.progress import Bar
from dsm_native._base.validation import check_count, check_name, check_seconds
from dsm_native._native.mirror import encoded_key
from dsm_native._native.parsing import deadline_of
from dsm_native.etcd.application import revisions
from dsm_native.exceptions import UsageError, WorkerLostError
from dsm_native.scale.engines import Engine, engine_of
from dsm_native.scale.host import Settings, run, value_of
from dsm_native.tasks.pickling import pickled

CALLS_MAX, BYTES_MAX = 1000, 1 << 20  # of a chunk that is cut here
SHARE = 4  # chunks for each slot, so that all end at about the same time


class HostsExecutor(futures.Executor):
    """Runs calls on the nodes of many hosts. `client`: a `dask.distributed.Client`, or the module
    `ray` once it is initialised.

        with HostsExecutor(Client("scheduler:8786")) as pool:
            results = list(pool.map(work, range(100_000)))

    Used as what `Cluster.executor` returns. On each host the calls run on the nodes of one cluster,
    which is opened there under the name `cluster` with `options` as for `dsm.open`; it is what
    `dsm.current()` returns in them. retries: how often a call begins again whose process, or host,
    was lost (WorkerLostError); those that ran beside it on a lost host begin again with it.
    task_timeout: seconds after which the process that runs a call is killed.
    `initializer(*initargs)` runs once in each node before its first call; again only if more than
    four executors with initializers take turns on a host.
    """

    def __init__(
        self,
        client: Any,
        *,
        cluster: str = "hosts",
        retries: int = 1,
        task_timeout: float | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        **options: Any,
    ) -> None:
        retries = check_count("retries", retries, 0, 1_000_000)
        if task_timeout is not None:
            task_timeout = check_seconds("task_timeout", task_timeout)
        self._given = {
            "cluster": check_name(cluster),
            "retries": retries,
            "task_timeout": task_timeout,
            "initializer": initializer,
            "initargs": initargs,
        }
        self._client, self._options, self._retries = client, options, retries
        self._engine = engine_of(client)
        began = None if initializer is None else pickled((initializer, initargs))
        own = b"" if initializer is None else os.urandom(16)
        self._settings = pickled(Settings(cluster, options, retries, task_timeout, began, own))
        self._running: set[futures.Future[Any]] = set()  # chunks, and what `submit` returned
        self._lock = threading.Condition()
        self._shut = False
        # What calls return is unpickled here, and not in the engine's thread.
        self._reader = futures.ThreadPoolExecutor(1, "dsm hosts")

    # ---- submitting ----------------------------------------------------------------------------

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> futures.Future[Any]:
        """Schedules `fn(*args, **kwargs)` on some host and returns its future."""
        return self._submit(None, fn, args, kwargs)

    def _submit(self, host: Any, fn: Any, args: Any, kwargs: Any) -> futures.Future[Any]:
        future = _HostFuture(self._engine)
        with self._lock:  # from here on `shutdown` waits for it, and `_reader` stays until then
            self._check()
            self._running.add(future)
        future.add_done_callback(self._ended)
        try:
            chunk = self._begin(host, pickled(fn), [pickled((args, kwargs, revisions()))])
        except BaseException as error:
            future.set_exception(error)
            raise
        future.chunk = chunk
        chunk.add_done_callback(lambda _: self._read(future, chunk))
        return future

    def _check(self) -> None:
        if self._shut:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _begin(self, host: Any, function: Any, calls: list[bytes]) -> futures.Future[bytes]:
        arguments = self._settings, function, pickle.dumps(calls)
        future = self._engine.submit(host, self._retries, run, *arguments)
        with self._lock:
            self._running.add(future)
        future.add_done_callback(self._ended)
        return future

    def _ended(self, future: futures.Future[Any]) -> None:
        with self._lock:
            self._running.discard(future)
            if not self._running:
                self._lock.notify_all()

    def _outcomes(self, chunk: futures.Future[bytes], end: float | None) -> list[bytes]:
        try:
            left = time_left(end)
            outcomes: list[bytes] = pickle.loads(chunk.result(left))
            return outcomes
        except Exception as error:
            if self._engine.is_loss(error):
                raise WorkerLostError(f"the host that ran this was lost: {error}") from error
            raise

    def _read(self, future: _HostFuture, chunk: futures.Future[bytes]) -> None:
        try:
            self._reader.submit(self._finish, future, chunk)
        except RuntimeError:  # the interpreter ends, and no thread takes anything any more
            self._finish(future, chunk)

    def _finish(self, future: _HostFuture, chunk: futures.Future[bytes]) -> None:
        if chunk.cancelled():
            futures.Future.cancel(future)
        if not future.set_running_or_notify_cancel():
            return
        try:
            (outcome,) = self._outcomes(chunk, None)
            future.set_result(value_of(outcome))
        except BaseException as error:
            future.set_exception(error)

    # ---- maps ----------------------------------------------------------------------------------

    def map(
        self,
        fn: Callable[..., Any],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        progress: Callable[[int], None] | bool | None = None,
    ) -> Iterator[Any]:
        """As the standard library's: an iterator of the results, in order.

        chunksize: calls that go to a host together; by default so many that each slot of the engine
        gets some chunks. buffersize: so many chunks are under way at a time, as results are taken;
        by default all. progress is called with the number of calls that are done, or True shows a
        bar on standard error. When the iterator ends early, chunks that have not begun are
        cancelled; those that run go on under Dask, and are interrupted under Ray.
        """
        self._check()
        known = min(map(length_hint, iterables), default=0)
        rows: Iterable[bytes] = (
            pickled((row, {}, revisions())) for row in zip(*iterables, strict=False)
        )
        if not known and buffersize is None:  # all are taken at once, so they can be counted
            rows = list(rows)
            known = len(rows)
        if chunksize is None:
            chunksize = min(max(known // (SHARE * max(1, self._engine.slots())), 1), CALLS_MAX)
        chunksize = check_count("chunksize", chunksize, 1, 1 << 30)
        if buffersize is not None:
            buffersize = check_count("buffersize", buffersize, 1, 1 << 30)
        function = self._engine.share(pickled(fn))
        chunks = (self._begin(None, function, calls) for calls in _cut(rows, chunksize))
        begun = deque(itertools.islice(chunks, buffersize))
        end = deadline_of(timeout)
        if progress is True:
            return self._shown(begun, chunks, end, known)
        return self._results(begun, chunks, end, progress or None)

    def _shown(self, begun: Any, chunks: Any, end: float | None, total: int) -> Iterator[Any]:
        with Bar(total) as bar:
            yield from self._results(begun, chunks, end, bar.advance)

    def _results(
        self,
        begun: deque[futures.Future[bytes]],
        chunks: Iterator[futures.Future[bytes]],
        end: float | None,
        progress: Callable[[int], None] | None,
    ) -> Iterator[Any]:
        try:
            while begun:
                outcomes = self._outcomes(begun[0], end)
                begun.popleft()
                begun.extend(itertools.islice(chunks, 1))
                if progress is not None:
                    progress(len(outcomes))
                outcomes.reverse()
                while outcomes:
                    yield value_of(outcomes.pop())
        finally:
            for chunk in begun:
                chunk.cancel()

    # ---- placing -------------------------------------------------------------------------------

    @property
    def hosts(self) -> list[str]:
        """Names of the hosts, as the engine has them."""
        return sorted(self._engine.hosts())

    def at(self, *, host: str | None = None, near: Any = None, region: Any = None) -> PlacedCalls:
        """Submits to one host, or another if that is gone.

        near: calls with the same key meet on the same host, and find there what earlier ones have
        left in its cluster. region: the host whose name stands under that key in the region.
        """
        hosts = self._engine.hosts()
        if near is not None:
            key = encoded_key(near)
            host = region[near] if region is not None else max(
                hosts, key=lambda name: blake2b(name.encode() + b"\0" + key).digest()
            )  # fmt: skip
        if host not in hosts:
            raise UsageError(f"host must be one of {', '.join(sorted(hosts))}, not {host!r}")
        return PlacedCalls(self, hosts[host])

    # ---- as a cluster, for joblib --------------------------------------------------------------

    @property
    def node_count(self) -> int:
        """How many calls of `submit` run at once."""
        return self._engine.slots()

    def executor(self, **settings: Any) -> HostsExecutor:
        """Another one with these settings, and else the same."""
        return HostsExecutor(self._client, **{**self._given, **self._options, **settings})

    # ---- ending --------------------------------------------------------------------------------

    def abandon(self) -> None:
        """What has not begun never will."""
        with self._lock:
            running = list(self._running)
        for future in running:
            if not isinstance(future, _HostFuture):  # which goes with its chunk
                future.cancel()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Ends as shutdown() does. After Ctrl-C in the block it waits for no call."""
        if kind is not None and issubclass(kind, KeyboardInterrupt):
            self.abandon()
        self.shutdown()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """No more calls. With `wait`, returns when all others are done. The hosts stay."""
        with self._lock:
            self._shut = True
            running = list(self._running)
        for future in running if cancel_futures else ():
            if self._engine.withdraw(future):
                future.cancel()
        if wait:
            with self._lock:  # `futures.wait` is not told of a chunk that is cancelled meanwhile
                self._lock.wait_for(lambda: not self._running)
            self._reader.shutdown()


class PlacedCalls:
    """An executor's calls on one host; made by `HostsExecutor.at`."""

    def __init__(self, pool: HostsExecutor, host: Any) -> None:
        self._pool, self._host = pool, host

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> futures.Future[Any]:
        """As the executor's, on this host."""
        return self._pool._submit(self._host, fn, args, kwargs)


class _HostFuture(futures.Future[Any]):
    """The future of one call; `chunk` is the engine's, once that has it."""

    def __init__(self, engine: Engine) -> None:
        super().__init__()
        self._engine = engine
        self.chunk: futures.Future[bytes] | None = None

    def cancel(self) -> bool:
        """Whether the call will not begin."""
        chunk = self.chunk
        if chunk is not None and self._engine.withdraw(chunk):
            super().cancel()
            chunk.cancel()
        return self.cancelled()


def _cut(rows: Iterable[bytes], size: int) -> Iterator[list[bytes]]:
    """Pickled arguments, so many together, or fewer if they are large."""
    calls, length = [], 0
    for row in rows:
        calls.append(row)
        length += len(row)
        if len(calls) == size or length > BYTES_MAX:
            yield calls
            calls, length = [], 0
    if calls:
        yield calls
