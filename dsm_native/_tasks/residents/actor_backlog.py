"""Holds the calls that a batch has passed over: they have left the queue, and have not started.

Each is also stored in PROGRESS until it has started, so the actor's next process finds it there. In
a full store, a kill loses it. Only the thread that runs the methods uses this module's class.
"""

from __future__ import annotations

import contextlib
import pickle
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, NamedTuple

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.tasks.actor_calls import CALL, PID_BITS, Call, split
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.residents.registry import PROGRESS
from dsm_native._tasks.residents.storage import discard
from dsm_native.exceptions import DSMError

CALLS_MAX, BYTES_MAX = 4096, 64 << 20  # a batch looks no further into the queue


class _Entry(NamedTuple):
    position: int  # in the order of the queue
    tag: int  # the hash of the method's name
    size: int
    item: Any


def _list_positions(handle: Handle) -> list[tuple[bytes, int]]:
    """Return the keys of the stored calls of all actors."""
    if PROGRESS not in handle.region_numbers():
        return []
    keys = [key for key in cached_region(handle, PROGRESS) if type(key) is tuple]
    return [key for key in keys if type(key[1]) is int and key[0] == key[0][len(key[0]) // 2 :] * 2]


def count_backlogs(handle: Handle) -> Counter[str]:
    """Return the number of stored calls by actor id."""
    return Counter(link[len(link) // 2 :].hex() for link, _ in _list_positions(handle))


class Backlog:
    """The calls that one actor has passed over.

    Attributes:
        callers: The calls of each caller that has any, in order.
    """

    def __init__(self, handle: Handle, actor: bytes, start: Callable[[Any], Call]) -> None:
        self._handle, self._actor, self._start = handle, actor, start
        self._progress, self._link = cached_region(handle, PROGRESS), actor * 2
        self.callers: dict[bytes, deque[_Entry]] = {}
        self._position = self._count = self._size = 0

    @property
    def is_full(self) -> bool:
        """Whether the actor must run some of these calls before it passes over more."""
        return self._count >= CALLS_MAX or self._size >= BYTES_MAX

    def restore(self) -> None:
        """Load the calls that earlier processes of the actor have not started."""
        self.callers.clear()  # an earlier attempt may have failed
        self._count = self._size = 0
        for key in sorted(one for one in _list_positions(self._handle) if one[0] == self._link):
            item, self._position = self._progress[key], key[1]
            caller, number, _ = CALL.unpack_from(split(item)[0])
            if number > self._progress.get(caller + self._actor, 0) >> PID_BITS:
                self._append(item)
            else:
                discard(self._progress, key)

    def _append(self, item: Any) -> None:
        data, buffers = split(item)
        caller, _, tag = CALL.unpack_from(data)
        size = len(data) + sum(memoryview(one).nbytes for one in buffers or ())
        self.callers.setdefault(caller, deque()).append(_Entry(self._position, tag, size, item))
        self._count += 1
        self._size += size

    def add(self, item: Any) -> bool:
        """Retain an item of the queue. Return whether another may follow."""
        self._position += 1
        self._append(item)
        if type(item) is tuple and item[1]:
            item = item[0], [*map(pickle.PickleBuffer, item[1])]
        try:
            self._progress.put((self._link, self._position), item)
        except DSMError:
            return False
        return not self.is_full

    def start_oldest(self) -> Call:
        """Start the oldest call."""
        return self._start_head(*min((one[0].position, key) for key, one in self.callers.items()))

    def start_next(self, tag: int) -> Call | None:
        """Start the oldest call of a method that has no other call of its caller before it."""
        heads = [(one[0].position, key) for key, one in self.callers.items() if one[0].tag == tag]
        return self._start_head(*min(heads)) if heads else None

    def _start_head(self, position: int, caller: bytes) -> Call:
        entry = self.callers[caller].popleft()
        if not self.callers[caller]:
            del self.callers[caller]
        self._count -= 1
        self._size -= entry.size
        call = self._start(entry.item)
        with contextlib.suppress(DSMError):  # `restore` deletes it too
            discard(self._progress, (self._link, position))
        return call
