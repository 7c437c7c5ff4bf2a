"""Waits for residents to exit, and kills those that are late.

An actor that has left its last call changes its process name. It then has more time. Others can
read the name after the cluster has ended, and while native code holds the actor's GIL.
"""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._base.log import warn
from dsm_native._base.threads import importing, sleep
from dsm_native._native import steady_time as time
from dsm_native._native.lifetime import limits
from dsm_native._native.lifetime.proc import Stat
from dsm_native._native.waiting import process_alive
from dsm_native._tasks.nodes.status import Process
from dsm_native._tasks.nodes.strays import kill_strays
from dsm_native._tasks.residents import registry

POLL_S = 0.005
LAST_CALL_S = 3.0  # for the running call of an actor that is being replaced
_KILL_S = 5.0  # for the kernel to end a killed process
EXITING = "dsm actor exit"
FINISHED = "dsm actor done"  # only the interpreter's own exit remains


def announce(state: str) -> None:
    """Show other processes that this actor is EXITING or has FINISHED."""
    with contextlib.suppress(OSError), open("/proc/self/comm", "w") as name:
        name.write(state)


def _read_state(pid: int) -> str:
    with contextlib.suppress(OSError):
        return Stat(pid).name
    return ""


def describe_kill(pid: int, state: str) -> str:
    """Return the warning for the kill of an actor, or "" if it loses no file and no finalizer."""
    with importing:  # most clients never need it
        from dsm_native._tasks.nodes.open_files import describe_written_files
    files = describe_written_files(pid)
    if not files and state != EXITING:
        return ""
    is_exiting = state in (EXITING, FINISHED)
    cause = "ran out of time while it exited" if is_exiting else "still runs a call or a thread"
    return (
        f"actor {pid} {cause} and is killed, so its files may be incomplete{files}; "
        "finish its work in a method, and wait for that call"
    )


def _kill(process: Process, state: str) -> str:
    try:
        return describe_kill(process[0], state)
    except ImportError:  # the interpreter is exiting
        return ""
    finally:
        registry.kill(process)


def kill_if_late(process: Process, waited: float) -> None:
    """Kill an outdated actor if its last call, or its exit, has had enough of these seconds."""
    if waited > LAST_CALL_S:
        state = _read_state(process[0])
        is_late = state not in (EXITING, FINISHED) or waited > LAST_CALL_S + limits.EXIT_S
        if is_late and (text := _kill(process, state)):
            warn("%s", text)


def await_exit(processes: list[Process]) -> None:
    """Wait for residents that are no longer wanted."""
    began, warnings = time.monotonic(), dict[Process, str]()
    allowed = dict.fromkeys(processes, limits.BUSY_S)
    while alive := [one for one in processes if one[0] != os.getpid() and process_alive(*one)]:
        waited = time.monotonic() - began
        for process in alive:
            if (state := _read_state(process[0])) in (EXITING, FINISHED):
                allowed[process] = min(waited + limits.BUSY_S, limits.EXIT_S)
            if waited > allowed[process] and process not in warnings:
                warnings[process] = _kill(process, state)
        if waited > limits.EXIT_S + _KILL_S:
            break
        sleep(POLL_S)
    if processes:
        kill_strays()  # the process that started them may have exited
    for text in filter(None, warnings.values()):
        warn("%s", text)
