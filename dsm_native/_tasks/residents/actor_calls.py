"""Sends one process's calls to actors, and receives the replies.

The calls from this process to one actor are numbered, and the actor answers them in that order. A
call that has no reply when a later one was answered is therefore lost. So is a started call whose
process has died. After each restart the caller sends an empty call, which reveals a call that
the actor took from its queue and never marked as started.

A thread that waits for a result receives the replies itself, unless another thread does. It then
sleeps until it has its result, or until the receiver leaves and wakes it as its successor. The
collector thread receives the replies for callbacks and for all other kinds of waiters.

_native/tasks/actor_calls.pyx has the steps that every call takes.
"""

from __future__ import annotations

import _queue
import _thread
import contextlib
import os
import pickle
import sys
from collections import deque
from collections.abc import Callable
from concurrent import futures
from typing import Any, NoReturn, TypeVar

from dsm_native._base.background import run_step
from dsm_native._base.deadline import SLICE_S
from dsm_native._base.lifetime.ending import ACTORS, is_asked
from dsm_native._base.per_process import PerHandle, PerProcess
from dsm_native._base.threads import Thread, green
from dsm_native._base.workers.restart import describe_exit
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Duration
from dsm_native._native.tasks.actor_calls import (
    LOST,
    PID_BITS,
    CallerCore,
    LinkCore,
    Spinner,
    settle_call,
)
from dsm_native._native.values.pickles import get_pid
from dsm_native._native.waiting import process_alive
from dsm_native._native.weak_set import WeakSet
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.nodes.status import ExitWatch, identify_process
from dsm_native._tasks.residents import actor_records, messages, registry
from dsm_native._tasks.residents.actor_admission import Admission
from dsm_native._tasks.residents.actor_records import NAMED
from dsm_native._tasks.residents.futures import CANCELLED, ERROR, ResidentFuture
from dsm_native._tasks.residents.registry import PROGRESS, Resident
from dsm_native._tasks.residents.shared_parts import SharedParts, split_body
from dsm_native._tasks.residents.storage import discard, use_headroom
from dsm_native._tasks.scheduling.callbacks import Calls
from dsm_native._tasks.scheduling.ctrl_c import cancel_cluster_work
from dsm_native._tasks.scheduling.future import LazyFuture, TaskFuture
from dsm_native._tasks.scheduling.inputs import Sources, fill_inputs, take_futures
from dsm_native.exceptions import (
    ClosedError,
    DSMError,
    ForkedError,
    InitializerError,
    QueueFullError,
    TaskTimeoutError,
    UsageError,
    WorkerLostError,
)

Result = TypeVar("Result")

IDLE_S = 0.25  # between rounds of the collector while nothing waits for a reply
# A queue retains the blocks that these items have filled. They then hold errors in a full store.
_RESERVING_ITEMS = [bytes(7000)] * 3
_NO_BODY: messages.Body = (b"", ())
_CREATE_AGAIN = "its state is gone; create it again with Cluster.actor, or pass restart=True"
serving: dict[str, int] = {}  # in an actor: its id, and the thread that runs its methods


