"""One map of a `HostsExecutor`. The calling thread reads its input, and streams run it.

Each item is an entry of its own as long as the program cannot tell. From the first chunk that must
run on one copy, a second stream takes over, whose entries are chunks.
"""

from __future__ import annotations

import multiprocessing
import sys
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import nullcontext
from functools import partial
from itertools import chain, islice
from operator import length_hint
from typing import Any

from dsm_native._base.notes import wrap_stop_iteration
from dsm_native._base.progress import Bar
from dsm_native._native.tasks.worker_channel import CHUNK_ITEMS_MAX
from dsm_native._tasks.scheduling.chunk_input import are_stored, preserve_items
from dsm_native._tasks.scheduling.maps import rows_of
from dsm_native._tasks.shipping.functions import has_state
from dsm_native._tasks.shipping.sharing import is_mutable, share_mutable_object
from dsm_native.scale._batch_sender import BatchSender
from dsm_native.scale._batch_sizes import CHUNKS_PER_SLOT, ENTRIES_MAX, Capacity
from dsm_native.scale._batches import SINGLE, TIMED, Failure
from dsm_native.scale._pool_code import identify_function
from dsm_native.scale._session import Session
from dsm_native.scale._streams import Advance, Stream

CHUNKSIZE_MAX = 1000  # of the default, in which `buffersize` counts


