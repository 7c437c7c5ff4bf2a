"""The process of an actor: it constructs the object and runs the queued calls in order.

The waiting calls of a batched method run together (batching.py). All are marked as started before
the method runs, and are answered in order. The calls that a batch passes over run next
(actor_backlog.py).

The process attaches as a visitor, so it does not keep the cluster alive. A thread ends it when
the cluster has stopped or its record is gone, even during a call. A process that is being replaced
first finishes its call (actor_replacement.py).

If SIGTERM is part of its unit's stop, the actor continues so that the unit's clients can finish
their requests. One with `restart=True` exits as soon as it is idle, because a successor can serve
them. Write-back caches are flushed first.
"""

from __future__ import annotations

import _thread
import contextlib
import itertools
import math
import os
import pickle
import sys
from collections.abc import Callable
from types import CoroutineType
from typing import Any

from dsm_native._base.background import run_step
from dsm_native._base.deadline import SLICE_S
from dsm_native._base.lifetime import ending, unit
from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._base.threads import Thread
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import limits
from dsm_native._native.tasks import sigterm
from dsm_native._native.tasks.actor_calls import (
    CALL,
    FAILURE,
    LOST,
    PID_BITS,
    RESULT,
    Call,
    ServerCore,
    Spinner,
)
from dsm_native._native.values.pickles import get_pid
from dsm_native._native.waiting import process_self, version_of
from dsm_native._store import attached
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync.queues import Queue
from dsm_native._tasks.nodes import output
from dsm_native._tasks.nodes.preparation import take_over
from dsm_native._tasks.nodes.stopping import drop_root, may_start
from dsm_native._tasks.residents import (
    actor_calls,
    actor_code,
    actor_records,
    actor_replacement,
    actor_updates,
    batching,
    exits,
    messages,
    registry,
    upkeep,
)
from dsm_native._tasks.residents.actor_backlog import Backlog
from dsm_native._tasks.residents.actor_deadlines import Deadline
from dsm_native._tasks.residents.actor_records import CONSTRUCTORS
from dsm_native._tasks.residents.futures import encode_failure
from dsm_native._tasks.residents.registry import PROGRESS
from dsm_native._tasks.residents.shared_parts import SharedParts
from dsm_native._tasks.residents.storage import discard, use_headroom
from dsm_native._tasks.shipping import definitions
from dsm_native.exceptions import (
    ClosedError,
    CorruptError,
    DSMError,
    LockTimeoutError,
    QueueEmptyError,
)

WATCH_INTERVAL_S = 0.1
UPKEEP_ROUNDS = 5  # of the watching thread, between two rounds of upkeep
NEXT_CALL_S = 0.5  # in a stop, for a request to send its next call


def _list_writing_back() -> list[Any]:
    """Return the open clusters that have a write-back cache in this process."""
    opened: list[Any] = attached.clusters()
    return [one for one in opened if any(cache._writes_back for cache in [*one._caches.values()])]


