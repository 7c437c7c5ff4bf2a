"""Group commit for `put_async`: puts that arrive during a decision form the next batch.

A batch is one call in the lines of all its keys (call_threads.py). It joins them when the previous
batch with its timeout has ended, or just before another write of one of its keys does.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Hashable
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from dsm_native._native.values.codec import snapshot_value
from dsm_native._store.regions.steps import run_step
from dsm_native.exceptions import DSMError

if TYPE_CHECKING:
    from dsm_native._store.regions.replicated import ReplicatedRegion


class _Batches:
    """The puts of one event loop at one replica. The callbacks of its batches keep it alive."""

    def __init__(self, region: ReplicatedRegion) -> None:
        self._region, self._loop = region, asyncio.get_running_loop()
        # The next batch for each timeout. A timeout is listed while one of its batches is stored.
        self._waiting: dict[float | None, list[tuple[Any, Any, Hashable, asyncio.Future[None]]]]
        self._waiting = {}
        self._timeouts: dict[Hashable, float | None] = {}  # by the line of each waiting put
        self._running: set[threading.Event] = set()
        self._drain: asyncio.Future[None] | None = None

    def add(self, key: Any, value: Any, timeout: float | None) -> asyncio.Future[None]:
        line, done = self._region._name_line(key), self._loop.create_future()
        if self._timeouts.get(line, timeout) != timeout:
            self.flush(line)
        if timeout not in self._waiting:
            self._waiting[timeout] = []
            self._loop.call_soon(self._store_next, timeout)  # no task: that could be canceled
        self._waiting[timeout].append((key, value, line, done))
        self._timeouts[line] = timeout
        return done

    def flush(self, line: Hashable) -> None:
        if line in self._timeouts:
            self._store(self._timeouts[line])

    def delay_shutdown(self) -> None:
        """Make `asyncio.run` wait for the batches in progress, which no task may await anymore."""

        def drain() -> None:
            for end in ends:
                end.wait()

        if self._running and (self._drain is None or self._drain.done()):
            ends = list(self._running)
            with contextlib.suppress(RuntimeError):  # the loop's threads were shut down
                self._drain = self._loop.run_in_executor(None, drain)

    def _store_next(self, timeout: float | None) -> None:
        if self._waiting[timeout]:
            self._store(timeout).add_done_callback(lambda _: self._store_next(timeout))
        else:
            del self._waiting[timeout]

    def _store(self, timeout: float | None) -> asyncio.Future[None]:
        items, self._waiting[timeout] = self._waiting[timeout], []
        lines, end = {item[2] for item in items}, threading.Event()
        for line in lines:
            del self._timeouts[line]

        def store(_: float) -> None:
            try:
                self._region.put_many([item[:2] for item in items], timeout=timeout)
            finally:
                end.set()

        def finish(batch: asyncio.Future[None]) -> None:
            end.set()  # the batch may never have started
            self._running.remove(end)
            error = batch.exception()
            if isinstance(error, DSMError) and error.outcome == "partial":
                error.outcome = "unknown"  # each caller has written one item of the batch
            for *_, done in items:
                if done.cancelled():
                    continue
                if error is None:
                    done.set_result(None)
                else:
                    done.set_exception(error)

        try:
            threads = self._region._get_threads()
            batch = threads.submit(store, timeout, lines, lane="batches", is_strict=False)
        except (RuntimeError, DSMError) as error:  # no thread can start, or the cluster is closed
            batch = self._loop.create_future()
            batch.set_exception(error)
        self._running.add(end)
        batch.add_done_callback(finish)
        return batch


_batches: WeakValueDictionary[Hashable, _Batches] = WeakValueDictionary()


def _name_batches(region: ReplicatedRegion) -> Hashable:
    return asyncio.get_running_loop(), region._handle, region._index


async def put_grouped(
    region: ReplicatedRegion, key: Any, value: Any, timeout: float | None
) -> None:
    """Store the value in one batch with the concurrent puts of this event loop."""
    # An invalid item must not fail the whole batch, and other coroutines may reuse the value.
    value = snapshot_value(value, region.allow_pickle)
    await run_step((region._handle, region._number), region._encode_write, key, value)
    if (batches := _batches.get(name := _name_batches(region))) is None:
        batches = _batches[name] = _Batches(region)
    try:
        await batches.add(key, value, timeout)
    except asyncio.CancelledError:
        batches.delay_shutdown()
        raise


async def flush_puts(region: ReplicatedRegion, key: Any) -> None:
    """Move this loop's earlier puts of a key into its line, so that the next write follows them."""
    await run_step((region._handle, region._number), lambda: None)  # a put may have stalled
    if (batches := _batches.get(_name_batches(region))) is not None:
        batches.flush(region._name_line(key))
