"""The interface of `multiprocessing.Pool` on the nodes of all hosts, over a `HostsExecutor`."""

from __future__ import annotations

import contextlib
import inspect
import operator
import threading
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, InvalidStateError, ThreadPoolExecutor
from functools import partial
from itertools import chain
from typing import Any, NoReturn, Self, cast

from dsm_native._base.progress import check_progress, open_progress
from dsm_native._base.validation import NODES_MAX, check_count
from dsm_native._cluster.opening import open as open_cluster
from dsm_native._cluster.pools.results import AsyncResult, count_known
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Count, Duration
from dsm_native._native.tasks.worker_channel import GROUP_MAX
from dsm_native._native.weak_set import WeakSet
from dsm_native._tasks.shipping.functions import has_state
from dsm_native._tasks.shipping.sharing import is_mutable, share_mutable_object
from dsm_native.exceptions import UsageError
from dsm_native.mp.report import PoolReport
from dsm_native.mp.streams import check_buffersize
from dsm_native.scale.batch_sender import BatchSender, Session
from dsm_native.scale.batch_sizes import REFRESH_S, Capacity
from dsm_native.scale.batches import CALL, LISTED, SINGLE, TIMED, Failure, decode_runs
from dsm_native.scale.diagnosis import HOSTS_ANSWER_S, collect_stacks
from dsm_native.scale.encoding import CHUNKS_PER_SLOT
from dsm_native.scale.engines import engine_of
from dsm_native.scale.executor import HostsExecutor
from dsm_native.scale.host import describe_host
from dsm_native.scale.pool_code import identify_function
from dsm_native.scale.repeats import is_mostly_repeated
from dsm_native.scale.streams import Advance, Stream, StreamIterator

Call = Callable[..., Any]
Callback = Callable[[Any], object] | None
Progress = Callable[[int], object] | bool | None


