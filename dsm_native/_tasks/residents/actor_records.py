"""Creates, restarts and removes the records of actors, and names the objects that carry calls.

An actor has a record (registry.py), a launch, a stored constructor call and a queue of calls. The
record is written last and deleted first. `remove_leftovers` deletes what a killed process has left.

A launch and a constructor call form a *definition*. A later creator of a named actor stores the
next one, which takes effect when the actor has no process and the earlier creator has exited.

An actor without `restart=True` is *lost* when its process dies after the constructor. Its record
stays to explain that, until a creator replaces it by one with a new id.

The record has the failure of a constructor. That is final unless the actor has `restart=True`
and has served before. It is then tried again, and the failure stays until one returns.

Each calling process has a queue for replies. PROGRESS holds these keys:

    caller                  present while the caller's queue may exist
    caller + actor id       the number of the caller's latest started call, and the actor's pid
    (the same, a number)    that call is to be cancelled; the process that deletes the key decides
    process + actor id      0, for a user that need not be a caller (actor_updates.py)
    (actor id twice, n)     a call that a batch has passed over (actor_backlog.py)
    (actor id twice, text)  the state of actor_admission.py and of actor_deadlines.py
"""

from __future__ import annotations

import struct
from functools import partial
from posix import urandom
from typing import Any

from dsm_native._base.background import run_step
from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header
from dsm_native._native.tasks.actor_calls import CALL
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync.queues import Queue
from dsm_native._tasks.residents import exits, registry
from dsm_native._tasks.residents.actor_deadlines import enforce_deadline
from dsm_native._tasks.residents.registry import KEEPER, LAUNCHES, NO_PROCESS, PROGRESS, Resident
from dsm_native._tasks.residents.shared_parts import SharedParts
from dsm_native._tasks.residents.storage import discard
from dsm_native._tasks.scheduling.outcomes import failure
from dsm_native.exceptions import WorkerLostError

NAMED, UNNAMED = "actor:", "unnamed:"  # the starts of keys
CONSTRUCTORS = OWN_REGIONS + "constructors"  # key -> the pickle of (class, args, kwargs)
QUEUE = OWN_REGIONS + "actor."  # the start of the name of a queue of calls or replies
IDENTITY = struct.Struct("<IQ4s")  # of a caller or an actor: a process, and random bytes
IDENTITY_BYTES = IDENTITY.size

_seen_running: PerHandle[dict[str, str]] = PerHandle(lambda _: {})  # actor ids by key


def new_identity() -> bytes:
    """Return a unique identity that shows whether this process is still alive."""
    return IDENTITY.pack(*process_self(), urandom(4))


def is_alive(identity: bytes) -> bool:
    """Return whether the process that created an identity is alive."""
    return process_alive(*IDENTITY.unpack_from(identity)[:2])


def is_endless(handle: Handle) -> bool:
    """Return whether the cluster stays until `dsm stop`, and its named actors with it."""
    is_unlimited = header.read_seconds(handle.descriptor, "linger") > header.LINGER_MAX_S
    return is_unlimited and not header.has_owner(handle.descriptor)


def queue_of(handle: Handle, identity: bytes) -> Queue[Any]:
    """Open the queue of an actor's calls, or of a caller's replies."""
    return Queue(handle, QUEUE + identity.hex(), 0, False)


def delete_queue(queue: Queue[Any]) -> None:
    """Delete a queue, its items, and the large items that killed senders never queued."""
    queue.delete()
    queue._remove_orphans()


def supervise(handle: Handle, key: str, is_awaited: bool = False) -> Resident | None:
    """Restart, kill or remove an actor if that is due. Return its record as it was read.

    Args:
        is_awaited: Whether this process waits for the actor.

    Raises:
        OSError: If no process can be started.
    """
    record, version = registry.read(handle, key)
    if record is None:
        return None
    if record.creator != NO_PROCESS and not process_alive(*record.creator):
        remove(handle, key, record.id)
        return None
    if changed := _follow_successor(record) or _follow_creator(record):
        redefine(handle, key, record, version, changed)
        return supervise(handle, key, is_awaited)
    if process_alive(*record.process):
        if key.startswith(NAMED):
            _seen_running.get(handle)[key] = record.id
        enforce_deadline(handle, key, record)
        if record.is_outdated:
            exits.kill_if_late(record.process, time.monotonic() - record.outdated_at)
    elif not (record.has_failed or record.is_lost or _has_ready_successor(record)):
        pause = record.find_pause()
        if pause == 0:
            is_due = is_awaited or _is_current(handle, key, record)
            if is_due and registry.may_restart(handle, record, is_awaited):
                on_exit = partial(supervise_after_exit, handle, key)
                registry.start(handle, key, record, version, on_exit)
        elif pause is None:
            error = WorkerLostError(
                f"cannot start the actor of {record.title}: {record.failed_starts} processes in a "
                f"row ended before the constructor returned{record.describe_last_exit()}; "
                "call it directly to see why",
                pid=record.process[0],
            )
            registry.write(handle, key, version, record._replace(failure=failure(error)))
    return record


def _has_ready_successor(record: Resident) -> bool:
    return record.successor is not None and record.successor.is_ready


