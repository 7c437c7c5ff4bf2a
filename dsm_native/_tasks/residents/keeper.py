"""The keeper: the resident that submits one program's detached tasks to the nodes.

It is an ordinary client, so it keeps the cluster alive, and the scheduler
provides retries, timeouts, limits and dependencies. It runs no user code and holds no state of its
own. The node reads the call from the ledger and stores the outcome there (detached_run.py). The
keeper stores only the failures that a node cannot report.

A task that needs the result of another one depends on that task's *gate*. This is a future without
data, which the keeper completes when the ledger has the outcome.

If the keeper is killed, the nodes interrupt its running tasks. Its successor waits until they have
stopped and submits them again, which needs a retry. The stop of a unit uses none.

The keeper leaves when it has no task. It deletes its record and then reads the calls, while a
submitter stores its call and then reads the record. One of them therefore sees the other.

The keeper enters the directory and the variables of each call before it submits that. It deletes
unused variables only if they have the version that it read before the calls. A submitter writes
them again after it has stored its call.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections import deque
from concurrent import futures
from functools import partial
from typing import Any

from dsm_native._base.background import run_step
from dsm_native._base.deadline import SLICE_S
from dsm_native._base.exit_status import describe_exit
from dsm_native._base.lifetime.unit import SIGNAL_SPREAD_S
from dsm_native._native import steady_time as time
from dsm_native._native.values import stored_names
from dsm_native._native.waiting import version_of
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.nodes.preparation import NodeEnvironment, take_over
from dsm_native._tasks.nodes.stopping import drop_root
from dsm_native._tasks.nodes.surroundings import (
    Place,
    Variables,
    encode_place,
    enter_place,
    read_place,
)
from dsm_native._tasks.residents import registry
from dsm_native._tasks.residents.detached_run import OnNode, Runner, finish_and_log, load_call
from dsm_native._tasks.residents.finished import FinishedTasks, tag_of
from dsm_native._tasks.residents.futures import FAILURE, RESULT, encode_failure
from dsm_native._tasks.residents.keeper_records import inboxes
from dsm_native._tasks.residents.ledger import Call, open_ledger
from dsm_native._tasks.residents.programs import (
    list_variables,
    read_program,
    read_variables,
    take_caller,
)
from dsm_native._tasks.residents.storage import swap, use_headroom
from dsm_native._tasks.scheduling.future import TaskFuture
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native.exceptions import (
    DSMError,
    KeyNotFoundError,
    LockTimeoutError,
    QueueEmptyError,
    WorkerLostError,
)

IDLE_S = 2.0  # how long the keeper waits for another task while other processes are attached
SCAN_INTERVAL_S = 2.0  # between searches for calls whose submitter was killed before it notified
SCAN_S_PER_TASK = 0.0002  # lengthens that interval, which bounds the cost of waiting tasks
SUBMITTERS_MAX = 16  # idle submitters beyond this number are dropped


class _FailedInputError(Exception):
    """The exception of a gate. Its arguments are the kind and the data of the outcome."""


class Keeper:
    """Submits the calls of one program until none is left."""

    def __init__(self, cluster: Any, program: str) -> None:
        self._cluster, self._program = cluster, program
        self._handle = cluster._handle
        self._key = registry.KEEPER + program
        self._ledger = open_ledger(self._handle)
        self._inbox = inboxes.get(self._handle, program)
        self._finished = FinishedTasks(self._handle)
        self._launch_version, self._scanned_at = 0, 0.0
        self._launch_place, self._program_directory = read_place(), b""
        self._launch_environment: NodeEnvironment | None = None
        self._environment: NodeEnvironment | None = None  # that of the latest call
        self._variables: dict[str, str] = {}  # the key of each submitted task's
        self._submitters: dict[bytes, Submitter] = {}  # by the digest of their settings
        self._unsubmitted: dict[str, None] = {}
        self._submitted: dict[str, TaskFuture[None]] = {}
        self._inherited: dict[str, bytes] = {}  # see `_find_occupied`
        self._done: deque[str] = deque()
        self._gates: dict[str, dict[str, futures.Future[None]]] = {}  # by tag and id

    def run(self) -> None:
        """Serve until no task is left, or until another keeper has taken over."""
        while registry.claim(self._handle, self._key, self._program):
            registry.update_own(self._handle, self._key, failed_starts=0)
            self._serve()
            run_step(self._handle, "scan the detached tasks", self._scan)
            _, version = registry.read(self._handle, self._key)
            registry.write(self._handle, self._key, version, None)
            if next(self._ledger.unfinished(self._program), None) is None:
                return

    def _serve(self) -> None:
        handle, busy_at, self._scanned_at = self._handle, time.monotonic(), 0.0
        while not handle.closed:
            run_step(handle, "change the user of the keeper", drop_root, handle)
            run_step(handle, "finish detached tasks", self._retire_done)
            run_step(handle, "submit detached tasks", self._submit_new)
            run_step(handle, "read the inputs of detached tasks", self._open_announced_gates)
            if self._unsubmitted or self._submitted:
                busy_at = time.monotonic()
            elif time.monotonic() - busy_at > IDLE_S or self._is_alone():
                return
            if not run_step(handle, "read the keeper's notifications", self._read_inbox):
                time.sleep(SLICE_S)

    def _is_alone(self) -> bool:
        """Return whether only nodes and residents are attached."""
        residents = {record.process[0] for record in registry.read_all(self._handle).values()}
        return not any(
            entry["alive"] and entry["kind"] != "node" and entry["pid"] not in residents
            for entry in self._handle.participants()
        )

    def _read_inbox(self) -> None:
        with contextlib.suppress(QueueEmptyError):
            for count in range(max(1, self._inbox.qsize())):
                task_id, force = self._inbox.get(count == 0, SLICE_S)
                future = self._submitted.get(task_id)
                if future is None and task_id:
                    self._unsubmitted[task_id] = None
                elif future is not None and force is not None:
                    future.interrupt(force)

    # ---- submitting ----------------------------------------------------------------------------

    def _submit_new(self) -> None:
        now = time.monotonic()
        if now - self._scanned_at >= SCAN_INTERVAL_S + len(self._submitted) * SCAN_S_PER_TASK:
            self._scan()
            self._scanned_at = now
        occupied = self._find_occupied()
        for task_id in list(self._unsubmitted):
            state = self._ledger.read_pending(task_id)
            if state is not None and state.is_running:  # for the previous keeper
                continue
            try:
                call = state and self._ledger.read_call(task_id)
                # A running task may wait for a nested one.
                if call and call.settings_digest in occupied and not call.is_nested:
                    continue
                future = call and self._submit(task_id, call)
            except LockTimeoutError:  # a process that holds a lock is paused
                raise
            except Exception as error:
                self._retire(task_id, error)
            else:
                if future is None:
                    self._retire(task_id, None)
                else:
                    self._submitted[task_id] = future
                    future.add_done_callback(partial(self._on_done, task_id))
            del self._unsubmitted[task_id]

    def _scan(self) -> None:
        """Find the calls that were not reported, and delete the variables that no call has."""
        launches, keys = (
            cached_region(self._handle, registry.LAUNCHES),
            list_variables(self._handle, self._program),
        )
        versions = {key: version_of(launches, key) for key in keys}
        found = set(self._ledger.unfinished(self._program)) - self._submitted.keys()
        self._unsubmitted.update(dict.fromkeys(sorted(found)))
        for task_id in filter(self._ledger.is_running, found):
            self._inherit(task_id)
        self._variables = {one: self._variables[one] for one in self._submitted}
        for key in () if found else versions.keys() - self._variables.values():
            swap(launches, key, versions[key], None)

    def _inherit(self, task_id: str) -> None:
        with contextlib.suppress(KeyNotFoundError):  # it has just been retired
            call = self._ledger.read_call(task_id)
            settings, _ = stored_names.loads(self._ledger.parts.read(call.settings))
            if settings.max_workers is not None:
                self._inherited[task_id] = call.settings_digest

    def _find_occupied(self) -> set[bytes]:
        """Return the digests of the limited executors that still run a previous keeper's task."""
        for task_id in list(self._inherited):
            if task_id in self._submitted or not self._ledger.is_running(task_id):
                del self._inherited[task_id]
        return set(self._inherited.values())

    def _submit(self, task_id: str, call: Call) -> TaskFuture[None]:
        launches = cached_region(self._handle, registry.LAUNCHES)
        if version_of(launches, self._program) != self._launch_version:
            data, self._launch_version = launches.get_versioned(self._program)
            launch, program = stored_names.loads(data), read_program(self._handle, self._program)
            self._launch_environment = launch.environment
            variables = launch.variables | {"PYTHONPATH": launch.environment.variable}
            self._launch_place = encode_place(launch.directory, variables)
            self._program_directory = os.fsencode(program.directory) if program else b""
        assert self._launch_environment is not None
        own = read_variables(self._handle, call.variables)
        if (environment := take_caller(own or {}, self._launch_environment)) != self._environment:
            take_over(environment)  # nodes check its code, and print to it
            self._environment = environment
        enter_place(self._find_place(call, own))
        self._variables[task_id] = call.variables
        gates = [self._find_gate(other) for other in call.inputs]
        submitter = self._find_submitter(call)
        submitter.depth = int(call.is_nested)
        return submitter.submit(Runner(call.name), (OnNode(load_call, task_id), *gates), {})

    def _find_place(self, call: Call, variables: Variables | None) -> Place:
        """A resumed task has the launch's variables. A deploy may have removed its directory."""
        if variables is not None and call.directory is not None:
            return Place(call.directory, variables)
        directory = call.directory or self._program_directory
        if os.path.isdir(directory):
            return self._launch_place._replace(directory=directory)
        return self._launch_place

    def _find_submitter(self, call: Call) -> Submitter:
        submitter = self._submitters.get(call.settings_digest)
        if submitter is None or not submitter.is_usable():
            if len(self._submitters) >= SUBMITTERS_MAX:
                self._submitters = {
                    key: one for key, one in self._submitters.items() if not one.is_idle()
                }
            settings, initializer = stored_names.loads(self._ledger.parts.read(call.settings))
            if initializer is not None:
                settings = settings._replace(initializer=OnNode(stored_names.loads, initializer))
            scheduler = use_headroom(self._handle, self._cluster._get_scheduler)  # for mailboxes
            scheduler.logs_retries = False  # the node does, which also knows of earlier keepers
            submitter = Submitter(scheduler, settings)
            self._submitters[call.settings_digest] = submitter
        return submitter

    # ---- gates ---------------------------------------------------------------------------------

    def _find_gate(self, task_id: str) -> futures.Future[None]:
        gates = self._gates.setdefault(tag_of(task_id), {})
        if (gate := gates.get(task_id)) is None:
            gate = gates[task_id] = futures.Future()
            self._open_gates(tag_of(task_id))
        return gate

    def _open_announced_gates(self) -> None:
        if self._gates:
            tags = self._finished.take_tags(len(self._gates))
            for tag in list(self._gates) if tags is None else tags:
                self._open_gates(tag)

    def _open_gates(self, tag: str) -> None:
        """Complete the gates with this tag whose tasks have an outcome."""
        gates = self._gates.get(tag, {})
        for task_id in list(gates):
            try:
                if self._ledger.read_kind(task_id) == RESULT:
                    gates.pop(task_id).set_result(None)
                elif (outcome := self._ledger.read_outcome(task_id)) and outcome[0] != RESULT:
                    failure = _FailedInputError(outcome[0], bytes(outcome[1]))
                    gates.pop(task_id).set_exception(failure)
            except KeyNotFoundError as error:  # it has expired
                gates.pop(task_id).set_exception(error)
        if not gates:
            self._gates.pop(tag, None)

    # ---- finishing -----------------------------------------------------------------------------

    def _on_done(self, task_id: str, _future: Any) -> None:
        self._done.append(task_id)
        with contextlib.suppress(DSMError):  # the keeper also polls
            self._inbox.put(("", None))

    def _retire_done(self) -> None:
        while self._done:
            future = self._submitted[task_id := self._done.popleft()]
            try:
                self._retire(task_id, None if future.cancelled() else future.exception())
            except Exception:
                self._done.append(task_id)  # at the end, so that it blocks no other task
                raise
            del self._submitted[task_id]

    def _excuse(self, task_id: str, error: BaseException) -> bool:
        """Return whether the task has lost its worker to a stop, and is queued again."""
        if not isinstance(error, WorkerLostError):
            return False
        if error.ending == describe_exit(-signal.SIGTERM):
            time.sleep(SIGNAL_SPREAD_S)
        return self._ledger.excuse(task_id)

    def _retire(self, task_id: str, error: BaseException | None) -> None:
        ledger = self._ledger
        if isinstance(error, _FailedInputError):
            ledger.finish(task_id, *error.args)
        elif error is not None and not self._excuse(task_id, error):
            name = "?"
            with contextlib.suppress(DSMError):  # an unreadable call may be the error
                name = ledger.read_call(task_id).name
            finish_and_log(ledger, task_id, name, FAILURE, encode_failure(error))
        if ledger.read_pending(task_id) is None:  # otherwise the next scan finds it
            ledger.retire(task_id)
            self._open_gates(tag_of(task_id))
