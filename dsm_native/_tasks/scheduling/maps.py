"""Maps: many calls of one function, which run in bundles (bundle_format.pxi).

A `Supply` serializes the items, and `MapResults` stores the results by index. This module has the
three ways to wait for them: as a list, as an iterator and as a future. A map holds no reference to
a result that it has yielded.
"""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any

from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Duration, optional_timeout
from dsm_native._native.tasks.worker_channel import (
    ALL,
    CHUNK_ITEMS_MAX,
    MISSING,
    MapResults,
    Outcome,
    Supply,
)
from dsm_native._tasks.nodes.lifetimes import leave_soon
from dsm_native._tasks.scheduling.chunk_input import are_stored, has_sharing_chunk
from dsm_native._tasks.scheduling.diverted import diverted_results
from dsm_native._tasks.scheduling.future import LazyFuture
from dsm_native._tasks.scheduling.inputs import take_futures
from dsm_native._tasks.scheduling.outcomes import RemoteTraceback
from dsm_native._tasks.shipping.global_generators import refuse_bound_generators
from dsm_native._tasks.shipping.pickling import is_importable
from dsm_native._tasks.shipping.sharing import is_mutable, share_mutable_object
from dsm_native.exceptions import ClosedError, DSMError, UsageError

if TYPE_CHECKING:
    from dsm_native._native.tasks.worker_endpoint import BundleRun
    from dsm_native._tasks.scheduling.scheduler import Scheduler
    from dsm_native._tasks.scheduling.submitter import Submitter

PROGRESS_INTERVAL_S = 0.1  # between progress reports
REFILL_SHARE = 8  # a buffer is refilled when one in this many of its results has been taken
AHEAD_MIN, AHEAD_MAX = 2, 512  # items per node that are created ahead of the results


