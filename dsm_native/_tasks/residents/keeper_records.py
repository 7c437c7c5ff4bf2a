"""Starts, wakes and forgets keepers, from any process. Each program has at most one."""

from __future__ import annotations

import contextlib
import os
import signal
from functools import partial
from typing import Any

from dsm_native._base.background import run_step
from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.waiting import process_alive, process_state
from dsm_native._store.checkpoints.scope import HELD_PROGRAMS, has_held_tasks
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync.queues import Queue
from dsm_native._tasks.residents import registry
from dsm_native._tasks.residents.futures import FAILURE, encode_failure
from dsm_native._tasks.residents.ledger import NO_SPACE, Ledger, program_of
from dsm_native._tasks.residents.registry import KEEPER, Resident
from dsm_native._tasks.residents.storage import use_headroom
from dsm_native.exceptions import DSMError, StoreFullError, WorkerLostError

PROGRAM_DIGITS = 12  # the id of an actor, which also has a launch, is longer

# The queue that wakes a program's keeper. No task depends on its items.
inboxes: PerHandle[Queue[Any]] = PerHandle(
    lambda handle, program: Queue(handle, f"{OWN_REGIONS}keeper.{program}", 0, False),
    inherited=True,
)


def notify_keeper(ledger: Ledger, task_id: str, force: bool | None = None) -> None:
    """Report a new task to its keeper or, with `force`, a task that was stopped."""
    with contextlib.suppress(DSMError):  # the keeper also scans the calls
        inbox = inboxes.get(ledger.handle, program_of(task_id))
        use_headroom(ledger.handle, inbox.put, (task_id, force))


def ensure_keeper(ledger: Ledger, program: str, is_awaited: bool = False) -> None:
    """Start the keeper of a program with unfinished tasks, or resume one that was suspended.

    Raises:
        OSError: If no process can be started.
        StoreFullError: If its record does not fit.
    """
    handle, key = ledger.handle, KEEPER + program
    record, version = registry.read(handle, key)
    record = record or Resident(program)
    state = process_state(*record.process)
    if state == "T":  # unlike a kill, this costs its running tasks no retry
        with contextlib.suppress(ProcessLookupError):
            os.kill(record.process[0], signal.SIGCONT)
    if state in "RSDT" or process_alive(*record.process) or _is_idle(ledger, program):
        return
    if has_held_tasks(handle) and program in cached_region(handle, HELD_PROGRAMS):
        return
    if not registry.may_restart(handle, record, is_awaited):
        return
    if (pause := record.find_pause()) is not None:
        time.sleep(pause)  # the caller may be the last process that keeps the cluster alive
        registry.start(handle, key, record, version, partial(revive_keepers, ledger))
        return
    error = WorkerLostError(
        f"cannot run the detached task: {record.failed_starts} keeper processes in a row ended "
        f"before they were ready{record.describe_last_exit()}; check that `python -m "
        f"{registry.PROGRAM}` can be imported with the submitter's interpreter and environment",
        pid=record.process[0],
    )
    for task_id in ledger.unfinished(program):
        ledger.finish(task_id, FAILURE, encode_failure(error))
        ledger.retire(task_id)
    registry.write(handle, key, version, None)


def _is_idle(ledger: Ledger, program: str) -> bool:
    return next(ledger.unfinished(program), None) is None


def revive_keepers(ledger: Ledger) -> None:
    """Call `ensure_keeper` for all programs. Never raises."""
    run_step(ledger.handle, "start the keeper of detached tasks", _revive_keepers, ledger)


def _revive_keepers(ledger: Ledger) -> None:
    for program in cached_region(ledger.handle, registry.LAUNCHES) if len(ledger.calls) else ():
        try:
            if len(program) == PROGRAM_DIGITS:
                ensure_keeper(ledger, program)
        except StoreFullError:  # the newest tenth of the tasks frees memory for the others
            waiting = sorted(ledger.unfinished(program))
            for task_id in waiting[len(waiting) * 9 // 10 :]:
                ledger.finish(task_id, NO_SPACE)
                ledger.retire(task_id)
            raise


def forget_idle_keepers(ledger: Ledger) -> None:
    """Delete the records and notifications of keepers that were killed with no task left."""
    handle = ledger.handle
    for key in cached_region(handle, registry.RECORDS)._iter_keys(KEEPER):
        record, version = registry.read(handle, key)
        if record is None or process_alive(*record.process):
            continue
        if _is_idle(ledger, record.id) and registry.write(handle, key, version, None):
            inboxes.get(handle, record.id)._remove_items()
