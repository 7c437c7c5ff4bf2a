"""The periodic care of residents, and their statistics.

Nodes and actors call `run` about twice a second. It restarts dead residents, and deletes expired
results and the leftovers of killed processes. Any number of processes may do so at once.
"""

from __future__ import annotations

import contextlib
import heapq
from typing import Any

from dsm_native._base.background import run_step
from dsm_native._base.per_process import HandleSlot
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.primitives.sync import named_objects
from dsm_native._native.waiting import process_alive
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.residents import actor_records, registry
from dsm_native._tasks.residents.actor_backlog import count_backlogs
from dsm_native._tasks.residents.actor_records import CONSTRUCTORS, NAMED, QUEUE
from dsm_native._tasks.residents.keeper_records import forget_idle_keepers, revive_keepers
from dsm_native._tasks.residents.ledger import find_ledger
from dsm_native._tasks.residents.registry import KEEPER, Resident
from dsm_native._tasks.residents.shared_parts import SharedParts
from dsm_native._tasks.residents.storage import release_headroom, restore_headroom
from dsm_native._tasks.residents.terminations import continue_recording
from dsm_native.exceptions import DSMError, KeyNotFoundError, StoreFullError

PARTS_SWEEP_INTERVAL_S = 60.0
QUEUED_LISTED_MAX = 1000

_parts_swept_at: HandleSlot[float] = HandleSlot()


def run(handle: Handle) -> None:
    """Run one round. A failure leaves the work to the next one."""
    continue_recording(handle)
    run_step(handle, "supervise the detached tasks", _tend_tasks, handle)
    run_step(handle, "supervise the actors", _tend_actors, handle)
    run_step(handle, "free the memory of finished calls", _tend_memory, handle)


def _tend_tasks(handle: Handle) -> None:
    if (ledger := find_ledger(handle)) is not None:
        if ledger.is_sweep_due():  # first, because the other steps may need the memory
            run_step(handle, "delete expired results", ledger.sweep)
        revive_keepers(ledger)
        forget_idle_keepers(ledger)


def _tend_actors(handle: Handle) -> None:
    if CONSTRUCTORS in handle.region_numbers():
        actor_records.remove_leftovers(handle)


def _tend_memory(handle: Handle) -> None:
    parts, now = SharedParts(handle), time.monotonic()
    if parts.is_abandoned() or now - (_parts_swept_at.peek(handle) or 0) > PARTS_SWEEP_INTERVAL_S:
        parts.sweep()
        _parts_swept_at.set(handle, now)
    if len(cached_region(handle, registry.RECORDS)) == 0:
        release_headroom(handle)
    else:
        with contextlib.suppress(StoreFullError):
            restore_headroom(handle)


def hand_over(handle: Handle) -> bool:
    """Return whether detached tasks are unfinished, and make sure that they have keepers."""
    with contextlib.suppress(DSMError):
        if (ledger := find_ledger(handle)) is not None and ledger.has_work():
            revive_keepers(ledger)
            return True
    return False


def describe(handle: Handle) -> dict[str, Any]:
    """Return the entries "actors" and "detached_tasks" of `Cluster.stats`."""
    actors, running, queued, results = [], [], 0, 0
    with contextlib.suppress(DSMError):  # a lost node must not hide the other statistics
        # Unlike `qsize`, this does not wait for a queue's lock.
        named = named_objects(handle).values()
        lengths = {name: state[0] for kind, name, state in named if kind == "queue" and state}
        backlogs = count_backlogs(handle)
        for key, record in sorted(registry.read_all(handle).items()):
            if not key.startswith(KEEPER):
                waiting = lengths.get(QUEUE + record.id, 0) + backlogs[record.id]
                actors.append(_describe_actor(key, record, waiting))
        if (ledger := find_ledger(handle)) is not None:
            finished = 0  # and not retired yet
            for task_id in sorted(ledger.runs):
                name, state = ledger.runs.get(task_id), ledger.read_pending(task_id)
                if state is None:
                    finished += task_id in ledger.calls
                elif state.is_running:
                    running.append({"id": task_id, "function": name, "pid": state.process[0]})
            unfinished = max(0, len(ledger.calls) - finished)
            queued = max(0, unfinished - len(running))
            results = max(0, len(ledger.states) - unfinished)
    tasks = {"queued": queued, "running": running, "results": results}
    return {"actors": actors, "detached_tasks": tasks}


def list_queued(handle: Handle) -> list[dict[str, str]]:
    """Describe the oldest detached tasks that wait for a node or for their inputs."""
    queued = []
    with contextlib.suppress(DSMError):  # a lost node must not hide the other statistics
        if (ledger := find_ledger(handle)) is not None:
            ids = ledger.unfinished()
            for task_id in heapq.nsmallest(QUEUED_LISTED_MAX, ids, lambda one: one.split("-")[1]):
                if (state := ledger.read_pending(task_id)) is not None and not state.is_running:
                    with contextlib.suppress(KeyNotFoundError):  # it has just finished
                        queued.append({"id": task_id, "function": ledger.read_call(task_id).name})
    return queued


def _describe_actor(key: str, record: Resident, queued: int) -> dict[str, Any]:
    is_alive = process_alive(*record.process)
    state = "ready" if is_alive and record.is_ready else "starting"
    state = "failed" if record.failure or record.is_lost else state
    return {
        "name": key.removeprefix(NAMED) if key.startswith(NAMED) else None,
        "class": record.title,
        "state": state,
        "pid": record.process[0] if is_alive else None,
        "restarts": max(0, record.starts - 1),
        "queued": queued,
    }
