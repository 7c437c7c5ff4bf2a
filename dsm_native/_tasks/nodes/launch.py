"""Starts nodes, standbys and residents, and chooses their interpreter and environment.

Nodes, guards and standbys get this process's environment, and its `sys.path` as PYTHONPATH.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from functools import cache
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any

from dsm_native._base.startup import FIRST_DIRECTORY
from dsm_native._base.threads import green, importing, sleep
from dsm_native._base.workers import openmp_binding
from dsm_native._base.workers.thread_limits import build_environment
from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._tasks.shipping import import_guard

if TYPE_CHECKING:
    from subprocess import Popen

PACKAGE_PARENT = os.path.abspath(f"{__file__}/../../../..")


def start_process(
    words: list[str],
    variables: Mapping[str, str],
    descriptors: list[int],
    *,
    has_session: bool = False,
    has_output: bool = True,
) -> Popen[bytes]:
    """Start a process in its own process group, which Ctrl-C does not reach. Any thread may.

    Args:
        words: The command line.
        variables: The environment.
        descriptors: The only files that it inherits, apart from the output.
        has_session: Whether it also leaves the terminal, because it may outlive this process.
        has_output: Whether it inherits standard output and error.

    Raises:
        OSError: If no process can be started.
    """
    require_interpreter("start a process")
    module = load_subprocess()
    output = None if has_output else module.DEVNULL
    process: Popen[bytes] = module.Popen(
        words,
        env=variables,
        pass_fds=descriptors,
        stdin=module.DEVNULL,
        stdout=output,
        stderr=output,
        start_new_session=has_session,
        process_group=None if has_session else 0,
    )
    return process


def load_subprocess() -> Any:
    """Return a private `subprocess` module, which neither a test nor gevent has patched.

    gevent's version works only in its hub's thread.
    """
    return _load_subprocess(green())


@cache
def _load_subprocess(beside_greenlets: bool) -> Any:
    with importing:  # a node starts without it
        import subprocess

        processes = _copy(subprocess)
        if beside_greenlets:
            processes.os = _copy(os)
    processes.time, processes._time = SimpleNamespace(sleep=sleep), time.monotonic
    processes.TimeoutExpired = subprocess.TimeoutExpired
    return processes


def _copy(module: ModuleType) -> Any:
    from importlib.util import module_from_spec

    spec: Any = module.__spec__
    copy = module_from_spec(spec)
    spec.loader.exec_module(copy)
    return copy


def interpreter() -> str:
    """Return the path of Python. In a server that embeds it, `sys.executable` is the server.

    A bundled program ignores Python's arguments and would run again, so it is never the result.
    """
    spawn = upstream.find_imported("multiprocessing.spawn")
    configured = os.fsdecode((spawn and spawn.get_executable()) or sys.executable or "")
    if getattr(sys, "frozen", False) and configured == sys.executable:
        configured = ""
    if "python" in os.path.basename(configured).lower():
        return configured
    usual = os.path.join(sys.exec_prefix, "bin", "python3")
    return usual if os.path.exists(usual) or not configured else configured


def lacks_interpreter() -> bool:
    """Return whether this is a bundled program, as from PyInstaller, that cannot start Python."""
    return bool(getattr(sys, "frozen", False)) and not os.path.exists(interpreter())


def require_interpreter(purpose: str, error: type[Exception] = FileNotFoundError) -> None:
    """Raise `error` if `lacks_interpreter`."""
    if lacks_interpreter():
        raise error(
            f"cannot {purpose}: that needs a Python interpreter, and this bundled program has "
            "none; run the program with Python, or use mp.Pool and mp.Queue"
        )


def command() -> list[str]:
    """Return a node's command line, without its arguments."""
    if "dsm_native.node" in sys.orig_argv:  # a node starts others as it was started
        return sys.orig_argv[: sys.orig_argv.index("dsm_native.node") + 1]
    with importing:  # the scheduler's thread calls this
        import subprocess  # noqa: F401 - it has the symbol below

    options: list[str] = upstream.find("subprocess:_args_from_interpreter_flags", list)()
    # A node finds this package through PYTHONPATH, so it must not ignore the environment.
    kept = [option for option in options if option not in ("-E", "-I", "-P")]
    return [interpreter(), *kept, "-P", "-m", "dsm_native.node"]


def environment(cluster: str, nodes: int, threads: int | None = None) -> dict[str, str]:
    """Return a node's environment: this process's own, with `sys.path` as PYTHONPATH.

    Numeric libraries use `threads`, or else the user's variables, or else their share of the CPUs.
    """
    return {
        **build_environment(nodes, threads),
        **openmp_binding.describe_for_node(),
        "PYTHONPATH": python_path(module_path()),
        import_guard.WITHIN: ":".join([*import_guard.enclosing(), cluster]),
    }


def python_path(path: list[str]) -> str:
    """Return the PYTHONPATH with which a node finds these modules and this package."""
    return os.pathsep.join([*filter(os.path.isabs, path), PACKAGE_PARENT])


def find_installation() -> str:
    """Describe the interpreter, its virtual environment and the copy of this package in use."""
    program = interpreter()
    binary, directory = os.path.realpath(program), os.path.realpath(os.path.dirname(program))
    return f"{binary} of {directory} with dsm_native from {os.path.realpath(PACKAGE_PARENT)}"


def module_path() -> list[str]:
    """Return `sys.path` with absolute entries."""
    path = [make_absolute(entry) for entry in sys.path if isinstance(entry, str)]
    # Modules from the first working directory must stay importable after a chdir.
    return [*path, FIRST_DIRECTORY] if "" in sys.path and FIRST_DIRECTORY not in path else path


def make_absolute(entry: str) -> str:
    """Return the absolute form of an entry of `sys.path`."""
    # Some editable installs add entries that are not paths. Those stay unchanged.
    if os.path.isabs(entry) or not os.path.exists(entry or os.curdir):
        return entry
    try:
        return os.path.abspath(entry)
    except FileNotFoundError:  # the working directory was removed
        return entry
