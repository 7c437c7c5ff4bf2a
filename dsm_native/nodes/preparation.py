"""The state that a node adopts from other processes, as a child of `multiprocessing` does.

At its start, a node gets the interpreter's options, the environment, the working directory, and
standard output and error (launch.py). Its standard input is empty. A submitter's first message adds
`sys.path`, `sys.argv`, the identity of `__main__`, the key and start method of `multiprocessing`,
the default cluster, the temporary file and the `Submitter`. The message is repeated if a new
function finds them changed.

A node is not a child of `multiprocessing`, so its tasks may start processes and pools.
"""

# Annotations are not postponed here: NamedTuple would compile each one, which slows the import.
import contextlib
import os
import pickle
import sys
import warnings
from typing import Any, NamedTuple

from dsm_native import attached
from dsm_native._native import steady_time as time
from dsm_native._native.forks import call_in_child
from dsm_native.nodes import output
from dsm_native.nodes.launch import (
    PACKAGE_PARENT,
    command,
    find_installation,
    lacks_interpreter,
    make_absolute,
    module_path,
)
from dsm_native.shipping import script


class Submitter(NamedTuple):
    """The process whose code a task must run. A nested task has that of the outermost task."""

    token: str  # "pid:time:streams", which a reused pid does not repeat
    installation: str  # see `find_installation`
    launch: bytes  # a pickle of the command, directory and environment that would start a node
    is_bundled: bool = False  # see `lacks_interpreter`


_submitter: Submitter | None = None  # on a node, the one being served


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
    spill: tuple[int, int, int, str] | None = None  # the address of the sender's SpillFile


def describe_submitter() -> Submitter:
    """Describe this process as it is now."""
    launch = pickle.dumps((command(), make_absolute(""), dict(os.environ)), 5)
    token = f"{os.getpid()}:{time.monotonic_ns()}:{output.describe_streams()}"
    return Submitter(token, find_installation(), launch, lacks_interpreter())


def _find_submitter() -> Submitter:
    global _submitter
    if _submitter is None:
        _submitter = describe_submitter()
    return _submitter


def forget_submitter() -> None:
    """Count as a new submitter from now on, for which the nodes check their modules again."""
    global _submitter
    if attached.own() is None:  # a task's child continues to work for the task's submitter
        _submitter = None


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


class Watch:
    """Detects changes of this process's state since it was last sent to the nodes."""

    def __init__(self) -> None:
        self._sent: NodeEnvironment | None = None
        self._seen: tuple[list[str], bool, int, int, Submitter | None] | None = None
        self.newest = 0

    def is_due(self, function: int) -> bool:
        """Return whether `take_changes` is worth its cost of some microseconds."""
        return function > self.newest or self._seen != self._glance()

    @staticmethod
    def _glance() -> tuple[list[str], bool, int, int, Submitter | None]:
        return (
            sys.path,
            hasattr(sys.modules.get("multiprocessing"), "get_start_method"),
            script.renewed,
            attached.opened,
            _submitter,
        )

    def take_changes(self, function: int) -> NodeEnvironment | None:
        """Return the state that the nodes need before this function, or None if they have it."""
        path, forks, renewed, opened, _ = self._glance()
        # A recorded None would hide the next `forget_submitter`.
        self._seen = [*path], forks, renewed, opened, _find_submitter()
        self.newest = max(self.newest, function)
        previous, self._sent = self._sent, current_environment()
        return None if self._sent == previous else self._sent

    def mark_unsent(self) -> None:
        """Record that the state could not be sent."""
        self._sent, self.newest = None, 0


def take_over(state: NodeEnvironment) -> None:
    """On a node, adopt a submitter's state."""
    global _submitter
    if _submitter is not None and _submitter.token != state.submitter.token:
        with warnings.catch_warnings():
            pass  # this resets the record of shown warnings, which the new submitter has not seen
    _submitter = state.submitter
    sys.path[:] = state.path if PACKAGE_PARENT in state.path else [*state.path, PACKAGE_PARENT]
    sys.argv[:] = state.arguments
    script.serve(state.main, state.renewed)
    output.serve_streams(_submitter.token.rpartition(":")[2])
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
