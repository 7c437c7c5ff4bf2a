"""Encodes the chunks of one `HostsPool` map, and sends batches of them through its executor."""

from __future__ import annotations

import pickle
from concurrent.futures import Future
from typing import Any, cast

from dsm_native._native.tasks.item_pickles import ItemPickler
from dsm_native.scale.batches import SINGLE, Form, Packed
from dsm_native.scale.encoding import Calls, Needs, list_future_types, refuse_futures
from dsm_native.scale.engines import DaskEngine
from dsm_native.scale.executor import HostsExecutor
from dsm_native.scale.host_batches import BatchReply
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Reply
from dsm_native.scale.parcels import Parcel
from dsm_native.scale.script_classes import add_script_classes
from dsm_native.shipping.functions import has_state
from dsm_native.tasks.item_types import check_for

# Dask logs the last 1,000 messages of each connection with their tasks, but not those of a parcel.
DASK_INLINE_BYTES_MAX = 1 << 14


class BatchSender:
    """Holds the function as it was at the start of the map. One thread encodes, and one sends."""

    def __init__(self, executor: HostsExecutor, function: Any, form: Form) -> None:
        self.form, self._executor = form, executor
        engine = self._engine = executor._engine
        self._needs = Needs(engine, executor._needs)
        code = self._needs.encode_code(add_script_classes(engine, function))
        self._function = code._replace(is_fresh=has_state(function))

        def encode_classes(classes: list[Any]) -> bytes | None:
            needs = Needs(engine)
            data, *buffers = needs.split(classes)
            is_plain = not (buffers or needs.parcels or needs.handles)
            return data if is_plain and len(data) < PARCEL_BYTES_MIN else None

        self.pickler = ItemPickler(encode_classes, _check_for)  # its table only grows
        self._has_packed = False
        self._parcels: dict[Future[Reply], Parcel | None] = {}

    def pack(self, chunk: Any) -> Packed:
        """Encode a chunk that `pickler` has refused."""
        items, needs = [chunk] if self.form.layout == SINGLE else chunk, Needs(self._engine)
        refuse_futures(items)
        self._has_packed = True
        return Packed(needs.encode_value(chunk), len(items), needs)

    def send(self, entries: list[Any]) -> Future[Reply]:
        """Start a batch on any host. The future also reports a failure to submit it."""
        packed = [one for one in entries if type(one) is Packed] if self._has_packed else []
        needs = Needs(self._engine, *(one.needs for one in packed))
        form, parcel = self.form._replace(classes=self.pickler.definitions), None
        try:
            data = pickle.dumps(entries, 5)  # or Dask's scheduler would unpickle each entry
            if type(self._engine) is DaskEngine and len(data) > DASK_INLINE_BYTES_MAX:
                parcel = Parcel(self._engine, [data], None)
            calls = Calls(data if parcel is None else parcel.source, needs, form=form)
            batch = self._executor._start_chunk(None, self._function, self._needs, calls)
            self._parcels[batch] = parcel
            return batch
        except Exception as error:
            failed: Future[Reply] = Future()
            failed.set_exception(error)
            return failed

    def receive(self, batch: Future[Reply]) -> BatchReply:
        """Return the reply of a finished batch, or raise the error of all its chunks."""
        self._parcels.pop(batch, None)
        return cast(BatchReply, self._executor._await_reply(batch, None))


def _check_for(kind: type) -> Any:
    return not issubclass(kind, list_future_types()) and check_for(kind)