class ActorFuture(ResidentFuture[Result]):
    """The `concurrent.futures.Future` of one call of an actor's method."""

    _number = 0  # 0 until the call is sent
    _is_awaited = True  # by the exit and `close`; see actor_finishing.py

    def __init__(self, link: Link, method: str) -> None:
        LazyFuture.__init__(self, link.caller.callbacks)
        self._link, self._method = link, method
        self._shared: list[Any] = []  # the memory and descriptors of the call
        self._alarms: list[Any] = []  # of the threads that wait behind the receiving one

    def _settle(self, kind: int, data: Any = None) -> None:
        settle_call(self, kind, data)

    def _poll(self) -> None:
        self._link.caller.receive(self, 0.0)

    def _watch(self) -> None:
        self._link.caller.watch(self)

    def _refuse_own_actor(self) -> None:
        if serving.get(self._link.id) == _thread.get_ident() and not self.done():
            raise UsageError(
                f"cannot wait for {self._link.title}.{self._method}() in a method of that actor, "
                "which runs one call at a time; call the method on self"
            )

    @property
    def _waiters(self) -> list[Any]:
        self._refuse_own_actor()
        return super()._waiters

    @_waiters.setter
    def _waiters(self, waiters: list[Any]) -> None:
        self._installed_waiters = waiters

    def add_done_callback(self, fn: Callable[[futures.Future[Result]], object]) -> None:
        """Call `fn(self)` in a background thread when the call finishes, or now if it has.

        Args:
            fn: The callback. Its exceptions go to `sys.unraisablehook`.
        """
        if serving and (asyncio := sys.modules.get("asyncio")) and asyncio._get_running_loop():
            self._refuse_own_actor()  # this is how a coroutine waits
        super().add_done_callback(fn)

    def _await(self, timeout: Duration | None) -> None:
        try:
            if timeout is None and self._state == "PENDING" and not serving and not green():
                self._link.caller.wait(self)
            else:
                super()._await(timeout)
        except KeyboardInterrupt:
            cancel_cluster_work(self._link.caller.handle)
            raise

    def _await_until(self, deadline: float) -> None:
        self._refuse_own_actor()
        if not green():
            self._link.caller.wait(self, deadline)
        if self._state == "PENDING":
            super()._await_until(deadline)

    def running(self) -> bool:
        """Return whether the actor has started the call and not finished it."""
        return not self.done() and 0 < self._number <= self._link.started()[0]

    def cancel(self) -> bool:
        """Cancel the call if the actor has not started it.

        A running call continues. If its actor is named and has `restart=True`, this process's exit
        and `close` no longer wait for it.

        Returns:
            True if the call is cancelled, False if it is running or has finished.
        """
        if not self.done():
            self._link.cancel(self)
        return self.cancelled()

    def interrupt(self, force: bool = False) -> NoReturn:
        """Raise UsageError, because an interrupted method could leave its object half changed."""
        raise UsageError(
            f"cannot interrupt {self._link.title}.{self._method}(): an actor's call runs to its "
            "end; use cancel() for a queued call, or stop_actor()"
        )

    def __reduce__(self) -> NoReturn:
        raise UsageError(
            "cannot pickle the future of an actor's call: only a direct argument is replaced by "
            "its result; pass each future as an argument of its own, or pass future.result()"
        )


