"""The state that a node adopts from other processes, as a child of `multiprocessing` does.

At its start, a node gets the interpreter's options, the environment, the working directory, and
standard output and error. Its standard input is empty. A submitter's first message adds `sys.path`,
`sys.argv`, the identity of `__main__`, the key and start method of `multiprocessing`, the default
cluster, the temporary file and the `Submitter`. The message is repeated if a new function finds
them changed.

A node is not a child of `multiprocessing`, so its tasks may start processes and pools.
"""

# Annotations are not postponed here: NamedTuple would compile each one, which slows the import.
import os
import pickle
import sys
import time
from typing import Any, NamedTuple

from dsm_native import attached
from dsm_native._base.threads import importing
from dsm_native._base.validation import processors
from dsm_native.nodes import import_guard, script

# The variables that limit the threads of BLAS, OpenMP, NumExpr, polars, Rayon and OpenCV.
THREADS = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "POLARS_MAX_THREADS",
    "RAYON_NUM_THREADS",
    "OPENCV_FOR_THREADS_NUM",
)
NUMBA = "NUMBA_NUM_THREADS"  # Numba raises if this changes after its import
_FOLDER = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


class Submitter(NamedTuple):
    """The process whose code a task must run. A nested task has that of the outermost task."""

    token: str  # "pid:time", which a reused pid does not repeat
    installation: str  # see `find_installation`
    launch: bytes  # a pickle of the command, directory and environment that would start a node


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


def interpreter() -> str:
    """Return the path of Python. In a server that embeds it, `sys.executable` is the server."""
    spawn: Any = sys.modules.get("multiprocessing.spawn")
    configured = os.fsdecode((spawn and spawn.get_executable()) or sys.executable or "")
    if "python" in os.path.basename(configured).lower():
        return configured
    usual = os.path.join(sys.exec_prefix, "bin", "python3")
    return usual if os.path.exists(usual) or not configured else configured


def command() -> list[str]:
    """Return a node's command line, without its arguments."""
    if "dsm_native.node" in sys.orig_argv:  # a node starts others as it was started
        return sys.orig_argv[: sys.orig_argv.index("dsm_native.node") + 1]
    with importing:  # the scheduler's thread calls this
        import subprocess

    options: list[str] = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    # A node finds this package through PYTHONPATH, so it must not ignore the environment.
    kept = [option for option in options if option not in ("-E", "-I", "-P")]
    return [interpreter(), *kept, "-P", "-m", "dsm_native.node"]


def environment(cluster: str, nodes: int, threads: int | None = None) -> dict[str, str]:
    """Return a node's environment: this process's own, with `sys.path` as PYTHONPATH.

    Numeric libraries use `threads`, or else their own variables, or else their share of the CPUs.
    """
    share = max(1, processors() // max(1, nodes))
    return {
        **dict.fromkeys([*THREADS, NUMBA], str(share)),
        **os.environ,
        **({} if threads is None else dict.fromkeys([*THREADS, NUMBA], str(threads))),
        "PYTHONPATH": python_path(_path()),
        import_guard.WITHIN: ":".join([*import_guard.enclosing(), cluster]),
    }


def python_path(path: list[str]) -> str:
    """Return the PYTHONPATH with which a node finds these modules and this package."""
    return os.pathsep.join([*filter(os.path.isabs, path), _FOLDER])


def find_installation() -> str:
    """Describe the interpreter, its virtual environment and the copy of this package in use."""
    program = interpreter()
    binary, directory = os.path.realpath(program), os.path.realpath(os.path.dirname(program))
    return f"{binary} of {directory} with dsm_native from {os.path.realpath(_FOLDER)}"


def _find_submitter() -> Submitter:
    global _submitter
    if _submitter is None:
        launch = pickle.dumps((command(), _absolute(""), dict(os.environ)), 5)
        _submitter = Submitter(f"{os.getpid()}:{time.monotonic_ns()}", find_installation(), launch)
    return _submitter


def _forget_submitter() -> None:
    global _submitter
    if attached.own() is None:  # a task's child continues to work for the task's submitter
        _submitter = None


def surroundings() -> NodeEnvironment:
    """Return the current state of this process."""
    process: Any = sys.modules.get("multiprocessing.process")
    processes = None
    if process is not None:
        method = sys.modules["multiprocessing"].get_start_method(allow_none=True)
        processes = bytes(process.current_process().authkey), method
    arguments = [str(argument) for argument in getattr(sys, "argv", [""])]
    meant = attached.meant()
    return NodeEnvironment(
        _path(),
        os.environ.get("PYTHONPATH"),
        arguments,
        processes,
        script.served(),
        script.renewed,
        meant[0] if len(meant) == 1 else None,
        _find_submitter(),
    )


class Watch:
    """Detects changes of this process's state since it was last sent to the nodes."""

    def __init__(self) -> None:
        self._sent: NodeEnvironment | None = None
        self._seen: tuple[list[str], bool, int, int, Submitter | None] | None = None
        self.newest = 0

    def is_due(self, function: int) -> bool:
        """Return whether `news` is worth its cost of some microseconds."""
        return function > self.newest or self._seen != self._glance()

    @staticmethod
    def _glance() -> tuple[list[str], bool, int, int, Submitter | None]:
        return (
            sys.path,
            "multiprocessing" in sys.modules,
            script.renewed,
            attached.opened,
            _submitter,
        )

    def news(self, function: int) -> NodeEnvironment | None:
        """Return the state that the nodes need before this function, or None if they have it."""
        path, forks, renewed, opened, submitter = self._glance()
        self._seen = [*path], forks, renewed, opened, submitter
        self.newest = max(self.newest, function)
        previous, self._sent = self._sent, surroundings()
        return None if self._sent == previous else self._sent

    def look_again(self) -> None:
        """Record that the state could not be sent."""
        self._sent, self.newest = None, 0


def take_over(state: NodeEnvironment) -> None:
    """On a node, adopt a submitter's state."""
    global _submitter
    _submitter = state.submitter
    sys.path[:] = state.path if _FOLDER in state.path else [*state.path, _FOLDER]
    sys.argv[:] = state.arguments
    script.serve(state.main, state.renewed)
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


def _path() -> list[str]:
    path = [_absolute(entry) for entry in sys.path if isinstance(entry, str)]
    # Modules from the first working directory must stay importable after a chdir.
    return [*path, _FIRST_DIRECTORY] if "" in sys.path and _FIRST_DIRECTORY not in path else path


def _absolute(entry: str) -> str:
    # Some editable installs add entries that are not paths. Those stay unchanged.
    if os.path.isabs(entry) or not os.path.exists(entry or os.curdir):
        return entry
    try:
        return os.path.abspath(entry)
    except FileNotFoundError:  # the working directory was removed
        return entry


_FIRST_DIRECTORY = _absolute("")
os.register_at_fork(after_in_child=_forget_submitter)
