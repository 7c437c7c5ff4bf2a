"""Carries detached tasks through a restart, and through the checkpoints of `data_dir`.

The checkpoint has the ledger as of one instant, which is what killing all processes would leave.
Its references to those processes and to the monotonic clock are replaced after the restore.
"""

from __future__ import annotations

import contextlib
from types import ModuleType

from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints.schedule import STOPPED_PIDS
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.residents.ledger import QUEUED, Ledger, Pending, find_ledger, program_of
from dsm_native._tasks.residents.programs import COMMAND, PROGRAMS
from dsm_native._tasks.residents.registry import LAUNCHES, NO_PROCESS
from dsm_native._tasks.residents.resumption import hold_program
from dsm_native._tasks.residents.shared_parts import SharedParts
from dsm_native._tasks.residents.uptime import UPTIME, forget_uptimes
from dsm_native.exceptions import KeyNotFoundError


def list_excused(handle: Handle, is_final: bool) -> dict[str, int]:
    """Return the tasks whose latest attempt a restore does not count, with that attempt's number.

    An orderly stop costs no attempt. Any other end does, because the task may have caused it.
    """
    ledger, excused = Ledger(handle), {}
    stopped = STOPPED_PIDS.peek(handle) or ()
    for task_id in ledger.runs:
        with contextlib.suppress(KeyNotFoundError):  # it has just finished
            state = ledger.read_pending(task_id)
            if state is None or not ledger.read_call(task_id).is_resumable:
                continue
            was_running = state.is_running or state.process[0] in stopped
            if (is_final and was_running) or ledger.is_excused(task_id, state):
                excused[task_id] = state.attempts
    return excused


def resume_tasks(handle: Handle, excused: dict[str, int], shift: float) -> None:
    """Hold the unfinished tasks of a restored cluster, and delete the data of its actors.

    Args:
        handle: The cluster, which no other process uses yet.
        excused: The result of `list_excused` in the saved cluster.
        shift: Seconds to add to the saved times of the monotonic clock.
    """
    waiting = set()
    if (ledger := find_ledger(handle)) is not None:
        for task_id in list(ledger.states):
            if (state := ledger.read_pending(task_id)) is None:
                ledger.retire(task_id)
                ledger.shift_expiry(task_id, shift)
            elif task_id in ledger.calls:
                attempts = state.attempts - (excused.get(task_id) == state.attempts)
                queued = Pending(QUEUED, state.result_ttl, attempts, NO_PROCESS)
                ledger.states.put(task_id, queued.pack())
                waiting.add(task_id)
            else:
                ledger.revoke(task_id)  # its submission had not returned
        ledger.order_ids_after(waiting)
    parts, programs = SharedParts(handle), set(map(program_of, waiting))
    for holder in set(parts.holders) - waiting:
        parts.release(holder)
    for name in {LAUNCHES, PROGRAMS} & handle.region_numbers().keys():
        for key in list(region := cached_region(handle, name)):
            if key.removeprefix(COMMAND) not in programs and not key.startswith(UPTIME):
                del region[key]
        if name == PROGRAMS:
            forget_uptimes(handle, expired_only=True)
    for program in programs:
        hold_program(handle, program)


def load_resumption() -> ModuleType:
    """Return the module that decides when the tasks start, for the lower layers."""
    from dsm_native._tasks.residents import resumption

    return resumption
