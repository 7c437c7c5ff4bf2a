"""Encodes the calls and replies of actors as queue items, and polls for them.

An item is a head and a pickle. If the pickle has large buffers, the item is a tuple of that and the
buffers, which the queue then stores without another copy. If it has None for the buffers, its
pickle lists the shared parts of a call (shared_parts.py).
"""

from __future__ import annotations

import pickle
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.regions.sessions import attach_clocks
from dsm_native._store.sync.queues import Queue
from dsm_native._tasks.scheduling.payloads import LARGE_BYTES
from dsm_native._tasks.shipping.pickling import pickled
from dsm_native._values.arrays.shared_views import Reducer

Body = tuple[Any, Any]  # a pickle and its out-of-band buffers

SPIN_S = 100e-6  # longer than the other side takes to wake up and run a trivial call
_SKIPS_MAX = 256
ATOMS = frozenset({int, float, bool, str, bytes, type(None)})


def encode(
    handle: Handle, value: Any, is_plain: bool = False, views: Reducer | None = None
) -> Body:
    """Pickle a value. `is_plain` says that its parts are all ATOMS, so `pickle` suffices."""
    sent = attach_clocks(handle, value)
    if sent is value and is_plain:
        return pickle.dumps(value, 5), ()
    buffers: list[pickle.PickleBuffer] = []

    def buffer_callback(buffer: pickle.PickleBuffer) -> bool:
        raw = buffer.raw()
        if raw.nbytes <= LARGE_BYTES:
            return True
        buffers.append(pickle.PickleBuffer(raw))
        return False

    return pickled(sent, buffer_callback, buffers.clear, views=views), buffers


def join(head: bytes, body: Body) -> Any:
    """Return the queue item for a head and a body."""
    return (head + body[0], body[1]) if body[1] else head + body[0]


def split(item: Any) -> Body:
    """Return the bytes of an item, which start with its head, and its buffers."""
    return (item, ()) if type(item) is bytes else item


class Spinner:
    """Polls a queue briefly before its reader sleeps, which saves a wake-up between quick calls.

    After each consecutive failure it skips twice as many waits, so slow methods and busy CPUs cost
    almost no polling.
    """

    def __init__(self, queue: Queue[Any]) -> None:
        self._poll, queue._has_spinner = queue._poll_briefly, True
        self._skips = self._penalty = 0

    def spin(self) -> bool:
        """Wait about SPIN_S for an item. Return whether one was seen."""
        if self._skips > 0:
            self._skips -= 1
            return False
        clock = time.perf_counter
        end = clock() + SPIN_S
        while not self._poll():
            if clock() > end:
                self._skips = self._penalty = min(_SKIPS_MAX, 2 * self._penalty + 1)
                return False
        self._penalty //= 2
        return True
