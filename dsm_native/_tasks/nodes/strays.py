"""Finds strays: subprocesses of a worker that have left its process group, but not its session.

`timeout` and build tools do that. A signal to the group misses them, and the kernel forgets their
ancestry when a parent exits. A session for each worker would cut it off from the terminal. A worker
therefore gives itself a tag (process_tags.py), which its descendants inherit.

The tag is all the state, so any process of the same user can kill the strays of exited workers.
A process is spared in every doubtful case, such as a reuse of its worker's pid.
"""

from __future__ import annotations

import contextlib
import os
import signal
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterator

from dsm_native._native.lifetime.proc import Stat
from dsm_native._tasks.nodes.process_tags import read_tag, write_tag

_PF_EXITING, _PF_FORKNOEXEC = 0x4, 0x40  # flags in /proc/PID/stat


def tag_descendants() -> None:
    """Make this process the worker of the subprocesses that it starts from now on."""
    write_tag(0, os.getsid(0), os.getpid())


def release_strays() -> list[int]:
    """Return this process's strays, and disown them. The caller must arrange for their kill."""
    strays: set[int] = set()
    # Repeated, because a stray may fork during a search.
    while found := {pid for pid, worker in _find_strays() if worker == os.getpid()} - strays:
        for pid in found:
            write_tag(pid)
        strays |= found
    return sorted(strays)


def kill_strays(*, include_own: bool = False) -> None:
    """Kill the strays of all exited workers, and optionally those of this process."""
    killed: set[int] = set()
    while doomed := {  # repeated, because a stray may fork during a search
        pid
        for pid, worker in _find_strays()
        if pid not in killed and (include_own if worker == os.getpid() else _has_exited(worker))
    }:
        for pid in doomed:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        killed |= doomed


def _find_strays() -> Iterator[tuple[int, int]]:
    """Yield the pid of each stray with that of its worker."""
    try:
        if os.readlink("/proc/self") != str(os.getpid()):  # it shows another namespace
            return
        namespace, entries = os.readlink("/proc/self/ns/pid"), os.listdir("/proc")
    except OSError:
        return
    for pid in map(int, filter(str.isdecimal, entries)):
        try:
            session, worker = read_tag(pid) or (0, 0)
            if (
                worker
                and session == os.getsid(pid)
                and worker not in (pid, os.getpgid(pid))
                and os.readlink(f"/proc/{pid}/ns/pid") == namespace
                and not _is_node(pid)
                and read_tag(pid) == (session, worker)  # a node drops it before another `exec`
            ):
                yield pid, worker
        except OSError:  # it has exited, or belongs to another user
            continue


def _is_node(pid: int) -> bool:
    """Return whether the process is a node. One that is starting still has its parent's tag."""
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        return b"\0-m\0dsm_native.node\0" in file.read() and not Stat(pid).flags & _PF_FORKNOEXEC


def _has_exited(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return bool(Stat(pid).flags & _PF_EXITING)
    try:
        os.kill(pid, 0)  # /proc may hide it, or no descriptor is free
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False
