"""Carries detached tasks through a restart, and through the checkpoints of `data_dir`.

The checkpoint has the ledger as of one instant, which is what killing all processes would leave.
Its references to those processes and to the monotonic clock are replaced after the restore.
"""

from __future__ import annotations

import contextlib

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.waiting import process_alive
from dsm_native.checkpoints.schedule import STOPPED_PIDS
from dsm_native.exceptions import KeyNotFoundError
from dsm_native.regions.hidden import cached_region
from dsm_native.residents import registry
from dsm_native.residents.ledger import QUEUED, Ledger, Pending, find_ledger, program_of
from dsm_native.residents.programs import PROGRAMS, adopt_program, is_submitter_alive
from dsm_native.residents.registry import KEEPER, LAUNCHES, NO_PROCESS
from dsm_native.residents.shared_parts import SharedParts


def list_excused(handle: Handle, is_final: bool) -> dict[str, int]:
    """Return the tasks whose latest attempt a restore does not count, with that attempt's number.

    An orderly stop costs no attempt. Any other end does, because the task may have caused it.
    """
    ledger, excused = Ledger(handle), {}
    stopped = STOPPED_PIDS.peek(handle) or ()
    for task_id in ledger.runs:
        with contextlib.suppress(KeyNotFoundError):  # it has just finished
            state = ledger.read_pending(task_id)
            if state is None or not ledger.read_call(task_id).retries:
                continue
            was_running = state.is_running or state.process[0] in stopped
            if (is_final and was_running) or ledger.is_excused(task_id, state):
                excused[task_id] = state.attempts
    return excused


def resume_tasks(handle: Handle, excused: dict[str, int], shift: float) -> None:
    """Queue the unfinished tasks of a restored cluster, and delete the data of its actors.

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
        for key in set(region := cached_region(handle, name)) - programs:
            del region[key]
    for program in programs:
        adopt_program(handle, program)


def adopt_stopped_tasks(handle: Handle) -> None:
    """In an opener that finds no node, take over the tasks whose processes have all exited."""
    if (ledger := find_ledger(handle)) is not None:
        for program in set(map(program_of, ledger.unfinished())):
            keeper, _ = registry.read(handle, KEEPER + program)
            has_keeper = keeper is not None and process_alive(*keeper.process)
            if not has_keeper and not is_submitter_alive(handle, program):
                adopt_program(handle, program)
