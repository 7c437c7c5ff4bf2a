"""Encodes the chunks of a `HostsPool`'s maps and calls, and sends batches of them."""

from __future__ import annotations

import contextlib
import pickle
import threading
import weakref
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, cast

from dsm_native._base.log import warn
from dsm_native._base.per_process import PerProcess
from dsm_native._native import steady_time as time
from dsm_native._native.tasks.item_pickles import ItemPickler
from dsm_native.exceptions import WorkerLostError
from dsm_native.mp.stacks import describe_call
from dsm_native.scale.batches import CALL, SINGLE, Failure, Form, Run, Task, decode_runs
from dsm_native.scale.diagnosis import Totals
from dsm_native.scale.encoding import Calls, Needs, list_future_types, refuse_futures
from dsm_native.scale.engines import DASK_INLINE_BYTES_MAX, DaskEngine
from dsm_native.scale.executor import HostsExecutor
from dsm_native.scale.host_batches import BatchReply
from dsm_native.scale.messages import (
    PARCEL_BYTES_MIN,
    Code,
    Deferred,
    Reply,
    Stored,
    decode,
    join_parts,
)
from dsm_native.scale.meters import name_function
from dsm_native.scale.node_state import UNLOADED
from dsm_native.scale.parcels import Parcel, load_stored
from dsm_native.scale.script_classes import add_script_classes
from dsm_native.scale.script_state import Snapshot
from dsm_native.scale.script_values import ScriptState
from dsm_native.shipping.functions import has_state
from dsm_native.tasks.item_types import check_for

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
        self._script, self._lock = ScriptState(self.engine), threading.RLock()
        self._key: Parcel | None = None
        self._checked_at = 0.0
        self.earlier_pools = tuple(_ended.get().copy())  # that have ended
        self.needs = Needs(self.engine)  # of the initializer
        self.initializer: tuple[bytes, Stored] | None = None
        if initializer is not None:
            snapshot = Snapshot(self._script)
            parts = snapshot.split_initializer((initializer, initargs), self.needs)
            manifest, needs = snapshot.encode_manifest()
            self.initializer = manifest, self._script.store.store(parts, self.needs)
            self.needs = Needs(self.engine, self.needs, needs)

    def open(self) -> tuple[Parcel, ScriptState]:
        """Return the pool's key and script. Both are new if the scheduler has lost the client."""
        with self._lock:
            if self._key is not None and time.monotonic() > self._checked_at + CHECK_S:
                with contextlib.suppress(Exception):  # the batches report a lost connection
                    if not self.engine.board.has(self._key.key):
                        self._key, self._script = None, ScriptState(self.engine)
                self._checked_at = time.monotonic()
            if self._key is None:
                self._key, self._checked_at = Parcel(self.engine, [b""], None), time.monotonic()
                self._note_end = weakref.finalize(self._key, _ended.get().append, self._key.key)
                self._note_end.atexit = False  # an exit handler may still use the pool
            return self._key, self._script

    def close(self) -> None:
        """Free the parcels and the nodes' state."""
        with self._lock:
            if self._key is not None:  # the traceback of a call's exception may refer to it
                self._key.withdraw()
                self._note_end()
            self._key, self._script = None, ScriptState(self.engine)
            self.needs = Needs(self.engine)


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
        is_lazy: bool = False,
    ) -> None:
        self._session, self._engine = session, session.engine
        self._key, self._script = session.open()
        self.form = Form(self._key.key, name_function(function), layout, chunksize)
        snapshot = self._snapshot = Snapshot(self._script, is_lazy, bool(session.initializer))
        needs = self._needs = Needs(self._engine, session.needs)
        parts = snapshot.split_function(add_script_classes(self._engine, function), needs)
        store, is_fresh = self._script.store, has_state(function)
        if layout != CALL or sum(map(len, parts)) < PARCEL_BYTES_MIN:
            stored = store.store(parts, needs)
        else:
            stored = store.store_argument(parts, needs) or Stored(
                pickle.dumps(Deferred(decode, join_parts(parts)), 5), ()
            )
        self._task = Task(
            self.form,
            session.initializer,
            b"",
            stored,
            is_fresh,
            is_star,
            None,
            session.earlier_pools,
        )
        self.pickler = ItemPickler(snapshot.encode_table, _check_for)  # its table only grows
        self._has_packed = False

    def pack(self, chunk: Any) -> Packed:
        """Encode a chunk that `pickler` has refused, or the arguments and keywords of a call."""
        layout, needs = self.form.layout, Needs(self._engine)
        items = [chunk] if layout in (SINGLE, CALL) else chunk
        refuse_futures((*chunk[0], *chunk[1].values()) if layout == CALL else items)
        self._has_packed = True
        parts = self._snapshot.split(chunk, needs)
        size = sum(map(len, parts))
        if stored := self._script.store.store_argument(parts, needs):
            parts = [pickle.dumps(Deferred(load_stored, stored), 5)]
            size = len(parts[0]) + sum(one.unreported_bytes for one in needs.parcels.values())
        return Packed(join_parts(parts), len(items), size + needs.call_bytes, needs)

    def send(
        self, entries: list[Any], start: int = -1, workers: Sequence[str] = ()
    ) -> Future[Reply]:
        """Start a batch with its first chunk's number. The future reports a failure to submit."""
        classes = self.pickler.definitions  # the manifest is read later, so it covers them
        manifest, needs = self._snapshot.encode_manifest()
        packed = [one.needs for one in entries if type(one) is Packed] if self._has_packed else []
        needs, parcel = Needs(self._engine, self._needs, needs, *packed), None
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
            task = pickle.dumps(self._task._replace(manifest=manifest, classes=classes), 5)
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
        if reply.other_job is not None:
            warn(
                "a worker of this pool runs in batch job %r, but the nodes of its host were "
                "started in job %r, so its calls get their variables, directory, CPUs and limits "
                "from there; give each job its own cluster, as with "
                "`export DSM_HOST=hosts-$SLURM_JOB_ID` in the job's script",
                *reply.other_job, once="pool in other job",
            )  # fmt: skip
        return reply

    def decode(self, outcomes: list[Any]) -> list[Run]:
        """Decode the outcomes of consecutive chunks."""
        runs = decode_runs(outcomes)
        errors = [run.error for run in runs if isinstance(run, Failure)]
        for number in {vars(error).pop(UNLOADED, None) for error in errors} - {None}:
            self._script.forget_deliveries(number)
        return runs


def _check_for(kind: type) -> Any:
    return not issubclass(kind, list_future_types()) and check_for(kind)
