"""The state that a node adopts from other processes, as a child of `multiprocessing` does.

At its start, a node gets the interpreter's options, and standard output and error (launch.py). Its
standard input is empty. Each task adds its submitter's `sys.path`, `sys.argv`, identity of
`__main__`, key and start method of `multiprocessing`, default cluster and `Submitter`. They are
part of its surroundings (surroundings.py).

A node is not a child of `multiprocessing`, so its tasks may start processes and pools.
"""

# Annotations are not postponed here: NamedTuple would compile each one, which slows the import.
import contextlib
import os
import pickle
import sys
import warnings
from typing import Any, NamedTuple

from dsm_native._native import steady_time as time
from dsm_native._native.forks import call_in_child
from dsm_native._store import attached
from dsm_native._tasks.nodes import output
from dsm_native._tasks.nodes.invocation import find_worker_start, identify_program
from dsm_native._tasks.nodes.launch import (
    PACKAGE_PARENT,
    command,
    find_installation,
    lacks_interpreter,
    make_absolute,
    module_path,
)
from dsm_native._tasks.nodes.reloads import Imports
from dsm_native._tasks.shipping import script


class Submitter(NamedTuple):
    """The process whose code a task must run. A nested task has that of the outermost task."""

    token: str  # "pid:time:streams", which a reused pid does not repeat
    installation: str  # see `find_installation`
    launch: bytes  # a pickle of the command, directory and environment that would start a node
    is_bundled: bool = False  # see `lacks_interpreter`
    reloads: tuple[tuple[str, int], ...] = ()  # see `Imports`
    program: str = ""  # see `identify_program`; the launches of earlier releases lack it
    worker_start: float = 0.0  # see `find_worker_start`


submitter: Submitter | None = None  # on a node, the one being served
_imports: Imports | None = None  # unless `submitter` is another process


class NodeEnvironment(NamedTuple):
    """The state that a submitter sends to each node."""

    path: list[str]  # `sys.path`, with absolute entries
    variable: str | None  # PYTHONPATH, for the programs that tasks start
    arguments: list[str]
    processes: tuple[bytes, str | None] | None  # key and start method, if multiprocessing is in use
    main: script.Script
    renewed: int  # see script.py
    cluster: str | None  # the name of the default cluster
    submitter: Submitter
    spill: None = None  # unused, but the launches of earlier releases have this field


def describe_submitter() -> Submitter:
    """Describe this process as it is now."""
    launch = pickle.dumps((command(), make_absolute(""), dict(os.environ)), 5)
    token = f"{os.getpid()}:{time.monotonic_ns()}:{output.describe_streams()}"
    identity = identify_program(), find_worker_start()
    return Submitter(token, find_installation(), launch, lacks_interpreter(), (), *identity)


def _find_submitter() -> Submitter:
    global submitter, _imports
    found = submitter
    if found is None or (_imports is not None and _imports.has_new_code()):
        imports = Imports(None if found is None else _imports)
        submitter = found = describe_submitter()._replace(reloads=(*imports.reloads.items(),))
        _imports = imports
    return found


def forget_submitter() -> None:
    """Count as a new submitter from now on, for which the nodes check their files again."""
    global submitter
    if attached.own() is None:  # a task's child continues to work for the task's submitter
        submitter = None


def works_for_another() -> bool:
    """Return whether this process submits on behalf of another, as a node or a resident does."""
    return submitter is not None and _imports is None


def current_environment() -> NodeEnvironment:
    """Return the current state of this process."""
    candidates = attached.default_candidates()
    return describe_environment(_find_submitter(), candidates[0] if len(candidates) == 1 else None)


def describe_environment(submitter: Submitter, cluster: str | None) -> NodeEnvironment:
    """Return that state with these two fields. It uses no cluster, so `open` may call it."""
    package: Any = sys.modules.get("multiprocessing")
    processes = None
    with contextlib.suppress(AttributeError):  # it is absent, or another thread is importing it
        method = package.get_start_method(allow_none=True)
        processes = bytes(package.current_process().authkey), method
    arguments = [str(argument) for argument in getattr(sys, "argv", [""])]
    return NodeEnvironment(
        module_path(),
        os.environ.get("PYTHONPATH"),
        arguments,
        processes,
        script.served(),
        script.renewed,
        cluster,
        submitter,
    )


def take_over(state: NodeEnvironment) -> None:
    """On a node, adopt a submitter's state."""
    global submitter, _imports
    if submitter is not None and submitter.token != state.submitter.token:
        with warnings.catch_warnings():
            pass  # this resets the record of shown warnings, which the new submitter has not seen
    submitter, _imports = state.submitter, None
    sys.path[:] = state.path if PACKAGE_PARENT in state.path else [*state.path, PACKAGE_PARENT]
    sys.argv[:] = state.arguments
    script.serve(state.main, state.renewed)
    output.serve_streams(submitter.token.rpartition(":")[2])
    attached.set_caller(state.cluster)
    if state.variable is None:
        os.environ.pop("PYTHONPATH", None)
    else:
        os.environ["PYTHONPATH"] = state.variable
    if state.processes is not None:
        import multiprocessing

        key, method = state.processes
        multiprocessing.current_process().authkey = key
        multiprocessing.set_start_method(method, force=True)


call_in_child(forget_submitter)
