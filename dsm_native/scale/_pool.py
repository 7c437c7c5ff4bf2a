"""The interface of `multiprocessing.Pool` on the nodes of all hosts."""

from __future__ import annotations

import contextlib
import inspect
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future, InvalidStateError, ThreadPoolExecutor
from functools import partial
from itertools import chain
from typing import Any, NoReturn, cast

from dsm_native._base.progress import open_progress
from dsm_native._cluster.opening import open as open_cluster
from dsm_native._cluster.pools.base import BasePool, Call, Callback, Callbacks, Items, Progress
from dsm_native._cluster.pools.results import AsyncResult, count_known
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Count, Duration
from dsm_native._native.tasks.worker_channel import CHUNK_ITEMS_MAX
from dsm_native._native.weak_set import WeakSet
from dsm_native._tasks.shipping.functions import has_state
from dsm_native._tasks.shipping.sharing import is_mutable, share_mutable_object
from dsm_native.exceptions import UsageError
from dsm_native.mp._report import PoolReport
from dsm_native.scale._batch_sender import BatchSender
from dsm_native.scale._batch_sizes import CHUNKS_PER_SLOT, REFRESH_S, Capacity
from dsm_native.scale._batches import LISTED, SINGLE, TIMED, Failure
from dsm_native.scale._call_queue import CallQueue
from dsm_native.scale._diagnosis import HOSTS_ANSWER_S, collect_stacks
from dsm_native.scale._engines import engine_of
from dsm_native.scale._host import describe_host
from dsm_native.scale._pool_code import identify_function
from dsm_native.scale._repeats import is_mostly_repeated
from dsm_native.scale._session import Session
from dsm_native.scale._streams import Advance, Stream, StreamIterator