def _follow_successor(record: Resident) -> Resident | None:
    """Return the record after the death of a successor or of its predecessor, if one has died."""
    successor = record.successor
    if successor is None or successor.failure is not None:
        return None
    if successor.is_ready:
        return None if process_alive(*record.process) else record.with_successor_serving()
    has_process = successor.process != NO_PROCESS
    if process_alive(*successor.process if has_process else successor.requester):
        return None
    ending = record._replace(process=successor.process).describe_last_exit() if has_process else ""
    error = WorkerLostError(
        f"cannot replace the actor of {record.title}: the new process ended before the constructor "
        f"returned{ending}; the old one continues, so call the constructor directly to see why",
        pid=successor.process[0],
    )
    return record._replace(successor=successor.with_failure(failure(error)))


def _follow_creator(record: Resident) -> Resident | None:
    """Return the record with its next definition, if that is due."""
    if not record.next_definition or process_alive(*record.process) or has_creator(record):
        return None
    if record.has_failed or record.is_lost:
        return None
    return record._replace(definition=record.next_definition, next_definition=())


def has_creator(record: Resident) -> bool:
    """Return whether the process that stored an actor's definition is alive."""
    return is_alive(bytes.fromhex(record.launch_key))


def _is_current(handle: Handle, key: str, record: Resident) -> bool:
    """Return False if the definition may be from before a full stop, so that a new one is due."""
    is_older = process_self()[1] <= record.process[1]
    return has_creator(record) or is_older or _seen_running.get(handle).get(key) == record.id


def redefine(handle: Handle, key: str, record: Resident, version: int, changed: Resident) -> bool:
    """Change a record that has this version, and delete the data that it no longer needs."""
    if is_written := registry.write(handle, key, version, changed):
        delete_definitions(handle, record.data_keys - changed.data_keys)
    return is_written


def delete_definitions(handle: Handle, keys: set[str]) -> None:
    """Delete launches and constructor calls."""
    for key in keys:
        discard(cached_region(handle, LAUNCHES), key)
        discard(cached_region(handle, CONSTRUCTORS), key)


def try_supervise(handle: Handle, key: str, is_awaited: bool = False) -> None:
    """Call `supervise`, and leave any failure to the next caller."""
    run_step(handle, f"restart {key!r}", supervise, handle, key, is_awaited)


def supervise_after_exit(handle: Handle, key: str) -> None:
    """In the parent of an actor's process, start the next one after the pause that is due."""

    def await_pause() -> None:
        record = supervise(handle, key)
        if record and not (record.has_failed or process_alive(*record.process)):
            record = registry.read(handle, key)[0] or record
            time.sleep_thread(record.find_pause() or 0)
            supervise(handle, key)

    run_step(handle, f"restart {key!r}", await_pause)


def remove(handle: Handle, key: str, actor_id: str) -> None:
    """Delete an actor's record, end its process and free its memory. Safe to repeat."""
    while True:
        record, version = registry.read(handle, key)
        if record is None or record.id != actor_id:
            return
        if registry.write(handle, key, version, None):
            break
    delete_data(handle, actor_id)
    delete_definitions(handle, record.data_keys)
    if record.process != process_self():
        exits.await_exit(record.processes)


def list_large_calls(parts: SharedParts) -> list[bytes]:
    """Return the holders of the calls that have shared parts. Each is a CALL and an actor's id."""
    return [holder for holder in parts.holders if type(holder) is bytes]


def delete_data(handle: Handle, actor_id: str) -> None:
    """Delete the queued calls, the launch and the constructor call of an actor."""
    delete_queue(queue_of(handle, bytes.fromhex(actor_id)))
    parts = SharedParts(handle)
    for head in list_large_calls(parts):
        if head[CALL.size :].hex() == actor_id:
            parts.release(head)
    delete_definitions(handle, {actor_id})


def remove_leftovers(handle: Handle) -> None:
    """Supervise all actors, and delete the data of dead callers and of removed actors."""
    constructors, progress = cached_region(handle, CONSTRUCTORS), cached_region(handle, PROGRESS)
    # These are listed before the records are read, so that a new actor is not taken for removed.
    orphans = [actor_id for actor_id in constructors if not is_alive(bytes.fromhex(actor_id))]
    orphans += {head[CALL.size :].hex() for head in list_large_calls(SharedParts(handle))}
    keys = list(progress)
    records = registry.read_all(handle)
    for key in records:
        if not key.startswith(KEEPER):
            try_supervise(handle, key)
    actors = {record.id for record in records.values()}
    for actor_id in set(orphans).difference(actors, *(one.data_keys for one in records.values())):
        delete_data(handle, actor_id)
    for key in keys:
        link = key if type(key) is bytes else key[0]
        actor_id = link[IDENTITY_BYTES:].hex()
        if actor_id and actor_id not in actors:
            discard(progress, key)
        elif not actor_id and not is_alive(link):
            replies = queue_of(handle, link)
            replies._remove_items()
            discard(progress, key)  # actors stop replying, so the queue stays empty
            delete_queue(replies)
        elif type(key) is bytes and not is_alive(link):  # its cancellations remain in force
            discard(progress, key)
