"""Replaces a node's process if it holds other code than a submitter would import.

A node outlives the application's processes, so its modules may be from an earlier release. It
records the file of each module that it imports. Before it claims a submitter's first task, it
checks that those files are unchanged and that the submitter's `sys.path` leads to them. Each import
is checked once per submitter and path, so consecutive tasks cost nothing. A process counts as a new
submitter after it has reloaded a module (reloads.py). An earlier import of that module mismatches.
So does a process that has served a program with other variables or arguments (tenancy.py).

On a mismatch, the node writes a handover file and exits. The unclaimed task is queued again and
loses no retry. The successor reads the file and executes the submitter's interpreter, with its
environment and directory. It serves that submitter first, so two releases cannot starve each other.
If a kill loses the file, the successor starts as usual and is checked like any other process.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of, segment_of
from dsm_native._native import steady_time as time
from dsm_native._tasks.nodes.import_variables import watch_import
from dsm_native._tasks.nodes.launch import find_installation, python_path
from dsm_native._tasks.nodes.preparation import NodeEnvironment
from dsm_native._tasks.nodes.process_tags import write_tag
from dsm_native._tasks.nodes.surroundings import NODE_VARIABLES, Surroundings
from dsm_native._tasks.nodes.tenancy import Tenancy

RESERVED_S = 1.0  # how long a successor waits for the submitter that it was started for
SUBMITTERS_MAX = 1024  # a forgotten submitter is only checked again
_HANDOVER = "DSM_NATIVE_HANDOVER"  # carries the reservation across `exec`

_Signature = tuple[int, int, int, int]
_Client = tuple[str, ...]  # a submitter's token, followed by its `sys.path`


def _signature(file: str) -> _Signature | None:
    try:
        info = os.stat(file)
    except OSError:
        return None
    return info.st_dev, info.st_ino, info.st_size, info.st_mtime_ns


def _file_of(spec: ModuleSpec) -> str:
    return getattr(spec.loader, "archive", None) or spec.origin or ""


def _directory_of(file: str) -> str:
    return os.path.realpath(os.path.dirname(file))


def _are_equal_uploads(first: str, second: str) -> bool:
    """Return whether the files are two Dask workers' copies of one module of `upload_file`.

    Packages and archives do not count, because their later imports need the first worker's files.
    """
    for file in (first, second):
        workspace = os.path.basename(os.path.dirname(os.path.dirname(file)))
        if not (file.endswith(".py") and workspace.startswith("dask-scratch-space")):
            return False
    with contextlib.suppress(OSError), open(first, "rb") as one, open(second, "rb") as other:
        return one.read() == other.read()
    return False


class _Import:
    """The file that a module was imported from.

    Args:
        is_root: Whether `sys.path` decides where the module is, instead of its package.
        importer: The token of the submitter whose task has imported it.
    """

    def __init__(self, name: str, file: str, is_root: bool, importer: str = "") -> None:
        self.name, self.file, self.signature = name, file, _signature(file)
        self.importer, self.imported_ns = importer, time.monotonic_ns()
        self.directory = _directory_of(file) if is_root else None

    def find_difference(self, path: list[str], reloaded_ns: int) -> str:
        """Describe why a submitter with this `sys.path` has another module, or return ""."""
        if _signature(self.file) not in (None, self.signature):
            return f"{self.file} has changed since the node imported it"
        if reloaded_ns > self.imported_ns:
            return f"the program has reloaded {self.name!r} since the node imported it"
        if self.directory is not None:
            packages = self.name.split(".")[:-1]
            spec = PathFinder.find_spec(self.name, [os.path.join(one, *packages) for one in path])
            if spec is not None and spec.has_location:
                file = _file_of(spec)
                found = _directory_of(file), _signature(file)
                is_same = found == (self.directory, self.signature)
                if not (is_same or _are_equal_uploads(self.file, file)):
                    return f"the node has imported {self.name!r} from {self.directory}, not {file}"
        return ""


class _Recorder:
    """An import finder that records the results of the finders after it."""

    def __init__(self, tenancy: Tenancy) -> None:
        self._tenancy = tenancy
        self.imports = [_Import("dsm_native", sys.modules["dsm_native"].__file__ or "", False)]
        self.latest = {"dsm_native": self.imports[0]}
        self.importer = ""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: Any = None
    ) -> ModuleSpec | None:
        if self not in sys.meta_path:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if not hasattr(finder, "find_spec"):
                continue
            spec = finder.find_spec(name, path, target)
            if spec is not None:
                package = name.partition(".")[0]
                if spec.has_location and package not in sys.stdlib_module_names:
                    self._record(name, _file_of(spec))
                    if package != "dsm_native":
                        watch_import(name)
                return spec
        return None

    def _record(self, name: str, file: str) -> None:
        package = sys.modules.get(name.rpartition(".")[0])
        known = self.latest.get(name)
        if known is None or (known.file, known.signature) != (file, _signature(file)):
            is_root = getattr(package, "__file__", None) is None
            self.latest[name] = _Import(name, file, is_root, self.importer)
            self.imports.append(self.latest[name])
        self._tenancy.note_import(name, file)


class Release:
    """The code that this node's process has loaded, and the submitters that it is right for."""

    def __init__(self) -> None:
        self.tenancy = Tenancy()
        self._recorder = _Recorder(self.tenancy)
        position = sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else 0
        sys.meta_path.insert(position, self._recorder)
        self._installation = find_installation()
        self._checked: dict[_Client, int] = {}  # the number of imports that suit each
        self._current: _Client = ()
        self._reserved_for, self._reserved_path, self._reserved_until = "", [""], 0.0
        if handover := os.environ.pop(_HANDOVER, ""):
            self._reserved_for, self._installation, self._reserved_path = pickle.loads(
                bytes.fromhex(handover)
            )

    @property
    def reserved(self) -> bool:
        """Whether the process still waits for the submitter that it was started for."""
        if self._reserved_for and not self._reserved_until:
            self._reserved_until = time.monotonic() + RESERVED_S
        return bool(self._reserved_for) and time.monotonic() < self._reserved_until

    def must_wait(self, environment: NodeEnvironment) -> bool:
        """Return whether this submitter's imports could make the reserved one restart the node."""
        submitter = environment.submitter
        return (
            self.reserved
            and submitter.token != self._reserved_for
            and (submitter.installation, environment.path)
            != (self._installation, self._reserved_path)
        )

    def admit(self, surroundings: Surroundings, any_installation: bool) -> str:
        """Record that this submitter's tasks run next and return "", or return the mismatch.

        `any_installation` is for a node that cannot restart. Only the imported modules must then
        match.
        """
        environment, tenancy = surroundings.environment, self.tenancy
        is_reserved = environment.submitter.token == self._reserved_for and not self._reserved_path
        cause = tenancy.find_mismatch(surroundings)
        if not (cause := cause or self._admit_code(environment, any_installation)):
            tenancy.admit(surroundings, is_reserved)
        return cause

    def _admit_code(self, environment: NodeEnvironment, any_installation: bool) -> str:
        submitter = environment.submitter
        token, count = submitter.token, len(self._recorder.imports)
        if (client := (token, *environment.path)) == self._current:
            return ""
        if self._current:
            self._checked[self._current] = count  # its own tasks have imported the rest
        started_for_it = token == self._reserved_for and not self._checked
        if not started_for_it:
            if not any_installation and submitter.installation != self._installation:
                return f"the node runs {self._installation}, not {submitter.installation}"
            if difference := self._find_difference(environment, client):
                return difference
        if len(self._checked) >= SUBMITTERS_MAX:
            del self._checked[next(iter(self._checked))]
        self._checked[client], self._current, self._recorder.importer = count, client, token
        if token == self._reserved_for:
            self._reserved_for = ""
        return ""

    def _find_difference(self, environment: NodeEnvironment, client: _Client) -> str:
        submitter, recorder = environment.submitter, self._recorder
        # A module that the submitter's own tasks have imported outlasts a change of its path.
        later = recorder.imports[self._checked.get(client, 0) :]
        unchecked = [module for module in later if module.importer != submitter.token]
        if len(unchecked) > 1 and client not in self._checked:
            sys.path_importer_cache.clear()  # a finder may have listed an earlier directory
        reloads = dict(submitter.reloads)
        for module in unchecked:
            if module.name in sys.modules and recorder.latest[module.name] is module:
                reloaded_ns = reloads.get(module.name, 0)
                if difference := module.find_difference(environment.path, reloaded_ns):
                    return difference
        return ""

    def is_abandoned(self) -> bool:
        """Return whether all submitters that this process has served have exited."""
        return not any(_is_alive(int(token.partition(":")[0])) for token, *_ in [*self._checked])


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True


