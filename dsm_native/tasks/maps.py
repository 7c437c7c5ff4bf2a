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

TOLD_S = 0.1  # between two times that a map tells how far it is
AHEAD_LEAST, AHEAD_MOST = 2, 512  # tasks per node that are made before earlier ones are done
ALL = 1 << 60


class RunningMaps:
    """How far the maps of this process are, for who looks at the cluster."""

    def __init__(self, wakeup: Wakeup) -> None:
        self._wakeup = wakeup
        self._running: dict[int, tuple[int, int]] = {}  # items done, items in all

    def tell(self, supply: Supply, done: int, items: int) -> None:
        """So many are done, of so many at least."""
        _, known = self._running.get(id(supply.receiver), (0, 0))
        self._running[id(supply.receiver)] = (done, max(items, known))
        self._publish()

    def forget(self, supply: Supply) -> None:
        """The map has ended."""
        self._running.pop(id(supply.receiver), None)
        self._publish()

    def items_of(self, map_results: MapResults) -> int:
        """Return the number of items that a running map is known to have, or 0."""
        return self._running.get(id(map_results), (0, 0))[1]

    def _publish(self) -> None:
        running = list(self._running.values())
        self._wakeup.tell_progress(
            sum(done for done, _ in running), sum(all_ for _, all_ in running)
        )


def _supply(pool: ClusterExecutor, function: Any, items: Iterable[Any], at_once: bool) -> Supply:
    backend = pool._backend
    nodes = max(1, len(backend.channels))
    limits = (ALL, ALL) if at_once else (AHEAD_LEAST * nodes, AHEAD_MOST * nodes)
    map_results = MapResults(*limits, pool._unfinished_maps)
    entry = pool._entry(function, mapped=True)
    return Supply(entry, map_results, iter(items), pool._payloads, pool._retries, pool._timeout)


def start_map(pool: ClusterExecutor, function: Any, items: Iterable[Any]) -> MapResults:
    """Queues a task per item; the results are gathered by index."""
    supply = _supply(pool, function, items, at_once=True)
    pool.hold()
    try:
        while supply.more:
            pool._backend.submit(supply, pool._lane)
    except BaseException:
        pool._backend.abandon(supply.receiver)
        pool._unfinished_maps.discard(supply.receiver)  # an interrupt may have cut it
        raise
    return supply.receiver


def results_of(pool: ClusterExecutor, map_results: MapResults, end: float | None) -> Iterator[Any]:
    """Yields the results in order, by `end`. What it has yielded it refers to no more."""
    try:
        for index in range(len(map_results.results)):
            yield _result(pool, map_results.results, index, end)
    finally:
        if map_results.missing:
            pool._backend.abandon(map_results)
        del map_results  # which refers to the exception, whose traceback refers to this frame


def each_of(pool: ClusterExecutor, map_results: MapResults) -> list[Any]:
    """All results in order, and the exception in place of one that there is none of. Blocks."""
    found: list[Any] = []
    try:
        for index in range(len(map_results.results)):
            try:
                found.append(_result(pool, map_results.results, index, None))
            except Exception as error:
                found.append(error)
    finally:
        if map_results.missing:
            pool._backend.abandon(map_results)
    return found


def _result(pool: ClusterExecutor, results: list[Any], index: int, end: float | None) -> Any:
    if results[index] is MISSING:
        _await_result(pool, results, index, end)
    entry, results[index] = results[index], None
    return pool.result_of(entry)


def _await_result(pool: ClusterExecutor, results: list[Any], index: int, end: float | None) -> None:
    left = None if end is None else end - time.monotonic()
    if not pool._backend.wait_until(lambda: results[index] is not MISSING, left):
        raise TimeoutError


class Star:
    """Calls with the items of a tuple as arguments."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function

    def __call__(self, row: tuple[Any, ...]) -> Any:
        return self.function(*row)


class Chunk(Star):
    """Calls for each row of a list, and returns the list of results."""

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


def flat(lists: Iterator[list[Any]]) -> Iterator[Any]:
    """The items of the lists, each let go of as it is passed on."""
    for items in lists:
        items.reverse()
        while items:
            yield items.pop()


def run_map(
    pool: ClusterExecutor,
    function: Callable[[Any], Any],
    items: Iterable[Any],
    progress: Callable[[int], None] | None,
) -> list[Any]:
    """All results in order; the first failure is raised once nothing of the map runs any more."""
    supply = _supply(pool, function, items, at_once=False)
    pool._backend.maps.tell(supply, 0, length_hint(items))
    try:
        return _run(pool, supply, progress)
    except Exception as error:  # of a task, of an item, or of `progress`
        _end(pool._backend, supply.receiver)
        if isinstance(error.__cause__, RemoteTraceback):
            error.__traceback__ = None  # where it was raised is in its cause
        raise
    finally:
        pool._backend.maps.forget(supply)
        if supply.receiver.missing:
            pool._backend.abandon(supply.receiver)
            pool._unfinished_maps.discard(supply.receiver)  # an interrupt may have cut it


def _run(
    pool: ClusterExecutor, supply: Supply, progress: Callable[[int], None] | None
) -> list[Any]:
    # Items are made, results are read, and `progress` is called between the waits: all of these may
    # run anything.
    backend, map_results, results = pool._backend, supply.receiver, supply.receiver.results
    read = told = 0
    shown_at = time.monotonic()

    def news() -> bool:
        if map_results.failure is not None or (supply.more and map_results.hungry()):
            return True
        return (progress is not None and told < len(results) - map_results.missing) or (
            results[read] is not MISSING
        )

    while supply.more or read < len(results):
        if supply.more and map_results.hungry():
            backend.submit(supply, pool._lane)
        else:
            backend.wait_until(news, TOLD_S)
        if map_results.failure is not None:
            _end(backend, map_results)
            pool.result_of(map_results.failure)
        while progress is not None and told < len(results) - map_results.missing:
            told += 1
            progress(1)
        while read < len(results) and results[read] is not MISSING:
            if type(results[read]) is Outcome:
                results[read] = pool.result_of(results[read])
            read += 1
        if time.monotonic() - shown_at >= TOLD_S:
            shown_at = time.monotonic()
            backend.maps.tell(supply, len(results) - map_results.missing, len(results))
    return results


def _end(backend: Scheduler, map_results: MapResults) -> None:
    backend.abandon(map_results)
    backend.wait_until(lambda: not map_results.missing, None)
