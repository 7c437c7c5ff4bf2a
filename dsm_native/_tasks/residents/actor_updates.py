"""Restarts a named actor that has outlived its program, if that program returns with other code.

A *user* of an actor is a process that has called it or passed a class for it, or the main process
of the latter. Each has a key in PROGRESS (actor_records.py). An actor with a live user keeps its
process and its state, and the process that has the other code gets CodeMismatchError. The exception
is the reload of a server: the actor follows the newer workers of the master that has all its users.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
from typing import Any

from dsm_native._base.lifetime.unit import is_worker
from dsm_native._base.log import warn
from dsm_native._native import upstream
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime.proc import Stat
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._tasks.nodes.status import Process, identify_process
from dsm_native._tasks.residents import actor_code, exits, registry
from dsm_native._tasks.residents.actor_records import IDENTITY, NAMED, PROGRESS, redefine
from dsm_native._tasks.residents.registry import LAUNCHES, Resident
from dsm_native._tasks.residents.storage import swap
from dsm_native.exceptions import CodeMismatchError, DSMError, UsageError

EXIT_S = 3.0  # for the SIGTERM handler of an outdated actor
_PF_FORKNOEXEC = 0x40  # linux/sched.h


def publish_modules(handle: Handle, launch_key: str, modules: actor_code.Modules) -> None:
    """In an actor, store the description of the modules that it has imported."""
    with contextlib.suppress(DSMError):  # calls must also run in a full store
        launches = cached_region(handle, LAUNCHES)
        data, version = versioned(launches, launch_key)
        if data is not None and (launch := pickle.loads(data)).modules != modules:
            swap(launches, launch_key, version, pickle.dumps(launch._replace(modules=modules), 5))


def _find_main_process() -> Process:
    """Return the process that has forked or spawned this one, such as a server's master."""
    package = upstream.find_imported("multiprocessing.process")
    parent = package and package.parent_process()
    pid = parent.pid if parent else os.getpid()
    with contextlib.suppress(OSError):
        while (own := Stat(pid)).flags & _PF_FORKNOEXEC and Stat(own.parent).session == own.session:
            pid = own.parent
    return identify_process(pid)


def add_user(handle: Handle, record: Resident) -> None:
    """Record that this process and its main process use the actor."""
    with contextlib.suppress(DSMError):  # an existing actor must also open in a full store
        for process in {process_self(), _find_main_process()}:
            key = IDENTITY.pack(*process, b"") + bytes.fromhex(record.id)
            swap(cached_region(handle, PROGRESS), key, 0, 0)


def _list_other_users(handle: Handle, record: Resident) -> set[Process]:
    actor = bytes.fromhex(record.id)
    keys = [key for key in cached_region(handle, PROGRESS) if type(key) is bytes]
    users = {IDENTITY.unpack_from(key)[:2] for key in keys if key[IDENTITY.size :] == actor}
    users = {one for one in users if one != process_self() and not is_worker(one[0], handle.name)}
    return {one for one in {*users, _find_creator(record)} if process_alive(*one)}


def _find_creator(record: Resident) -> Process:
    pid, ticks, _ = IDENTITY.unpack(bytes.fromhex(record.launch_key))
    return pid, ticks


def _may_replace(handle: Handle, record: Resident) -> bool:
    """Return whether the actor has no user, apart from this process's master and older workers."""
    users, master = _list_other_users(handle, record), _find_main_process()
    if not users:
        return True
    for pid, _ in users - {master}:
        with contextlib.suppress(OSError):  # it has just exited
            if Stat(pid).parent != master[0]:
                return False
    return master != process_self() and _find_creator(record)[1] < process_self()[1]


def stop_if_outdated(
    handle: Handle, key: str, record: Resident, definitions: actor_code.Definitions
) -> bool:
    """Compare a running actor's code with this process's. Return whether its process has ended.

    Raises:
        CodeMismatchError: If the code differs, and the actor cannot restart.
    """
    data = cached_region(handle, LAUNCHES).get(record.launch_key)
    if data is None:  # another process has replaced it
        return True
    launch = pickle.loads(data)
    change = actor_code.find_changed_definition(launch.definitions, definitions)
    if not (change := change or actor_code.find_changed_module(launch.modules or {})):
        return False
    name, pid = key.removeprefix(NAMED), record.process[0]
    may_replace = _may_replace(handle, record)
    if not process_alive(*record.process):
        return True
    if not (may_replace and record.next_definition):
        raise CodeMismatchError(
            f"cannot open actor {name!r}: it runs another version of {change}, and is still in "
            f"use; call stop_actor({name!r}) to replace it, or omit the class to use that version"
        )
    if _take_next_definition(handle, key, record.launch_key):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGTERM)
            warn("actor %r restarts and loses its state, because %s has changed", name, change)
    exits.await_exit([record.process], EXIT_S)
    return True


def check_arguments(
    handle: Handle, key: str, record: Resident, restarts: bool, digest: str
) -> None:
    """Raise UsageError unless a running actor was created with the caller's arguments."""
    data = cached_region(handle, LAUNCHES).get(record.launch_key)
    has_others = data is not None and pickle.loads(data).arguments != digest
    if has_others or record.restarts != restarts:
        name = key.removeprefix(NAMED)
        difference = "other arguments" if has_others else f"restart={record.restarts}"
        raise UsageError(
            f"cannot create actor {name!r}: it is running with {difference}; use another name, "
            f"call stop_actor({name!r}) to replace it, or pass only name= to use it as it is"
        )


def _take_next_definition(handle: Handle, key: str, outdated: str) -> bool:
    """Replace the actor's outdated launch. Return False if another process has done that."""
    while True:
        record, version = registry.read(handle, key)
        if record is None or record.launch_key != outdated:
            return False
        changes: Any = {"definition": record.next_definition, "next_definition": ()}
        if redefine(handle, key, record, version, outdated=record.process, **changes):
            return True
