"""Separates what belongs to a program's detached tasks from what belongs to one deployment.

A launch (registry.py) has its submitter's interpreter and environment variables, so no checkpoint
holds it. Checkpoints hold a `Program` instead. After a restart, the process that resumes the tasks
combines that with its own interpreter, packages and variables.

A call has its own directory, and the key of its own variables. Those are stored beside the
launches, once for all calls that have them. A call whose variables are gone gets the launch's.
"""

from __future__ import annotations

import hashlib
import marshal
import os
import pickle
import re
import sys
import zlib
from typing import NamedTuple

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import proc
from dsm_native._native.values import stored_names
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.nodes.launch import PACKAGE_PARENT, make_absolute
from dsm_native._tasks.nodes.preparation import (
    NodeEnvironment,
    describe_environment,
    describe_submitter,
)
from dsm_native._tasks.nodes.surroundings import Variables
from dsm_native._tasks.residents.registry import LAUNCHES, describe_launch
from dsm_native._tasks.residents.storage import discard
from dsm_native._tasks.shipping.script import Script, served

PROGRAMS = OWN_REGIONS + "detached programs"  # a program's digest -> the pickled tuple of a Program
COMMAND = "command:"  # in PROGRAMS, before a digest -> the checksum of the submitter's arguments
_CALLER = b"=caller"  # among a call's variables: the identity and arguments of its submitter
# The standard library and installed packages, of any interpreter.
_INSTALLED = re.compile(r"/(site|dist)-packages(/|$)|/lib\w*/python3[.\d]+t?(\.zip$|/|$)")


class Program(NamedTuple):
    """The locations of an application's own code."""

    first_paths: list[str]  # its entries of `sys.path` that precede the standard library
    last_paths: list[str]
    script: str  # the name and the file of `__main__`
    script_file: str | None
    directory: str  # the working directory


def describe_program(environment: NodeEnvironment, directory: str) -> Program:
    """Return the part of a submitter's state that stays valid in another deployment."""
    path, main = environment.path, environment.main
    count = next((index for index, one in enumerate(path) if _INSTALLED.search(one)), len(path))
    last_paths = [one for one in path[count:] if os.path.isabs(one) and not _INSTALLED.search(one)]
    return Program(path[:count], last_paths, main.name, main.file, directory)


def read_program(handle: Handle, digest: str) -> Program | None:
    """Return a stored program. Release 0.5.0 stores none."""
    if PROGRAMS not in handle.region_numbers():
        return None
    data = cached_region(handle, PROGRAMS).get(digest)
    return None if data is None else Program(*pickle.loads(data))


def publish_launch(handle: Handle, digest: str, program: Program, launch: bytes) -> None:
    """Store a program and its latest launch, unless they are stored already."""
    launches = cached_region(handle, LAUNCHES)
    if launches.get(digest) != launch:
        programs, data = cached_region(handle, PROGRAMS), pickle.dumps(tuple(program), 5)
        if programs.get(digest) != data:
            programs.put(digest, data)
        launches.put(digest, launch)


def encode_variables(
    digest: str, variables: Variables, environment: NodeEnvironment
) -> tuple[str, bytes]:
    """Return the key and the value in LAUNCHES for the variables of a program's call."""
    submitter = environment.submitter
    caller = marshal.dumps((submitter.program, submitter.worker_start, environment.arguments), 2)
    # Later formats depend on reference counts.
    data = marshal.dumps({**variables, _CALLER: caller}, 2)
    return f"{digest}:{hashlib.blake2b(data, digest_size=16).hexdigest()}", data


def read_variables(handle: Handle, key: str) -> Variables | None:
    """Return the variables of a call, or None if it has outlived them."""
    data = cached_region(handle, LAUNCHES).get(key)
    return None if data is None else marshal.loads(data)


def take_caller(variables: Variables, launch: NodeEnvironment) -> NodeEnvironment:
    """Remove the entry of a call's submitter from its variables, and apply it to the launch's."""
    if _CALLER not in variables:
        return launch
    program, worker_start, arguments = marshal.loads(variables.pop(_CALLER))
    submitter = launch.submitter._replace(program=program, worker_start=worker_start)
    return launch._replace(arguments=arguments, submitter=submitter)


