"""Encodes the calls and replies of actors as queue items.

An item is a head and a pickle. If the pickle has large buffers, the item is a tuple of that and the
buffers, which the queue then stores without another copy.
"""

from __future__ import annotations

import pickle
from typing import Any

from dsm_native._native.handle import Handle
from dsm_native.regions.sessions import handed
from dsm_native.shipping.pickling import pickled
from dsm_native.tasks.payloads import LARGE_BYTES

Body = tuple[Any, Any]  # a pickle and its out-of-band buffers

_ATOMS = frozenset({int, float, bool, str, bytes, type(None)})


def encode(handle: Handle, value: Any, *parts: Any) -> Body:
    """Pickle a value. If its `parts` are all atoms, the plain pickler suffices."""
    sent = handed(handle, value)
    if sent is value and _ATOMS.issuperset(map(type, parts)):
        return pickle.dumps(value, 5), ()
    buffers: list[pickle.PickleBuffer] = []

    def buffer_callback(buffer: pickle.PickleBuffer) -> bool:
        raw = buffer.raw()
        if raw.nbytes <= LARGE_BYTES:
            return True
        buffers.append(pickle.PickleBuffer(raw))
        return False

    return pickled(sent, buffer_callback, buffers.clear), buffers


def join(head: bytes, body: Body) -> Any:
    """Return the queue item for a head and a body."""
    return (head + body[0], body[1]) if body[1] else head + body[0]


def split(item: Any) -> Body:
    """Return the bytes of an item, which start with its head, and its buffers."""
    return (item, ()) if type(item) is bytes else item
