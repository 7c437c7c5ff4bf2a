"""Pickles the calls and replies of actors, and the calls of detached tasks.

An item of an actor's queue is a head and a pickle. If the pickle has large buffers, the item is a
tuple of that and the buffers, which the queue then stores without another copy. If it has None for
the buffers, its pickle lists the shared parts of a call (shared_parts.py).
"""

from __future__ import annotations

import pickle
from functools import partial
from typing import Any

from dsm_native._native.cluster.handle import Handle
from dsm_native._store.regions.sessions import attach_clocks
from dsm_native._tasks.scheduling.item_types import dump_record
from dsm_native._tasks.scheduling.payloads import LARGE_BYTES
from dsm_native._tasks.shipping.pickling import pickled
from dsm_native._values.arrays.shared_views import Reducer, refer

Body = tuple[Any, Any]  # a pickle and its out-of-band buffers


def encode(
    handle: Handle, value: Any, held: list[Any] | None = None, views: Reducer | None = None
) -> Body:
    """Pickle any value, with this process's session. `held` retains what the pickle refers to."""
    views = views if held is None else partial(refer, held)
    buffers: list[pickle.PickleBuffer] = []

    def buffer_callback(buffer: pickle.PickleBuffer) -> bool:
        raw = buffer.raw()
        if raw.nbytes <= LARGE_BYTES:
            return True
        buffers.append(pickle.PickleBuffer(raw))
        return False

    sent = attach_clocks(handle, value)
    return pickled(sent, buffer_callback, buffers.clear, views=views, exports=held), buffers


class Encoding:
    """The encoders of a class in _native/tasks/actor_calls.pyx, which prefers a small record."""

    _small_bytes_max = LARGE_BYTES
    _attach_clocks = staticmethod(attach_clocks)
    _dump_record = staticmethod(dump_record)
    _pickle = staticmethod(encode)
