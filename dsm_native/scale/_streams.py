"""One map of a pool or an executor, from its input to its results.

A pool's feeder thread reads and encodes the input, which may block or depend on earlier results.
For an executor, the program's thread is the feeder. The dispatcher thread sends batches and decodes
replies. Chunks are numbered in the input's order, and each is in exactly one place:

    _fresh -> _unsent -> _running -> _finished -> the reader
                 ^----------'  if its host has not started it

One condition guards this state, except that the feeder appends to `_fresh` without it. No code of
the program or the engine runs under it.
"""

from __future__ import annotations

import contextlib
import heapq
import math
import multiprocessing
import sys
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import AbstractContextManager, ExitStack
from itertools import chain, islice
from multiprocessing.pool import IMapIterator
from typing import Any

from dsm_native._base.deadline import time_left
from dsm_native._base.exit_steps import announce_wait
from dsm_native._base.notes import note_input_thread, note_item, wrap_stop_iteration
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Duration, deadline_of
from dsm_native.exceptions import WorkerLostError
from dsm_native.scale._batch_sender import BatchSender
from dsm_native.scale._batch_sizes import ENTRIES_MAX, BatchSizes, Capacity, Demand, Host
from dsm_native.scale._batches import (
    BATCH_BYTES,
    BATCH_S,
    SINGLE,
    TIMED,
    Failure,
    Portion,
    count_chunks,
    decode_portions,
)
from dsm_native.scale._host_batches import BatchReply
from dsm_native.scale._messages import NUMBERS

TICK_S = 0.01  # between two checks of an incomplete batch
FILL_S = 0.2  # after which an incomplete batch is sent
TICK_CHUNKS_MIN = 20  # an input that yields fewer per tick is not waited for
FEED_CHUNKS_MAX = 4 * ENTRIES_MAX  # in one list of `_unsent`, whose rest each batch copies
UNREAD_BYTES_PER_SLOT = 4 * BATCH_BYTES
PORTION_BYTES, RESULT_BYTES = 1 << 16, 64  # that each counts as while unread, besides its data
Advance = Callable[[int], None]


