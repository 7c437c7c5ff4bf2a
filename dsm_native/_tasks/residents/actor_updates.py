"""Decides whether a process that passes a class gets a named actor as it runs, or restarts it.

A *user* of an actor is a process that has called it or passed a class for it, or the main process
of the latter. Each has a key in PROGRESS (actor_records.py).

An actor with a live user keeps its process and its state, and a process that has other code gets
CodeMismatchError. The exception is the reload of a server: the actor follows the newer workers of
the master that has all its users.

An actor with `restart=True` also depends on its arguments and its creator's invocation. No process
can tell which files it has read, so it restarts for each new program unless the cluster stays.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
from collections.abc import Mapping
from typing import NamedTuple

from dsm_native._base.lifetime.refused_starts import refuse_setting
from dsm_native._base.lifetime.unit import is_worker
from dsm_native._base.log import warn
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime.proc import Stat
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._tasks.nodes.invocation import Invocation, describe_invocation, find_main_process
from dsm_native._tasks.nodes.launch import make_absolute
from dsm_native._tasks.nodes.status import Process
from dsm_native._tasks.nodes.surroundings import encode_place
from dsm_native._tasks.residents import actor_code
from dsm_native._tasks.residents.actor_records import IDENTITY, NAMED, is_endless
from dsm_native._tasks.residents.registry import LAUNCHES, PROGRESS, Launch, Resident, Settings
from dsm_native._tasks.residents.storage import swap
from dsm_native.exceptions import CodeMismatchError, DSMError

# A service and a shell differ in these, although both may run the same application.
_LOGIN_VARIABLES = {
    b"HOME",
    b"LANG",
    b"LOGNAME",
    b"PATH",
    b"PYTHONPATH",
    b"SHELL",
    b"TERM",
    b"USER",
}


class Arguments(NamedTuple):
    """What a caller of `Cluster.actor` passes, apart from the name."""

    digest: str  # of the constructor's arguments
    restarts: bool
    settings: Settings


def publish_modules(handle: Handle, launch_key: str, modules: actor_code.Modules) -> None:
    """In an actor, store the description of the modules that it has imported."""
    with contextlib.suppress(DSMError):  # calls must also run in a full store
        launches = cached_region(handle, LAUNCHES)
        data, version = versioned(launches, launch_key)
        if data is not None and (launch := pickle.loads(data)).modules != modules:
            swap(launches, launch_key, version, pickle.dumps(launch._replace(modules=modules), 5))


def add_user(handle: Handle, record: Resident) -> None:
    """Record that this process and its main process use the actor."""
    with contextlib.suppress(DSMError):  # an existing actor must also open in a full store
        for process in {process_self(), find_main_process()}:
            key = IDENTITY.pack(*process, b"") + bytes.fromhex(record.id)
            swap(cached_region(handle, PROGRESS), key, 0, 0)


def _list_users(handle: Handle, record: Resident) -> set[Process]:
    actor = bytes.fromhex(record.id)
    keys = [key for key in cached_region(handle, PROGRESS) if type(key) is bytes]
    users = {IDENTITY.unpack_from(key)[:2] for key in keys if key[IDENTITY.size :] == actor}
    users = {one for one in users if not is_worker(one[0], handle.name)}
    return {one for one in {*users, _find_creator(record)} if process_alive(*one)}


def _find_creator(record: Resident) -> Process:
    pid, ticks, _ = IDENTITY.unpack(bytes.fromhex(record.target[0][0]))
    return pid, ticks


def is_left(record: Resident) -> bool:
    """Return whether the actor's process and its creator have both exited, as in a stop."""
    return not (process_alive(*record.process) or process_alive(*_find_creator(record)))


def is_abandoned(handle: Handle, record: Resident) -> bool:
    """Return whether a supervised actor has outlived its users, and so must start again."""
    return record.restarts and not is_endless(handle) and not _list_users(handle, record)


def _are_of_own_server(users: set[Process]) -> bool:
    """Return whether all these processes are this one's main process and its workers."""
    master = find_main_process()
    for pid, _ in users - {master}:
        with contextlib.suppress(OSError):  # it has just exited
            if Stat(pid).parent != master[0]:
                return False
    return True


def _is_newer_worker(record: Resident) -> bool:
    own = process_self()
    return find_main_process() != own and _find_creator(record)[::-1] < own[::-1]


def read_launch(handle: Handle, record: Resident) -> Launch | None:
    """Return the launch of the actor's newest definition, or None if that was just replaced."""
    data = cached_region(handle, LAUNCHES).get(record.target[0][0])
    return None if data is None else pickle.loads(data)