class Chunked:
    """The task function of a wrapped map. A node calls it once per bundle, not once per item."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function

    def __call__(self, bundle: BundleRun) -> None:
        bundle.call_each(self.function, bundle.items)


def rows_of(iterables: tuple[Iterable[Any], ...]) -> tuple[Iterable[Any], bool]:
    """Return the items of a map over these iterables, and whether each is a tuple of arguments."""
    return (iterables[0], False) if len(iterables) == 1 else (zip(*iterables, strict=False), True)


def start_map(
    submitter: Submitter,
    function: Any,
    items: Iterable[Any],
    star: bool = False,
    chunksize: int = 1,
    payloads: Any = None,
) -> MapResults:
    """Queue all items, and return the object that collects the results by index."""
    counted = submitter.settings.max_tasks_per_child is not None  # a chunk then counts as one task
    wrapped = counted or chunksize > 1
    entry = submitter.encode_function(Chunked(function) if wrapped else function, mapped=True)
    whole = counted or (chunksize > 1 and is_mutable(function))
    map_results = MapResults(
        submitter, submitter.width, star=star, wrapped=wrapped, prompt=True, whole=whole
    )
    payloads = payloads or submitter.payloads
    chunk_test = choose_chunk_test(whole, chunksize)
    return submit_all(
        submitter, Supply(entry, map_results, items, payloads, chunksize, None, chunk_test)
    )


def choose_chunk_test(is_whole: bool, chunksize: int) -> Callable[[list[Any]], bool]:
    """Return the function that decides whether the items of a chunk must run on one copy."""

    def is_indivisible(items: list[Any]) -> bool:
        if not (is_whole or share_mutable_object(items)):
            return False
        if len(items) > CHUNK_ITEMS_MAX:
            raise UsageError(
                f"cannot run a chunk of {len(items):,} items on one copy of the callable and of "
                f"the objects that they share; pass a chunksize of at most {CHUNK_ITEMS_MAX:,}"
            )
        return True

    return is_indivisible if is_whole or chunksize > CHUNK_ITEMS_MAX else share_mutable_object


def submit_chunk(
    submitter: Submitter, function: Any, map_results: MapResults, chunk: Any, count: int
) -> MapResults:
    """Queue `count` items of a wrapped map, which are all within the value `chunk`."""
    supply = Supply(submitter.prepare(function), map_results, (), submitter.payloads)
    try:
        submitter.scheduler.submit((supply.bundle_chunk(chunk, count),))
    except BaseException:
        submitter.scheduler.abandon(map_results)
        submitter.maps.discard(map_results)  # the task may not have been queued
        raise
    return map_results


def submit_all(submitter: Submitter, supply: Supply) -> MapResults:
    """Queue all items of the supply, and return the object that collects their results."""
    submitter.keep_alive()
    try:
        while supply.more:
            submitter.scheduler.submit(supply, submitter.lane)
    except BaseException:
        submitter.scheduler.abandon(supply.receiver)
        submitter.maps.discard(supply.receiver)  # setup may have been interrupted
        raise
    return supply.receiver


def results_of(submitter: Submitter, map_results: MapResults, end: float | None) -> Iterator[Any]:
    """Yield the results in order until the deadline `end`, retaining none of them."""
    pop = submitter.pop_after_records(map_results)
    try:
        for _ in range(map_results.created):
            while (entry := pop()) is MISSING:
                if not submitter.wait_until(map_results.has_next, _time_until(end)):
                    raise TimeoutError
            if type(entry) is Outcome:
                yield submitter.result_of((entry, entry := None)[0])
            else:
                yield (entry, entry := None)[0]  # the frame must not retain it
    finally:
        if map_results.missing:
            submitter.scheduler.abandon(map_results)
        del map_results, pop  # break the cycle through an exception's traceback


def buffered_results(
    submitter: Submitter,
    function: Any,
    iterables: tuple[Iterable[Any], ...],
    end: float | None,
    size: int,
    chunksize: int = 1,
) -> Iterator[Any]:
    """Submit `size` tasks and yield None. Then yield the results, with at most that many ahead.

    As with `submit`, each task gets its own copy of a callable object. Each refill of the buffer
    sends the function in its current state, because the caller may change it between results.
    """
    items, star = rows_of(iterables)
    items = iter(items)
    dependent: list[Any] = []

    def until_future() -> Iterator[Any]:
        for item in items:
            if submitter.is_shut_down:
                submitter.check()
            if take_futures(item, {})[0] if star else issubclass(type(item), Future):
                dependent.append(item)
                return
            yield item

    submitter.check()
    scheduler, independent = submitter.scheduler, until_future()
    chunksize = _choose_buffered_chunksize(function, iterables, chunksize)
    whole = chunksize > 1 or submitter.settings.max_tasks_per_child is not None
    encode = partial(submitter.encode_function, Chunked(function) if whole else function)
    encoded = encode()
    results = MapResults(
        submitter, submitter.width, star=star, wrapped=whole, prompt=True, whole=whole
    )
    supply = Supply(encoded, results, independent, submitter.payloads, chunksize)
    results.least, results.unread_max = AHEAD_MIN * submitter.width * chunksize, size * chunksize

    def refill() -> int:
        nonlocal encoded, supply
        if results.taken and supply.more and results.needs_items():
            previous, encoded = encoded, encode()
            if encoded is not previous:
                supply = Supply(encoded, results, independent, submitter.payloads, chunksize)
        while supply.more and results.needs_items():
            scheduler.submit(supply, submitter.lane)
            submitter.keep_alive()
        return results.taken + (results.created - results.taken) // REFILL_SHARE

    try:
        refill_at = refill()
        if is_bundled := bool(results.created or not dependent):
            yield None
        pop = submitter.pop_after_records(results)
        while results.taken < results.created:
            while (entry := pop()) is MISSING:
                refill_at = refill()
                if not submitter.wait_until(results.has_next, _time_until(end)):
                    raise TimeoutError
            if results.taken >= refill_at:
                refill_at = refill()
            yield submitter.result_of((entry, entry := None)[0])  # the frame must not retain it
    finally:
        if results.missing:
            scheduler.abandon(results)
    if dependent:
        rest = itertools.chain(dependent, items)
        singles = _dependent_results(submitter, function, rest if star else zip(rest), end, size)
        if is_bundled:
            next(singles)
        yield from singles


def _choose_buffered_chunksize(
    function: Any, iterables: tuple[Iterable[Any], ...], chunksize: int
) -> int:
    """Return the items per task. Reading a chunk of an iterator could exceed the buffer."""
    if chunksize == 1:
        return 1
    if are_stored(iterables):
        return chunksize if is_mutable(function) or has_sharing_chunk(iterables, chunksize) else 1
    if is_mutable(function):
        raise UsageError(
            "cannot map an iterator with both chunksize and buffersize: the items of a chunk would "
            "not share the state of the callable; pass a list, or omit one of the two settings"
        )
    return 1


def _dependent_results(
    submitter: Submitter, function: Any, rows: Iterable[Any], end: float | None, size: int
) -> Iterator[Any]:
    """Like `buffered_results`, for items that wait for futures and so cannot join a bundle."""
    calls = (submitter.submit(function, row, {}) for row in rows)
    waiting: deque[Future[Any]] = deque()
    try:
        waiting.extend(itertools.islice(calls, size))
        yield None
        while waiting:
            waiting[0].exception(_time_until(end))
            waiting.extend(itertools.islice(calls, 1))
            yield waiting.popleft().result()
    finally:
        for future in waiting:
            submitter.scheduler.abandon(future)


def _time_until(end: float | None) -> float | None:
    return None if end is None else end - time.monotonic()


def each_of(submitter: Submitter, map_results: MapResults) -> list[Any]:
    """Wait for all results and return them in order, with the exception of each failed item."""
    try:
        submitter.wait_until(lambda: not map_results.missing, None)
    finally:
        if map_results.missing:
            submitter.scheduler.abandon(map_results)
    submitter.await_records()
    return map_results.decode_arrived(partial(_result_or_exception, submitter))


def _result_or_exception(submitter: Submitter, outcome: Outcome) -> Any:
    try:
        succeeded, value = submitter.read_outcome(outcome)
    except Exception as error:  # the result cannot be unpickled
        return error
    if not succeeded and isinstance(value, ClosedError):
        submitter.scheduler.check_running()  # the end of the cluster is no outcome of one item
    return value


class _FailedItemError(Exception):
    """Ends the decoding of a map's results."""


