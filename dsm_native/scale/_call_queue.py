"""The single calls of a pool or an executor, from their submission to their futures.

A call is a batch of its own while the engine has few batches. Otherwise it waits here, and shares
a batch with other calls of its function once those have proved quick. Each batch starts with the
oldest waiting call, because a later one may wait for its effects. Each call is in one place:

    _waiting -> a batch in _running -> its future has an outcome
       ^----------'  if the host has not started it, or was lost and a retry is left

A slow call must not hold up the others of its batch. Its host therefore posts interim replies
(_host_batches.py). The engine never repeats such a batch, because some of its calls may have
finished, moved or been cancelled by then.

`_changed` guards the state, and no code of the program or the engine runs under it. `_sending` is
held while calls move to a batch, and is taken first. One thread reads the replies and sends the
waiting calls. Another runs the program's callbacks, which may be slow or wait for calls.
"""

from __future__ import annotations

import contextlib
import math
import pickle
import threading
from collections import deque
from collections.abc import Callable, Collection, Hashable, Sequence
from concurrent.futures import CancelledError, Future
from functools import partial
from itertools import chain, repeat
from posix import urandom
from typing import Any

from dsm_native._base.exit_steps import announce_wait
from dsm_native._base.log import warn
from dsm_native._base.threads import guarded
from dsm_native._etcd.application import is_pickle_allowed
from dsm_native._native import steady_time as time
from dsm_native._native.weak_set import WeakSet
from dsm_native._tasks.scheduling.callbacks import Calls
from dsm_native._tasks.shipping.functions import fingerprint
from dsm_native._tasks.shipping.pickling import is_importable
from dsm_native.exceptions import UsageError, WorkerLostError
from dsm_native.scale._batch_sender import BatchSender
from dsm_native.scale._batch_sizes import ENTRIES_MAX, Capacity, Demand
from dsm_native.scale._batches import BATCH_BYTES, CALL, CALLS_S, Failure, decode_portions
from dsm_native.scale._dask_attempts import POLL_S
from dsm_native.scale._host_batches import CALLS_OVERRUN_S, BatchReply
from dsm_native.scale._session import Session
from dsm_native.scale._streams import Stream

BATCHES_PER_SLOT = 2  # one runs while the other travels
FUNCTIONS_MAX = 64  # whose senders are reused
LINGER_S = 1.0  # from the last reply to the end of the thread


class CallFuture(Future[Any]):
    """The future of one call. It has `sender` and `entry` until it is done."""

    sender: BatchSender
    entry: Any
    workers: Sequence[str] = ()  # that it prefers
    losses = 0  # of the hosts of its batches
    is_waiting = False
    batch: _Running | None = None

    def __init__(self, queue: CallQueue) -> None:
        super().__init__()
        self._queue = queue

    def result(self, timeout: float | None = None) -> Any:
        """Return the call's result, or raise its exception."""
        if not self.done():
            self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the call's exception, or None."""
        try:
            return super().exception(timeout)
        except KeyboardInterrupt:
            self._queue.abandon()
            raise

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        """Call `fn(self)` in a background thread when the call finishes, or now if it has."""
        if not self._queue.defer_callback(self, fn):
            super().add_done_callback(fn)

    def cancel(self) -> bool:
        """Cancel the call if it is known not to have started. Return whether it is cancelled."""
        self._queue.withdraw(self)
        return self.cancelled()

    def interrupt(self, force: bool = False) -> bool:
        """Raise UsageError, because a call on another host cannot be interrupted."""
        raise UsageError(
            "cannot interrupt the call: HostsExecutor does not support that; use cancel() before "
            "the call starts, or set task_timeout"
        )


class _Running:
    """A batch under way. `calls` has those that it has yet to report, by their places."""

    future: Future[BatchReply]

    def __init__(self, calls: list[CallFuture]) -> None:
        self.calls, self.sender = dict(enumerate(calls)), calls[0].sender
        self.is_placed, self.sent_at = bool(calls[0].workers), time.monotonic()
        self.interim = urandom(16).hex() if len(calls) > 1 else ""  # the prefix of the board's keys
        self.interim_count = 0


