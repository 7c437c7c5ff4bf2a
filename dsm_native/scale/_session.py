"""The state that all maps and calls of one pool or executor share, and its batches under way."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from posix import urandom
from typing import Any

from dsm_native._base.log import warn
from dsm_native._base.per_process import PerProcess
from dsm_native._base.validation import check_name
from dsm_native._base.workers.task_settings import check_settings
from dsm_native._base.workers.worker_defaults import deliver_records, describe_logging
from dsm_native._etcd.application import observed_revisions
from dsm_native._native import steady_time as time
from dsm_native._store import attached
from dsm_native._tasks.shipping.global_generators import note_initializer
from dsm_native._tasks.shipping.pickling import pickle_for_host
from dsm_native.exceptions import WorkerLostError
from dsm_native.scale._diagnosis import Totals
from dsm_native.scale._encoding import Needs
from dsm_native.scale._engines import Engine
from dsm_native.scale._frozen_parcels import release_frozen
from dsm_native.scale._host import run
from dsm_native.scale._host_batches import BatchReply
from dsm_native.scale._messages import Batch
from dsm_native.scale._parcels import Parcel, await_withdrawals
from dsm_native.scale._pool_code import PoolCode, Sent

CHECK_S = 2.0  # between two checks that the scheduler still has the session's key
# The keys of this process's latest ended sessions. A forked child must not report its parent's.
_ended = PerProcess(lambda: deque[str](maxlen=8))


class Session:
    """Safe from any thread. The arguments are those of `HostsExecutor`.

    The session's key on the board is that of an empty parcel. The nodes free their state when it
    has gone, which also happens if the program drops the session or is killed.
    """

    def __init__(
        self,
        engine: Engine,
        cluster: str,
        retries: Any,
        task_timeout: Any,
        initializer: Any,
        initargs: Any,
        options: dict[str, Any],
    ) -> None:
        checked = check_settings(retries=retries, task_timeout=task_timeout)
        self.engine, self.id, self.totals = engine, urandom(16), Totals()
        self.retries, self.is_timed = checked.retries, checked.task_timeout is not None
        self.settings = pickle_for_host(
            (check_name(cluster), options, checked.retries, checked.task_timeout)
        )
        self._code, self._lock = PoolCode(engine), threading.RLock()
        self._key: Parcel | None = None
        self._checked_at = 0.0
        self.earlier_pools = tuple(_ended.get().copy())  # that have ended
        self._running: dict[Future[BatchReply], object] = {}  # with the objects that they need
        self._logged = weakref.WeakKeyDictionary[Future[BatchReply], int]()  # numbers of records
        self._changed, self._logging = threading.Condition(), threading.Lock()
        self.initializer: Sent | None = None
        if initializer is not None:
            note_initializer(initializer)
            self.initializer = self._code.send_whole((initializer, tuple(initargs)), "initializer")

    def open(self) -> tuple[Parcel, PoolCode]:
        """Return the key and the pickles. Both are new if the scheduler has lost the client."""
        with self._lock:
            if self._key is not None and time.monotonic() > self._checked_at + CHECK_S:
                with contextlib.suppress(Exception):  # the batches report a lost connection
                    if not self.engine.board.has(self._key.key):
                        self._key, self._code = None, PoolCode(self.engine)
                self._checked_at = time.monotonic()
            if self._key is None:
                self._key, self._checked_at = Parcel(self.engine, [b""], None), time.monotonic()
                self._note_end = weakref.finalize(self._key, _ended.get().append, self._key.key)
                self._note_end.atexit = False  # an exit handler may still use the session
            return self._key, self._code

    def close(self, is_idle: bool = True) -> None:
        """Free the parcels and the nodes' state. Unfinished maps and calls retain their share."""
        release_frozen(self.engine)
        with self._lock:
            if self._key is not None and is_idle:  # an exception's traceback may refer to it
                self._key.withdraw()
                self._note_end()
            self._key, self._code = None, PoolCode(self.engine)
            self.initializer = None
        if is_idle:
            await_withdrawals(self.engine.client)

    # ---- batches ---------------------------------------------------------------------------------

    def start(
        self, batch: Batch, needs: Needs, retained: object, workers: Sequence[str], retries: int
    ) -> Future[BatchReply]:
        """Complete a batch, and pass it to the engine. `retained` stays alive until its end."""
        batch.settings, batch.session, batch.logs = self.settings, self.id, describe_logging()
        batch.parcels, batch.handles = list(needs.parcels), needs.handles
        batch.revisions, batch.open_board = observed_revisions(), self.engine.open_board
        names = {repr(one.name) for one in attached.list_applications()}
        batch.application = " and ".join(sorted(names))
        sources = [parcel.source for parcel in needs.parcels.values()]
        future = self.engine.submit(workers, retries, run, batch, *sources)
        with self._changed:
            self._running[future] = needs, retained
        future.add_done_callback(self._finish)
        return future

    def _finish(self, future: Future[BatchReply]) -> None:
        try:  # the program may never read the results
            if not future.cancelled() and future.exception() is None:
                self.log_records(future, future.result())
                for notice in future.result().notices:
                    warn("%s", notice)
        finally:
            with self._changed:
                del self._running[future]
                self._changed.notify_all()

    def log_records(self, future: Future[BatchReply], reply: BatchReply) -> None:
        """Log those records of a batch's final or interim reply that no thread has logged."""
        if reply.records:
            with self._logging:
                if records := reply.records[(count := self._logged.get(future, 0)) :]:
                    self._logged[future] = count + len(records)
                    deliver_records(records)

    def read_reply(self, future: Future[BatchReply]) -> BatchReply:
        """Return the reply of a finished batch after logging its records, or raise its error."""
        try:
            reply = future.result()
        except Exception as error:
            if self.engine.is_loss(error):
                raise WorkerLostError(
                    f"cannot complete the call: its host or worker was lost, and no retry is left "
                    f"({error})"
                ) from error
            raise
        self.log_records(future, reply)
        self.totals.add_reply(reply)
        return reply

    def cancel_batches(self, interrupts: bool = True) -> None:
        """Cancel all batches, or only those that have not started."""
        with self._changed:
            running = list(self._running)
        for future in running:
            if interrupts or self.engine.withdraw(future):
                future.cancel()

    def await_batches(self) -> None:
        """Wait until no batch is under way."""
        with self._changed:
            self._changed.wait_for(lambda: not self._running)
