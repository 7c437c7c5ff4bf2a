"""The state of detached tasks in hidden regions. Any process may use it, and be killed anywhere.

    STATES    id -> the task's state, and in the end its outcome
    RECEIPTS  id -> `result_ttl`, from before the task is accepted until its outcome is stored
    CALLS     id -> a `Call`. Storing it accepts the task, and it is deleted after the outcome.
    RUNS      id -> the function's name, while the task runs. Only statistics read it.
    READS     id -> None, once a program has the outcome. Unread outcomes hold the cluster.

Each step is one compare-and-swap of the state, so a task has exactly one outcome:

    step     caller               from                        to
    accept   the submitter        none                        QUEUED
    start    a node               QUEUED, RUNNING             RUNNING, with one more attempt
    requeue  an interrupted node  RUNNING                     QUEUED
    excuse   the keeper, a node   QUEUED, RUNNING; a stop     QUEUED, with one attempt less
    cancel   any process          QUEUED without attempts     CANCELLED
    finish   any process          QUEUED, RUNNING             RESULT, FAILURE or CANCELLED
    finish   in a full store      QUEUED, RUNNING             none
    sweep    any process          none, with a receipt        NO_SPACE
    sweep    any process          an expired outcome          none

A receipt without a state reads as NO_SPACE. It is the space reserved for that error, because only
a delete never needs memory.

An id starts with the digest of the submitter's program, which selects the keeper. Ids of one
program sort by their time of submission.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import struct
from collections.abc import Iterable, Iterator
from functools import cached_property
from posix import urandom
from typing import Any, NamedTuple

from dsm_native._base.lifetime.unit import read_stops
from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._base.workers.memory_limit import MemoryLimit
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header
from dsm_native._native.values import stored_names
from dsm_native._native.waiting import process_alive, process_self, version_of
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._tasks.nodes.status import Process
from dsm_native._tasks.residents.finished import SIGNALS, announce_outcome
from dsm_native._tasks.residents.futures import CANCELLED, FAILURE, encode_failure
from dsm_native._tasks.residents.messages import Body
from dsm_native._tasks.residents.registry import NO_PROCESS
from dsm_native._tasks.residents.shared_parts import Part, Reference, SharedParts, split_body
from dsm_native._tasks.residents.storage import discard, restore_headroom, swap, use_headroom
from dsm_native._tasks.residents.terminations import was_terminated
from dsm_native.exceptions import CorruptError, DSMError, KeyNotFoundError, StoreFullError

STATES = OWN_REGIONS + "detached states"
RECEIPTS = OWN_REGIONS + "detached receipts"
CALLS = OWN_REGIONS + "detached calls"
RUNS = OWN_REGIONS + "detached runs"
READS = OWN_REGIONS + "detached reads"
QUEUED, RUNNING, NO_SPACE = range(16, 19)  # beside the kinds of outcomes in futures.py
RESTARTED = -2  # in `Pending.stops`: the latest attempt was in an earlier run of the cluster
_NEXT_SWEEP = "next sweep"  # in SIGNALS: a monotonic time
_ID_SHIFT = "id shift"  # in SIGNALS
_SWEEP_INTERVAL_S = 60.0  # the longest one, which covers a process that is killed in a sweep
_SWEEP_SHARE = 0.02  # of one CPU
_DELIVERY_S = 0.5  # the least time for which an outcome is stored, so that waiters can read it
_SMALL_OUTCOME_BYTES = 200  # such an outcome needs less memory than its call frees
_HEAD = struct.Struct("<Bd")  # the kind, and `result_ttl` or the time at which the outcome expires
_PENDING = struct.Struct("<BdIIQq")  # continues with the attempts, the process and the stops


class Call(NamedTuple):
    """A stored task. Reading it unpickles no object of the user's."""

    name: str
    retries: int
    memory_limit: MemoryLimit | None  # the node applies it, to the user's function alone
    inputs: dict[str, Any]  # the tasks whose results are arguments, with their positions
    is_nested: bool  # whether a task submitted it, and may wait for it
    settings_digest: bytes
    settings: Reference = b""
    parts: Any = ()  # the arguments of `SharedParts.read_body`
    resumes: bool = False  # whether it runs again after a stop or a restart, even without retries
    directory: bytes | None = None  # its submitter's; a call of an earlier release has none
    variables: str = ""  # the key of its submitter's variables (programs.py)

    @property
    def is_resumable(self) -> bool:
        """Whether the task runs again after the stop of its cluster."""
        return self.resumes or self.retries > 0

    def may_start(self, state: Pending) -> bool:
        """Return whether an attempt is left. A task may itself cause each disorderly restart."""
        return state.attempts <= max(self.retries, self.resumes and state.stops == RESTARTED)


