"""The state that a node adopts from other processes, as a child of `multiprocessing` does.

At its start, a node gets the interpreter's options, the environment, the working directory, and
standard output and error. Its standard input is empty. A submitter's first message adds `sys.path`,
`sys.argv`, the identity of `__main__`, the key and start method of `multiprocessing`, the default
cluster and the temporary file. The message is repeated if a new function finds them changed.

A node is not a child of `multiprocessing`, so its tasks may start processes and pools.
"""

# Annotations are not postponed here: NamedTuple would compile each one, which slows the import.
import os
import sys
from typing import Any, NamedTuple

from dsm_native import attached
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
NUMBA = "NUMBA_NUM_THREADS"  # which numba does not want to see changed
_FOLDER = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


class NodeEnvironment(NamedTuple):
    """What a node is told by message."""

    path: list[str]  # of modules, without anything that depends on the working directory
    variable: str | None  # PYTHONPATH, for what tasks start
    arguments: list[str]
    processes: tuple[bytes, str | None] | None  # key and start method, if multiprocessing is in use
    main: script.Script
    renewed: int  # see script.py
    cluster: str | None  # the one that is meant where none is named
    spill: tuple[int, int, int] | None = None  # the address of the sender's SpillFile


def interpreter() -> str:
    """The program that runs Python; `sys.executable` is the server's where one is embedded."""
    spawn: Any = sys.modules.get("multiprocessing.spawn")
    told = os.fsdecode((spawn and spawn.get_executable()) or sys.executable or "")
    if "python" in os.path.basename(told).lower():
        return told
    usual = os.path.join(sys.exec_prefix, "bin", "python3")
    return usual if os.path.exists(usual) or not told else told


def command() -> list[str]:
    """The beginning of the command line of a node."""
    if "dsm_native.node" in sys.orig_argv:  # a node starts others as it was started
        return sys.orig_argv[: sys.orig_argv.index("dsm_native.node") + 1]
    import subprocess

    options: list[str] = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    # Who ignores the environment has found this package in another way than a node does.
    kept = [option for option in options if option not in ("-E", "-I", "-P")]
    return [interpreter(), *kept, "-P", "-m", "dsm_native.node"]


def environment(cluster: str, nodes: int, threads: int | None = None) -> dict[str, str]:
    """Ours, with our module path: a node imports what we would, and nothing of where it stands.

    Numeric libraries use `threads`, else what the variables say, else their share of processors.
    """
    share = max(1, processors() // max(1, nodes))
    return {
        **dict.fromkeys([*THREADS, NUMBA], str(share)),
        **os.environ,
        **({} if threads is None else dict.fromkeys([*THREADS, NUMBA], str(threads))),
        "PYTHONPATH": os.pathsep.join([*filter(os.path.isabs, _path()), _FOLDER]),
        import_guard.WITHIN: ":".join([*import_guard.enclosing(), cluster]),
    }


def surroundings() -> NodeEnvironment:
    """Those of this process, as of now."""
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
    )


class Watch:
    """Notices what has changed around this process since the nodes were told."""

    def __init__(self) -> None:
        self._told: NodeEnvironment | None = None
        self._seen: tuple[list[str], bool, int, int] | None = None
        self.newest = 0

    def is_due(self, function: int) -> bool:
        """Whether to look closely, which takes some microseconds."""
        return function > self.newest or self._seen != self._glance()

    @staticmethod
    def _glance() -> tuple[list[str], bool, int, int]:
        return sys.path, "multiprocessing" in sys.modules, script.renewed, attached.opened

    def news(self, function: int) -> NodeEnvironment | None:
        """What the nodes are to be told before they are given the function of that number."""
        path, forks, renewed, opened = self._glance()
        self._seen = [*path], forks, renewed, opened
        self.newest = max(self.newest, function)
        told, self._told = self._told, surroundings()
        return None if self._told == told else self._told

    def look_again(self) -> None:
        """They could not be told."""
        self._told, self.newest = None, 0


def take_over(told: NodeEnvironment) -> None:
    """On a node: from now on they are its own."""
    sys.path[:] = told.path if _FOLDER in told.path else [*told.path, _FOLDER]
    sys.argv[:] = told.arguments
    script.serve(told.main, told.renewed)
    attached.set_caller(told.cluster)
    if told.variable is None:
        os.environ.pop("PYTHONPATH", None)
    else:
        os.environ["PYTHONPATH"] = told.variable
    if told.processes is not None:
        import multiprocessing

        key, method = told.processes
        multiprocessing.current_process().authkey = key
        multiprocessing.set_start_method(method, force=True)


def _path() -> list[str]:
    path = [_absolute(entry) for entry in sys.path if isinstance(entry, str)]
    # What was imported from the working directory is still there after a chdir.
    return [*path, _FIRST_DIRECTORY] if "" in sys.path and _FIRST_DIRECTORY not in path else path


def _absolute(entry: str) -> str:
    # What is no path at all, as the entries of some editable installs, stays as it is.
    if os.path.isabs(entry) or not os.path.exists(entry or os.curdir):
        return entry
    try:
        return os.path.abspath(entry)
    except FileNotFoundError:  # the working directory was removed
        return entry


_FIRST_DIRECTORY = _absolute("")