class HostsPool:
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
        engine, nodes = engine_of(client, "HostsPool"), options.get("nodes")
        nodes = 1 if nodes is None else check_count("nodes", nodes, 1, NODES_MAX)
        self._capacity = Capacity(engine, nodes)
        self._executor = HostsExecutor(
            client, cluster=cluster, retries=retries, task_timeout=task_timeout, **options
        )
        self._session = Session(self._executor, initializer, tuple(initargs))
        self._process_count = 0, 0.0  # with the time at which it is due again
        self._is_timed, self._is_running = task_timeout is not None, True
        self._streams: WeakSet[Stream] = WeakSet()  # their threads keep the unfinished ones alive
        self._unfinished: dict[Future[Any], AsyncResult] = {}
        self._callbacks = ThreadPoolExecutor(1, "dsm callbacks")

    @property
    def _processes(self) -> int:
        """The number of nodes on the present hosts, at least 1. Samplers size their maps by it."""
        if time.monotonic() >= self._process_count[1]:
            executor = self._executor
            answers = executor._engine.ask_hosts(describe_host, executor._settings, HOSTS_ANSWER_S)
            hosts = dict(one for one in answers.values() if not isinstance(one, BaseException))
            self._process_count = sum(hosts.values()) or 1, time.monotonic() + REFRESH_S
        return self._process_count[0]

    # ---- one call --------------------------------------------------------------------------------

    def apply(
        self, func: Call, args: Iterable[Any] = (), kwds: Mapping[str, Any] | None = None
    ) -> Any:
        """Run ``func(*args, **kwds)`` on any host, and return its result or raise its exception."""
        return self.apply_async(func, args, kwds).get()

    def apply_async(
        self,
        func: Call,
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start ``func(*args, **kwds)`` on any host, and return its pending result.

        One thread of the pool calls `callback` with the result, or `error_callback` with the
        exception.
        """
        self._check_running()
        call: Future[Any] = Future()
        try:
            sender = BatchSender(self._session, func, CALL)
            batch = sender.send([sender.pack((tuple(args), dict(kwds or {})))])
        except UsageError:
            raise
        except Exception as error:  # as in `multiprocessing`, an unpicklable call fails its result
            call.set_exception(error)
        else:
            batch.add_done_callback(partial(self._schedule_decoding, call, [sender]))
        return self._track(call, callback, error_callback)

    def _schedule_decoding(
        self, call: Future[Any], senders: list[BatchSender], batch: Future[Any]
    ) -> None:
        """Unpickle the result in another thread, so that the engine's thread stays free."""
        compute = partial(_decode_call, senders.pop(), batch)  # the future retains its callbacks
        try:
            self._executor._reader.submit(_resolve, call, compute)
        except RuntimeError:  # the pool has ended, or the interpreter is exiting
            _resolve(call, compute)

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
        call.add_done_callback(schedule if callback or error_callback else finish)
        return result

    # ---- maps ------------------------------------------------------------------------------------

    def map(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: int | None = None,
        *,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Return ``[func(item) for item in iterable]``, computed on all hosts.

        Args:
            func: The function.
            iterable: The items.
            chunksize: The number of items that run in order in one process.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            return_exceptions: Whether an exception, a crash or a timeout takes its item's place in
                the results. A lost host does so for all items of its running batches.

        Raises:
            ValueError: If the pool is closed, or `chunksize` is less than 1.
        """
        items = _list_items(iterable)
        return self._start_map(func, items, chunksize, False, progress, return_exceptions)()

    def starmap(
        self,
        func: Call,
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        *,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Return ``[func(*item) for item in iterable]``. The other arguments are those of `map`."""
        items = _list_items(iterable)
        return self._start_map(func, items, chunksize, True, progress, return_exceptions)()

    def map_async(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start ``func(item)`` for each item, and return the pending list of results."""
        return self._map_async(func, iterable, chunksize, False, callback, error_callback)

    def starmap_async(
        self,
        func: Call,
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start ``func(*item)`` for each item, and return the pending list of results."""
        return self._map_async(func, iterable, chunksize, True, callback, error_callback)

    def imap(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: int = 1,
        *,
        buffersize: int | None = None,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> StreamIterator:
        """Return an iterator over ``func(item)`` for each item, in order.

        Args:
            func: The function.
            iterable: The items. It may be slow or endless.
            chunksize: The number of items that run in order in one process, and fail together.
                Chunks are sent in batches, so quick calls need no larger value.
            buffersize: The most chunks that are taken from the input and not yet read. Defaults
                to a few batches for each of the engine's slots.
            progress: As for `map`. It advances while the iterator is read.
            return_exceptions: As for `map`.

        Raises:
            ValueError: If the pool is closed, or `chunksize` or `buffersize` is less than 1.
        """
        return self._imap(func, iterable, chunksize, buffersize, True, progress, return_exceptions)

    def imap_unordered(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: int = 1,
        *,
        buffersize: int | None = None,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> StreamIterator:
        """Return an iterator like that of `imap`, with results in the order of their arrival."""
        return self._imap(func, iterable, chunksize, buffersize, False, progress, return_exceptions)

    def _imap(
        self,
        func: Call,
        items: Any,
        size: int,
        buffersize: int | None,
        is_ordered: bool,
        progress: Progress,
        returns: bool,
    ) -> StreamIterator:
        bound = check_buffersize(buffersize)
        check_progress(progress)
        stream = self._start(
            func, items, size, False, returns, is_ordered=is_ordered, buffersize=bound
        )
        results: Any = StreamIterator(stream, open_progress(progress, count_known(items)))
        if size > 1:  # as in `multiprocessing`, a generator, which ends at an exception
            results = (result for chunk in results for result in chunk)
        return cast(StreamIterator, results)

    def _map_async(
        self, func: Call, iterable: Any, size: int | None, is_star: bool, *callbacks: Callback
    ) -> AsyncResult:
        items, call = _list_items(iterable), Future[Any]()
        collect = self._start_map(func, items, size, is_star)
        threading.Thread(target=_resolve, args=(call, collect), name="dsm map", daemon=True).start()
        # As in `multiprocessing`, an empty map calls no callback.
        return self._track(call, *(callbacks if items else (None, None)))

    def _start_map(
        self,
        func: Call,
        items: Any,
        size: int | None,
        is_star: bool,
        progress: Progress = None,
        returns: bool = False,
    ) -> Callable[[], list[Any]]:
        """Start a map, and return the function that waits for its results."""
        check_progress(progress)
        block = 1
        if size is None or not items:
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
        self._check_running()
        if (size := operator.index(size)) < 1:
            raise ValueError(f"Chunksize must be 1+, not {size}")
        layout = SINGLE if size == 1 else TIMED if self._is_timed or returns else LISTED
        count = _count_items(items)  # 0 for an iterator
        size = min(size, GROUP_MAX) if layout == TIMED else size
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
        return collect_stacks(self._executor._engine, self._executor._id)

    # ---- shutdown --------------------------------------------------------------------------------

    def _check_running(self) -> None:
        if not self._is_running:
            raise ValueError("Pool not running")

    def close(self) -> None:
        """Accept no more calls. Outstanding calls continue."""
        self._is_running = False

    def join(self) -> None:
        """Wait for all calls and their callbacks. The hosts keep running.

        Raises:
            ValueError: If neither `close` nor `terminate` was called.
        """
        if self._is_running:
            raise ValueError("Pool is still running")
        streams = list(self._streams)
        for stream in streams:
            stream.lift_bound()
        for stream in streams:
            stream.join()
        for result in self._unfinished.copy().values():
            result.wait()
        self._executor.shutdown()
        self._session.close()
        self._callbacks.shutdown()

    def terminate(self) -> None:
        """Cancel the outstanding calls. The hosts interrupt those that have started."""
        self._is_running = False
        for future in self._unfinished.copy():
            future.cancel()
        streams = list(self._streams)
        for stream in streams:
            stream.stop(ValueError("Pool not running"))
        for stream in streams:
            stream.join()
        self._executor.abandon()
        self._executor.shutdown()
        self._session.close()
        self._callbacks.shutdown(wait=False)  # a callback may be the caller

    def __enter__(self) -> Self:
        self._check_running()
        return self

    def __exit__(self, *_: object) -> None:
        self.terminate()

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


def _list_items(iterable: Iterable[Any]) -> list[Any] | range:
    return iterable if type(iterable) is range else list(iterable)


def _count_items(items: Any) -> int:
    with contextlib.suppress(OverflowError):  # a huge range
        return len(items) if type(items) in (list, tuple, range) else 0
    return 0


def _decode_call(sender: BatchSender, batch: Future[Any]) -> Any:
    (run,) = decode_runs(sender.receive(batch).outcomes, sender.form, -1)
    if isinstance(run, Failure):
        raise run.error
    return run[0]


def _collect(
    stream: Stream, is_chunked: bool, progress: contextlib.AbstractContextManager[Advance | None]
) -> list[Any]:
    """Wait for all chunks. Return their results, or raise the first one's exception."""
    results: list[Any] = []
    failure = None
    try:
        with progress as advance:
            while (run := stream.take_run(None, advance)) is not None:
                if isinstance(run, Failure):
                    failure = failure or run
                elif failure is None:
                    results.extend(chain.from_iterable(run) if is_chunked else run)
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
