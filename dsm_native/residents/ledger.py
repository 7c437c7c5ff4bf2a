"""The state of detached tasks in hidden regions. Any process may use it, and be killed anywhere.

    CALLS     id -> the header and the pickled call. Storing it accepts the task.
    RUNS      id -> a `Run`. Creating it decides between the task's start and `cancel`.
    OUTCOMES  id -> expiry, kind and data. It is created once, so a task has one outcome.

The keeper deletes the call and the run after the outcome exists, and an outcome expires only after
that. A task is therefore always in CALLS or OUTCOMES until it expires.

An id starts with the digest of the submitter's program, which selects the keeper. Ids of one
program sort by their time of submission.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import struct
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.waiting import process_alive
from dsm_native.exceptions import DSMError, KeyNotFoundError, WorkerLostError
from dsm_native.regions.hidden import cached_region, versioned
from dsm_native.residents import registry
from dsm_native.residents.futures import CANCELLED, FAILURE, encode_failure
from dsm_native.residents.registry import KEEPER, NO_PROCESS, Process, Resident, discard, swap
from dsm_native.sync.queues import Queue
from dsm_native.tasks.memory_limit import MemoryLimit

CALLS = OWN_REGIONS + "detached calls"
RUNS = OWN_REGIONS + "detached runs"
OUTCOMES = OWN_REGIONS + "detached outcomes"
SIGNALS = OWN_REGIONS + "detached signals"
FINISHED = "finished"  # in SIGNALS: changes after each new outcome
_NEXT_SWEEP = "next sweep"  # in SIGNALS: a monotonic time
_SWEEP_INTERVAL_S = 60.0  # the longest one, which covers a process that is killed in a sweep
_SWEEP_SHARE = 0.02  # of one CPU
_HEADER_LENGTH = struct.Struct("<Q")
_OUTCOME = struct.Struct("<dB")


class Header(NamedTuple):
    """The part of a task that the keeper reads. It contains no object of the user's."""

    name: str
    result_ttl: float
    retries: int
    memory_limit: MemoryLimit | None  # the node applies it, to the user's function alone
    settings: bytes  # a pickle of the keywords of `Cluster.executor`
    inputs: tuple[str, ...]  # the tasks whose results are arguments
    is_nested: bool  # whether a task submitted it, and may wait for it


class Run(NamedTuple):
    """The attempts of a task. A task that was cancelled before its start has none."""

    attempts: int = 0
    process: Process = NO_PROCESS  # the node that is running it
    name: str = ""


def new_id(program: str) -> str:
    """Return the id of a new task of this program."""
    return f"{program}-{time.monotonic_ns():016x}-{os.urandom(8).hex()}"


def program_of(task_id: str) -> str:
    """Return the program that submitted a task."""
    return task_id.partition("-")[0]