class ActorProcess(ServerCore, messages.Encoding):
    """Serves one actor until it is stopped."""

    _encode_failure = staticmethod(encode_failure)

    def __init__(self, handle: Handle, key: str, actor_id: str) -> None:
        self._handle, self._key, self._id = handle, key, actor_id
        self._identity, self._pid = bytes.fromhex(actor_id), os.getpid()
        self._calls = actor_records.queue_of(handle, self._identity)
        self._progress = cached_region(handle, PROGRESS)
        self._records, self._version = cached_region(handle, registry.RECORDS), 0
        self._replies: dict[bytes, Queue[Any]] = {}  # by caller
        self._parts = SharedParts(handle)
        self._backlog = Backlog(handle, self._identity, self._start)
        self._passed_over = self._backlog.callers
        self._deadline: Deadline | None = None
        self._parameters: dict[Any, batching.Parameters] = {}  # by function
        self._is_cleanup_due = True  # the watching thread asks the main thread for it
        self._instance: Any = None
        self._loop: Any = None  # runs the methods that are coroutine functions
        self._is_stopped = self._is_outdated = self._is_serving = self._restarts = False
        self._has_left = False  # whether the main thread has begun to exit
        self._exit_at = math.inf  # set when a stopping unit has no client left
        self._module_names: set[str] = set()
        self._modules: actor_code.Modules = {}
        self._path: list[str] = []  # `sys.path` before the program's code has run

    def run(self, launch_key: str, limit_exit: Callable[[], None]) -> None:
        """Construct the object and serve its calls, unless the record has another launch by now.

        Args:
            limit_exit: Runs in another thread once the process has to exit.
        """
        if registry.claim(self._handle, self._key, launch_key):
            self._launch_key = launch_key
            actor_calls.serving[self._id] = _thread.get_ident()
            ending.set_holding(self._handle, ending.ACTORS, True)
            Thread(self._watch, (limit_exit,), name="dsm actor watch").start()
            with contextlib.suppress(ClosedError):
                self._serve_calls()
                actor_replacement.hand_over(self._handle, self._key)
            self._has_left = True

    def drop_object(self) -> None:
        """Release this process's reference to the actor's object."""
        self._instance = None

    def announce_exit(self) -> None:
        """Show other processes that this actor has left its last call."""
        exits.announce(exits.EXITING)

    def announce_finish(self) -> None:
        """Show other processes that only the interpreter's own exit remains."""
        exits.announce(exits.FINISHED)

    def describe_kill(self, is_exiting: bool) -> str:
        """Return the warning for a kill of this process, or ""."""
        return exits.describe_kill(self._pid, exits.EXITING if is_exiting else "")

    def _serve_calls(self) -> None:
        record = self._construct() and actor_replacement.await_turn(self._handle, self._key)
        if not record:
            return
        self._is_serving, self._restarts = True, record.restarts
        if record.settings.task_timeout:
            self._deadline = Deadline(
                self._handle, self._key, self._id, record.settings.task_timeout
            )
        if sigterm.install(False):  # or the constructor has installed a handler
            lock = unit.FIRST_BYTE + unit.NO_BACKGROUND_STARTS + unit.find_unit()
            arguments = self._handle.descriptor, lock
            Thread(sigterm.limit_postponement, arguments, name="dsm actor stop").start()
        spinner = Spinner(self._calls)
        while not run_step(self._handle, "read the next calls of an actor", self._backlog.restore):
            if self._is_stopped or self._is_outdated:
                return
            time.sleep(SLICE_S)
        while not (self._is_stopped or self._is_outdated):
            try:
                item = self._take_call(spinner)
            except (QueueEmptyError, LockTimeoutError, CorruptError):  # keep the object
                if self._is_cleanup_due:
                    self._is_cleanup_due = False
                    run_step(self._handle, "free the lost calls of an actor", self._free_lost_calls)
                continue
            if version_of(self._records, self._key) != self._version and self._is_replaced():
                if item is None or self._backlog.add(item):
                    break
                item = None  # no successor would find it
            self._serve(item)
            del item

    def _is_replaced(self) -> bool:
        """Read the record, so that no call starts here after a replacement has begun."""
        with contextlib.suppress(DSMError):  # the watching thread reads it too
            record, self._version = registry.read(self._handle, self._key)
            return record is not None and record.outdated == process_self()
        return False

    def _take_call(self, spinner: Spinner) -> Any:
        """Return the next call with SIGTERM postponed, or raise QueueEmptyError.

        None stands for the oldest call of the backlog.
        """
        has_call = bool(self._passed_over) or spinner.spin()
        if sigterm.postpone():
            for cluster in _list_writing_back():
                cluster._flush_abruptly()
            while may_start(self._handle):  # `limit_postponement` ends this if no stop shows
                time.sleep(WATCH_INTERVAL_S)
            if self._exit_at == math.inf:
                try:
                    return self._get(NEXT_CALL_S)
                except QueueEmptyError:
                    if not self._restarts:
                        raise
            sigterm.terminate()
        if self._restarts and not has_call and self._calls.empty() and not _list_writing_back():
            sigterm.resume()
        item = self._get(SLICE_S)
        sigterm.postpone()
        return item

    def _get(self, timeout: float) -> Any:
        return None if self._passed_over else self._calls.get(True, timeout)

    def _limit_last_call(self) -> None:
        if self._exit_at == math.inf:
            pids = unit.list_attached(self._handle.descriptor)
            if all(unit.is_worker(pid, self._handle.name) for pid in pids):
                self._exit_at = time.monotonic() + limits.LAST_CALL_S
        elif time.monotonic() > self._exit_at:
            sigterm.terminate()

    def _describe_modules(self) -> None:
        known, self._module_names = self._module_names, set(sys.modules.copy())
        if self._key.startswith(actor_records.NAMED):
            self._modules |= actor_code.describe_modules(self._module_names - known, self._path)

    def _publish_modules(self) -> None:
        """Let later creators compare the modules that were imported since the last call."""
        self._describe_modules()
        if self._key.startswith(actor_records.NAMED):
            actor_updates.publish_modules(self._handle, self._launch_key, self._modules)

    def _construct(self) -> bool:
        try:
            record = registry.read(self._handle, self._key)[0] or registry.Resident(self._id)
            keys = record.launch_key, record.constructor_key
            launch_key, call_key = keys if record.process == process_self() else record.target[0]
            launch = pickle.loads(cached_region(self._handle, registry.LAUNCHES)[launch_key])
            definitions.install_on_node()
            take_over(launch.environment)
            self._path = list(sys.path)
            output.forward()
            cls, args, kwargs = pickle.loads(cached_region(self._handle, CONSTRUCTORS)[call_key])
            self._describe_modules()  # the files may change during a slow constructor
            self._instance = cls(*args, **kwargs)
            output.flush()
            self._publish_modules()
        except BaseException as error:
            return actor_replacement.report_constructor(self._handle, self._key, error)
        return actor_replacement.report_constructor(self._handle, self._key, None)

    def _serve(self, item: Any) -> None:
        output.mark_call_start()
        call = self._backlog.start_oldest() if item is None else self._start(item)
        calls, deadline = [call], self._deadline
        if call.method is not None:
            try:
                if deadline is not None:
                    deadline.start()
                method = getattr(self._instance, call.method)
                if max_size := batching.get_max_size(method):
                    self._extend_batch(calls, max_size)
                    self._run_batch(method, calls)
                else:
                    result = method(*call.args, **call.kwargs)
                    if type(result) is CoroutineType:
                        result = self._run_coroutine(result)
                    self._finish(call, result)
            except BaseException as error:  # SystemExit counts like any exception, as for a task
                encoded = encode_failure(error)
                for call in calls:
                    if call.method is not None:
                        call.fail(encoded)
        if get_pid() != self._pid:  # a child that the method forked has returned from it
            os._exit(0)
        if deadline is not None:
            run_step(self._handle, "end the time of an actor's call", deadline.stop)
        output.flush()
        if len(sys.modules) != len(self._module_names):
            run_step(self._handle, "describe the modules of an actor", self._publish_modules)
        self._reply_all(calls)

    def _run_batch(self, method: Any, calls: list[Call]) -> None:
        """Give each call its outcome, or raise an error that concerns all of them."""
        function = getattr(method, "__func__", method)
        if (parameters := self._parameters.get(function)) is None:
            parameters = self._parameters[function] = batching.Parameters(method)
        running, rows = [], []
        for call in calls:
            if call.method is not None:
                try:
                    rows.append(parameters.bind(call.args, call.kwargs))
                    running.append(call)
                except TypeError as error:
                    call.fail(encode_failure(error))
        if rows:
            results = parameters.call(method, rows)
            if type(results) is CoroutineType:
                results = self._run_coroutine(results)
            self._finish_batch(running, parameters.split(results, len(rows)))

    def _meet_caller(self, caller: bytes) -> None:
        drop_root(self._handle)
        self._report_lost_call(caller)

    def _put_in_headroom(self, link: bytes, started: int) -> None:
        use_headroom(self._handle, self._progress.put, link, started)

    def _confirm_cancel(self, mark: tuple[bytes, int]) -> bool:
        return discard(self._progress, mark)

    def _read_parts(self, data: bytes) -> messages.Body:
        body = self._parts.read_body(*pickle.loads(memoryview(data)[CALL.size :]))
        self._parts.release(data[: CALL.size] + self._identity)
        return body

    def _report_lost_call(self, caller: bytes) -> None:
        """Name the earlier process that started the caller's last call. It may have answered."""
        number, pid = divmod(self._progress.get(caller + self._identity, 0), 1 << PID_BITS)
        if number and pid != self._pid:
            self._reply_persistently(caller, number, LOST, (b"%d" % pid, ()), None)

    def _reply_persistently(
        self, caller: bytes, number: int, kind: int, body: messages.Body, error: DSMError | None
    ) -> None:
        """Send an outcome, or else the error of sending it, for which the caller has space."""
        if error is not None and kind in (RESULT, FAILURE):
            kind, body = FAILURE, (encode_failure(error), ())
        step = self._handle, "send the reply of an actor", self._send
        while not run_step(*step, caller, number, kind, body):
            time.sleep(SLICE_S)

    def _open_replies(self, caller: bytes) -> Queue[Any]:
        replies = self._replies[caller] = actor_records.queue_of(self._handle, caller)
        return replies

    def _free_lost_calls(self) -> None:
        """Between calls, release the shared parts of those that will never be read."""
        for head in actor_records.list_large_calls(self._parts):
            caller, number, _ = CALL.unpack_from(head)
            if head.endswith(self._identity) and (
                number <= self._progress.get(caller + self._identity, 0) >> PID_BITS
                or (not actor_records.is_alive(caller) and self._calls.empty())
            ):
                self._parts.release(head)

    def _run_coroutine(self, coroutine: Any) -> Any:
        if self._loop is None:
            import asyncio

            self._loop = asyncio.new_event_loop()
        return self._loop.run_until_complete(coroutine)

    def _is_wanted(self) -> bool:
        if self._handle.closed or not os.path.exists(f"{FOLDER}/{control_of(self._handle.name)}"):
            return False
        record = actor_records.supervise(self._handle, self._key)
        if record is None or process_self() not in record.processes:
            return False
        self._is_outdated = record.outdated == process_self()
        return self._is_serving or not self._is_outdated

    def _stop_if_unwanted(self) -> None:
        self._is_stopped = not self._is_wanted()

    def _watch(self, limit_exit: Callable[[], None]) -> None:
        for rounds in itertools.count(1):
            if ending.is_asked(self._handle, ending.ACTORS):
                self._is_stopped = True
                ending.await_stop(self._handle, ending.ACTORS)
                break
            run_step(self._handle, "check the record of an actor", self._stop_if_unwanted)
            if self._is_stopped or self._has_left:
                break
            if sigterm.is_received():
                run_step(self._handle, "end the last call of an actor", self._limit_last_call)
            run_step(self._handle, "change the user of an actor", drop_root, self._handle)
            if rounds % UPKEEP_ROUNDS == 0:
                self._is_cleanup_due = True
                run_step(self._handle, "forget the dead callers", self._forget_dead_callers)
                upkeep.run(self._handle)
            time.sleep(WATCH_INTERVAL_S)
        limit_exit()

    def _forget_dead_callers(self) -> None:
        for caller in list(self._replies):
            if not actor_records.is_alive(caller):
                actor_records.delete_queue(self._replies.pop(caller))
        self._calls._remove_orphans()