class Pending(NamedTuple):
    """The state of a task that has no outcome."""

    kind: int
    result_ttl: float
    attempts: int
    process: Process  # the node that is running it, or at first its submitter
    stops: int = -1  # `read_stops` at the start of the latest attempt, until that is excused
    version: int = 0

    @property
    def is_running(self) -> bool:
        """Whether a live node is running the task."""
        return self.kind == RUNNING and process_alive(*self.process)

    def pack(self) -> bytes:
        """Return the stored form."""
        return _PENDING.pack(self.kind, self.result_ttl, self.attempts, *self.process, self.stops)


def new_id(program: str, shift_ns: int = 0) -> str:
    """Return the id of a new task of this program. `shift_ns` is `Ledger.id_shift`."""
    return f"{program}-{time.monotonic_ns() + shift_ns:016x}-{urandom(8).hex()}"


def program_of(task_id: str) -> str:
    """Return the program that submitted a task."""
    return task_id.partition("-")[0]


class Ledger:
    """One process's access to the detached tasks of a cluster."""

    def __init__(self, handle: Handle) -> None:
        self.handle, self.parts = handle, SharedParts(handle)
        self.states, self.receipts, self.calls, self.runs, self.signals = (
            cached_region(handle, name) for name in (STATES, RECEIPTS, CALLS, RUNS, SIGNALS)
        )
        self._process = process_self()
        header.mark_held(handle.descriptor)

    def is_own(self) -> bool:
        """Return False in a forked child."""
        return self._process[0] == os.getpid()

    # ---- steps ---------------------------------------------------------------------------------

    def accept(self, task_id: str, ttl: float, call: Call, settings: Part, body: Body) -> None:
        """Store a task. After an error, nothing of it remains."""
        restore_headroom(self.handle)
        try:
            self.states.put(task_id, Pending(QUEUED, ttl, 0, self._process).pack())
            self.receipts.put(task_id, ttl)
            first, *others = self.parts.retain(task_id, [settings, *split_body(body)])
            call = call._replace(settings=first, parts=(others, len(body[1])))
            self.calls.put(task_id, pickle.dumps(tuple(call), 5))
        except BaseException:
            with contextlib.suppress(DSMError):
                self.revoke(task_id)
            raise

    def revoke(self, task_id: str) -> bool:
        """Delete a task whose submission has failed. Return False if it has started anyway."""
        state = self.read_pending(task_id)
        if state is None or state.attempts or not swap(self.states, task_id, state.version, None):
            return False
        discard(self.receipts, task_id)
        self.retire(task_id)
        return True

    def start(self, task_id: str, state: Pending, name: str) -> bool:
        """Begin an attempt in this process. Return False if the state has changed."""
        stops = read_stops(self.handle.descriptor)
        running = Pending(RUNNING, state.result_ttl, state.attempts + 1, self._process, stops)
        if not self._swap(task_id, state.version, running.pack()):
            return False
        with contextlib.suppress(StoreFullError):
            self.runs.put(task_id, name)
        return True

    def requeue(self, task_id: str) -> None:
        """End this process's attempt, if it has produced no outcome."""
        state = self.read_pending(task_id)
        if state is not None and (state.kind, state.process) == (RUNNING, self._process):
            queued = state._replace(kind=QUEUED, process=NO_PROCESS)
            try:
                self._swap(task_id, state.version, queued.pack())
            except StoreFullError:
                self.finish(task_id, NO_SPACE)

    def is_excused(self, task_id: str, state: Pending) -> bool:
        """Return whether the stop of a unit has ended the latest attempt.

        A worker that has died without SIGTERM may have caused that stop, so its attempt counts.
        A task with `retries=0` is never excused, because it must start at most once.
        """
        if state.stops in (-1, RESTARTED, read_stops(self.handle.descriptor)):
            return False
        if state.kind == RUNNING and not was_terminated(self.handle, state.process):
            return False
        return self.read_call(task_id).is_resumable

    def excuse(self, task_id: str) -> bool:
        """Do not count a lost attempt if it `is_excused`. Return whether so."""
        state = self.read_pending(task_id)
        if state is None or not self.is_excused(task_id, state):
            return False
        queued = Pending(QUEUED, state.result_ttl, state.attempts - 1, NO_PROCESS).pack()
        return self._swap(task_id, state.version, queued)

    def mark_restart(self, task_id: str) -> None:
        """Record that no process of the run that has started a task is left."""
        state = self.read_pending(task_id)
        if state and state.attempts and not state.is_running and not self.excuse(task_id):
            self._swap(task_id, state.version, state._replace(stops=RESTARTED).pack())

    def cancel(self, task_id: str) -> bool:
        """Cancel a task that has never started. Return whether this call did."""
        state = self.read_pending(task_id)
        return state is not None and not state.attempts and self._end(task_id, state, CANCELLED)

    def finish(self, task_id: str, kind: int, data: bytes = b"") -> bool:
        """Store a task's outcome, or NO_SPACE if it does not fit. Return False if it has one."""
        while (state := self.read_pending(task_id)) is not None:
            if self._end(task_id, state, kind, data):
                return True
        return False

    def _end(self, task_id: str, state: Pending, kind: int, data: bytes = b"") -> bool:
        expires = time.monotonic() + state.result_ttl
        outcome = _HEAD.pack(kind, expires) + data
        try:
            if len(data) > _SMALL_OUTCOME_BYTES:
                restore_headroom(self.handle)
                is_ended = swap(self.states, task_id, state.version, outcome)
            else:
                is_ended = self._swap(task_id, state.version, outcome)
        except StoreFullError:
            if kind != NO_SPACE:
                return self._end(task_id, state, NO_SPACE)
            is_ended, expires = swap(self.states, task_id, state.version, None), 0.0
        if is_ended:
            with contextlib.suppress(DSMError):  # the keeper retires it too, and the others poll
                self.retire(task_id)
                announce_outcome(self.handle, task_id)
            with contextlib.suppress(DSMError):
                self._sweep_by(expires + _DELIVERY_S)
        return is_ended

    def _swap(self, task_id: str, version: int, state: bytes) -> bool:
        return use_headroom(self.handle, swap, self.states, task_id, version, state)

    def retire(self, task_id: str) -> None:
        """Delete all but the outcome of a task that has one. Safe to repeat."""
        self.parts.release(task_id)
        if task_id in self.states:
            discard(self.receipts, task_id)
        discard(self.calls, task_id)
        discard(self.runs, task_id)

    # ---- reading -------------------------------------------------------------------------------

    def read_call(self, task_id: str) -> Call:
        """Return the call of a task, or raise KeyNotFoundError if the task is retired."""
        return Call(*stored_names.loads(self.calls[task_id]))

    def unfinished(self, program: str | None = None) -> Iterator[str]:
        """Yield the ids of the stored calls, of one program or of all."""
        return iter(self.calls) if program is None else self.calls._iter_keys(f"{program}-")

    def has_work(self) -> bool:
        """Return whether any task has no outcome yet."""
        return any(map(self.read_pending, self.unfinished()))

    def mark_read(self, task_id: str) -> None:
        """Record that an outcome need not hold the cluster any more."""
        with contextlib.suppress(DSMError):  # it then does so until it expires
            cached_region(self.handle, READS).put(task_id, None)

    def _find_reads(self) -> Any:
        return cached_region(self.handle, READS) if READS in self.handle.region_numbers() else ()

    def has_unread_outcomes(self) -> bool:
        """Return whether a result or an error has neither been read nor expired."""
        now, reads = time.monotonic(), self._find_reads()
        heads = (self._read_head(task_id) for task_id in self.states if task_id not in reads)
        return any(
            head
            and head[0] not in (QUEUED, RUNNING, CANCELLED)
            and _HEAD.unpack_from(head)[1] > now
            for head in heads
        )

    def _read_head(self, task_id: str) -> bytes:
        """Return the start of a state without copying a large outcome, or b"" if there is none."""
        try:
            return bytes(memoryview(self.states.view(task_id))[: _PENDING.size])
        except KeyNotFoundError:
            return b""

    def read_kind(self, task_id: str) -> int | None:
        """Return the kind of a task's state, if it has one."""
        return next(iter(self._read_head(task_id)), None)

    def read_pending(self, task_id: str) -> Pending | None:
        """Return the state of an unfinished task, or else None."""
        version, head = version_of(self.states, task_id), self._read_head(task_id)
        if not version or not head or head[0] not in (QUEUED, RUNNING):
            return None
        kind, ttl, attempts, pid, ticks, stops = _PENDING.unpack(head)
        return Pending(kind, ttl, attempts, (pid, ticks), stops, version)

    def is_running(self, task_id: str) -> bool:
        """Return whether a live node is running the task."""
        return (state := self.read_pending(task_id)) is not None and state.is_running

    def read_outcome(self, task_id: str, strict: bool = False) -> tuple[int, memoryview] | None:
        """Return the kind and data of a task's outcome, or None if the task is unfinished.

        Raises:
            KeyNotFoundError: If the task is unknown, or its outcome was deleted. With `strict`,
                also if the outcome has expired and is not deleted yet.
        """
        stored = self.states.get(task_id)
        if stored is None:
            if task_id in self.receipts:
                return self._describe_no_space(task_id)
            stored = self.states.get(task_id)  # a sweep may have replaced the receipt
        if stored is not None and stored[0] in (QUEUED, RUNNING):
            return None
        if stored is None or (strict and _HEAD.unpack_from(stored)[1] <= time.monotonic()):
            error = KeyNotFoundError(task_id)
            error.add_note(
                f"cluster {self.handle.name!r} has no detached task with this id, or its result "
                "has expired; raise result_ttl to keep results for longer"
            )
            raise error
        if stored[0] == NO_SPACE:
            return self._describe_no_space(task_id)
        return stored[0], memoryview(stored)[_HEAD.size :]

    def _describe_no_space(self, task_id: str) -> tuple[int, memoryview]:
        error = StoreFullError(
            f"cannot store the outcome of detached task {task_id}, which may have run: cluster "
            f"{self.handle.name!r} is full; lower result_ttl, return less, or enlarge /dev/shm"
        )
        return FAILURE, memoryview(encode_failure(error))

    # ---- after a restore, when the monotonic clock may have restarted --------------------------

    @cached_property
    def id_shift(self) -> int:
        """Nanoseconds to add to the time in new ids."""
        with contextlib.suppress(CorruptError):  # only the order of tasks depends on it
            return int(self.signals.get(_ID_SHIFT, 0))
        return 0

    def order_ids_after(self, task_ids: Iterable[str]) -> None:
        """Make new tasks sort after these."""
        latest = max((int(task_id.split("-")[1], 16) for task_id in task_ids), default=0)
        self.signals.put(_ID_SHIFT, max(0, latest - time.monotonic_ns()))

    def shift_expiry(self, task_id: str, seconds: float) -> None:
        """Move the time at which an outcome expires."""
        kind, expires = _HEAD.unpack_from(stored := self.states[task_id])
        self.states.delete(task_id)  # first, because the store may have no space for two copies
        self.states.put(task_id, _HEAD.pack(kind, expires + seconds) + stored[_HEAD.size :])

    # ---- expiry --------------------------------------------------------------------------------

    def _sweep_by(self, when: float) -> None:
        while True:
            due, version = versioned(self.signals, _NEXT_SWEEP)
            if not version or due <= when or self._plan_sweep(version, when):
                return

    def _plan_sweep(self, version: int, when: float) -> bool:
        try:
            return swap(self.signals, _NEXT_SWEEP, version, when)
        except StoreFullError:  # without the key, a sweep is always due
            discard(self.signals, _NEXT_SWEEP)
            return True

    def is_sweep_due(self) -> bool:
        """Return whether `sweep` has work."""
        return bool(self.signals.get(_NEXT_SWEEP, 0.0) <= time.monotonic())

    def sweep(self) -> None:
        """Delete expired outcomes and what killed processes have left, unless another one does."""
        due, version = versioned(self.signals, _NEXT_SWEEP, 0.0)
        began = time.monotonic()
        if began < due or not self._plan_sweep(version, began + _SWEEP_INTERVAL_S):
            return
        earliest = began
        try:
            earliest = self._delete_expired(began)
            self._delete_leftovers()
        finally:
            self._sweep_by(max(earliest, began + (time.monotonic() - began) / _SWEEP_SHARE))

    def _delete_expired(self, now: float) -> float:
        """Return the time at which the next outcome can be deleted."""
        earliest = now + _SWEEP_INTERVAL_S
        for task_id in self.states:
            if (head := self._read_head(task_id)) and head[0] not in (QUEUED, RUNNING):
                due = _HEAD.unpack_from(head)[1] + _DELIVERY_S
                if due <= now:
                    self.retire(task_id)
                    discard(self.states, task_id)
                else:
                    earliest = min(earliest, due)
        return earliest

    def _delete_leftovers(self) -> None:
        for task_id in self.states:
            state = None if task_id in self.calls else self.read_pending(task_id)
            if state and not process_alive(*state.process) and task_id not in self.calls:
                self.revoke(task_id)  # its submitter was killed in `accept`
        for task_id in self.receipts:
            if task_id not in self.states and (ttl := self.receipts.get(task_id)) is not None:
                expires = time.monotonic() + ttl
                with contextlib.suppress(StoreFullError):
                    swap(self.states, task_id, 0, _HEAD.pack(NO_SPACE, expires))
                    self._sweep_by(expires + _DELIVERY_S)
                self.retire(task_id)
        for task_id in (reads := self._find_reads()):
            if task_id not in self.states:
                discard(reads, task_id)
        for task_id in [*self.runs, *self.parts.holders]:
            if type(task_id) is str and self.read_pending(task_id) is None:
                self.retire(task_id)


open_ledger = PerHandle(Ledger).get


def find_ledger(handle: Handle) -> Ledger | None:
    """Return the ledger, or None if the cluster has never had a detached task."""
    return open_ledger(handle) if SIGNALS in handle.region_numbers() else None