class Link(LinkCore, messages.Encoding):
    """The calls from this process to one actor."""

    _create_future = ActorFuture
    _take_inputs = staticmethod(take_futures)

    def __init__(self, caller: Caller, key: str, actor_id: str, title: str) -> None:
        self.caller, self.key, self.id, self.title = caller, key, actor_id, title
        self._handle = caller.handle
        self._records = cached_region(self._handle, registry.RECORDS)
        self._progress = cached_region(self._handle, PROGRESS)
        self._progress_key = caller.identity + bytes.fromhex(actor_id)
        self._queue = actor_records.queue_of(self._handle, bytes.fromhex(actor_id))
        self._lock = _thread.RLock()  # makes the order of numbers that of the queue
        self._number = 0
        self.sent: deque[ActorFuture[Any]] = deque()
        # Calls that wait for a future among their arguments, and the calls that follow them.
        self._held: deque[tuple[ActorFuture[Any], Sources, messages.Body]] = deque()
        self._starts = 0  # of the actor, when the last empty call was sent
        self._version: int | None = None  # of the actor's record, when it was last found usable
        self._max_pending: int | None = None
        self._admission = Admission(
            self._handle, caller.identity, bytes.fromhex(actor_id), self._queue
        )
        self._watches: deque[ExitWatch] = deque(maxlen=2)  # of its latest processes

    def _check_record(self) -> None:
        record, version = registry.read(self._handle, self.key)
        if (error := self._find_error(record)) or record is None:
            if isinstance(error, InitializerError):  # the next attempt may be due
                actor_records.try_supervise(self._handle, self.key, is_awaited=True)
            raise error or ClosedError()
        self._max_pending, self._version = record.settings.max_pending, version
        self._watch_process(record)

    def _admit(self, future: ActorFuture[Any]) -> None:
        limit = self._max_pending
        if limit and future._method and not self._admission.admit(future._number, limit):
            raise QueueFullError(
                f"cannot call {self.title}.{future._method}(): max_pending={limit} calls are "
                "waiting for the actor; refuse the request, or try again later"
            )

    def _withdraw(self, number: int) -> None:
        if self._max_pending:
            with contextlib.suppress(DSMError):  # it then counts until a later call starts
                self._admission.withdraw(number)

    def _hold(self, future: ActorFuture[Any], sources: Sources, body: messages.Body) -> None:
        # The caller may change its arrays meanwhile.
        self._held.append((future, sources, (body[0], [bytearray(one) for one in body[1]])))

    def _await_inputs(self, future: ActorFuture[Any], sources: Sources) -> None:
        try:
            for source in sources:
                if type(source) is TaskFuture and not source.done():
                    source._scheduler.check_process()
                source.add_done_callback(self._send_held)
        except BaseException as error:  # otherwise all later calls would wait behind this one
            future._settle(ERROR, error)
            self._send_held()
            raise

    @property
    def has_calls(self) -> bool:
        """Whether any call is held or unanswered."""
        return bool(self._held or self.sent)

    def list_calls(self) -> list[ActorFuture[Any]]:
        """Return the held and unanswered calls in order."""
        with self._lock:
            return [*self.sent.copy(), *(future for future, _, _ in self._held.copy())]

    def _send_large(self, head: bytes, body: messages.Body) -> None:
        parts, holder = SharedParts(self._handle), head + bytes.fromhex(self.id)
        references = parts.retain(holder, split_body(body))
        try:
            self._queue.put((head + pickle.dumps((references, len(body[1])), 5), None))
        except DSMError:
            parts.release(holder)
            raise

    def _send_held(self, _input: object = None) -> None:
        """Send the held calls in order, up to the first one that still lacks an argument."""
        while True:
            try:
                entry = future, sources, body = self._held[0]
            except IndexError:
                return
            try:
                if sources and future._state == "PENDING":
                    # A failure counts at once, even if another argument is unfinished.
                    inputs = [(one.result(), sources[one]) for one in sources if one.done()]
                    if len(inputs) < len(sources):
                        return
                    call = _CallWithInputs(body, inputs)
                    body = messages.encode(self._handle, call)
            except futures.CancelledError:
                future._settle(CANCELLED)
            except BaseException as error:
                future._settle(ERROR, error)
            with self._lock, contextlib.suppress(DSMError):  # the future reports it
                if self._held and self._held[0] is entry:
                    self._held.popleft()
                    if future._state == "PENDING":
                        self._send(future, body)

    def started(self) -> tuple[int, int]:
        """Return the number of the latest call that has started, and the pid that started it."""
        return divmod(int(self._progress.get(self._progress_key, 0)), 1 << PID_BITS)

    def cancel(self, future: ActorFuture[Any]) -> None:
        """Cancel a call if it has not started."""
        with self._lock:
            number = future._number
            if not number:
                future._settle(CANCELLED)
        if not number:
            self._send_held()
            return
        if self._prevent_start(number):
            future._settle(CANCELLED)
        elif self.key.startswith(NAMED) and (record := registry.read(self._handle, self.key)[0]):
            future._is_awaited &= not record.restarts

    def _prevent_start(self, number: int) -> bool:
        """Make the actor skip a call that was sent. Return False if it has started."""
        mark = self._progress_key, number
        use_headroom(self._handle, self._progress.put, mark, True)
        # The actor records the start and then looks for the mark, so one side sees the other.
        if self.started()[0] >= number and discard(self._progress, mark):
            return False
        self._withdraw(number)
        return True

    def _watch_process(self, record: Resident) -> None:
        if not self._watches or self._watches[-1].process != record.process:
            self._watches.append(ExitWatch(record.process))

    def _describe_exit(self, pid: int) -> str:
        def read_record() -> int | None:
            record, _ = registry.read(self._handle, self.key)
            return None if record is None else dict(record.exits).get(pid)

        watches = {watch.process[0]: watch for watch in self._watches.copy()}
        watch = watches.get(pid) or ExitWatch(identify_process(pid))
        return describe_exit(watch.await_code(read_record))

    def _lost(self, future: ActorFuture[Any], pid: int) -> WorkerLostError:
        ending = self._describe_exit(pid) if pid else ""
        cause = f" (pid {pid}; {ending})" if ending else ""
        record, _ = registry.read(self._handle, self.key)
        remedy = "the actor restarts, so repeat the call if that is safe"
        remedy = remedy if record and record.restarts else _CREATE_AGAIN
        title = f"the call of {self.title}.{future._method}()"
        if timeout := record and record.find_timeout(pid):
            return TaskTimeoutError(
                f"{title} ran for longer than task_timeout={timeout[0]:g} s, so the actor's "
                f"process (pid {pid}) was killed; {remedy}{timeout[1]}",
                pid=pid,
                ending=ending,
            )
        return WorkerLostError(
            f"{title} was lost: the actor's process ended during it{cause}; {remedy}",
            pid=pid,
            ending=ending,
        )

    def _find_error(self, record: Resident | None) -> DSMError | None:
        """Return the reason that the actor runs no calls, if there is one."""
        if record is None or record.id != self.id or is_asked(self._handle, ACTORS):
            return ClosedError(
                f"cannot call the actor of {self.title}: it was stopped, or its creator has "
                "exited; create it again with Cluster.actor"
            )
        if record.failure is not None:
            remedy = "create it again with Cluster.actor"
            remedy = remedy if record.has_failed else "it is tried again, so repeat the call later"
            return InitializerError(
                f"cannot call the actor of {self.title}: its constructor has failed in a restart; "
                f"{remedy}. The cause:\n{record.failure[1]}"
            )
        if record.is_lost:
            pid = record.process[0]
            ending = self._describe_exit(pid)
            cause = f" (pid {pid}; {ending})" if ending else ""
            return WorkerLostError(
                f"cannot call the actor of {self.title}: its process has ended{cause}; "
                f"{_CREATE_AGAIN}",
                pid=pid,
                ending=ending,
            )
        return None

    def check(self) -> None:
        """Restart a dead actor, and fail the calls that it will never answer."""
        actor_records.try_supervise(self._handle, self.key, is_awaited=True)
        record, _ = registry.read(self._handle, self.key)
        number, pid = self.started()
        error = self._find_error(record)
        is_dead = record is None or pid != record.process[0] or not process_alive(*record.process)
        self.caller.drain()  # it holds all replies that preceded the observations above
        if isinstance(error, WorkerLostError) and number:
            self.deliver(number, LOST, pid)
        is_retried = isinstance(error, InitializerError) and record and not record.has_failed
        if (error is not None and not is_retried) or record is None:
            self.fail_all(error or ClosedError())
            if record is None or record.id != self.id:
                self.caller.links.pop(self.id, None)
            self._version = None
            actor_records.delete_queue(self._queue)
            return
        if is_dead and number and registry.read(self._handle, self.key)[0] == record:
            self.deliver(number, LOST, pid)
        self._watch_process(record)
        if error is not None:  # the queue stays for the next process, which must skip these calls
            for future in self.sent.copy():
                if future._state == "PENDING" and self._prevent_start(future._number):
                    future._settle(ERROR, error)
        elif record.starts != self._starts:
            with self._lock:
                self._send(ActorFuture(self, ""), _NO_BODY)
            self._starts = record.starts

    def fail_all(self, error: BaseException) -> None:
        """Fail all unfinished calls."""
        with self._lock:
            unfinished = [*self.sent.copy(), *(entry[0] for entry in self._held)]
            self.sent.clear()
            self._held.clear()
        for future in unfinished:
            future._settle(ERROR, error)


