"""Runs one attempt of a detached task on a node, which stores the outcome in the ledger itself."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from dsm_native._base.workers.memory_limit import Limited
from dsm_native._native.open_items import note_failure
from dsm_native._native.values import stored_names
from dsm_native._native.values.pickles import call_copying
from dsm_native._store import attached
from dsm_native._store.regions.sessions import attach_clocks
from dsm_native._tasks.nodes.output import log_in_client
from dsm_native._tasks.residents.futures import FAILURE, RESULT, encode_failure
from dsm_native._tasks.residents.ledger import Call, Ledger, open_ledger
from dsm_native._tasks.residents.terminations import start_recording
from dsm_native._tasks.scheduling.inputs import fill_inputs
from dsm_native._tasks.scheduling.nesting import commit_result
from dsm_native._tasks.shipping.pickling import pickled
from dsm_native.exceptions import WorkerLostError

Loaded = tuple[Ledger, str, Call, Callable[[], Any]]


class OnNode:
    """Unpickles as the result of a function, so that the keeper need not run that function."""

    def __init__(self, load: Callable[[Any], Any], argument: Any) -> None:
        self._reduction = load, (argument,)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduction

    def __call__(self) -> None:
        """Let the object pass for an initializer."""


def load_call(task_id: str) -> Loaded:
    """Unpickle a call as a task's argument. Its imports thus precede the task's timeout."""
    ledger = open_ledger(attached.require_own()._handle)
    call = ledger.read_call(task_id)
    data, buffers = ledger.parts.read_body(*call.parts)
    function, args, kwargs = stored_names.loads(data, buffers=buffers)
    inputs = []
    for other, positions in call.inputs.items():
        outcome = ledger.read_outcome(other)
        assert outcome is not None  # the keeper has waited for it
        ledger.mark_read(other)
        inputs += [(stored_names.loads(outcome[1]), [position]) for position in positions]
    args, kwargs = fill_inputs(args, kwargs, inputs)
    if call.memory_limit is not None:
        function = Limited(function, call.memory_limit)
    return ledger, task_id, call, partial(function, *args, **kwargs)


class Runner:
    """The function that the keeper submits. It has the name of the user's function."""

    def __init__(self, name: str) -> None:
        self.__qualname__ = name

    def __call__(self, loaded: Loaded, *_gates: None) -> None:
        """Run the call, unless the task has an outcome."""
        ledger, task_id, call, run = loaded
        try:
            if not _start(ledger, task_id, call):
                return
            try:
                result = run()
                kind, data = RESULT, call_copying(pickled, attach_clocks(ledger.handle, result))
            except BaseException as error:
                note_failure()
                kind, data = FAILURE, encode_failure(error)
            if ledger.is_own() and commit_result():
                finish_and_log(ledger, task_id, call.name, kind, data)
        finally:
            if ledger.is_own():  # a child that the function forked may return here too
                ledger.requeue(task_id)


def finish_and_log(ledger: Ledger, task_id: str, name: str, kind: int, data: bytes) -> None:
    """Store an outcome. A failure is logged first, because no process may ever read it."""
    if kind == FAILURE and ledger.read_pending(task_id) is not None:
        text = f"cluster {ledger.handle.name!r}: detached task {task_id} of {name}() failed"
        log_in_client(ledger.handle, f"{text}\n{stored_names.loads(data)[1].strip()}")
    ledger.finish(task_id, kind, data)


def _start(ledger: Ledger, task_id: str, call: Call) -> bool:
    start_recording(ledger.handle)
    ledger.excuse(task_id)
    while (state := ledger.read_pending(task_id)) is not None:
        loss = f"detached task {task_id} of {call.name}() was lost {state.attempts} times"
        if not call.may_start(state):
            raise WorkerLostError(f"{loss}, with its keeper or its worker; retries={call.retries}")
        if ledger.start(task_id, state, call.name):
            if state.attempts:
                log_in_client(ledger.handle, f"{loss}, and runs again; retries={call.retries}")
            return True
    return False
