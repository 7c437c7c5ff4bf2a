"""The keeper: the resident that submits one program's detached tasks to the nodes.

It is an ordinary client with ordinary executors, so it keeps the cluster alive, and the scheduler
provides retries, timeouts and limits. It runs no user code and holds no state of its own. The node
reads the call from the ledger and stores the outcome there. The keeper stores only the failures
that a node cannot report.

If the keeper is killed, the nodes interrupt its running tasks. Its successor waits until they have
stopped and submits them again, which uses one retry.

The keeper leaves when it has no task. It deletes its record and then reads the calls, while a
submitter stores its call and then reads the record. One of them therefore sees the other.
"""

from __future__ import annotations

import contextlib
import pickle
import time
from collections import deque
from concurrent import futures
from functools import partial
from typing import Any

from dsm_native import attached
from dsm_native._base.deadline import SLICE_S
from dsm_native._native.waiting import process_self, version_of
from dsm_native.exceptions import (
    ClosedError,
    DSMError,
    KeyNotFoundError,
    LockTimeoutError,
    QueueEmptyError,
    WorkerLostError,
)
from dsm_native.nodes.preparation import take_over
from dsm_native.regions.hidden import cached_region
from dsm_native.regions.sessions import attach_clocks
from dsm_native.residents import registry
from dsm_native.residents.detached import TaskResult
from dsm_native.residents.futures import CANCELLED, FAILURE, RESULT, encode_failure
from dsm_native.residents.ledger import Header, Ledger, Run
from dsm_native.shipping.pickling import pickled
from dsm_native.tasks.memory_limit import Limited

IDLE_S = 2.0  # how long the keeper waits for another task while other processes are attached
SCAN_INTERVAL_S = 2.0  # between searches for calls whose submitter was killed before it notified
EXECUTORS_MAX = 16  # idle executors beyond this number are dropped


# ---- on a node -----------------------------------------------------------------------------------


class _Loaded:
    """Unpickles as the result of a function, so that only the node runs that function."""

    def __init__(self, load: Any, argument: Any) -> None:
        self._reduction = load, (argument,)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduction

    def __call__(self) -> None:
        """Let the object pass for an initializer."""


def _load_call(task_id: str) -> tuple[Any, ...]:
    """Unpickle a call as a task's argument. Its imports thus precede the task's timeout."""
    ledger = Ledger(attached.current()._handle)
    header, data = ledger.read_call(task_id)
    function, args, kwargs = pickle.loads(data)

    def resolve(value: Any) -> Any:
        if type(value) is not TaskResult:
            return value
        outcome = ledger.read_outcome(value.task_id)
        assert outcome is not None  # the keeper has waited for it
        return pickle.loads(outcome[1])

    kwargs = {name: resolve(value) for name, value in kwargs.items()}
    if header.memory_limit is not None:
        function = Limited(function, header.memory_limit)
    return ledger, task_id, header, partial(function, *map(resolve, args), **kwargs)


class _Runner:
    """The function of a detached task. It has the name of the user's function."""

    def __init__(self, name: str) -> None:
        self.__qualname__ = name

    def __call__(self, loaded: tuple[Any, ...]) -> None:
        ledger, task_id, header, call = loaded
        run, version = ledger.read_run(task_id)
        if task_id in ledger.outcomes:
            return
        if run.attempts > header.retries:
            raise WorkerLostError(
                f"detached task {task_id} of {header.name}() was lost {run.attempts} times; "
                f"retries={header.retries}"
            )
        started = Run(run.attempts + 1, process_self(), header.name)
        is_cancelled = version and not run.attempts
        if is_cancelled or not registry.swap(ledger.runs, task_id, version, tuple(started)):
            ledger.finish(task_id, CANCELLED)
            return
        try:
            try:
                kind, data = RESULT, pickled(attach_clocks(ledger.handle, call()))
            except KeyboardInterrupt:
                raise  # it is no outcome if the keeper's death has caused it
            except BaseException as error:
                kind, data = FAILURE, encode_failure(error)
            ledger.finish(task_id, kind, data)
        finally:
            with contextlib.suppress(DSMError):
                ledger.runs.put(task_id, tuple(Run(started.attempts)))


# ---- in the keeper -------------------------------------------------------------------------------