class Ledger:
    """One process's access to the detached tasks of a cluster."""

    def __init__(self, handle: Handle) -> None:
        self.handle = handle
        self.calls, self.runs, self.outcomes, self.signals = (
            cached_region(handle, name) for name in (CALLS, RUNS, OUTCOMES, SIGNALS)
        )

    # ---- calls ---------------------------------------------------------------------------------

    def accept(self, task_id: str, header: Header, call: bytes) -> None:
        """Store a task."""
        head = pickle.dumps(tuple(header), 5)
        self.calls.put(task_id, b"".join((_HEADER_LENGTH.pack(len(head)), head, call)))

    def read_call(self, task_id: str) -> tuple[Header, memoryview]:
        """Return the header and the pickled call of a task, or raise KeyNotFoundError."""
        stored = memoryview(self.calls.view(task_id))
        end = _HEADER_LENGTH.size + _HEADER_LENGTH.unpack_from(stored)[0]
        return Header(*pickle.loads(stored[_HEADER_LENGTH.size : end])), stored[end:]

    def unfinished(self, program: str | None = None) -> Iterator[str]:
        """Yield the ids of the stored calls, of one program or of all."""
        return iter(self.calls) if program is None else self.calls._iter_keys(f"{program}-")

    def read_run(self, task_id: str) -> tuple[Run, int]:
        """Return a task's run and its version, which is 0 before the first attempt."""
        fields, version = versioned(self.runs, task_id, ())
        return Run(*fields), version

    def is_running(self, task_id: str) -> bool:
        """Return whether a live node is running the task."""
        return process_alive(*self.read_run(task_id)[0].process)

    def retire(self, task_id: str) -> None:
        """Delete the call and the run of a task that has an outcome."""
        discard(self.calls, task_id)
        discard(self.runs, task_id)

    # ---- outcomes ------------------------------------------------------------------------------

    def finish(self, task_id: str, kind: int, data: bytes = b"") -> bool:
        """Store a task's outcome. Return False if it has had one."""
        try:
            expires = time.monotonic() + self.read_call(task_id)[0].result_ttl
        except KeyNotFoundError:
            return False
        if not swap(self.outcomes, task_id, 0, _OUTCOME.pack(expires, kind) + data):
            return False
        with contextlib.suppress(DSMError):  # waiters and sweeps also poll
            self.signals.add(FINISHED)
            self._sweep_by(expires)
        return True

    def read_outcome(self, task_id: str, strict: bool = False) -> tuple[int, memoryview] | None:
        """Return the kind and data of a task's outcome, or None if the task is unfinished.

        Raises:
            KeyNotFoundError: If the task is unknown, or its outcome was deleted. With `strict`,
                also if the outcome has expired and is not deleted yet.
        """
        stored = self.outcomes.get(task_id)
        if stored is None:
            if task_id in self.calls:
                return None
            stored = self.outcomes.get(task_id)
        if stored is None or (strict and _OUTCOME.unpack_from(stored)[0] <= time.monotonic()):
            error = KeyNotFoundError(task_id)
            error.add_note(
                f"cluster {self.handle.name!r} has no detached task with this id, or its result "
                "has expired; raise result_ttl to keep results for longer"
            )
            raise error
        return _OUTCOME.unpack_from(stored)[1], memoryview(stored)[_OUTCOME.size :]

    def cancel(self, task_id: str) -> bool:
        """Cancel a task that has never started. Return whether this call did."""
        if task_id not in self.calls or not swap(self.runs, task_id, 0, tuple(Run())):
            return False
        self.finish(task_id, CANCELLED)
        self.notify(task_id, force=False)
        return True

    def _sweep_by(self, when: float) -> None:
        while True:
            due, version = versioned(self.signals, _NEXT_SWEEP)
            if (version and due <= when) or swap(self.signals, _NEXT_SWEEP, version, when):
                return

    def sweep(self) -> None:
        """Delete the expired outcomes, if that is due and no other process does it."""
        due, version = versioned(self.signals, _NEXT_SWEEP, 0.0)
        began = time.monotonic()
        earliest = began + _SWEEP_INTERVAL_S
        if began < due or not swap(self.signals, _NEXT_SWEEP, version, earliest):
            return
        for task_id in self.outcomes:
            with contextlib.suppress(KeyNotFoundError):
                expires = _OUTCOME.unpack_from(memoryview(self.outcomes.view(task_id)))[0]
                if expires <= began and task_id not in self.calls:
                    self.outcomes.delete(task_id)
                else:
                    earliest = min(earliest, expires)
        for task_id in self.runs:
            if task_id not in self.calls:
                discard(self.runs, task_id)
        self._sweep_by(max(earliest, began + (time.monotonic() - began) / _SWEEP_SHARE))

    # ---- keepers -------------------------------------------------------------------------------

    def inbox(self, program: str) -> Queue[Any]:
        """Return the queue that wakes a program's keeper. No task depends on its items."""
        name = f"{OWN_REGIONS}keeper.{program}"
        queue: Queue[Any] | None = self.handle.kept.get(name)
        if queue is None:
            queue = self.handle.kept[name] = Queue(self.handle, name, 0, False)
        return queue

    def notify(self, task_id: str, force: bool | None = None) -> None:
        """Report a new task to its keeper or, with `force`, a task to interrupt."""
        with contextlib.suppress(DSMError):  # the keeper also scans the calls
            self.inbox(program_of(task_id)).put((task_id, force))

    def ensure_keeper(self, program: str) -> None:
        """Start the keeper of a program, unless it is alive. Raises OSError."""
        key = KEEPER + program
        record, version = registry.read(self.handle, key)
        record = record or Resident(program)
        if process_alive(*record.process):
            return
        if record.failed_starts < registry.FAILED_STARTS_MAX:
            registry.start(self.handle, key, record, version, self.revive_keepers)
            return
        error = WorkerLostError(
            f"cannot run the detached task: {record.failed_starts} keeper processes in a row "
            f"ended before they were ready; check that `python -m {registry.PROGRAM}` can be "
            "imported with the submitter's interpreter and environment",
            pid=record.process[0],
        )
        for task_id in self.unfinished(program):
            self.finish(task_id, FAILURE, encode_failure(error))
            self.retire(task_id)
        registry.write(self.handle, key, version, None)

    def revive_keepers(self) -> None:
        """Start a keeper for each program that has unfinished tasks and none. Never raises."""
        with contextlib.suppress(DSMError, OSError):
            if len(self.calls):
                for program in cached_region(self.handle, registry.LAUNCHES):
                    if next(self.unfinished(program), None) is not None:
                        self.ensure_keeper(program)

    def forget_idle_keepers(self) -> None:
        """Delete the records and notifications of keepers that were killed with no task left."""
        for key in cached_region(self.handle, registry.RECORDS)._iter_keys(KEEPER):
            record, version = registry.read(self.handle, key)
            if record is None or process_alive(*record.process):
                continue
            is_idle = next(self.unfinished(record.id), None) is None
            if is_idle and registry.write(self.handle, key, version, None):
                self.inbox(record.id)._remove_items()

    def has_work(self) -> bool:
        """Return whether any task has no outcome yet."""
        return any(task_id not in self.outcomes for task_id in self.unfinished())


def find_ledger(handle: Handle) -> Ledger | None:
    """Return the ledger, or None if the cluster has never had a detached task."""
    return Ledger(handle) if SIGNALS in handle.kept or SIGNALS in handle.region_numbers() else None