class MapFuture(LazyFuture[list[Any]]):
    """The list of results of a map whose items are all queued. It has no waiters.

    Args:
        submitter: The map's submitter.
        map_results: The map.
        fails_fast: Whether the future is done at the first failure. Otherwise it waits for all
            items, and has the exception of the first item that failed. A lost worker always ends
            the map at once.
    """

    def __init__(
        self, submitter: Submitter, map_results: MapResults, fails_fast: bool = False
    ) -> None:
        super().__init__(submitter.callbacks)
        self._unread = map_results
        self._submitter, self._map, self._fails_fast = submitter, map_results, fails_fast
        self._decoding = threading.RLock()

    def done(self) -> bool:
        """Return whether the outcome is known."""
        results = self._map
        has_failed = results.loss is not None or (self._fails_fast and results.failure is not None)
        return has_failed or not results.missing

    def cancel(self) -> bool:
        """Return False, because a map is cancelled through its submitter."""
        return False

    def add_done_callback(self, fn: Callable[[Any], object]) -> None:
        """Call `fn(self)` in the submitter's callback thread. A map has only one callback."""
        self._callbacks.start()
        self._map.call_when_done(self._callbacks.calls, partial(fn, self), self._fails_fast)

    def _await(self, timeout: Duration | None) -> None:
        try:
            if not self.done() and not self._submitter.scheduler.wait_until(
                self.done, optional_timeout(timeout)
            ):
                raise TimeoutError
            self._submitter.await_records()
        except KeyboardInterrupt:
            self._submitter.scheduler.abandon(self._map)
            raise

    def _read(self) -> None:
        with self._decoding:
            if self._unread is None:
                return
            try:
                if self._fails_fast and self._map.failure is not None:
                    self._decode(self._map.failure)
                if self._map.loss is not None:
                    self._submitter.scheduler.abandon(self._map)
                    self._exception = self._map.loss
                else:
                    self._result = self._map.decode_arrived(self._decode)
            except _FailedItemError:
                pass
            self._state, self._unread = "FINISHED", None

    def _decode(self, outcome: Outcome) -> Any:
        succeeded, value = self._submitter.read_outcome(outcome)
        if not succeeded:
            self._exception = value
            raise _FailedItemError
        return value

    def _result_bytes(self) -> int:
        """Return an estimate of the encoded size of all results."""
        return max(self._map.result_bytes, 0) * (self._map.created - self._map.first)


_counted_tasks = itertools.count(1)  # of this process, on a node


class Counted:
    """A call after which the node's process is replaced, once it has run `limit` such calls."""

    def __init__(self, function: Callable[..., Any], limit: int) -> None:
        self.function, self._limit = function, limit

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return self.function(*args, **kwargs)
        finally:
            if next(_counted_tasks) >= self._limit:
                leave_soon()


