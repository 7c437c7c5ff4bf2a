"""A `concurrent.futures.Executor` on the nodes of all hosts.

Calls are sent in chunks. Each chunk goes to one Dask or Ray worker, which runs it on its host's
nodes. The engine's overhead of some milliseconds is therefore paid once per chunk.

A normal exit waits for the calls, as it does for the tasks of a cluster (finishing.py).
"""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from hashlib import blake2b
from operator import length_hint
from posix import urandom
from typing import Any, NoReturn, TypeVar

from dsm_native._base.deadline import time_left
from dsm_native._base.exit_steps import add_step, is_exit_normal
from dsm_native._base.giving_up import find_given_up, note_timeout
from dsm_native._base.log import warn
from dsm_native._base.map_arguments import check_buffersize, check_chunksize
from dsm_native._base.notes import note_item
from dsm_native._base.per_process import PerProcess
from dsm_native._base.progress import Bar, check_progress
from dsm_native._base.task_settings import check_settings
from dsm_native._base.validation import check_name
from dsm_native._base.worker_defaults import deliver_records, describe_logging
from dsm_native._etcd.application import observed_revisions
from dsm_native._native.ctrl_c import note_submission, note_wait
from dsm_native._native.parsing import Count, Duration, deadline_of
from dsm_native._native.regions.mirror import encoded_key
from dsm_native._native.weak_set import WeakSet
from dsm_native._store import attached
from dsm_native._tasks.scheduling.broadcasts import Broadcasts
from dsm_native._tasks.scheduling.chunk_input import are_stored, preserve_items
from dsm_native._tasks.scheduling.maps import rows_of
from dsm_native._tasks.shipping.functions import has_state
from dsm_native._tasks.shipping.global_generators import note_initializer, refuse_bound_generators
from dsm_native._tasks.shipping.namespaces import name_of
from dsm_native._tasks.shipping.pickling import is_importable, pickle_for_host
from dsm_native.exceptions import UsageError, WorkerLostError
from dsm_native.scale.encoding import (
    CALLS_MAX,
    Calls,
    Needs,
    SentFunctions,
    choose_size,
    divide_chunks,
    encode_chosen_chunks,
    encode_chunks,
    number_chunks,
)
from dsm_native.scale.engines import Engine, engine_of
from dsm_native.scale.frozen_parcels import release_frozen
from dsm_native.scale.host import run
from dsm_native.scale.messages import ATOMS, Chunk, Code, Reply, decode_outcome
from dsm_native.scale.script_classes import add_script_classes

Result = TypeVar("Result")