class Keeper:
    """Submits the calls of one program until none is left."""

    def __init__(self, cluster: Any, program: str) -> None:
        self._cluster, self._program = cluster, program
        self._handle = cluster._handle
        self._key = registry.KEEPER + program
        self._ledger = Ledger(self._handle)
        self._inbox = self._ledger.inbox(program)
        self._launch_version = 0
        self._executors: dict[bytes, Any] = {}  # by their pickled settings
        self._waiting: dict[str, str] = {}  # unsubmitted tasks, each with the input that it lacks
        self._submitted: dict[str, Any] = {}  # their futures
        self._done: deque[str] = deque()

    def run(self) -> None:
        """Serve until no task is left, or until another keeper has taken over."""
        while registry.claim(self._handle, self._key, self._program):
            registry.update_own(self._handle, self._key, failed_starts=0)
            self._serve()
            _, version = registry.read(self._handle, self._key)
            registry.write(self._handle, self._key, version, None)
            if next(self._ledger.unfinished(self._program), None) is None:
                return

    def _serve(self) -> None:
        scan_at, busy_at = 0.0, time.monotonic()
        while True:
            now = time.monotonic()
            try:
                if now >= scan_at:
                    scan_at = now + SCAN_INTERVAL_S
                    found = set(self._ledger.unfinished(self._program)) - self._submitted.keys()
                    self._waiting.update(dict.fromkeys(sorted(found), ""))
                self._retire_done()
                self._submit_waiting()
            except ClosedError:
                raise
            except DSMError:  # the store is full or a node is away, so the step is repeated
                pass
            if self._waiting or self._submitted:
                busy_at = now
            elif now - busy_at > IDLE_S or self._is_alone():
                return
            self._read_inbox()

    def _is_alone(self) -> bool:
        """Return whether only nodes and residents are attached."""
        residents = {record.process[0] for record in registry.read_all(self._handle).values()}
        return not any(
            entry["alive"] and entry["kind"] != "node" and entry["pid"] not in residents
            for entry in self._handle.participants()
        )

    def _read_inbox(self) -> None:
        with contextlib.suppress(QueueEmptyError, LockTimeoutError):
            for count in range(max(1, self._inbox.qsize())):
                task_id, force = self._inbox.get(count == 0, SLICE_S)
                future = self._submitted.get(task_id)
                if future is None and task_id:
                    self._waiting[task_id] = ""
                elif future is not None and force is not None:
                    future.interrupt(force)

    def _submit_waiting(self) -> None:
        for task_id in list(self._waiting):
            try:
                if not self._advance(task_id):
                    continue
            except KeyNotFoundError as error:  # it is retired, or one of its inputs has expired
                self._fail(task_id, error)
            del self._waiting[task_id]

    def _advance(self, task_id: str) -> bool:
        """Submit or retire a task. Return False if it must wait."""
        ledger = self._ledger
        blocker = self._waiting[task_id]
        is_blocked = blocker in ledger.calls and blocker not in ledger.outcomes
        if is_blocked and task_id not in ledger.outcomes:
            return False
        if ledger.is_running(task_id):  # for the previous keeper
            return False
        header, _ = ledger.read_call(task_id)
        for other in header.inputs:
            if task_id in ledger.outcomes:
                break
            outcome = ledger.read_outcome(other)
            if outcome is None:
                self._waiting[task_id] = other
                return False
            if outcome[0] != RESULT:
                ledger.finish(task_id, outcome[0], bytes(outcome[1]))
        if task_id in ledger.outcomes:
            ledger.retire(task_id)
            return True
        try:
            future = self._submit(task_id, header)
        except Exception as error:
            self._executors.pop(header.settings, None)  # its initializer may have failed
            self._fail(task_id, error)
        else:
            self._submitted[task_id] = future
            future.add_done_callback(partial(self._on_done, task_id))
        return True

    def _submit(self, task_id: str, header: Header) -> Any:
        launches = cached_region(self._handle, registry.LAUNCHES)
        if version_of(launches, self._program) != self._launch_version:
            data, self._launch_version = launches.get_versioned(self._program)
            take_over(pickle.loads(data).environment)  # nodes check its code, and print to it
        executor = self._executors.get(header.settings)
        if executor is None or not executor._submitter.is_usable():
            if len(self._executors) >= EXECUTORS_MAX:
                self._executors = {
                    key: one for key, one in self._executors.items() if not one._submitter.is_idle()
                }
            settings = pickle.loads(header.settings)
            if settings["initializer"] is not None:
                settings["initializer"] = _Loaded(pickle.loads, settings["initializer"])
            executor = self._executors[header.settings] = self._cluster.executor(**settings)
        executor._submitter.scheduler._depth = int(header.is_nested)
        return executor.submit(_Runner(header.name), _Loaded(_load_call, task_id))

    def _on_done(self, task_id: str, _future: Any) -> None:
        self._done.append(task_id)
        with contextlib.suppress(DSMError):
            self._inbox.put(("", None))

    def _retire_done(self) -> None:
        while self._done:
            task_id = self._done[0]
            try:
                error = self._submitted[task_id].exception()
            except futures.CancelledError as cancelled:
                error = cancelled
            if error is not None:
                self._fail(task_id, error)
            self._ledger.retire(task_id)
            del self._submitted[self._done.popleft()]

    def _fail(self, task_id: str, error: BaseException) -> None:
        self._ledger.finish(task_id, FAILURE, encode_failure(error))
        self._ledger.retire(task_id)