class HostsPool(BasePool[StreamIterator]):
    """Runs calls on the nodes of many hosts. It has the methods of `multiprocessing.Pool`.

    ::

        with HostsPool(Client("scheduler:8786")) as pool:
            for result in pool.imap_unordered(work, open("huge.jsonl")):
                print(result)

    Args:
        client: A `dask.distributed.Client`, or the module `ray` after `ray.init()`. It is required.
        initializer: Runs once in each node, before its first call.
        initargs: The arguments of `initializer`.
        cluster: The name of the cluster that runs the calls on each host.
        retries: How often a chunk restarts after its process or host is lost. It then raises
            `WorkerLostError`.
        task_timeout: Seconds after which the process that runs one call is killed.
        **options: Keywords of `dsm.open` for each host's cluster, such as `nodes`.

    Raises:
        UsageError: If a setting or the client is invalid, or Ray is not initialized.
        TypeError: If `initializer` is not callable.
    """

    def __init__(
        self,
        client: Any = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        *,
        cluster: str = "hosts",
        retries: Count = 0,
        task_timeout: Duration | None = None,
        **options: Any,
    ) -> None:
        _check_arguments(initializer, options)
        engine = engine_of(client, "HostsPool")
        self._capacity = Capacity(engine, options.get("nodes"))
        self._session = Session(
            engine, cluster, retries, task_timeout, initializer, initargs, options
        )
        self._calls = CallQueue(self._session, self._capacity)
        self._process_count = 0, 0.0  # with the time at which it is due again
        self._streams: WeakSet[Stream] = WeakSet()  # their threads keep the unfinished ones alive
        self._unfinished: dict[Future[Any], AsyncResult] = {}
        self._callbacks = ThreadPoolExecutor(1, "dsm callbacks")

    @property
    def _processes(self) -> int:
        """The number of nodes on the present hosts, at least 1. Samplers size their maps by it."""
        if time.monotonic() >= self._process_count[1]:
            session = self._session
            answers = session.engine.ask_hosts(describe_host, session.settings, HOSTS_ANSWER_S)
            hosts = dict(one for one in answers.values() if not isinstance(one, BaseException))
            self._process_count = sum(hosts.values()) or 1, time.monotonic() + REFRESH_S
        return self._process_count[0]

    # ---- one call --------------------------------------------------------------------------------

    def _apply(self, func: Call, args: Any, kwds: Any, callbacks: Callbacks) -> AsyncResult:
        try:
            call = self._calls.submit(func, tuple(args), dict(kwds))
        except UsageError:
            raise
        except Exception as error:  # as in `multiprocessing`, an unpicklable call fails its result
            (call := Future()).set_exception(error)
        return self._track(call, *callbacks)

    def _track(
        self, call: Future[Any], callback: Callback, error_callback: Callback
    ) -> AsyncResult:
        """Return a result that gets the call's outcome in the thread of the callbacks."""
        future: Future[Any] = Future()

        def report(error: BaseException) -> None:
            if error_callback is not None and not future.cancelled():
                error_callback(error)

        def finish(done: Future[Any]) -> None:
            _resolve(future, done.result)
            self._unfinished.pop(future, None)

        def schedule(done: Future[Any]) -> None:
            try:
                self._callbacks.submit(finish, done)
            except RuntimeError:  # the pool has ended, or the interpreter is exiting
                finish(done)

        result = self._unfinished[future] = AsyncResult(future, callback, error_callback and report)
        # Both are quick, so they need not pass through the queue's own thread for callbacks.
        Future.add_done_callback(call, schedule if callback or error_callback else finish)
        return result

    # ---- maps ------------------------------------------------------------------------------------

    def _map(
        self, func: Call, items: Items, size: int, star: bool, progress: Progress, returns: bool
    ) -> list[Any]:
        return self._start_map(func, items, size, star, progress, returns)()

    def _imap(
        self, func: Call, items: Any, size: int, bound: int,
        is_ordered: bool, progress: Progress, returns: bool,
    ) -> StreamIterator:  # fmt: skip
        stream = self._start(
            func, items, size, False, returns, is_ordered=is_ordered, buffersize=bound
        )
        results: Any = StreamIterator(stream, open_progress(progress, count_known(items)))
        if size > 1:  # as in `multiprocessing`, a generator, which ends at an exception
            results = (result for chunk in results for result in chunk)
        return cast(StreamIterator, results)

    def _map_async(
        self, func: Call, items: Items, size: int, star: bool, callbacks: Callbacks
    ) -> AsyncResult:
        call, collect = Future[Any](), self._start_map(func, items, size, star)
        threading.Thread(target=_resolve, args=(call, collect), name="dsm map", daemon=True).start()
        return self._track(call, *callbacks)

    def _start_map(
        self,
        func: Call,
        items: Any,
        size: int,
        is_star: bool,
        progress: Progress = None,
        returns: bool = False,
    ) -> Callable[[], list[Any]]:
        """Start a map, and return the function that waits for its results."""
        block = 1
        if not (size and items):
            self._capacity.refresh()
            size = -(-len(items) // (CHUNKS_PER_SLOT * self._capacity.slots)) or 1
            is_sharing = type(items) is list and (
                share_mutable_object(items) or is_mostly_repeated(items, size)
            )
            if not (is_sharing or has_state(func) or is_mutable(func)):
                size, block = 1, size  # the program cannot tell, and single items balance better
        # No result is read before the last one, so the first batches need not be small.
        known = identify_function(func), size
        stream = self._start(
            func, items, size, is_star, returns, block=block, function=known, stops_at_loss=True
        )
        stream.lift_bound()
        return partial(_collect, stream, size > 1, open_progress(progress, len(items)))

    def _start(
        self, func: Call, items: Any, size: int, is_star: bool, returns: bool, **options: Any
    ) -> Stream:
        self._check_running()  # reading the input may have taken long
        layout = SINGLE if size == 1 else TIMED if self._session.is_timed or returns else LISTED
        count = _count_items(items)  # 0 for an iterator
        size = min(size, CHUNK_ITEMS_MAX) if layout == TIMED else size
        sender = BatchSender(self._session, func, layout, size, is_star, bool(returns))
        self._capacity.refresh()
        stream = Stream(sender, self._capacity, total=-(-count // size), **options)
        stream.start(items)
        self._streams.add(stream)
        return stream

    # ---- diagnosis -------------------------------------------------------------------------------

    def report(self) -> PoolReport:
        """Return the counts, sizes and times as of each host's latest reply. They print as a table.

        A worker is a node's process. Its `waiting` includes the time for pickling, so `starting`
        and `moving` are 0. `slowest` is one call. It also works after the pool has ended.
        """
        return self._session.totals.build_report()

    def stacks(self) -> str:
        """Return each worker's host, pid, function, seconds and Python stack as text.

        Another thread may call this. It sends a signal to each node that runs a call of the pool,
        and waits at most 15 seconds for the hosts.
        """
        return collect_stacks(self._session.engine, self._session.id)

    # ---- shutdown --------------------------------------------------------------------------------

    def _await_calls(self) -> None:
        streams = list(self._streams)
        for stream in streams:
            stream.lift_bound()
        for stream in streams:
            stream.join()
        for result in self._unfinished.copy().values():
            result.wait()
        self._close_session()
        self._callbacks.shutdown()

    def _cancel_calls(self) -> None:
        for future in self._unfinished.copy():
            future.cancel()
        streams = list(self._streams)
        for stream in streams:
            stream.stop(ValueError("Pool not running"))
        for stream in streams:
            stream.join()
        self._calls.close()
        self._calls.cancel_waiting()
        self._session.cancel_batches()
        self._close_session()
        self._callbacks.shutdown(wait=False)  # a callback may be the caller

    def _close_session(self) -> None:
        self._calls.close()
        self._calls.join()
        self._session.await_batches()
        self._session.close()

    def __reduce__(self) -> NoReturn:
        raise NotImplementedError("pool objects cannot be passed between processes or pickled")


def _check_arguments(initializer: object, options: dict[str, Any]) -> None:
    usage = "call HostsPool(client, initializer, initargs), with nodes=N for N processes per host"
    if initializer is not None and not callable(initializer):
        raise TypeError(f"initializer must be a callable, not {initializer!r}; {usage}")
    known = inspect.signature(open_cluster).parameters.keys() - {"name", "unknown"}
    if unknown := sorted(options.keys() - known):
        raise UsageError(
            f"cannot create a HostsPool with {', '.join(unknown)}: it has no such setting; {usage}"
        )


def _count_items(items: Any) -> int:
    with contextlib.suppress(OverflowError):  # a huge range
        return len(items) if type(items) in (list, tuple, range) else 0
    return 0


def _collect(
    stream: Stream, is_chunked: bool, progress: contextlib.AbstractContextManager[Advance | None]
) -> list[Any]:
    """Wait for all chunks. Return their results, or raise the first one's exception."""
    results: list[Any] = []
    failure = None
    try:
        with progress as advance:
            while (portion := stream.take_portion(None, advance)) is not None:
                if isinstance(portion, Failure):
                    failure = failure or portion
                elif failure is None:
                    results.extend(chain.from_iterable(portion) if is_chunked else portion)
    except BaseException as error:  # such as KeyboardInterrupt
        stream.stop(error)
        raise
    if failure is not None:
        raise failure.error
    return results


def _resolve(future: Future[Any], compute: Callable[[], Any]) -> None:
    with contextlib.suppress(InvalidStateError):  # `terminate` has cancelled it
        try:
            result = compute()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(result)