class Stream:
    """Runs the chunks of an input, and provides their results in portions.

    Args:
        sender: The map's function and session.
        capacity: That of the pool.
        is_ordered: False to provide the portions as they arrive.
        buffersize: The most chunks that are taken and not yet read, or 0.
        block: A failure skips the later unsent chunks of its block of this many. They yield None.
        total: The expected number of chunks, or 0.
        function: As for `BatchSizes`.
        stops_at_loss: Whether a `WorkerLostError` ends the map at once.
        first: The number of the first chunk.
        batch_max: The most chunks in a batch.
    """

    def __init__(
        self,
        sender: BatchSender,
        capacity: Capacity,
        is_ordered: bool = True,
        buffersize: int = 0,
        block: int = 1,
        total: int = 0,
        function: Hashable = None,
        stops_at_loss: bool = False,
        first: int = 0,
        batch_max: int = ENTRIES_MAX,
    ) -> None:
        self._sender, self._capacity, self._total = sender, capacity, total
        self._sizes = BatchSizes(capacity, total, function, batch_max)
        self._is_ordered, self._buffersize, self._block = is_ordered, buffersize, block
        self.form, self._stops_at_loss = sender.form, stops_at_loss
        self._last_chunk = -1, 0  # the number and the length of a chunk that is shorter
        self._unreported = 0  # finished items that `take_portion` has not passed to `advance`
        self._changed = threading.Condition()
        self._fresh: list[Any] = []
        self._unsent: list[tuple[int, Sequence[Any]]] = []  # a heap, by the first chunk's number
        self._running: dict[Future[BatchReply], tuple[int, Sequence[Any]]] = {}
        self._places: dict[
            Future[BatchReply], tuple[Host | None, float]
        ] = {}  # with their start times
        self._replied: deque[Future[BatchReply]] = deque()
        self._finished: dict[int, tuple[Portion, int]] = {}  # with their bytes, by output position
        self._first_failures: dict[int, int] = {}  # by block
        # The numbers of chunks that have left `_fresh`, have finished, have left `_finished`, and
        # have been read.
        self._numbered = self._arrived = self._provided = self._read = self._first = first
        self._unread_bytes = self._batch_count = self._in_flight = self._seen_count = 0
        self._seen_at = self._flushed_at = time.monotonic()
        self._is_feeding = self._is_bounded = self._is_wanted = True
        self._is_filling = self._is_exhausted = self._is_withdrawn = self._is_over = False
        self._cancel: Callable[[Future[BatchReply]], object] = Future.cancel  # after a stop
        self._ending: BaseException | None = None  # the reason for a stop

    def start(self, items: Iterable[Any]) -> None:
        """Start both threads."""
        chunks = items if self.form.layout == SINGLE else self._cut_chunks(items)
        threading.Thread(
            target=self._feed, args=[chunks, self._sender], name="dsm feeder", daemon=True
        ).start()
        threading.Thread(target=self._dispatch, name="dsm batches", daemon=True).start()

    def start_unfed(self) -> None:
        """Start the dispatcher for a caller of `feed`. Unread results never pause it."""
        self._is_bounded = False
        threading.Thread(target=self._dispatch, name="dsm batches", daemon=True).start()

    # ---- the feeder ------------------------------------------------------------------------------

    def feed(self, chunks: Iterable[Any], sender: BatchSender) -> int:
        """Encode chunks in this thread, and return their number. `flush` must follow."""
        with self._changed:
            start = self._numbered
            if type(chunks) is range and chunks:  # its slices take no memory
                self._add_unsent(chunks)
                return len(chunks)
        is_over: list[None] = []
        rest = chain(chunks, iter(lambda: is_over.append(None), None))
        while True:
            self._encode(islice(rest, FEED_CHUNKS_MAX), sender, raises=True)
            with self._changed:
                if is_over or self._ending is not None:
                    return self._numbered + len(self._fresh) - start
                self._flush()

    def flush(self, is_last: bool = False) -> None:
        """Have all chunks of `feed` sent."""
        with self._changed:
            self._flush()
            if is_last:
                self._is_feeding, self._is_exhausted = False, True
                self._sizes.total = self._sizes.total or self._numbered - self._first

    def _cut_chunks(self, items: Iterable[Any]) -> Iterator[list[Any]]:
        rest, size, number = iter(items), self.form.chunksize, 0
        while chunk := list(islice(rest, size)):
            if len(chunk) < size:
                self._last_chunk = number, len(chunk)
            yield chunk
            number += 1

    def _count_items(self, start: int, count: int) -> int:
        (last, length), size = self._last_chunk, self.form.chunksize
        return count * size - (size - length) * (start <= last < start + count)

    def _feed(self, chunks: Iterable[Any], sender: BatchSender) -> None:
        def note_end() -> None:
            self._is_exhausted = True

        try:
            rest = chain(chunks, iter(note_end, None))
            while not self._is_exhausted and (count := self._await_demand()):
                self._encode(islice(rest, count), sender)
        except BaseException as error:  # the input's exception is its last outcome
            self._fail_next(note_input_thread(error), is_of_input=True)
            note_end()
        with self._changed:
            self._is_feeding = False
            self._flush()

    def _await_demand(self) -> int:
        """Complete the current batch. Return the size of the next one, or 0 after a stop."""
        with self._changed:
            self._is_filling = False
            self._flush()
            while self._ending is None:
                if count := self._count_demand():
                    self._is_filling = True
                    self._seen_at = self._flushed_at = time.monotonic()
                    self._changed.notify_all()
                    return count
                self._changed.wait()
            return 0

    def _count_demand(self) -> int:
        if self._unsent or self._batch_count >= self._sizes.window or self._is_full():
            return 0
        if not (self._buffersize and self._is_bounded):
            return self._sizes.size
        lanes, space = self._sizes.lanes, self._buffersize - self._numbered + self._read
        size = min(self._sizes.size, -(-self._buffersize // lanes))
        return min(size, space) if space >= size or self._batch_count < lanes else 0

    def _is_full(self) -> bool:
        limit = UNREAD_BYTES_PER_SLOT * self._capacity.slots
        return self._is_bounded and not self._buffersize and self._unread_bytes >= limit

    def _encode(self, chunks: Iterator[Any], sender: BatchSender, raises: bool = False) -> None:
        """Encode each chunk before the next is taken, because the input may reuse its object."""
        append, size = self._fresh.append, 0
        dump: Any = sender.encode_entry if sender.form.layout == TIMED else sender.pickler.dump
        for chunk in chunks:
            if type(chunk) in NUMBERS:
                append(chunk)
            else:
                try:
                    is_plain = type(chunk) is str and len(chunk) < BATCH_BYTES
                    entry = chunk if is_plain else dump(chunk) or sender.encode_entry(chunk)
                except Exception as error:
                    if raises:
                        raise
                    self._fail_next(error)
                    return
                append(entry)
                size += len(entry)
                if size >= BATCH_BYTES and len(self._fresh) >= self._sizes.least:
                    return
            if self._ending is not None:
                return

    def _fail_next(self, error: BaseException, is_of_input: bool = False) -> None:
        with self._changed:
            self._flush()
            if self.form.layout == SINGLE and not is_of_input:
                note_item(error, self._numbered)
            self._numbered += 1
            self._finish(self._numbered - 1, [Failure(error)], is_of_input=is_of_input)

    def _flush(self) -> None:
        if entries := self._fresh[:]:
            del self._fresh[: len(entries)]
            self._add_unsent(entries)
        self._seen_count, self._flushed_at = 0, time.monotonic()
        self._changed.notify_all()

    def _add_unsent(self, entries: Sequence[Any]) -> None:
        heapq.heappush(self._unsent, (self._numbered, entries))
        self._numbered += len(entries)

    # ---- the dispatcher --------------------------------------------------------------------------

    def _dispatch(self) -> None:
        demand = Demand(self._capacity)
        try:
            while self._step(demand):
                self._capacity.refresh()
        except BaseException as error:
            self.stop(error)
        try:
            while self._running:
                with contextlib.suppress(Exception):  # the connection is lost
                    self._cancel(self._running.popitem()[0])
        finally:
            del self._sender  # with its parcels, although the program may retain the iterator
            with self._changed:
                self._is_over = True
                self._changed.notify_all()

    def _step(self, demand: Demand) -> bool:
        """Receive a reply, send a batch or wait. Return whether the map continues."""
        self._report_demand(demand)
        if self._replied:
            self._receive(self._replied.popleft())
            return True
        with self._changed:
            while self._is_withdrawn and self._unsent:
                start, entries = heapq.heappop(self._unsent)
                self._finish(start, [Failure(CancelledError(), len(entries))])
            if self._ending is not None or not (self._is_feeding or self._arrived < self._numbered):
                return False
            window, host = self._sizes.window, self._sizes.follow(self._places.values())
            if self._sizes.window > window:
                self._changed.notify_all()
            if (batch := self._take_batch()) is None:
                if not self._replied:
                    self._wait()
                return True
            self._batch_count += 1
            self._changed.notify_all()
        start, entries = batch
        if start > self._first_failures.get(start // self._block, sys.maxsize):
            self._skip_block(start, entries)
        else:
            limit_s = self._sizes.compute_limit(len(entries))
            future = self._sender.send(entries, limit_s, start, host.workers if host else ())
            self._running[future], self._places[future] = batch, (host, time.monotonic())
            self._in_flight += len(entries)
            future.add_done_callback(self._note_reply)
            if self._is_withdrawn and self._capacity.engine.withdraw(future):  # during the send
                future.cancel()
        return True

    def _report_demand(self, demand: Demand) -> None:
        sent, is_busy = self._arrived + self._in_flight, self._batch_count >= self._sizes.lanes
        total: float = self._numbered
        if self._is_feeding:
            total = self._total if self._total >= self._numbered else math.inf
        room = (self._buffersize or math.inf) - self._batch_count
        demand.update(is_busy, max(self._arrived, self._batch_count), total - sent, room)

    def _wait(self) -> None:
        self._changed.wait(TICK_S if self._is_filling and self._is_feeding else BATCH_S)

    def _take_batch(self) -> tuple[int, Sequence[Any]] | None:
        if self._batch_count >= self._sizes.window:
            return None
        if not self._unsent and self._is_input_slow():
            self._flush()
        if not self._unsent:
            return None
        start, entries = self._unsent[0]
        if self._is_full() and not (self._is_ordered and start == self._provided):
            return None
        heapq.heappop(self._unsent)
        size = self._sizes.size
        # A `buffersize` is refilled in small parts, which would leave most nodes of a lane idle.
        while self._unsent and len(entries) < min(size, self._sizes.least):
            if self._unsent[0][0] != start + len(entries):
                break
            entries = [*entries, *heapq.heappop(self._unsent)[1]]
        if len(entries) < 1.5 * size:  # the size varies a little with each reply
            return start, entries
        heapq.heappush(self._unsent, (start + size, entries[size:]))
        return start, entries[:size]

    def _is_input_slow(self) -> bool:
        now, count = time.monotonic(), len(self._fresh)
        if now < self._seen_at + TICK_S:
            return False
        growth, self._seen_count, self._seen_at = count - self._seen_count, count, now
        return count > 0 and (growth < TICK_CHUNKS_MIN or now > self._flushed_at + FILL_S)

    def _skip_block(self, start: int, entries: Sequence[Any]) -> None:
        count = min(len(entries), self._block - start % self._block)
        with self._changed:
            self._batch_count -= 1
            self._finish(start, [[None] * count])
            if rest := entries[count:]:
                heapq.heappush(self._unsent, (start + count, rest))

    def _note_reply(self, future: Future[BatchReply]) -> None:
        with self._changed:
            self._replied.append(future)
            self._changed.notify_all()

    def _receive(self, future: Future[BatchReply]) -> None:
        start, entries = self._running.pop(future)
        self._in_flight -= len(entries)
        del self._places[future]
        try:
            reply = self._sender.receive(future, start, len(entries))
        except BaseException as error:  # Dask's cancellation is no `Exception`
            with self._changed:
                self._batch_count -= 1
                self._finish(start, [Failure(error, len(entries))])
            return
        outcomes, decoded, offset = iter(reply.outcomes), [], 0
        for count, has_run in reply.spans:
            taken = list(islice(outcomes, count * has_run))
            decoded.append(decode_portions(taken, self.form, start + offset))
            offset += count
        offset = 0
        with self._changed:
            self._batch_count -= 1
            self._sizes.adapt(reply)
            for (count, has_run), portions in zip(reply.spans, decoded, strict=True):
                if has_run:
                    self._finish(start + offset, portions, reply.size // len(reply.outcomes))
                else:
                    heapq.heappush(self._unsent, (start + offset, entries[offset : offset + count]))
                offset += count
        reply.outcomes = []  # the engine may retain its future for a while

    def _finish(
        self, start: int, portions: list[Portion], bytes_each: int = 0, is_of_input: bool = False
    ) -> None:
        for portion in portions:
            count = count_chunks(portion)
            if not is_of_input:
                self._unreported += self._count_items(start, count)
                if isinstance(portion, Failure):
                    portion = self._place_failure(start, portion)  # noqa: PLW2901
            if isinstance(portion, Failure) and self._block > 1:
                self._first_failures.setdefault(start // self._block, start)
            if self._is_wanted:
                size = PORTION_BYTES + count * (RESULT_BYTES + bytes_each)
                self._finished[start if self._is_ordered else self._arrived] = portion, size
                self._unread_bytes += size
            start, self._arrived = start + count, self._arrived + count
        self._changed.notify_all()

    def _place_failure(self, start: int, failure: Failure) -> Portion:
        """Return the portion for failed chunks. Their exception may replace each item."""
        error, numbers = failure.error, range(start, start + failure.length)
        if self.form.returns_exceptions:
            if self.form.layout == SINGLE:
                return [error] * failure.length
            return [[error] * self._count_items(number, 1) for number in numbers]
        if self._stops_at_loss and isinstance(error, WorkerLostError):
            self._ending = self._ending or error
        return failure

    # ---- the reader and the pool -----------------------------------------------------------------

    def take_portion(self, deadline: float | None, advance: Advance | None) -> Portion | None:
        """Return the next results, the failure of one chunk, or None at the end.

        `advance` gets the numbers of items that finish meanwhile.
        """
        while advance is not None:
            with self._changed:
                self._await_portion(deadline, lambda: self._unreported > 0)
                count, self._unreported = self._unreported, 0
                is_ready = self._provided in self._finished or not count
            advance(count)
            if is_ready:
                break
        with self._changed:
            self._await_portion(deadline, bool)
            if self._provided not in self._finished:
                return None
            portion, size = self._finished.pop(self._provided)
            if isinstance(portion, Failure) and portion.length > 1:
                rest = Failure(portion.error, portion.length - 1)
                self._finished[self._provided + 1] = rest, size
                portion, size = Failure(portion.error), 0
            self._provided += count_chunks(portion)
            self._unread_bytes -= size
            self._changed.notify_all()
            return portion

    def _await_portion(self, deadline: float | None, is_due: Callable[[], bool]) -> None:
        while self._provided not in self._finished and not is_due():
            if not self._is_feeding and self._is_exhausted and self._provided == self._numbered:
                return
            if self._ending is not None:
                raise self._ending
            if not self._changed.wait(time_left(deadline)):
                raise multiprocessing.TimeoutError

    def note_read(self) -> None:
        """Record that the program has read all portions that it has taken."""
        if self._buffersize:
            with self._changed:
                self._read = self._provided
                self._changed.notify_all()

    def lift_bound(self) -> None:
        """Run the rest of the input, whether or not its results are read."""
        with self._changed:
            self._is_bounded = False
            self._changed.notify_all()

    def drop_reader(self) -> None:
        """End a map that has a `buffersize`. Any other continues and discards its results."""
        if self._buffersize:
            error = ValueError("cannot read the results: their iterator was dropped")
            self.stop(error, lambda _: None)  # the running calls continue
        else:
            self._is_wanted = False
            self.lift_bound()

    def stop(self, error: BaseException, cancel: Callable[[Any], object] = Future.cancel) -> None:
        """Send no more batches, and pass the running ones to `cancel`.

        The reader gets the error in place of the first unfinished chunk.
        """
        with self._changed:
            self._ending, self._cancel = self._ending or error, cancel
            self._changed.notify_all()

    def cancel_unsent(self) -> None:
        """Fail the chunks that are in no batch, from now on, with CancelledError."""
        with self._changed:
            self._is_withdrawn = True
            self._changed.notify_all()

    def is_over(self) -> bool:
        """Return whether the input has ended, and all chunks have finished or are cancelled."""
        return self._is_over

    def join(self) -> None:
        """Wait for `is_over`."""
        with self._changed:
            self._changed.wait_for(self.is_over)

    def await_fed(self, is_connected: Callable[[], bool] = lambda: True) -> None:
        """Like `join`, but only wait for the chunks that `feed` has received."""

        def is_idle() -> bool:
            return self._is_over or (self._is_feeding and self._arrived == self._numbered)

        announce_wait(lambda: is_idle() or not is_connected(), lambda: "a map on hosts")
        while is_connected():
            with self._changed:
                if self._changed.wait_for(is_idle, FILL_S):
                    return


class StreamIterator(IMapIterator):  # type: ignore[type-arg]
    """The iterator of `imap` and `imap_unordered`. It continues after a chunk's exception."""

    def __init__(self, stream: Stream, progress: AbstractContextManager[Advance | None]) -> None:
        self._stream, self._results, self._refilling = stream, deque[Any](), threading.Lock()
        self._progress = ExitStack()
        self._advance = self._progress.enter_context(progress)

    def __next__(self, timeout: Duration | None = None) -> Any:
        while True:
            try:
                result = self._results.popleft()
                break
            except IndexError:
                pass
            self._refill(deadline_of(timeout))
        if not self._results:
            self._stream.note_read()
        return result

    next = __next__

    def _refill(self, deadline: float | None) -> None:
        seconds = time_left(deadline)
        if not self._refilling.acquire(timeout=-1 if seconds is None else seconds):
            raise multiprocessing.TimeoutError
        try:
            if self._results:  # another thread has refilled them
                return
            if (portion := self._stream.take_portion(deadline, self._advance)) is None:
                self._progress.close()
                raise StopIteration
            if isinstance(portion, Failure):
                self._stream.note_read()
                raise wrap_stop_iteration(portion.error)
            self._results.extend(portion)
        finally:
            portion = None  # a cycle through the traceback would delay `__del__`
            self._refilling.release()

    def __del__(self) -> None:
        self._stream.drop_reader()
