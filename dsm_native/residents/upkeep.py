"""The periodic care of residents, and their statistics.

Nodes and actors call `run` about twice a second. It restarts dead residents, and deletes expired
results and the leftovers of killed processes. Any number of processes may do so at once.
"""

from __future__ import annotations

import contextlib
from typing import Any

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.primitives.sync import named_objects
from dsm_native._native.waiting import process_alive
from dsm_native.exceptions import DSMError
from dsm_native.residents import actor_records, registry
from dsm_native.residents.actor_records import CONSTRUCTORS, NAMED, QUEUE
from dsm_native.residents.ledger import find_ledger
from dsm_native.residents.registry import KEEPER, Resident


def run(handle: Handle) -> None:
    """Run one round. A failure leaves the work to the next one."""
    with contextlib.suppress(DSMError):
        if (ledger := find_ledger(handle)) is not None:
            ledger.revive_keepers()
            ledger.forget_idle_keepers()
            ledger.sweep()
    with contextlib.suppress(DSMError):
        if CONSTRUCTORS in handle.kept or CONSTRUCTORS in handle.region_numbers():
            actor_records.remove_leftovers(handle)


def hand_over(handle: Handle) -> bool:
    """Return whether detached tasks are unfinished, and make sure that they have keepers."""
    with contextlib.suppress(DSMError):
        if (ledger := find_ledger(handle)) is not None and ledger.has_work():
            ledger.revive_keepers()
            return True
    return False


def describe(handle: Handle) -> dict[str, Any]:
    """Return the entries "actors" and "detached_tasks" of `Cluster.stats`."""
    actors, running, queued, results = [], [], 0, 0
    with contextlib.suppress(DSMError):  # a lost node must not hide the other statistics
        # Unlike `qsize`, this does not wait for a queue's lock.
        named = named_objects(handle).values()
        lengths = {name: state[0] for kind, name, state in named if kind == "queue" and state}
        for key, record in sorted(registry.read_all(handle).items()):
            if not key.startswith(KEEPER):
                actors.append(_describe_actor(key, record, lengths.get(QUEUE + record.id, 0)))
        if (ledger := find_ledger(handle)) is not None:
            started = [task_id for task_id in ledger.runs if task_id in ledger.calls]
            for task_id in sorted(started):
                run, _ = ledger.read_run(task_id)
                if process_alive(*run.process) and task_id not in ledger.outcomes:
                    running.append({"id": task_id, "function": run.name, "pid": run.process[0]})
            finished = sum(task_id in ledger.outcomes for task_id in started)
            queued = max(0, len(ledger.calls) - len(running) - finished)
            results = len(ledger.outcomes)
    tasks = {"queued": queued, "running": running, "results": results}
    return {"actors": actors, "detached_tasks": tasks}


def _describe_actor(key: str, record: Resident, queued: int) -> dict[str, Any]:
    is_alive = process_alive(*record.process)
    state = "failed" if record.failure else "ready" if is_alive and record.is_ready else "starting"
    return {
        "name": key.removeprefix(NAMED) if key.startswith(NAMED) else None,
        "class": record.title,
        "state": state,
        "pid": record.process[0] if is_alive else None,
        "restarts": max(0, record.starts - 1),
        "queued": queued,
    }
