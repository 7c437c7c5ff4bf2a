"""Encodes the chunks of a `HostsPool`'s maps and calls, and sends batches of them."""

from __future__ import annotations

import contextlib
import pickle
import threading
import weakref
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, cast

from dsm_native._base.per_process import PerProcess
from dsm_native._native import steady_time as time
from dsm_native._native.tasks.item_pickles import ItemPickler, Unsent
from dsm_native._tasks.scheduling.item_types import check_for
from dsm_native._tasks.shipping.global_generators import note_initializer
from dsm_native.exceptions import WorkerLostError
from dsm_native.mp.stacks import describe_call
from dsm_native.scale.batches import CALL, SINGLE, TIMED, Form, Task
from dsm_native.scale.diagnosis import Totals
from dsm_native.scale.encoding import Calls, Needs, list_future_types, refuse_futures
from dsm_native.scale.engines import DASK_INLINE_BYTES_MAX, DaskEngine
from dsm_native.scale.executor import HostsExecutor
from dsm_native.scale.host_batches import BatchReply
from dsm_native.scale.messages import (
    Code,
    Deferred,
    Reply,
    join_parts,
)
from dsm_native.scale.meters import name_function
from dsm_native.scale.parcels import Parcel, load_stored
from dsm_native.scale.pool_code import PoolCode, Sent, identify_function
from dsm_native.scale.script_classes import add_script_classes

TABLE_MAX = 64  # definitions in a class table, which is pickled again for each new one
CHECK_S = 2.0  # between two checks that the scheduler still has the pool's key
# The keys of this process's latest ended pools. A forked child must not report its parent's.
_ended = PerProcess(lambda: deque[str](maxlen=8))


class Session:
    """The state that all maps and calls of a pool share. Safe from any thread.

    The pool's key on the board is that of an empty parcel. The nodes free their state when it has
    gone, which also happens if the program drops the pool or is killed.
    """

    def __init__(self, executor: HostsExecutor, initializer: Any, initargs: Any) -> None:
        self.executor, self.engine, self.totals = executor, executor._engine, Totals()
        self._code, self._lock = PoolCode(self.engine), threading.RLock()
        self._key: Parcel | None = None
        self._checked_at = 0.0
        self.earlier_pools = tuple(_ended.get().copy())  # that have ended
        self.initializer: Sent | None = None
        if initializer is not None:
            note_initializer(initializer)
            self.initializer = self._code.send_whole((initializer, initargs), "initializer")

    def open(self) -> tuple[Parcel, PoolCode]:
        """Return the pool's key and pickles. Both are new if the scheduler has lost the client."""
        with self._lock:
            if self._key is not None and time.monotonic() > self._checked_at + CHECK_S:
                with contextlib.suppress(Exception):  # the batches report a lost connection
                    if not self.engine.board.has(self._key.key):
                        self._key, self._code = None, PoolCode(self.engine)
                self._checked_at = time.monotonic()
            if self._key is None:
                self._key, self._checked_at = Parcel(self.engine, [b""], None), time.monotonic()
                self._note_end = weakref.finalize(self._key, _ended.get().append, self._key.key)
                self._note_end.atexit = False  # an exit handler may still use the pool
            return self._key, self._code

    def close(self) -> None:
        """Free the parcels and the nodes' state."""
        with self._lock:
            if self._key is not None:  # the traceback of a call's exception may refer to it
                self._key.withdraw()
                self._note_end()
            self._key, self._code = None, PoolCode(self.engine)
            self.initializer = None


class Packed:
    """An entry of `count` items from the general pickler."""

    def __init__(self, encoded: Any, count: int, size: int, needs: Needs) -> None:
        self.entry, self.size, self.needs = (encoded, count), size, needs

    def __len__(self) -> int:
        return self.size


class BatchSender:
    """Holds the function as it was at the start of the map. One thread encodes, and one sends."""

    def __init__(
        self,
        session: Session,
        function: Any,
        layout: int,
        chunksize: int = 1,
        is_star: bool = False,
        returns_exceptions: bool = False,
    ) -> None:
        self._session, self._engine = session, session.engine
        self._key, self._code = session.open()
        name, initializer = name_function(function), session.initializer
        self.form = Form(self._key.key, name, layout, chunksize, returns_exceptions)
        sent, state = self._code.send_function(add_script_classes(self._engine, function))
        self._sent = [sent, initializer] if initializer else [sent]
        self._task = Task(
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
        self._has_packed = False

    def pack(self, chunk: Any) -> Packed:
        """Encode a chunk that `pickler` has refused, or the arguments and keywords of a call."""
        layout, needs = self.form.layout, Needs(self._engine)
        items = [chunk] if layout in (SINGLE, CALL) else chunk
        refuse_futures((*chunk[0], *chunk[1].values()) if layout == CALL else items)
        self._has_packed = True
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
        return Packed(join_parts(parts), len(items), size + needs.call_bytes, needs)

    def send(
        self, entries: list[Any], start: int = -1, workers: Sequence[str] = ()
    ) -> Future[Reply]:
        """Start a batch with its first chunk's number. The future reports a failure to submit."""
        table = self._table.copy()
        classes = table[0].retained if table else None
        packed = [one.needs for one in entries if type(one) is Packed] if self._has_packed else []
        needs, parcel = (
            Needs(self._engine, *(one.needs for one in self._sent + table), *packed),
            None,
        )
        try:
            if packed:
                entries = [one.entry if type(one) is Packed else one for one in entries]
            data = pickle.dumps(entries, 5)  # or Dask's scheduler would unpickle each entry
            if (
                type(self._engine) is DaskEngine
                and len(data) > DASK_INLINE_BYTES_MAX
                and start >= 0
            ):
                parcel = Parcel(self._engine, [data], None)
            task = pickle.dumps(self._task._replace(classes=classes), 5)
            self._session.totals.add_batch(len(data) + len(task), needs.parcels.values())
            first = start * self.form.chunksize
            calls = Calls(data if parcel is None else parcel.source, needs, 0, self.form, first)
            batch = self._session.executor._start_chunk(workers, Code(task), needs, calls)
            retained = [parcel, self._key]
            batch.add_done_callback(lambda _: retained.clear())
            return batch
        except Exception as error:
            failed: Future[Reply] = Future()
            failed.set_exception(error)
            return failed

    def receive(self, batch: Future[Reply], start: int = -1, count: int = 1) -> BatchReply:
        """Return the reply of a finished batch of `count` chunks, or raise the error of all."""
        try:
            reply = cast(BatchReply, self._session.executor._await_reply(batch, None))
        except WorkerLostError as error:
            size = self.form.chunksize
            call = describe_call(self.form.name, start * size, count * size)
            raise WorkerLostError(f"{error}; it had the batch of {call}") from error.__cause__
        self._session.totals.add_reply(reply)
        return reply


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