class ExecutorMap:
    """Holds the function as it is now. Only the thread that reads the results may use it.

    Args:
        session: That of the executor.
        capacity: That of the executor.
        function: The function to run.
        iterables: One for each of its arguments.
        chunksize: That of the program, or 0.
        buffersize: The most unread chunks, or 0.
        register: Receives each stream before it starts.

    Attributes:
        total: The expected number of items, or 0.
    """

    def __init__(
        self,
        session: Session,
        capacity: Capacity,
        function: Any,
        iterables: tuple[Iterable[Any], ...],
        chunksize: int,
        buffersize: int,
        register: Callable[[Stream], None],
    ) -> None:
        items, is_star = rows_of(iterables)
        self._engine, self._capacity, self._register = session.engine, capacity, register
        self.total, self._buffersize = min(map(length_hint, iterables), default=0), buffersize
        self._name = identify_function(function)
        self._batch_max = 1 if chunksize == 1 else ENTRIES_MAX
        capacity.refresh()
        size = min(self.total // (CHUNKS_PER_SLOT * capacity.slots), CHUNKSIZE_MAX)
        self._size = size = min(chunksize, CHUNK_ITEMS_MAX) or size or 1
        create = partial(BatchSender, session, function, is_star=is_star, is_of_executor=True)
        self._senders: deque[BatchSender] = deque()  # of the current stream, and of the next one
        is_whole = chunksize > 1 and is_mutable(function)
        if not is_whole:
            is_shared = has_state(function) and not buffersize  # as on one host
            self._senders.append(create(SINGLE, copies="map" if is_shared else ""))
        if is_whole or (chunksize > 1 and any(type(one) is not range for one in iterables)):
            self._senders.append(create(TIMED, size, copies="chunk" if is_whole else ""))
            items = items if are_stored(iterables) else preserve_items(items, size)
        is_sliced = type(items) is range and not (buffersize or is_whole)
        self._items: Any = items if is_sliced else iter(items)
        self._streams: deque[Stream] = deque()
        self._chunk_count = 0  # taken from the input
        self._is_exhausted = False

    def start(
        self, deadline: float | None, progress: Advance | bool | None, cancel: Callable[[], None]
    ) -> Iterator[Any]:
        """Submit the chunks that the buffer admits, and return the iterator of the results.

        The iterator calls `cancel` if Ctrl-C ends its wait.
        """
        self._cancel_work = cancel
        try:
            self._start_stream()
            self._feed(0)
        except BaseException:
            self._stop()
            raise
        results = self._read(deadline, progress)
        weakref.finalize(results, self._end_input).atexit = False  # it may never be started
        return results

    def _start_stream(self) -> None:
        sender = self._senders[0]
        entries = self._size // sender.form.chunksize  # of a chunk
        bound, total = self._buffersize * entries, -(-self.total // sender.form.chunksize)
        stream = Stream(
            sender,
            self._capacity,
            buffersize=bound,
            total=min(filter(None, (total, bound)), default=0),
            function=(self._name, sender.form.chunksize),
            first=self._chunk_count,
            batch_max=self._batch_max,
        )
        self._register(stream)
        stream.start_unfed()
        self._streams.append(stream)

    def _feed(self, read_chunks: int) -> None:
        """Fill the buffer, from which the program has read so many chunks."""
        while self._senders:
            count = self._buffersize and read_chunks + self._buffersize - self._chunk_count
            if self._buffersize and count <= 0:
                return
            stream, sender, items = self._streams[-1], self._senders[0], self._items
            if sender.form.layout != SINGLE:
                stream.feed(self._cut(count, False), sender)
            elif len(self._senders) > 1:
                stream.feed(chain.from_iterable(self._cut(count, True)), sender)
            elif count:
                wanted = min(count * self._size, sys.maxsize)
                self._is_exhausted = stream.feed(islice(items, wanted), sender) < wanted
                self._chunk_count += count
            else:
                self.total, self._is_exhausted = stream.feed(items, sender), True
            if self._is_exhausted:
                self._end_input()
            elif self._items is items:
                stream.flush()
            else:  # `_cut` has put back a chunk whose items share an object
                stream.flush(is_last=True)
                self._senders.popleft()
                self._start_stream()

    def _cut(self, count: int, stops_at_sharing: bool) -> Iterator[Iterable[Any]]:
        end = self._chunk_count + count
        while not count or self._chunk_count < end:
            if not (chunk := list(islice(self._items, self._size))):
                self._is_exhausted = True
                return
            if stops_at_sharing and share_mutable_object(chunk):
                self._items = chain(chunk, self._items)
                return
            self._chunk_count += 1
            yield chunk

    def _end_input(self) -> None:
        if self._senders and self._streams:
            self._streams[-1].flush(is_last=True)
        self._senders.clear()
        self._items = None

    def _read(self, deadline: float | None, progress: Any) -> Iterator[Any]:
        read = 0
        try:
            with Bar(self.total) if progress is True else nullcontext() as bar:
                advance = progress if bar is None else bar.advance
                while (results := self._take_results(read, deadline)) is not None:
                    read += len(results)
                    if callable(advance):
                        advance(len(results))
                    if Failure in map(type, results):
                        place = [*map(type, results)].index(Failure)
                        yield from results[:place]
                        raise wrap_stop_iteration(results[place].error)
                    yield from results
                    results = None
        finally:
            results = None  # a cycle through the traceback would retain them
            self._stop()

    def _take_results(self, read: int, deadline: float | None) -> list[Any] | None:
        while self._streams:
            self._feed(read // self._size)
            stream = self._streams[0]
            try:
                portion = stream.take_portion(deadline, None)
            except multiprocessing.TimeoutError:
                raise TimeoutError from None
            except KeyboardInterrupt:
                self._cancel_work()
                raise
            if portion is None:
                self._streams.popleft()
            elif isinstance(portion, Failure):
                raise wrap_stop_iteration(portion.error)
            else:
                results = (
                    portion if stream.form.layout == SINGLE else [*chain.from_iterable(portion)]
                )
                if len(results) <= self._size:  # the hosts work while the program does
                    self._feed((read + len(results)) // self._size)
                return results
        return None

    def _stop(self) -> None:
        for stream in self._streams:
            stream.stop(CancelledError(), self._cancel_batch)
        self._end_input()
        self._streams.clear()

    def _cancel_batch(self, batch: Future[Any]) -> None:
        if not self._engine.can_withdraw or self._engine.withdraw(batch):
            batch.cancel()
