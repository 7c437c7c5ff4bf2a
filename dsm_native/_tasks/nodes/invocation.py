"""What distinguishes one program from another, for the processes that serve several.

A *program* is a main process with the workers that it has forked or spawned. Its *invocation* is
the variables, the directory and the arguments from which its modules may compute their settings.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from dsm_native._native import upstream
from dsm_native._native.lifetime.proc import Stat

_PF_FORKNOEXEC = 0x40  # linux/sched.h
# These differ for each shell, terminal, login or start of a service. docs/tasks.md summarizes them.
_INCIDENTAL = frozenset(
    b"""
    _ COLUMNS LINES OLDPWD PS1 PWD SHLVL SUDO_COMMAND
    GNOME_TERMINAL_SCREEN GNOME_TERMINAL_SERVICE GPG_TTY ITERM_SESSION_ID KITTY_PID KITTY_WINDOW_ID
    STY TERM_SESSION_ID TMUX TMUX_PANE VSCODE_GIT_IPC_HANDLE VSCODE_IPC_HOOK_CLI WINDOW WINDOWID
    WSL_INTEROP WT_SESSION
    SSH_AGENT_PID SSH_AUTH_SOCK SSH_CLIENT SSH_CONNECTION SSH_TTY XDG_SESSION_ID
    INVOCATION_ID JOURNAL_STREAM LISTEN_FDNAMES LISTEN_FDS LISTEN_PID LISTEN_PIDFDID MAINPID
    MANAGERPID MEMORY_PRESSURE_WATCH NOTIFY_SOCKET SYSTEMD_EXEC_PID WATCHDOG_PID
    GUNICORN_FD GUNICORN_PID JPY_PARENT_PID JPY_SESSION_NAME PYTEST_CURRENT_TEST
    SUPERVISOR_PROCESS_NAME __DASK_PARENT_PID
    """.split()  # noqa: SIM905 - a list would take a line for each name
)


class Invocation(NamedTuple):
    """The inputs of a program. `describe_invocation` creates it."""

    directory: bytes
    variables: dict[bytes, bytes]
    arguments: list[str]

    def describe_difference(self, other: Invocation) -> str:
        """Name an input that differs, or return "". It omits values, which may be secret."""
        if changed := self.variables.items() ^ other.variables.items():
            return f"another value of {os.fsdecode(min(changed)[0])}"
        if self.directory != other.directory:
            return "another directory"
        return "other arguments" if self.arguments != other.arguments else ""

    def compute_checksum(self) -> int:
        """Return 32 bits that are equal for equal invocations, and never 0."""
        parts = self.directory, sorted(self.variables.items()), self.arguments
        return zlib.crc32(ascii(parts).encode()) or 1


def describe_invocation(
    directory: bytes, variables: Mapping[bytes, bytes], argv: Sequence[str]
) -> Invocation:
    """Return the invocation of a process. The path by which it names its script does not count."""
    counted = {name: value for name, value in variables.items() if name not in _INCIDENTAL}
    return Invocation(directory, counted, [*map(os.path.basename, argv[:1]), *argv[1:]])


def hash_program(program: str) -> int:
    """Return 32 bits for a result of `identify_program`, which are never 0."""
    return zlib.crc32(program.encode()) or 1


def identify_program() -> str:
    """Return a string that is equal in all processes of this program."""
    ray = upstream.find_imported("ray")
    if ray is not None and (raylet := os.environ.get("RAY_RAYLET_PID")):  # it executes its workers
        return f"{raylet}:{ray.get_runtime_context().get_job_id()}"
    return "{}:{}".format(*find_main_process())


def find_worker_start() -> float:
    """Return when this worker of a server has started, in seconds since boot, or 0 in no worker.

    A fork by `multiprocessing` has the modules of its parent, and therefore counts as that.
    """
    package = upstream.find_imported("multiprocessing.process")
    parent, pid = package and package.parent_process(), os.getpid()
    with contextlib.suppress(OSError):
        if parent and Stat(pid).flags & _PF_FORKNOEXEC:
            pid = parent.pid
        if pid != find_main_process()[0]:
            return Stat(pid).start_time / os.sysconf("SC_CLK_TCK")
    return 0.0


def find_main_process() -> tuple[int, int]:
    """Return the pid and start time of this program's main process, such as a server's master."""
    package = upstream.find_imported("multiprocessing.process")
    parent = package and package.parent_process()
    pid, start_time = parent.pid if parent else os.getpid(), 0
    with contextlib.suppress(OSError):
        start_time = (own := Stat(pid)).start_time
        while own.flags & _PF_FORKNOEXEC and (above := Stat(own.parent)).session == own.session:
            pid, start_time, own = own.parent, above.start_time, above
    return pid, start_time
