"""Replaces the process of an actor, whose id and queue stay. Any process may request that.

Each step is one write of the record, and `actor_records.supervise` takes those that follow a death.
A kill of the requester therefore leaves no replacement half done.

    Step                                   The record afterwards
    a request without overlap              has the new definition, and its process is `outdated`
    a request with overlap                 has a `successor`, and is otherwise unchanged
    the successor fails, or dies           has its `failure` until the next request
    the successor's constructor returns    has the new definition, and its process is `outdated`
    an outdated process stops serving      names the ready successor, or gets a new process

An outdated process finishes its running call, and is killed if that takes too long. A later request
supersedes one whose constructor is still running.
"""

from __future__ import annotations

from functools import partial

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._tasks.residents import actor_records, exits, registry
from dsm_native._tasks.residents.actor_records import redefine
from dsm_native._tasks.residents.registry import NO_PROCESS, Resident, Settings, Successor
from dsm_native._tasks.scheduling.outcomes import failure, failure_of

POLL_S = 0.005


def request(
    handle: Handle, key: str, seen: Resident, new: tuple[tuple[str, ...], Settings] | None = None
) -> bool:
    """Begin a replacement. Return False if the definition that the caller has seen is outdated.

    Args:
        new: The keys of another definition, and its settings.

    Raises:
        OSError: If no process can be started.
    """
    while True:
        record, version = registry.read(handle, key)
        if record is None or (record.id, record.target) != (seen.id, seen.target):
            return False
        definition, settings = new or record.target
        if not (new or record.is_replaced or actor_records.has_creator(record)):
            definition = record.next_definition or definition
        if record.successor and record.successor.is_ready:  # it is about to take over
            actor_records.supervise(handle, key, is_awaited=True)
            time.sleep(POLL_S)
        elif settings.overlap and record.is_serving:
            successor = Successor(definition, settings, process_self(), time.monotonic())
            if redefine(handle, key, record, version, record._replace(successor=successor)):
                _start_successor(handle, key, record.id, successor)
                return True
        elif redefine(handle, key, record, version, record.with_definition(definition, settings)):
            return True


def _start_successor(handle: Handle, key: str, actor_id: str, successor: Successor) -> None:
    def update(changed: Successor) -> None:
        while True:
            record, version = registry.read(handle, key)
            if record is None or record.successor != successor:  # it has entered itself
                return
            if redefine(handle, key, record, version, record._replace(successor=changed)):
                return

    try:
        on_exit = partial(actor_records.supervise_after_exit, handle, key)
        process = registry.start_successor(handle, key, actor_id, successor.launch_key, on_exit)
        if process != NO_PROCESS:
            update(successor._replace(process=process))
    except BaseException as error:
        update(successor.with_failure(failure(error)))
        raise


def report_constructor(handle: Handle, key: str, error: BaseException | None) -> bool:
    """In an actor, record the outcome of its constructor. Return whether it is going to serve."""
    reason = None if error is None else failure(error)
    while True:
        record, version = registry.read(handle, key)
        if record is None:
            return False
        successor = record.successor
        if successor and successor.failure is None and successor.process == process_self():
            if reason is None:
                changed = record.with_definition(successor.definition, successor.settings)
                changed = changed._replace(successor=successor._replace(is_ready=True))
            else:
                changed = record._replace(successor=successor.with_failure(reason))
        elif record.process != process_self() or record.is_outdated:
            return False
        elif reason is None:
            changed = record._replace(failed_starts=0, failure=None, has_served=True)
        else:
            changed = record._replace(failure=reason, started_at=time.monotonic())
        if redefine(handle, key, record, version, changed):
            return reason is None


def await_turn(handle: Handle, key: str) -> Resident | None:
    """In a ready actor, wait until the record names this process. None means that it never will."""
    while record := actor_records.supervise(handle, key):
        if record.process == process_self():
            return record
        if process_self() not in record.processes:
            break
        time.sleep(POLL_S)
    return None


def hand_over(handle: Handle, key: str) -> None:
    """In an actor that has stopped serving, let a ready successor begin before this one exits."""
    while True:
        record, version = registry.read(handle, key)
        if record is None or record.process != process_self():
            return
        if not (record.successor and record.successor.is_ready):
            return
        if registry.write(handle, key, version, record.with_successor_serving()):
            return


def await_ready(handle: Handle, key: str, actor_id: str, with_successor: bool) -> Resident | None:
    """Wait until the actor's constructor has returned. Return its record, or None if it is gone.

    Args:
        with_successor: Whether to wait for the outcome of a replacement with overlap.

    Raises:
        Exception: The exception of the constructor.
    """
    first = None
    while True:
        record = actor_records.supervise(handle, key, is_awaited=True)
        if record is None or record.id != actor_id:
            return None
        first, successor = first or record, record.successor if with_successor else None
        if successor is not None:
            if successor.failure is not None:
                raise failure_of(*successor.failure)
        elif record.failure is not None:
            raise failure_of(*record.failure)
        elif (
            record.is_ready
            and not record.is_outdated
            and (record.starts != first.starts or process_alive(*record.process) or record.is_lost)
        ):
            if first.process != record.process and process_alive(*first.process):
                exits.await_exit([first.process])  # it has handed over before its exit
            return record
        time.sleep(POLL_S)
