"""Pickles values in the submitter, and finds the parcels and handles that they need."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from concurrent import futures
from functools import partial
from typing import Any

from dsm_native._native.frozen.frozen import View
from dsm_native._tasks.scheduling.broadcasts import Broadcast
from dsm_native._tasks.scheduling.payloads import LARGE_BYTES
from dsm_native._tasks.shipping.packing import Parts, split_value
from dsm_native._tasks.shipping.pickling import pickle_for_host, pickled
from dsm_native.exceptions import UsageError
from dsm_native.scale._engines import Engine
from dsm_native.scale._frozen_parcels import reduce_frozen
from dsm_native.scale._local_handles import LocalHandle, describe_handle
from dsm_native.scale._parcels import Parcel, load_shared

INLINE_BYTES_MAX = 1 << 25  # of one entry. The engines copy a batch several times on its way.


class Needs:
    """Pickles values, and collects the parcels and the local handles within them."""

    def __init__(self, engine: Engine, *others: Needs, copies_frozen: bool = False) -> None:
        self._engine, self._copies_frozen = engine, copies_frozen
        self.call_bytes = 0  # of the new parcels of frozen containers
        self.parcels: dict[str, Parcel] = {}
        self.handles: set[LocalHandle] = set()
        for other in others:
            self._add(other)

    def _add(self, other: Needs) -> None:
        self.parcels |= other.parcels
        self.handles |= other.handles

    def _observe(self, value: Any) -> Any:
        if type(value) is Broadcast:
            parcel = value.get_stored()
            if type(parcel) is Parcel and parcel.client is self._engine.client:
                self.parcels[parcel.key] = parcel
                self._add(parcel.needs)
                return load_shared, (parcel.key,)
        elif issubclass(type(value), View) and not self._copies_frozen:
            return reduce_frozen(self._engine, value, self)
        elif handle := describe_handle(value):
            self.handles.add(handle)
        return NotImplemented

    def split(self, value: Any, bytes_min: int = LARGE_BYTES, **options: Any) -> Parts:
        """Pickle a part of a call. The options are those of `pickled`."""
        dump = partial(pickle_for_host, observer=self._observe, **options)
        return split_value(dump, value, bytes_min)

    def publish(self, value: Any) -> Parcel:
        """Publish a value whose arrays are all read-only in the calls."""
        parts = split_value(partial(pickled, observer=self._observe, is_remote=True), value)
        return Parcel(self._engine, parts, self)


def list_future_types() -> tuple[Any, ...]:
    """Return the classes of futures for `issubclass`. That of Ray's references is last."""
    of_dask = getattr(sys.modules.get("distributed"), "Future", ())
    return futures.Future, of_dask, getattr(sys.modules.get("ray"), "ObjectRef", ())


def refuse_futures(arguments: Iterable[Any]) -> None:
    """Raise UsageError for a future or a reference, which a node could not resolve."""
    future_types = list_future_types()
    for kind in map(type, arguments):
        if issubclass(kind, future_types):
            is_ray = issubclass(kind, future_types[-1])
            name = "a Ray reference" if is_ray else "a future"
            raise UsageError(
                f"cannot submit a call with {name} as an argument: HostsExecutor does not support "
                f"dependencies; pass {'ray.get(reference)' if is_ray else 'future.result()'}, or "
                "pool.broadcast(value) for a value that many calls use"
            )