def list_variables(handle: Handle, digest: str) -> list[str]:
    """Return the keys of the variables that are stored for a program's calls."""
    return list(cached_region(handle, LAUNCHES)._iter_keys(f"{digest}:"))


def retain_program(handle: Handle, digest: str) -> None:
    """Store the program of a launch of release 0.5.0, so that later checkpoints have it."""
    data = cached_region(handle, LAUNCHES).get(digest)
    if data is not None and read_program(handle, digest) is None:
        launch = stored_names.loads(data)
        program = describe_program(launch.environment, launch.directory)
        cached_region(handle, PROGRAMS).put(digest, pickle.dumps(tuple(program), 5))


def hash_arguments() -> int:
    """Return a checksum of this process's arguments."""
    return zlib.crc32(ascii(getattr(sys, "argv", [])[1:]).encode())  # they may contain secrets


def record_command(handle: Handle, digest: str) -> None:
    """Record this process's arguments for `is_own_command`."""
    cached_region(handle, PROGRAMS).put(COMMAND + digest, hash_arguments())


def is_own_script(handle: Handle, digest: str) -> bool:
    """Return whether this process runs a program's script, which a deploy may have moved."""
    program, own = read_program(handle, digest), os.path.basename(served().name)
    return program is not None and os.path.basename(program.script) == own


def is_own_command(handle: Handle, digest: str) -> bool:
    """Return whether this process has the script file and arguments of a program's submitter."""
    has_arguments = cached_region(handle, PROGRAMS).get(COMMAND + digest) == hash_arguments()
    return has_arguments and bool(served().name) and is_own_script(handle, digest)


def is_submitter_alive(handle: Handle, digest: str) -> bool:
    """Return whether the process that stored a program's launch still runs."""
    if (data := cached_region(handle, LAUNCHES).get(digest)) is None:
        return False
    pid, stored_ns, _ = stored_names.loads(data).environment.submitter.token.split(":", 2)
    ticks = proc.read_start(int(pid))  # a later start means that the pid was reused
    return ticks is not None and ticks / os.sysconf("SC_CLK_TCK") <= int(stored_ns) / 1e9


def adopt_program(handle: Handle, digest: str) -> None:
    """Make a program's tasks run in this process's deployment."""
    own = describe_environment(describe_submitter(), None)
    program = read_program(handle, digest)
    if (data := cached_region(handle, LAUNCHES).get(digest)) is not None:
        # The cluster stayed in memory, or its checkpoint is from release 0.5.0.
        launch = stored_names.loads(data)
        earlier: NodeEnvironment = launch.environment
        program = program or describe_program(earlier, launch.directory)
        own = own._replace(main=earlier.main, renewed=earlier.renewed, cluster=earlier.cluster)
    elif program is not None:
        own = own._replace(main=Script(program.script, 0, program.script_file))
    else:  # a process of release 0.5.0 has submitted them
        program = describe_program(own, make_absolute(""))
    for key in list_variables(handle, digest):
        discard(cached_region(handle, LAUNCHES), key)
    own = own._replace(path=_merge_paths(program, own.path))
    publish_launch(handle, digest, program, describe_launch(handle.name, own, is_nested=False))


def _merge_paths(program: Program, own: list[str]) -> list[str]:
    """Put the program's paths around this process's, so that nodes import this package's copy."""
    first = [one for one in program.first_paths if not _has_other_package(one)]
    later = [one for one in (*program.first_paths, *program.last_paths) if one not in own]
    package = [PACKAGE_PARENT] * any(map(_has_other_package, later))
    return list(dict.fromkeys([*first, *own, *package, *later]))


def _has_other_package(folder: str) -> bool:
    is_own = os.path.realpath(folder) == os.path.realpath(PACKAGE_PARENT)
    return not is_own and os.path.exists(os.path.join(folder, "dsm_native", "__init__.py"))
