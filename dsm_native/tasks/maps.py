"""Maps: one task per item, with the results in order.

`MapResults` stores results by index, and the calling thread waits for them. A map holds no
reference to a result that it has yielded.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterable, Iterator
from operator import length_hint
from typing import TYPE_CHECKING, Any

from dsm_native._native.worker_channel import MISSING, MapResults, Outcome, Supply, Wakeup
from dsm_native.nodes.lifetimes import leave_soon
from dsm_native.tasks.outcomes import RemoteTraceback

if TYPE_CHECKING:
    from dsm_native.tasks.executor import ClusterExecutor
    from dsm_native.tasks.scheduler import Scheduler

PROGRESS_INTERVAL_S = 0.1  # between progress reports
AHEAD_MIN, AHEAD_MAX = 2, 512  # tasks per node that are created ahead of the results
ALL = 1 << 60


class RunningMaps:
    """Publishes the progress of this process's maps for monitoring."""

    def __init__(self, wakeup: Wakeup) -> None:
        self._wakeup = wakeup
        self._running: dict[int, tuple[int, int]] = {}  # finished items and total items

    def report(self, supply: Supply, done: int, items: int) -> None:
        """Record that `done` of at least `items` items have finished."""
        _, known = self._running.get(id(supply.receiver), (0, 0))
        self._running[id(supply.receiver)] = (done, max(items, known))
        self._publish()

    def forget(self, supply: Supply) -> None:
        """Remove a map that has ended."""
        self._running.pop(id(supply.receiver), None)
        self._publish()

    def items_of(self, map_results: MapResults) -> int:
        """Return the number of items that a running map is known to have, or 0."""
        return self._running.get(id(map_results), (0, 0))[1]

    def _publish(self) -> None:
        running = list(self._running.values())
        self._wakeup.report_progress(
            sum(done for done, _ in running), sum(all_ for _, all_ in running)
        )


def _supply(
    executor: ClusterExecutor, function: Any, items: Iterable[Any], at_once: bool
) -> Supply:
    scheduler = executor._scheduler
    nodes = max(1, len(scheduler.channels))
    min_ahead, max_ahead = (ALL, ALL) if at_once else (AHEAD_MIN * nodes, AHEAD_MAX * nodes)
    map_results = MapResults(min_ahead, max_ahead, executor._unfinished_maps)
    entry = executor._entry(function, mapped=True)
    return Supply(
        entry, map_results, iter(items), executor._payloads, executor._retries, executor._timeout
    )


def start_map(executor: ClusterExecutor, function: Any, items: Iterable[Any]) -> MapResults:
    """Queue one task per item, and return the object that collects the results by index."""
    supply = _supply(executor, function, items, at_once=True)
    executor._keep_alive()
    try:
        while supply.more:
            executor._scheduler.submit(supply, executor._lane)
    except BaseException:
        executor._scheduler.abandon(supply.receiver)
        executor._unfinished_maps.discard(supply.receiver)  # setup may have been interrupted
        raise
    return supply.receiver


def results_of(
    executor: ClusterExecutor, map_results: MapResults, end: float | None
) -> Iterator[Any]:
    """Yield the results in order until the deadline `end`, retaining none of them."""
    try:
        for index in range(len(map_results.results)):
            yield _result(executor, map_results.results, index, end)
    finally:
        if map_results.missing:
            executor._scheduler.abandon(map_results)
        del map_results  # break the cycle through an exception's traceback


def each_of(executor: ClusterExecutor, map_results: MapResults) -> list[Any]:
    """Wait for all results and return them in order, with the exception of each failed task."""
    outcomes: list[Any] = []
    try:
        for index in range(len(map_results.results)):
            try:
                outcomes.append(_result(executor, map_results.results, index, None))
            except Exception as error:
                outcomes.append(error)
    finally:
        if map_results.missing:
            executor._scheduler.abandon(map_results)
    return outcomes


def _result(executor: ClusterExecutor, results: list[Any], index: int, end: float | None) -> Any:
    if results[index] is MISSING:
        _await_result(executor, results, index, end)
    entry, results[index] = results[index], None
    return executor._result_of(entry)


def _await_result(
    executor: ClusterExecutor, results: list[Any], index: int, end: float | None
) -> None:
    remaining = None if end is None else end - time.monotonic()
    if not executor._scheduler.wait_until(lambda: results[index] is not MISSING, remaining):
        raise TimeoutError


class Star:
    """Calls a function with the items of a tuple as its arguments."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function

    def __call__(self, row: tuple[Any, ...]) -> Any:
        return self.function(*row)


class Chunk(Star):
    """Calls a function for each row of a list, and returns the list of results."""

    def __call__(self, rows: Any) -> Any:
        function = self.function
        return [function(*row) for row in rows]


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


def chunks_of(rows: Iterable[Any], size: int) -> Iterator[list[Any]]:
    """Return an iterator over lists of `size` rows. The last list may be shorter."""
    remaining = iter(rows)
    return iter(lambda: [*itertools.islice(remaining, size)], [])


def flat(lists: Iterator[list[Any]]) -> Iterator[Any]:
    """Yield the items of the lists, removing each from its list."""
    for items in lists:
        items.reverse()
        while items:
            yield items.pop()


def run_map(
    executor: ClusterExecutor,
    function: Callable[[Any], Any],
    items: Iterable[Any],
    progress: Callable[[int], None] | None,
) -> list[Any]:
    """Return all results in order. Raise the first failure after the map's tasks have stopped."""
    supply = _supply(executor, function, items, at_once=False)
    executor._scheduler.maps.report(supply, 0, length_hint(items))
    try:
        return _run(executor, supply, progress)
    except Exception as error:  # from a task, the iterable or `progress`
        _cancel_and_wait(executor._scheduler, supply.receiver)
        if isinstance(error.__cause__, RemoteTraceback):
            error.__traceback__ = None  # the cause has the remote traceback
        raise
    finally:
        executor._scheduler.maps.forget(supply)
        if supply.receiver.missing:
            executor._scheduler.abandon(supply.receiver)
            executor._unfinished_maps.discard(supply.receiver)  # setup may have been interrupted


def _run(
    executor: ClusterExecutor, supply: Supply, progress: Callable[[int], None] | None
) -> list[Any]:
    # Iterating, unpickling and `progress` may run any code, so they happen between the waits.
    scheduler, map_results, results = executor._scheduler, supply.receiver, supply.receiver.results
    read = reported = 0
    shown_at = time.monotonic()

    def has_work() -> bool:
        if map_results.failure is not None or (supply.more and map_results.hungry()):
            return True
        return (progress is not None and reported < len(results) - map_results.missing) or (
            results[read] is not MISSING
        )

    while supply.more or read < len(results):
        if supply.more and map_results.hungry():
            scheduler.submit(supply, executor._lane)
        else:
            scheduler.wait_until(has_work, PROGRESS_INTERVAL_S)
        if map_results.failure is not None:
            _cancel_and_wait(scheduler, map_results)
            executor._result_of(map_results.failure)
        while progress is not None and reported < len(results) - map_results.missing:
            reported += 1
            progress(1)
        while read < len(results) and results[read] is not MISSING:
            if type(results[read]) is Outcome:
                results[read] = executor._result_of(results[read])
            read += 1
        if time.monotonic() - shown_at >= PROGRESS_INTERVAL_S:
            shown_at = time.monotonic()
            scheduler.maps.report(supply, len(results) - map_results.missing, len(results))
    return results


def _cancel_and_wait(scheduler: Scheduler, map_results: MapResults) -> None:
    scheduler.abandon(map_results)
    scheduler.wait_until(lambda: not map_results.missing, None)
