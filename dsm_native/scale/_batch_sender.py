"""Encodes the chunks of a map or the calls of a function, and sends batches of them."""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from itertools import chain
from typing import Any

from dsm_native._native.tasks.item_pickles import ItemPickler, Unsent
from dsm_native._native.values.record_codec import dump_indexed
from dsm_native._tasks.scheduling.item_types import check_for
from dsm_native.exceptions import WorkerLostError
from dsm_native.mp._stacks import describe_call
from dsm_native.scale._batches import CALL, SINGLE, TIMED, Form, Task
from dsm_native.scale._encoding import Needs, list_future_types, refuse_futures
from dsm_native.scale._engines import DASK_INLINE_BYTES_MAX, DaskEngine
from dsm_native.scale._host_batches import BatchReply
from dsm_native.scale._messages import Batch, Deferred, join_parts
from dsm_native.scale._meters import name_function
from dsm_native.scale._parcels import Parcel, load_stored
from dsm_native.scale._pool_code import PoolCode, Sent, identify_function
from dsm_native.scale._script_classes import add_script_classes
from dsm_native.scale._session import Session

TABLE_MAX = 64  # definitions in a class table, which is pickled again for each new one
_NO_CLASSES = list[Any]()


class GeneralEntry:
    """An entry of `count` items from the general pickler."""

    def __init__(self, encoded: Any, count: int, size: int, needs: Needs) -> None:
        self.entry, self.size, self.needs = (encoded, count), size, needs

    def __len__(self) -> int:
        return self.size


class BatchSender:
    """Holds the function as it was at the start of the map. One thread encodes, and one sends.

    `copies` is as for `PoolCode.send_function`. `Form` and `Task` have the other arguments.
    Any thread may use a sender whose layout is `CALL`.
    """

    def __init__(
        self,
        session: Session,
        function: Any,
        layout: int,
        chunksize: int = 1,
        is_star: bool = False,
        returns_exceptions: bool = False,
        is_of_executor: bool = False,
        copies: str = "",
    ) -> None:
        self._session, self._engine = session, session.engine
        self._key, self._code = session.open()
        name, initializer = name_function(function), session.initializer
        self.form = Form(self._key.key, name, layout, chunksize, returns_exceptions, is_of_executor)
        sent, state = self._code.send_function(add_script_classes(self._engine, function), copies)
        self._sent = [sent, initializer] if initializer else [sent]
        self.task = Task(
            self.form,
            initializer and initializer.retained,
            sent.retained,
            state,
            is_star,
            None,
            session.earlier_pools,
        )
        self._table: list[Sent] = []  # the latest class table, which covers all earlier entries
        slot = f"classes of {identify_function(function)}"
        self.pickler = ItemPickler(partial(_send_table, self._code, slot, self._table), _check_for)

    def is_current(self) -> bool:
        """Return False if the session has lost the parcels that the function may need."""
        return self._session.open()[0] is self._key

    def encode_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the entry of a call. It has no class table, as classes change between calls."""
        call = args, kwargs
        return dump_indexed(call, _NO_CLASSES, False) or self.encode_entry(call)

    def encode_entry(self, chunk: Any) -> GeneralEntry:
        """Encode a chunk that `pickler` has refused, or the arguments and keywords of a call."""
        layout, needs = self.form.layout, Needs(self._engine)
        items = [chunk] if layout in (SINGLE, CALL) else chunk
        if layout == CALL:
            refuse_futures((*chunk[0], *chunk[1].values()))
        elif self.task.is_star:
            refuse_futures(chain.from_iterable(row for row in items if type(row) is tuple))
        else:
            refuse_futures(items)
        try:
            parts = needs.split(chunk)
        except Exception:
            if not (layout == TIMED and self.form.returns_exceptions):
                raise
            parts = needs.split([_replace_unpicklable(item, needs) for item in chunk])
        size = sum(map(len, parts))
        if stored := self._code.store.store_argument(parts, needs):
            parts = [pickle.dumps(Deferred(load_stored, stored), 5)]
            size = len(parts[0]) + sum(one.unreported_bytes for one in needs.parcels.values())
        return GeneralEntry(join_parts(parts), len(items), size + needs.call_bytes, needs)

    def send(
        self,
        entries: Sequence[Any],
        limit_s: float,
        start: int = -1,
        workers: Sequence[str] = (),
        retries: int | None = None,
        interim: str = "",
    ) -> Future[BatchReply]:
        """Start a batch with its first chunk's number. The future reports a failure to submit."""
        session, table, batch, parcel = self._session, self._table.copy(), Batch(), None
        needs = Needs(self._engine, *(one.needs for one in self._sent + table))
        try:
            if type(entries) is not range and GeneralEntry in map(type, entries):
                general = [one.needs for one in entries if type(one) is GeneralEntry]
                needs = Needs(self._engine, needs, *general)
                entries = [one.entry if type(one) is GeneralEntry else one for one in entries]
            data = pickle.dumps(entries, 5)  # or Dask's scheduler would unpickle each entry
            is_large = type(self._engine) is DaskEngine and len(data) > DASK_INLINE_BYTES_MAX
            if is_large and (start >= 0 or len(entries) > 1):
                parcel = Parcel(self._engine, [data], None)
            classes = table[0].retained if table else None
            batch.task = pickle.dumps(self.task._replace(classes=classes), 5)
            batch.entries, batch.form = data if parcel is None else parcel.source, self.form
            batch.first, batch.interim = start * self.form.chunksize, interim
            batch.limit_s = limit_s
            session.totals.add_batch(len(data) + len(batch.task), needs.parcels.values())
            retries = session.retries if retries is None else retries
            return session.start(batch, needs, (parcel, self._key), workers, retries)
        except Exception as error:
            failed: Future[BatchReply] = Future()
            failed.set_exception(error)
            return failed

    def receive(self, batch: Future[BatchReply], start: int = -1, count: int = 1) -> BatchReply:
        """Return the reply of a finished batch of `count` chunks, or raise the error of all."""
        try:
            return self._session.read_reply(batch)
        except WorkerLostError as error:
            size = self.form.chunksize
            call = describe_call(self.form.name, start * size, count * size)
            raise WorkerLostError(f"{error}; it had the batch of {call}") from error.__cause__


def _send_table(
    code: PoolCode, slot: str, table: list[Sent], definitions: list[Any]
) -> bytes | None:
    if len(definitions) > TABLE_MAX:
        return None
    table[:] = [code.send_whole(definitions, slot)]
    return b"sent"


def _replace_unpicklable(item: Any, needs: Needs) -> Any:
    try:
        needs.split(item)
    except Exception as error:
        return Unsent(error)
    return item


def _check_for(kind: type) -> Any:
    return not issubclass(kind, list_future_types()) and check_for(kind)