CONNECTION_CHECK_S = 0.2  # during the wait at the exit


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
            `WorkerLostError`. If a host is lost, the other calls of the same chunk restart too.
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
        checked = check_settings(retries=retries, task_timeout=task_timeout)
        retries, task_timeout = checked.retries, checked.task_timeout
        self._arguments = {
            "cluster": check_name(cluster),
            "retries": retries,
            "task_timeout": task_timeout,
            "initializer": initializer,
            "initargs": initargs,
        }
        self._client, self._options, self._retries = client, options, retries
        self._engine, self._id = engine_of(client), urandom(16)
        self._settings = pickle_for_host((cluster, options, retries, task_timeout))
        self._needs, self._initializer = Needs(self._engine), None
        if initializer is not None:  # each executor runs it, as its effects may have been undone
            note_initializer(initializer)
            self._initializer = self._needs.encode_code((initializer, initargs), has_own_copy=True)
        self._broadcasts, self._functions = Broadcasts(), SentFunctions()
        # The futures of chunks and of single calls, with the objects that they keep alive.
        self._running: dict[futures.Future[Any], object] = {}
        self._logging = threading.Lock()
        self._lock = threading.Condition()
        self._is_shut_down = False
        # Results are unpickled in this thread, so that the engine's thread stays free.
        self._reader = futures.ThreadPoolExecutor(1, "dsm hosts")
        self._is_connected = self._engine.watch_connection()

    # ---- submitting ----------------------------------------------------------------------------

    def submit(
        self, fn: Callable[..., Result], /, *args: Any, **kwargs: Any
    ) -> futures.Future[Result]:
        """Schedule `fn(*args, **kwargs)` on any host, and return its future."""
        return self._submit(None, fn, args, kwargs)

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

    def _submit(self, host: Any, fn: Any, args: Any, kwargs: Any) -> futures.Future[Any]:
        future = _HostFuture(self._engine)
        with self._lock:  # from now on, `shutdown` waits for this future before it stops `_reader`
            self._check_open()
            self._running[future] = None
            needs = Needs(self._engine, self._needs)
        future.add_done_callback(self._on_done)
        try:
            function = self._functions.encode(add_script_classes(self._engine, fn), needs, False)
            if has_state(fn):
                function = function._replace(is_fresh=True)
            calls = Calls([needs.encode_call(args, kwargs)], needs)
            chunk = self._start_chunk(host, function, needs, calls, name_of(fn))
        except BaseException as error:
            future.set_exception(error)
            raise
        future.chunk = chunk
        chunk.add_done_callback(lambda _: self._schedule_finish(future, chunk))
        return future

    def _check_open(self) -> None:
        note_submission()
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _start_chunk(
        self, host: Any, function: Code, common: Needs, calls: Calls, name: str = ""
    ) -> futures.Future[Reply]:
        needs, chunk = Needs(self._engine, common, calls.needs), Chunk()
        chunk.settings, chunk.initializer = self._settings, self._initializer
        chunk.function, chunk.calls, chunk.whole_length = function, calls.calls, calls.whole_length
        chunk.parcels, chunk.handles, chunk.form = list(needs.parcels), needs.handles, calls.form
        chunk.revisions, chunk.open_board = observed_revisions(), self._engine.open_board
        chunk.executor, chunk.name = self._id, name
        chunk.first, chunk.logs = calls.first, describe_logging()
        names = {repr(one.name) for one in attached.list_applications()}
        chunk.application = " and ".join(sorted(names))
        sources = [parcel.source for parcel in needs.parcels.values()]
        submit = self._engine.submit if calls.form is None else self._engine.submit_batch
        future = submit(host, self._retries, run, chunk, *sources)
        with self._lock:
            self._running[future] = needs
        if calls.form is None:  # as in `multiprocessing`, the exit does not wait for a pool
            _awaited.get().add(self)
        future.add_done_callback(self._on_chunk_done)
        return future

    def _on_chunk_done(self, chunk: futures.Future[Reply]) -> None:
        try:  # the program may never read the results
            if not chunk.cancelled() and chunk.exception() is None:
                for notice in self._deliver_records(chunk.result()).notices:
                    warn("%s", notice)
        finally:
            self._on_done(chunk)

    def _deliver_records(self, reply: Reply) -> Reply:
        """Log the records of a reply once, before any thread gets its results."""
        if reply.records:
            with self._logging:
                deliver_records(reply.records)
                reply.records = []
        return reply

    def _on_done(self, future: futures.Future[Any]) -> None:
        with self._lock:
            self._running.pop(future, None)
            if not self._running:
                self._lock.notify_all()

    def _outcomes(self, chunk: futures.Future[Reply], deadline: float | None) -> list[Any]:
        return list(self._await_reply(chunk, deadline).outcomes)

    def _await_reply(self, chunk: futures.Future[Reply], deadline: float | None) -> Reply:
        try:
            return self._deliver_records(chunk.result(time_left(deadline)))
        except Exception as error:
            if self._engine.is_loss(error):
                raise WorkerLostError(
                    f"cannot complete the call: its host or worker was lost, and no retry is left "
                    f"({error})"
                ) from error
            raise

    def _schedule_finish(self, future: _HostFuture, chunk: futures.Future[Reply]) -> None:
        try:
            self._reader.submit(self._finish, future, chunk)
        except RuntimeError:  # the interpreter is exiting, so the thread accepts no work
            self._finish(future, chunk)

    def _finish(self, future: _HostFuture, chunk: futures.Future[Reply]) -> None:
        if chunk.cancelled():
            futures.Future.cancel(future)
        if not future.set_running_or_notify_cancel():
            return
        try:
            (outcome,) = self._outcomes(chunk, None)
            future.set_result(decode_outcome(outcome))
        except BaseException as error:
            future.set_exception(error)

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

        If the iterator is closed early, chunks that have not started are cancelled. Running chunks
        continue under Dask, and are interrupted under Ray.

        Args:
            fn: The function to run.
            *iterables: One iterable for each positional argument of `fn`.
            timeout: Seconds from this call until the iterator raises `TimeoutError`.
            chunksize: The number of calls that go to a host together. The default gives each of the
                engine's slots several chunks. If it is given, a chunk runs in order on one copy
                when `fn` has state or its items share a mutable object.
            buffersize: The most chunks that are submitted but not yet read. Defaults to all.
            progress: Called with the number of calls in each finished chunk. True shows a progress
                bar on standard error.

        Returns:
            An iterator of the results, in order.
        """
        engine, needs = self._engine, Needs(self._engine, self._needs)
        self._check_open()
        size, buffersize = check_chunksize(chunksize, 0), check_buffersize(buffersize) or None
        check_progress(progress)
        refuse_bound_generators(fn, iterables, is_importable)
        function = self._encode_mapped(fn, needs, buffersize)  # the input may change it
        call_count = min(map(length_hint, iterables), default=0)
        must_count = not call_count and buffersize is None  # all are submitted now
        items, star = rows_of(iterables)
        parts: Iterable[Calls]
        if not size:
            parts = encode_chunks(engine, items, star, CALLS_MAX)
        else:
            if size > 1 and not are_stored(iterables):
                items = preserve_items(items, size)
            parts = encode_chosen_chunks(engine, fn, items, star, size)
        if must_count:
            parts = list(parts)
            call_count = sum(part.length for part in parts)
        if not size:
            size = choose_size(call_count, max(1, engine.slots()))
            if must_count:
                parts = divide_chunks(parts, size)
            else:
                parts = encode_chunks(engine, items, star, size)
        name = name_of(fn)
        chunks = (
            self._start_chunk(None, function, needs, one, name) for one in number_chunks(parts)
        )
        pending = deque(itertools.islice(chunks, buffersize))
        deadline = deadline_of(timeout)
        if progress is True:
            return self._results_with_bar(pending, chunks, deadline, call_count)
        return self._results(pending, chunks, deadline, progress or None)

    def _encode_mapped(self, fn: Any, needs: Needs, buffersize: int | None) -> Code:
        """Encode the function of a map. Its state is copied as often as on one host."""
        code = self._functions.encode(add_script_classes(self._engine, fn), needs, True)
        if not has_state(fn):
            return code
        return code._replace(is_fresh=True) if buffersize else code._replace(copy_id=urandom(16))

    def _results_with_bar(
        self, pending: Any, chunks: Any, deadline: float | None, total: int
    ) -> Iterator[Any]:
        with Bar(total) as bar:
            yield from self._results(pending, chunks, deadline, bar.advance)

    def _results(
        self,
        pending: deque[futures.Future[Reply]],
        chunks: Iterator[futures.Future[Reply]],
        deadline: float | None,
        progress: Callable[[int], None] | None,
    ) -> Iterator[Any]:
        end = 0  # the position after the current chunk
        try:
            while pending:
                outcomes = self._outcomes(pending[0], deadline)
                end += len(outcomes)
                pending.popleft()
                pending.extend(itertools.islice(chunks, 1))
                if progress is not None:
                    progress(len(outcomes))
                if ATOMS.issuperset(map(type, outcomes)):
                    yield from outcomes
                    continue
                outcomes.reverse()
                while outcomes:
                    yield _decode_item(outcomes.pop(), end - len(outcomes) - 1)
        finally:
            for chunk in pending:
                chunk.cancel()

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
        """Cancel all chunks, so that calls that have not started never start."""
        with self._lock:
            running = list(self._running)
        for future in running:
            if not isinstance(future, _HostFuture):  # those are cancelled with their chunks
                future.cancel()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Call `shutdown`. After Ctrl-C in the block, do not wait for any call."""
        if kind is not None and issubclass(kind, KeyboardInterrupt):
            self.abandon()
        self.shutdown()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls, and free the broadcast values. The hosts keep running.

        Args:
            wait: Whether to wait until all submitted calls have finished.
            cancel_futures: Whether to cancel the calls that have not started. Ray does not support
                this.
        """
        with self._lock:
            self._is_shut_down = True
            running = list(self._running)
            self._needs, self._functions = Needs(self._engine), SentFunctions()
        self._broadcasts.release()
        release_frozen(self._engine)
        for future in running if cancel_futures else ():
            if self._engine.withdraw(future):
                future.cancel()
        if wait:
            with self._lock:  # `futures.wait` would miss a chunk that is cancelled meanwhile
                self._lock.wait_for(lambda: not self._running)
            self._reader.shutdown()

    def _finish_calls(self) -> None:
        """Wait for the present calls, except for those on which the program has given up."""
        with self._lock:
            running = list(self._running)
        if not self._is_connected():
            return
        for future in filter(find_given_up(), running):
            if isinstance(future, _HostFuture) and future.chunk:
                future.chunk.cancel()
        with self._lock:
            while not self._running.keys().isdisjoint(running) and self._is_connected():
                self._lock.wait(CONNECTION_CHECK_S)


_awaited: PerProcess[WeakSet[HostsExecutor]] = PerProcess(WeakSet)


def _finish_before_exit() -> None:
    for executor in list(_awaited.get()) if is_exit_normal() else ():
        executor._finish_calls()


add_step("hosts", _finish_before_exit)


def _decode_item(outcome: Any, position: int) -> Any:
    try:
        return decode_outcome(outcome)
    except BaseException as error:
        note_item(error, position)
        raise


class PlacedCalls:
    """Submits an executor's calls to one host. Created by `HostsExecutor.at`."""

    def __init__(self, pool: HostsExecutor, host: Any) -> None:
        self._pool, self._host = pool, host

    def submit(
        self, fn: Callable[..., Result], /, *args: Any, **kwargs: Any
    ) -> futures.Future[Result]:
        """Schedule `fn(*args, **kwargs)` on this host, and return its future."""
        return self._pool._submit(self._host, fn, args, kwargs)


class _HostFuture(futures.Future[Any]):
    """The future of one call. `chunk` is the engine's future, once the call is submitted."""

    def __init__(self, engine: Engine) -> None:
        super().__init__()
        self._engine = engine
        self.chunk: futures.Future[Reply] | None = None

    def result(self, timeout: float | None = None) -> Any:
        """Return the call's result, or raise its exception."""
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the call's exception, or None."""
        if not self.done():
            note_wait()
        try:
            return super().exception(timeout)
        except TimeoutError:
            note_timeout(self)
            raise

    def cancel(self) -> bool:
        """Cancel the call if it has not started, and return whether it is cancelled."""
        chunk = self.chunk
        if chunk is not None and self._engine.withdraw(chunk):
            super().cancel()
            chunk.cancel()
        return self.cancelled()

    def interrupt(self, force: bool = False) -> bool:
        """Raise UsageError, because a call on another host cannot be interrupted."""
        raise UsageError(
            "cannot interrupt the call: HostsExecutor does not support that; use cancel() before "
            "the call starts, or set task_timeout"
        )