def _describe_arguments(record: Resident, launch: Launch, arguments: Arguments) -> str:
    """Return those arguments of a running actor that differ from the caller's, or ""."""
    if launch.arguments != arguments.digest:
        return "other arguments"
    running = {"restart": record.restarts, **record.target[1]._asdict()}
    passed = {"restart": arguments.restarts, **arguments.settings._asdict()}
    return ", ".join(f"{name}={value}" for name, value in running.items() if value != passed[name])


def check_arguments(
    handle: Handle, key: str, record: Resident, launch: Launch, arguments: Arguments
) -> None:
    """Raise UsageError unless an actor was created with the caller's arguments."""
    if difference := _describe_arguments(record, launch, arguments):
        name = key.removeprefix(NAMED)
        raise refuse_setting(
            handle,
            f"cannot create actor {name!r}: it is running with {difference}",
            f"use another name, call stop_actor({name!r}) to replace it, or pass only name= to use "
            "it as it is",
        )


def _read_invocations(launch: Launch) -> tuple[Invocation, Invocation]:
    """Return the invocation of a launch's creator, and that of this process."""

    def describe(
        directory: str, variables: Mapping[str, str | None], argv: list[str]
    ) -> Invocation:
        return describe_invocation(*encode_place(directory, variables), argv)

    theirs = launch.variables | {"PYTHONPATH": launch.environment.variable}
    argv = [str(argument) for argument in getattr(sys, "argv", [""])]
    return (
        describe(launch.directory, theirs, launch.environment.arguments),
        describe(make_absolute(""), os.environ, argv),
    )


def is_alike(launch: Launch) -> bool:
    """Return whether this process has the invocation of a launch's creator."""
    theirs, own = _read_invocations(launch)
    return theirs == own


def _is_child_of_creator(record: Resident) -> bool:
    with contextlib.suppress(OSError):  # the main process has just exited
        return Stat(find_main_process()[0]).parent == _find_creator(record)[0]
    return False


def _compare_programs(name: str, record: Resident, theirs: Invocation, own: Invocation) -> str:
    """Name a difference that keeps another program from sharing an actor. Log any other one.

    Two programs always differ in something, so a variable that only one sets does not suffice,
    nor does the directory. Between two starts of one program, they are what a deploy has changed.
    """
    changed = {key for key, _ in theirs.variables.items() ^ own.variables.items()}
    changed -= _LOGIN_VARIABLES
    conflicts = changed & theirs.variables.keys() & own.variables.keys()
    # The reloaders of Flask and Django run their own command again, with additional variables.
    if theirs.arguments == own.arguments and not _is_child_of_creator(record):
        conflicts = changed
    if conflicts:
        return f"another value of {os.fsdecode(b', '.join(sorted(conflicts)))}"
    differences = [*map(os.fsdecode, sorted(changed))]
    if theirs.directory != own.directory:
        if theirs.arguments[:1] == own.arguments[:1]:
            return "another directory"
        differences.append("its directory")
    if differences:
        text = "actor %r keeps the environment of the program that uses it, which differs in %s"
        warn(text, name, ", ".join(differences))
    return ""


def find_change(
    handle: Handle,
    key: str,
    record: Resident,
    launch: Launch,
    definitions: actor_code.Definitions | None,
    arguments: Arguments,
) -> str:
    """Return why the actor must restart for this process, or "" if it can stay.

    Raises:
        CodeMismatchError: If it would have to restart, but is still in use.
        UsageError: If it has other arguments, for which it does not restart.
    """
    code = definitions and actor_code.find_changed_definition(launch.definitions, definitions)
    code = code or actor_code.find_changed_module(launch.modules or {})
    if record.restarts != arguments.restarts or not (code or record.restarts):
        check_arguments(handle, key, record, launch, arguments)
        return ""
    change = (
        f"another version of {code}" if code else _describe_arguments(record, launch, arguments)
    )
    users, name = _list_users(handle, record) - {process_self()}, key.removeprefix(NAMED)
    theirs, own = _read_invocations(launch)
    is_own_server = _are_of_own_server(users)
    if not users or (is_own_server and _is_newer_worker(record)):
        if change or _find_creator(record) == process_self():
            return change
        return theirs.describe_difference(own)
    if not change and not is_own_server:
        change = _compare_programs(name, record, theirs, own)
    if change:
        raise CodeMismatchError(
            f"cannot open actor {name!r}: it runs {'' if code else 'with '}{change}, and is still "
            f"in use; call stop_actor({name!r}) to replace it, or omit the class to use it as it is"
        )
    return ""