class CallQueue:
    """Safe from any thread."""

    def __init__(self, session: Session, capacity: Capacity) -> None:
        self._session, self._capacity = session, capacity
        self._changed, self._sending = threading.Condition(), threading.RLock()
        self._senders: dict[int, tuple[Any, Any, BatchSender]] = {}  # by the function's id
        # The same calls, in order and by function. Those without `is_waiting` are skipped.
        self._waiting: deque[CallFuture] = deque()
        self._groups: dict[Hashable, deque[CallFuture]] = {}
        self._sizes: dict[Hashable, int] = {}
        self._running: set[_Running] = set()
        self._replied: deque[_Running] = deque()
        self._unfinished: set[CallFuture] = set()
        self._load = 0  # the running batches that may use any host
        self._is_closed = self._is_withdrawn = False
        self._thread: threading.Thread | None = None
        self._callbacks = Calls()
        self.streams: WeakSet[Stream] = WeakSet()  # those of the executor's maps

    # ---- submitting ------------------------------------------------------------------------------

    def submit(
        self, function: Any, args: Any, kwargs: Any, workers: Sequence[str] = ()
    ) -> Future[Any]:
        """Encode a call and return its future. Raise RuntimeError after `close`."""
        call, sender = CallFuture(self), self._find_sender(function)
        call.sender, call.entry, call.workers = sender, sender.encode_call(args, kwargs), workers
        with self._changed:
            if self._is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._unfinished.add(call)
            has_thread = self._thread or self._start_thread()
            if has_thread and not workers and (self._waiting or self._is_full()):
                self._add_waiting(call, deque.append)
                return call
        with self._sending:
            self._send([call])
        return call

    def defer_callback(self, call: CallFuture, callback: Callable[[Future[Any]], Any]) -> bool:
        """Have the thread of the callbacks run one. Return False if the caller must see to it."""
        put = self._callbacks.calls.put
        with self._changed, contextlib.suppress(RuntimeError):  # no thread starts at the exit
            if not call.done():  # so `join` has not ended that thread
                self._callbacks.start()
                Future.add_done_callback(call, lambda done: put(partial(callback, done)))
                return True
        return False

    def _find_sender(self, function: Any) -> BatchSender:
        signature = () if is_importable(function) else fingerprint(function)
        if signature is None or is_pickle_allowed():  # the script's classes are then sent too
            return BatchSender(self._session, function, CALL)
        known = self._senders.get(id(function))
        if known is None or known[1] != signature or not known[2].is_current():
            if len(self._senders) >= FUNCTIONS_MAX:
                self._senders.clear()
            sender = BatchSender(self._session, function, CALL)
            known = self._senders[id(function)] = function, signature, sender
        return known[2]

    def _start_thread(self) -> bool:
        thread = threading.Thread(target=self._serve, name="dsm calls", daemon=True)
        with contextlib.suppress(RuntimeError):  # at the exit, the engine's thread reads replies
            thread.start()
            self._thread = thread
        return self._thread is not None

    def _is_full(self) -> bool:
        return self._load >= BATCHES_PER_SLOT * self._capacity.slots

    def _add_waiting(self, call: CallFuture, add: Callable[..., None]) -> None:
        if not self._waiting:
            self._changed.notify_all()
        if (group := self._groups.get(call.sender.task)) is None:
            group = self._groups[call.sender.task] = deque()
        call.is_waiting, call.batch = True, None
        add(group, call)
        add(self._waiting, call)

    def _send(self, calls: list[CallFuture]) -> None:
        batch, first = _Running(calls), calls[0]
        retries = 0 if batch.interim else self._session.retries - first.losses
        try:
            entries = [call.entry for call in calls]
            batch.future = batch.sender.send(
                entries, CALLS_OVERRUN_S, -1, first.workers, retries, batch.interim
            )
        except BaseException as error:  # such as KeyboardInterrupt
            self._settle(calls, Future.set_exception, repeat(error))
            raise
        with self._changed:
            self._running.add(batch)
            self._load += not batch.is_placed
            for call in calls:
                call.batch = batch
        pending = [batch]  # the future retains its callbacks
        batch.future.add_done_callback(lambda _: self._note_reply(pending.pop()))

    def _note_reply(self, batch: _Running) -> None:
        with self._changed:
            if self._thread is not None:
                self._replied.append(batch)
                self._changed.notify_all()
                return
        self._receive(batch)

    # ---- the thread ------------------------------------------------------------------------------

    def _serve(self) -> None:
        demand, polled_at, started = Demand(self._capacity), 0.0, 0
        while self._await_work():
            if self._replied:
                self._receive(self._replied.popleft())
            if self._waiting:
                self._capacity.refresh()
                started += self._send_waiting()
            waiting = len(self._unfinished) if self._waiting else 0
            demand.update(bool(waiting), started, waiting, math.inf)
            if time.monotonic() > polled_at + POLL_S:
                with contextlib.suppress(Exception):  # the batches report a lost connection
                    self._read_interim_replies()
                polled_at = time.monotonic()

    def _await_work(self) -> bool:
        """Return False if the thread must end."""
        with self._changed:
            if self._replied or (self._waiting and not self._is_full()):
                return True
            if self._unfinished or self._running:
                self._changed.wait(POLL_S)
                return True
            self._waiting.clear()
            self._groups.clear()
            self._sizes.clear()  # the next calls may be of another kind
            if not self._is_closed and (self._changed.wait(LINGER_S) or self._unfinished):
                return True
            self._thread = None
            return False

    def _send_waiting(self) -> int:
        count = 0
        with self._sending:
            while calls := self._take_batch():
                self._send(calls)
                count += len(calls)
        return count

    def _take_batch(self) -> list[CallFuture]:
        calls: list[CallFuture] = []
        with self._changed:
            while self._waiting and not self._waiting[0].is_waiting:
                self._waiting.popleft()
            if not self._waiting:
                self._groups.clear()
            elif not self._is_full():
                group = self._groups[task := self._waiting[0].sender.task]
                share = -(-len(group) // self._capacity.slots)
                size, length = min(self._sizes.get(task, 1), share), 0
                while group and len(calls) < size and length < BATCH_BYTES:
                    if (call := group.popleft()).is_waiting:
                        call.is_waiting, length = False, length + len(call.entry)
                        calls.append(call)
                if not group:
                    del self._groups[task]
        return calls

    def _read_interim_replies(self) -> None:
        board, due = self._session.engine.board, time.monotonic() - CALLS_OVERRUN_S
        with self._changed:
            late = [one for one in self._running if len(one.calls) > 1 and one.sent_at < due]
        batches = {f"{one.interim}.{one.interim_count}": one for one in late}
        for key in board.select([*batches]) if batches else ():
            if (data := board.get(key)) is not None:
                batch, reply = batches[key], pickle.loads(data)
                batch.interim_count += 1
                self._session.log_records(batch.future, reply)
                self._apply(batch, reply)
                board.delete(key)

    def _receive(self, batch: _Running) -> None:
        with self._changed:
            self._running.remove(batch)
            self._load -= not batch.is_placed
        calls = [*batch.calls.values()]
        try:
            reply = batch.sender.receive(batch.future)
        except BaseException as error:  # Dask's cancellation is no `Exception`
            if batch.future.cancelled():
                self._cancel(calls)
                return
            if batch.interim and isinstance(error, WorkerLostError):
                calls = self._retry(calls)
            self._settle(calls, Future.set_exception, repeat(error.with_traceback(None)))
        else:
            self._apply(batch, reply)
            reply.outcomes = []  # the engine may retain its future for a while

    def _retry(self, calls: list[CallFuture]) -> list[CallFuture]:
        """Repeat the calls of a lost host, and return those that have no retry left."""
        retries = self._session.retries
        for call in calls:
            call.losses += 1
        spent = [call for call in calls if call.losses > retries]
        if len(spent) < len(calls):
            warn("a host was lost, so its calls run again (retries=%d)", retries)
            self._requeue([call for call in calls if call.losses <= retries])
        return spent

    def _apply(self, batch: _Running, reply: BatchReply) -> None:
        """Resolve or requeue the calls that a reply is the first to report."""
        flags = chain.from_iterable(repeat(has_run, count) for count, has_run in reply.spans)
        outcomes, finished, encoded, unstarted = iter(reply.outcomes), [], [], []
        count = len(reply.outcomes)
        size = min(int(count * CALLS_S / reply.seconds), count * BATCH_BYTES // max(reply.size, 1))
        with self._changed:
            for place, has_run in enumerate(flags):
                outcome = next(outcomes) if has_run else None
                if place in reply.running or (call := batch.calls.pop(place, None)) is None:
                    continue
                if has_run:
                    finished.append(call)
                    encoded.append(outcome)
                else:
                    unstarted.append(call)
            if len(self._sizes) >= FUNCTIONS_MAX:
                self._sizes.clear()
            is_steady = len(reply.spans) == 1 and size > 1
            self._sizes[batch.sender.task] = min(size, ENTRIES_MAX) if is_steady else 1
        self._requeue(unstarted)
        rest = iter(finished)
        for portion in decode_portions(encoded, batch.sender.form, -1):
            if isinstance(portion, Failure):
                self._settle([next(rest)], Future.set_exception, [portion.error])
            else:
                self._settle([next(rest) for _ in portion], Future.set_result, portion)

    def _requeue(self, calls: list[CallFuture]) -> None:
        with self._changed:
            is_wanted = not self._is_withdrawn
            direct = [call for call in calls if call.workers or self._thread is None]
            for call in reversed(calls) if is_wanted and not direct else ():
                self._add_waiting(call, deque.appendleft)
        if not is_wanted:
            self._cancel(calls)
        elif direct:
            with self._sending:
                self._send(direct)

    def _settle(self, calls: list[CallFuture], resolve: Any, outcomes: Any) -> None:
        for call, outcome in zip(calls, outcomes, strict=False):
            call.batch = None
            del call.sender, call.entry
            if call.set_running_or_notify_cancel():
                guarded(resolve, call, outcome)
        with self._changed:
            self._unfinished.difference_update(calls)
            self._changed.notify_all()

    def _cancel(self, calls: list[CallFuture]) -> None:
        for call in calls:
            guarded(Future.cancel, call)
        self._settle(calls, None, repeat(None))

    # ---- cancelling and waiting ------------------------------------------------------------------

    def _cancel_waiting(self, calls: Collection[CallFuture]) -> None:
        with self._sending, self._changed:
            waiting = [call for call in calls if call.is_waiting]
            for call in waiting:
                call.is_waiting = False
        self._cancel(waiting)

    def withdraw(self, call: CallFuture) -> None:
        """Cancel a call that waits here, or whose own batch has not started."""
        self._cancel_waiting([call])
        batch = call.batch
        if batch is not None and not batch.interim and self._session.engine.withdraw(batch.future):
            Future.cancel(call)
            batch.future.cancel()

    def cancel_waiting(self) -> None:
        """Cancel the calls that are in no batch. After `close`, also those that hosts return."""
        with self._changed:
            self._is_withdrawn = self._is_closed
        self._cancel_waiting(self._unfinished)

    def abandon(self) -> None:
        """Cancel all calls and streams. Calls that have started are interrupted."""
        self.cancel_waiting()
        for stream in list(self.streams):
            stream.stop(CancelledError())
        self._session.cancel_batches()

    def close(self) -> None:
        """Stop accepting calls."""
        with self._changed:
            self._is_closed = True
            self._senders.clear()
            self._changed.notify_all()

    def is_idle(self) -> bool:
        """Return whether all calls have finished."""
        return not self._unfinished

    def join(self) -> None:
        """After `close`, wait for all calls. Also wait for their callbacks, unless within one."""
        if (thread := self._thread) is not threading.current_thread():
            with self._changed:
                self._changed.wait_for(self.is_idle)
            if thread is not None:
                thread.join()
            self._callbacks.wait()
            self._callbacks.close()

    def finish_before_exit(self, is_connected: Callable[[], bool]) -> None:
        """Wait for the present calls and their callbacks."""
        with self._changed:
            present = self._unfinished.copy()
        is_finished = partial(self._unfinished.isdisjoint, present)
        announce_wait(lambda: is_finished() or not is_connected(), lambda: "calls on hosts")
        while is_connected():
            with self._changed:
                is_done = self._changed.wait_for(is_finished, POLL_S)
            if is_done:
                self._callbacks.wait()
                return