class _CallWithInputs:
    """Unpickles as a call that was pickled earlier, with the results of its futures inserted."""

    def __init__(self, body: messages.Body, inputs: list[tuple[Any, Any]]) -> None:
        self._arguments = *body, inputs

    def __reduce__(self) -> tuple[Any, ...]:
        return _insert_inputs, self._arguments


def _insert_inputs(data: bytes, buffers: Any, inputs: list[tuple[Any, Any]]) -> tuple[Any, ...]:
    method, args, kwargs = pickle.loads(data, buffers=buffers)
    return method, *fill_inputs(args, kwargs, inputs)


class Caller(CallerCore):
    """This process's queue of replies, and its links to the actors of one cluster."""

    _slice_s = SLICE_S

    def __init__(self, handle: Handle) -> None:
        self.handle, self.pid = handle, os.getpid()
        self.identity = actor_records.new_identity()
        self.callbacks = Calls()
        self.links: dict[str, Link] = {}  # by actor id
        cached_region(handle, PROGRESS).put(self.identity, True)
        self._replies = actor_records.queue_of(handle, self.identity)
        for item in _RESERVING_ITEMS:
            self._replies.put(item)
        for _ in _RESERVING_ITEMS:
            self._replies.get()
        self._spinner = Spinner(self._replies)
        self._receiving = _thread.RLock()  # a signal handler may wait for a call too
        self._sleepers: dict[Any, ActorFuture[Any]] = {}  # by their alarms, the oldest first
        self._arrived: deque[Any] = deque()
        self._check_at = 0.0
        self._watched: _queue.SimpleQueue[ActorFuture[Any]] = _queue.SimpleQueue()
        _all_callers.get().add(self)
        Thread(self._collect, name="dsm actor replies", ends=True).start()

    def _check_process(self) -> None:
        if self.pid != get_pid():
            raise ForkedError(
                f"cannot wait for the actor's call in process {os.getpid()}: it was made before "
                "the fork, and only the parent receives its result; call again in this process"
            )

    def watch(self, future: ActorFuture[Any]) -> None:
        """Have the collector receive replies until this future is done."""
        self._check_process()
        self._watched.put(future)

    def _fail_all(self, future: ActorFuture[Any] | None) -> None:
        error = ClosedError(f"cluster {self.handle.name!r} was closed before the call was done")
        for link in list(self.links.values()):
            link.fail_all(error)
        if future is not None:
            future._settle(ERROR, error)

    def _check_links(self) -> None:
        for link in list(self.links.values()):
            if link.has_calls:
                run_step(self.handle, f"check the calls of {link.key!r}", link.check)

    def _collect(self) -> None:
        while True:
            is_closed, future = self.handle.closed, None
            with contextlib.suppress(_queue.Empty):
                future = self._watched.get(timeout=0 if is_closed else IDLE_S)
            if future is not None and future._state != "PENDING":
                continue
            links = list(self.links.values())
            if future is not None or is_closed or any(link.has_calls for link in links):
                with self._receiving:
                    until = 0.0 if future is None else time.monotonic() + IDLE_S
                    run_step(
                        self.handle, "receive the replies of actors", self.receive, future, until
                    )
                self._wake_successor()
            if future is not None:
                self._watched.put(future)  # at the end, so that it retains no finished future
            elif is_closed:
                return


def link_to(handle: Handle, key: str, actor_id: str, title: str) -> Link:
    """Return this process's link to an actor."""
    with _linking.get():
        caller = _callers.get(handle)
        link = caller.links.get(actor_id)
        if link is None:
            for other in list(caller.links.values()):
                if not other.has_calls and other.key not in other._records:
                    caller.links.pop(other.id, None)  # its actor was removed
            link = caller.links[actor_id] = Link(caller, key, actor_id, title)
        return link


def list_callers() -> list[Caller]:
    """Return this process's callers, also those whose `Cluster` the program has dropped."""
    return list(_all_callers.get())


_callers = PerHandle(Caller)
_all_callers: PerProcess[WeakSet[Caller]] = PerProcess(WeakSet)
_linking = PerProcess(_thread.RLock)