def _handover_file(cluster: str, node: int) -> str:
    """Return the file's path. A leftover file is removed with the cluster, or swept later."""
    return f"{FOLDER}/{segment_of(cluster, node)}-next"


def hand_over(
    cluster: str, node: int, environment: NodeEnvironment, is_alone: bool = False
) -> None:
    """Record how the node's next process must start. Raises OSError.

    With `is_alone`, submitters with the same code also wait until this one has been served.
    """
    submitter = environment.submitter
    command, directory, variables = pickle.loads(submitter.launch)
    if "python" not in os.path.basename(command[0]).lower():  # a frozen application
        raise OSError(f"cannot start a node with {command[0]}: it is not a Python interpreter")
    variables |= {"PYTHONPATH": python_path(environment.path)}
    reservation = submitter.token, submitter.installation, [] if is_alone else environment.path
    variables[_HANDOVER] = pickle.dumps(reservation, 5).hex()
    path = _handover_file(cluster, node)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        pickle.dump((command, directory, variables), file, 5)


def _become_writer(cluster: str, file: os.stat_result) -> bool:
    """Return whether this process now has the user that wrote a handover file.

    Any user can write to /dev/shm. An owner that is still root starts successors as root, although
    the cluster may have passed to another user. They switch before they read that user's file.
    """
    cluster_user = os.stat(f"{FOLDER}/{control_of(cluster)}").st_uid
    if os.geteuid() == 0 and cluster_user != 0 and file.st_uid == cluster_user:
        with contextlib.suppress(PermissionError):  # a user namespace may forbid it
            os.setgroups([])
        os.setgid(file.st_gid)
        os.setuid(file.st_uid)
    return file.st_uid == os.geteuid()


def follow_handover(cluster: str, node: int) -> None:
    """Execute the interpreter that the node's previous process has recorded, if there is one."""
    path = _handover_file(cluster, node)
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            if not _become_writer(cluster, os.fstat(file.fileno())):
                return
            os.unlink(path)
            command, directory, variables = pickle.load(file)
    except (OSError, EOFError, pickle.UnpicklingError):  # the writer may have been killed
        return
    variables |= {name: os.environ[name] for name in NODE_VARIABLES if name in os.environ}
    with contextlib.suppress(OSError):
        os.chdir(directory)
    write_tag(0)  # `exec` hides the command, so this would pass for a stray of the starting node
    with contextlib.suppress(OSError):  # the submitter's interpreter has been deleted
        os.execve(command[0], [*command, *sys.argv[1:]], variables)
    os.environ[_HANDOVER] = variables[_HANDOVER]
