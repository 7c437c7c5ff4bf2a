"""Publishes each large frozen container once per executor, so that calls only refer to it.

A part of a container is a parcel of its own, because the complete value may not fit on a host. A
parcel is retained until the program frees its image, or the executor shuts down. Only the recently
used ones are, because a program may send a huge file slice by slice. Safe from any thread.
"""

from __future__ import annotations

import pickle
import sys
import threading
import weakref
from functools import partial
from typing import Any

from dsm_native._native.frozen.frozen import View, load_frozen, locate_view
from dsm_native.scale._engines import Engine
from dsm_native.scale._messages import PARCEL_BYTES_MIN, Deferred
from dsm_native.scale._parcels import Parcel, load_shared, retain_with_parcel

COPIED_BYTES_MAX = 1 << 20  # of a container in its first call. A parcel takes about as long.
RETAINED_MIN, RETAINED_MAX, RETAINED_BYTES_MAX = 8, 64, 1 << 29


class _Entry:
    """A container that a call has used. `watch` removes the entry when its image is freed."""

    def __init__(self, watch: object, size: int, names: list[str]) -> None:
        self.watch, self.size, self.names = watch, size, names
        self.parcel: Parcel | None = None


class _Entries:
    """The containers of one executor, by image and place. The most recently used one is last."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.table: dict[Any, _Entry] = {}

    def drop_old(self) -> None:
        size = 0
        for count, (key, entry) in enumerate(reversed(self.table.copy().items()), 1):
            size += entry.size
            if count > (RETAINED_MAX if size <= RETAINED_BYTES_MAX else RETAINED_MIN):
                self.table.pop(key, None)


_entries: weakref.WeakKeyDictionary[Engine, _Entries] = weakref.WeakKeyDictionary()


def reduce_frozen(engine: Engine, view: View, needs: Any) -> Any:
    """Reduce a frozen container for a call, and add its parcel, if any, to the call's `Needs`."""
    (image, *place, owner, _), _ = locate_view(view)
    if owner is not None or len(image.memory) < PARCEL_BYTES_MIN:  # the pickler meets an owner next
        return NotImplemented
    entries = _entries.get(engine) or _entries.setdefault(engine, _Entries())
    table, key = entries.table, (id(image.memory), *place)
    with entries.lock:
        if (entry := table.pop(key, None)) and entry.parcel and entry.parcel.is_published():
            table[key] = entry
        else:
            reduction = view.__reduce_ex__(5)
            function, (data, *definitions) = reduction
            if function is not load_frozen or (size := len(memoryview(data))) < PARCEL_BYTES_MIN:
                return reduction
            is_first_use = entry is None
            watch = weakref.ref(image.memory, partial(table.pop, key))
            entry = table[key] = _Entry(watch, size, list(*definitions))
            entries.drop_old()
            if is_first_use and size < COPIED_BYTES_MAX:
                return reduction
            stream = pickle.dumps(Deferred(load_frozen, data), 5, buffer_callback=lambda _: False)
            entry.parcel = Parcel(engine, [stream, data.raw()], None)
            needs.call_bytes += size
        assert entry.parcel is not None
        needs.parcels[entry.parcel.key] = entry.parcel
        script = sys.modules["__main__"]
        return _load, (entry.parcel.key, [getattr(script, name, None) for name in entry.names])


def _load(key: str, definitions: list[Any]) -> Any:
    """Return the container on a node, which has bound the script's classes by unpickling them."""
    if definitions:
        retain_with_parcel(key, definitions)  # the node refers to them only weakly
    return load_shared(key)


def release_frozen(engine: Engine) -> None:
    """Drop the parcels of an executor. Submitted calls have their own references to them."""
    if (entries := _entries.pop(engine, None)) is not None:
        entries.table.clear()