def lazy_supply(
    submitter: Submitter,
    function: Callable[..., Any],
    iterables: tuple[Iterable[Any], ...],
    prompt: bool,
    return_exceptions: bool,
) -> Supply:
    """Return the supply for `Cluster.map`, which reads a bounded distance ahead."""
    refuse_bound_generators(function, iterables, is_importable)
    items, star = rows_of(iterables)
    nodes, stop_within = submitter.width, 0 if return_exceptions else ALL
    map_results = MapResults(submitter, nodes, star=star, prompt=prompt, stop_within=stop_within)
    map_results.least, map_results.most = AHEAD_MIN * nodes, AHEAD_MAX * nodes
    entry = submitter.encode_function(function, mapped=True)
    is_item_error = _is_item_error if return_exceptions else None
    # A progress callback is code of the program.
    payloads = submitter.payloads if prompt else submitter.payloads.for_items(*iterables)
    return Supply(entry, map_results, items, payloads, 1, is_item_error)


def _is_item_error(error: Exception) -> bool:
    return not isinstance(error, DSMError)


def run_map(
    submitter: Submitter,
    supply: Supply,
    total: int,
    progress: Callable[[int], None] | None = None,
    on_failure: str = "raise",
) -> list[Any]:
    """Run the items of a supply, and return all results in order.

    Args:
        submitter: The map's submitter.
        supply: The items.
        total: The expected number of items, or 0.
        progress: Called with the number of items that have finished since its last call.
        on_failure: "raise" raises the first failure after the map's tasks have stopped. "finish"
            lets them finish, and raises the exception of the first item that failed, unless a
            worker is lost. "return" puts each exception in the place of its result.
    """
    submitter.scheduler.maps.report(supply, 0, total)
    try:
        results = _run(submitter, supply, progress, on_failure)
    except Exception as error:  # from a task, the iterable or `progress`
        _cancel_and_wait(submitter.scheduler, supply.receiver)
        submitter.await_records()
        if isinstance(error.__cause__, RemoteTraceback):
            error.__traceback__ = None  # the cause has the remote traceback
        raise
    except KeyboardInterrupt:
        submitter.cancel_after_ctrl_c()
        raise
    finally:
        submitter.scheduler.maps.forget(supply)
        if supply.receiver.missing:
            submitter.scheduler.abandon(supply.receiver)
            submitter.maps.discard(supply.receiver)  # setup may have been interrupted
    submitter.await_records()
    return results


def _run(
    submitter: Submitter,
    supply: Supply,
    progress: Callable[[int], None] | None,
    on_failure: str,
) -> list[Any]:
    # Iterating, unpickling and `progress` may run any code, so they happen between the waits.
    scheduler, map_results = submitter.scheduler, supply.receiver
    read: Callable[[Outcome], Any] = submitter.result_of
    if on_failure == "return":
        read = partial(_result_or_exception, submitter)
    raises, decodes, reported, shown_at = on_failure == "raise", True, 0, time.monotonic()

    def must_stop() -> bool:
        if raises:
            return map_results.failure is not None
        return on_failure == "finish" and map_results.loss is not None

    def has_work() -> bool:
        if not map_results.missing or (supply.more and map_results.needs_items()):
            return True
        if progress is not None and reported < map_results.created - map_results.missing:
            return True
        if must_stop():
            return True
        return decodes and map_results.has_encoded()

    while supply.more or map_results.missing or (progress and reported < map_results.created):
        if supply.more and map_results.needs_items():
            scheduler.submit(supply, submitter.lane)
            scheduler.poll()
        else:
            scheduler.wait_until(has_work, PROGRESS_INTERVAL_S)
        if must_stop():
            break
        finished = map_results.created - map_results.missing
        if progress is not None and reported < finished:
            progress(finished - reported)
            reported = finished
        if diverted_results:  # the running tasks need the memory first
            decodes = False
        try:
            if decodes:
                map_results.decode_arrived(read)
        except Exception:
            if on_failure != "finish":
                raise
            decodes = False  # the exception is raised again below
        if time.monotonic() - shown_at >= PROGRESS_INTERVAL_S:
            shown_at = time.monotonic()
            scheduler.maps.report(supply, finished, map_results.created)
    if must_stop():
        _cancel_and_wait(scheduler, map_results)
        if not raises and map_results.loss is not None:
            raise map_results.loss
        submitter.result_of(map_results.failure)
    return map_results.decode_arrived(read)


def _cancel_and_wait(scheduler: Scheduler, map_results: MapResults) -> None:
    scheduler.abandon(map_results)
    scheduler.wait_until(lambda: not map_results.missing, None)
