"""The working directory and the variables with which a task runs: its submitter's, at submission.

Each task refers to its encoded `Surroundings`. A channel sends them ahead of a task if its previous
task had others, so a change never reaches a task that was submitted earlier, or a retry of it.
"""

# Annotations are not postponed here: NamedTuple would compile each one, which slows the import.
import contextlib
import os
import posix
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from dsm_native._base.lifetime.stale_segments import FOLDER
from dsm_native._base.workers.thread_limits import NUMBA, THREADS
from dsm_native._base.workers.worker_defaults import Defaults, Description
from dsm_native._native.tasks.worker_channel import ProcessState, SubmitterState
from dsm_native._store import attached
from dsm_native._tasks.nodes import preparation
from dsm_native._tasks.nodes.invocation import describe_invocation, hash_program
from dsm_native._tasks.nodes.lifetimes import RECOVER_FROM
from dsm_native._tasks.nodes.preparation import NodeEnvironment, current_environment
from dsm_native._tasks.nodes.reloads import find_autoreloading_shell
from dsm_native._tasks.shipping import import_guard, script

# A node retains its own values of these.
NODE_VARIABLES = (*THREADS, NUMBA, "OMP_PROC_BIND", import_guard.WITHIN, RECOVER_FROM)
_NODE_NAMES = frozenset(map(os.fsencode, NODE_VARIABLES))

Variables = dict[bytes, bytes]
switches = [0, 0]  # how often `enter_place` has started and finished setting variables


class Place(NamedTuple):
    """A working directory, which is empty if it was removed, and the variables of a task."""

    directory: bytes
    variables: Variables


class Surroundings(NamedTuple):
    """All that a node adopts for a task."""

    environment: NodeEnvironment
    place: Place
    spill: tuple[int, int, int, str] | None  # the address of the sender's SpillFile
    defaults: Description

    @property
    def program(self) -> str:
        """The program for which the task runs."""
        return self.environment.submitter.program or self.environment.submitter.token

    def compute_label(self) -> tuple[int, int]:
        """Return the checksums of the program and of its invocation, which a node can show."""
        invocation = describe_invocation(*self.place, self.environment.arguments)
        return hash_program(self.program), invocation.compute_checksum()


def read_place() -> Place:
    """Return this process's directory, and its variables except for those of a node."""
    state = ProcessState()
    for name in _NODE_NAMES:
        state.variables.pop(name, None)
    return Place(state.directory, state.variables)


def encode_place(directory: str, variables: Mapping[str, str | None]) -> Place:
    """Return the place with these variables, except for those of a node and those that are None."""
    items = [(name, value) for name, value in variables.items() if name not in NODE_VARIABLES]
    encoded = {os.fsencode(name): os.fsencode(value) for name, value in items if value is not None}
    return Place(os.fsencode(directory), encoded)


def enter_place(place: Place) -> bool:
    """Give this process the directory and the variables. Return whether any has changed."""
    current = read_place()
    if current.directory != place.directory:
        _enter_directory(place.directory)
    if current.variables != place.variables:
        switches[0] += 1
        try:
            _set_variables(current.variables, place.variables)
        finally:
            switches[1] += 1
    return current != place


def _enter_directory(directory: bytes) -> None:
    try:
        os.chdir(directory)
    except OSError:  # a task may still run, but a relative path must not lead elsewhere
        os.mkdir(removed := f"{FOLDER}/.dsm-removed-{posix.urandom(8).hex()}", 0o700)
        try:
            os.chdir(removed)
        finally:
            os.rmdir(removed)


def _set_variables(old: Variables, new: Variables) -> None:
    for name in old.keys() - new.keys():
        os.environb.pop(name, None)
    for name, value in new.items() - old.items():
        with contextlib.suppress(OSError, ValueError):  # `execve` accepts more names than `setenv`
            os.environb[name] = value
    # Python reads these two only once.
    if old.get(b"TZ") != new.get(b"TZ"):
        time.tzset()
    if old.get(b"TMPDIR") != new.get(b"TMPDIR") and (tempfile := sys.modules.get("tempfile")):
        vars(tempfile)["tempdir"] = None


class Watch:
    """Follows this process's surroundings for one scheduler.

    Args:
        encode: Returns the payload and the codec of a value, and the objects that it needs.
        spill: The address of the scheduler's SpillFile.

    Attributes:
        encoded: The surroundings of the next task.
        label: Their checksums.
        newest: The highest number of a function so far.
        defaults: The seeds and the logging. The scheduler closes it.
        tokens: Those of the submitters that its tasks have had.
    """

    def __init__(
        self,
        encode: Callable[[Surroundings], tuple[bytes, int, Any]],
        spill: tuple[int, int, int, str] | None,
    ) -> None:
        self._encode, self._spill = encode, spill
        self._current: Surroundings | None = None
        self.encoded: tuple[bytes, int, Any] | None = None
        self.label = 0, 0
        self.newest = 0
        self.defaults = Defaults()
        self.tokens: set[str] = set()
        self._state = SubmitterState()
        self._renewed = self._opened = -1
        self._submitter: object = None
        self._shell: Any = None
        self._cell = 0

    def is_due(self, function: int) -> bool:
        """Return whether `update` is worth its cost of some microseconds."""
        return (
            function > self.newest
            or not self._state.is_current()
            or self.defaults.is_outdated()
            or self._renewed != script.renewed
            or self._opened != attached.opened
            or self._submitter is not preparation.submitter
            or (self._shell is not None and self._shell.execution_count != self._cell)
        )

    def update(self, function: int) -> bool:
        """Read the surroundings again before this function is used. Return whether they differ."""
        state, renewed, opened = SubmitterState(), script.renewed, attached.opened
        defaults = self.defaults.describe_for_nodes()
        current = Surroundings(current_environment(), read_place(), self._spill, defaults)
        if is_changed := current != self._current:
            self.encoded, self._current = self._encode(current), current
            self.label = current.compute_label()
        self._shell = find_autoreloading_shell()
        self._cell = self._shell and self._shell.execution_count
        self._submitter = current.environment.submitter
        self.tokens.add(current.environment.submitter.token)
        self._state, self._renewed, self._opened = state, renewed, opened
        self.newest = max(self.newest, function)
        return is_changed
