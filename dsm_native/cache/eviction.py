"""Which values go when a cache is full: S3-FIFO, over bytes.

Yang, Zhang, Qiu, Yue, Rashmi: FIFO queues are all you need for cache eviction (SOSP 2023). What is
new waits in a small queue; what was read there goes on to the main one, the rest is dropped and
remembered for a while without its value; what comes back while it is remembered goes to the main
queue at once. There a value that was read goes round again.

Pure: the queues are objects of a region, seen through a transaction, so that they change together
with the values, or not at all. Under (key,) there is the key's place, under a place its key. Keys
that are taken out of the middle leave a gap, each of whose ends names the other: it is passed in
one step, however long it has grown.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any, Protocol

SMALL, MAIN, GONE = range(3)  # queues; GONE: remembered, without a value
READS_MAX = 3
HEAD, LIMIT, COUNTED = -1, -2, -3  # keys of the books, beside places
GAPS = -7  # less a place, from -3 on: the other end of the gap that ends there
MOVES = 20  # in one transaction
SMALL_SHARE = 10  # of the whole is the small queue's part
_HEAD = struct.Struct("<9q")  # per queue: bytes, first, end
_PLACE = struct.Struct("<qqB")  # position, bytes, reads


class Books(Protocol):
    """What is asked of the transaction's region."""

    def get(self, key: Any, default: Any = None) -> Any: ...
    def put(self, key: Any, value: Any) -> None: ...
    def delete(self, key: Any) -> None: ...


class Queues:
    """The queues as one transaction sees them. `reads` counts what this process has read of late,
    by key; it is used up here."""

    def __init__(self, books: Books, limit: int, reads: dict[Any, int]) -> None:
        self._books, self._limit, self._reads = books, limit, reads
        self._head: list[int] = list(_HEAD.unpack(books.get(HEAD) or bytes(_HEAD.size)))

    def done(self) -> None:
        """Writes the queues' ends down."""
        self._books.put(HEAD, _HEAD.pack(*self._head))

    @property
    def held_bytes(self) -> int:
        """Of all values that are there."""
        return self._head[3 * SMALL] + self._head[3 * MAIN]

    @property
    def full(self) -> bool:
        """Whether there is more than may be."""
        return self.held_bytes > self._limit

    def insert(self, key: Any, size: int) -> None:
        """Takes the value in, which may now be too much: see `evict`."""
        place = self._books.get((key,))
        if place is None:
            self._push(SMALL, key, size, 0)
            return
        position, before, reads = _PLACE.unpack(place)
        if position % 3 == GONE:
            self._take(key)
            self._push(MAIN, key, size, 0)
        else:  # it keeps its place, and is in use
            self._head[3 * (position % 3)] += size - before
            self._books.put((key,), _PLACE.pack(position, size, min(READS_MAX, reads + 1)))

    def evict(self, stays: Callable[[Any], bool]) -> list[Any]:
        """Some steps towards the limit, no more than fit a transaction: the keys whose values are
        to be deleted. stays: whether a value must not go.
        """
        victims: list[Any] = []
        for _ in range(MOVES):
            if not self.full:
                break
            much = self._head[3 * SMALL] * SMALL_SHARE > self._limit
            queue = SMALL if much or not self._head[3 * MAIN] else MAIN
            found = self._pop(queue)
            if found is None:
                break
            key, size, reads = found
            if stays(key):
                self._push(MAIN, key, size, reads)
            elif reads > 0:
                self._push(MAIN, key, size, 0 if queue == SMALL else reads - 1)
            else:
                victims.append(key)
                if queue == SMALL:
                    self._push(GONE, key, size, 0)
        for _ in range(MOVES):
            if self._head[3 * GONE] <= self._limit - self._limit // SMALL_SHARE:
                break
            self._pop(GONE)
        return victims

    def remove(self, key: Any) -> None:
        """The value has been deleted."""
        self._take(key)

    def note(self, key: Any, reads: int) -> None:
        """Another process will decide: it is to know what this one has read."""
        place = self._books.get((key,))
        if place is not None:
            position, size, before = _PLACE.unpack(place)
            if before < READS_MAX:
                reads = min(READS_MAX, before + reads)
                self._books.put((key,), _PLACE.pack(position, size, reads))

    def _push(self, queue: int, key: Any, size: int, reads: int) -> None:
        end = self._head[3 * queue + 2]
        self._head[3 * queue] += size
        self._head[3 * queue + 2] = end + 1
        position = 3 * end + queue
        self._books.put(position, key)
        self._books.put((key,), _PLACE.pack(position, size, reads))

    def _take(self, key: Any) -> tuple[int, int, int] | None:
        """Takes the key out of its queue: (queue, bytes, reads)."""
        place = self._books.get((key,))
        if place is None:
            return None
        position, size, reads = _PLACE.unpack(place)
        queue = position % 3
        self._head[3 * queue] -= size
        self._books.delete(position)
        self._books.delete((key,))
        self._leave_gap(queue, position)
        return queue, size, min(READS_MAX, reads + self._reads.pop(key, 0))

    def _leave_gap(self, queue: int, position: int) -> None:
        ends = {near: self._books.get(GAPS - near) for near in (position - 3, position + 3)}
        low, high = (position if far is None else far for far in ends.values())
        for end in {end for pair in ends.items() if pair[1] is not None for end in pair}:
            self._books.delete(GAPS - end)
        if low // 3 == self._head[3 * queue + 1]:
            self._head[3 * queue + 1] = high // 3 + 1
        else:
            self._books.put(GAPS - low, high)
            self._books.put(GAPS - high, low)

    def _pop(self, queue: int) -> tuple[Any, int, int] | None:
        """Takes the first key out: (key, bytes, reads)."""
        first, end = self._head[3 * queue + 1 : 3 * queue + 3]
        if first == end:
            return None
        key = self._books.get(3 * first + queue)
        found = self._take(key)
        assert found is not None
        return key, found[1], found[2]
