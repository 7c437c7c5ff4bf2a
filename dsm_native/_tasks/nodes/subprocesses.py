"""Has the kernel kill the subprocesses of a worker or an actor when that process exits.

The process holds both ends of a pipe. Each end is set to send SIGKILL to the process group when the
other one closes. That works after any kind of exit, needs no surviving process, and cannot hit a
reused pid. strays.py covers the subprocesses that have left the group but not the session.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
from collections.abc import Iterator

from dsm_native._base.threads import unpatched
from dsm_native._native.forks import call_in_child
from dsm_native._native.lifetime import limits
from dsm_native._tasks.nodes.capture import is_captured
from dsm_native._tasks.nodes.launch import interpreter
from dsm_native._tasks.nodes.strays import kill_strays, release_strays, tag_descendants
from dsm_native._tasks.shipping.script import served

_ends: list[int] = []
_granted: list[bool] = []  # not empty once grace.py runs


def bind_subprocesses() -> None:
    """Make this process's exit kill its subprocesses, and kill those that a predecessor left."""
    tag_descendants()
    kill_strays()
    if _ends or os.getpgrp() != os.getpid():
        return
    with contextlib.suppress(OSError):
        _ends.extend(os.pipe())
    kill_on_close(_ends, -os.getpid())


def kill_on_close(ends: list[int], target: int) -> None:
    """Make the closing of either end of a pipe kill a process, or the group `-target`."""
    with contextlib.suppress(OSError):  # a sandbox may refuse the calls
        for end in ends:
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            # This comes last, because gVisor signals a writable end as soon as it watches it.
            fcntl.fcntl(end, fcntl.F_SETOWN, target)


@contextlib.contextmanager
def inherit_descriptors(descriptors: list[int]) -> Iterator[list[tuple[int, int, int]]]:
    """Yield the actions of `posix_spawn` that pass descriptors under their own numbers."""
    # Before glibc 2.29, a descriptor that is duplicated onto itself is still closed by exec.
    copies: dict[int, int] = {}
    try:
        for descriptor in descriptors:
            copies[descriptor] = os.dup(descriptor)
        yield [(os.POSIX_SPAWN_DUP2, copy, descriptor) for descriptor, copy in copies.items()]
    finally:
        for copy in copies.values():
            os.close(copy)


def grant_grace_period() -> None:
    """Before an orderly exit, postpone the kill until the subprocesses have had time to finish.

    Subprocesses such as compressors and the resource tracker finish their work when their input
    ends. grace.py holds the pipe meanwhile. It reads from another one, which this exit closes.
    """
    if not _ends or _granted:
        return
    strays = release_strays()
    for pid in strays:
        with contextlib.suppress(OSError):
            if (group := os.getpgid(pid)) == pid or group not in strays:
                _ends.extend(os.pipe())
                kill_on_close(_ends[-2:], -pid if group == pid else pid)
    with contextlib.suppress(OSError):
        if not strays:  # this raises if the group has no child of this process
            os.waitid(os.P_PGID, os.getpid(), os.WEXITED | os.WNOHANG | os.WNOWAIT)
        stdin = os.POSIX_SPAWN_DUP2, os.pipe()[0], 0
        reader = served().process if is_captured(2) else 0
        script = os.path.join(os.path.dirname(__file__), "grace.py")
        arguments = limits.SUBPROCESS_S, limits.FILTER_IDLE_S, reader, *strays
        words = [interpreter(), "-ISB", script, *map(str, arguments)]
        try:
            with inherit_descriptors(_ends) as actions:
                spawn = unpatched("os", "posix_spawn")
                spawn(words[0], words, os.environ, file_actions=[stdin, *actions])
        except OSError:  # cancel the kill, which would cut their output short
            for end in _ends:
                fcntl.fcntl(end, fcntl.F_SETFL, 0)
        _granted.append(True)


def _close_in_child() -> None:
    while _ends:  # or a fork would keep the pipe open
        with contextlib.suppress(OSError):
            os.close(_ends.pop())


call_in_child(_close_in_child)
