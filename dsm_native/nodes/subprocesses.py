"""Has the kernel kill the subprocesses of a worker or an actor when that process exits.

The process holds both ends of a pipe. Each end is set to send SIGKILL to the process group when the
other one closes. That works after any kind of exit, needs no surviving process, and cannot hit a
reused pid. A subprocess that has left the group, as with `start_new_session=True`, survives.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal

from dsm_native._base.threads import unpatched

GRACE_S = 0.5

_ends: list[int] = []


def bind_subprocesses() -> None:
    """Make this process's exit kill its process group, if it leads one."""
    if _ends or os.getpgrp() != os.getpid():
        return
    with contextlib.suppress(OSError):
        _ends.extend(os.pipe())
    kill_group_on_close(_ends, os.getpid())


def kill_group_on_close(ends: list[int], group: int) -> None:
    """Make the closing of either end of a pipe kill a process group."""
    with contextlib.suppress(OSError):  # a sandbox may refuse the calls
        for end in ends:
            fcntl.fcntl(end, fcntl.F_SETOWN, -group)
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)


def grant_grace_period() -> None:
    """Before an orderly exit, postpone the kill until GRACE_S after it.

    Subprocesses such as compressors and the resource tracker finish their work when their input
    ends. A shell holds the pipe meanwhile. It reads from another one, which this exit closes.
    """
    if not _ends:
        return
    with contextlib.suppress(OSError):
        # This raises if the group has no child of this process.
        os.waitid(os.P_PGID, os.getpid(), os.WEXITED | os.WNOHANG | os.WNOWAIT)
        held = os.pipe()[0], *_ends
        # They replace its standard streams, so that it keeps no reader of the output waiting.
        actions = [(os.POSIX_SPAWN_DUP2, end, number) for number, end in enumerate(held)]
        words = ["sh", "-c", f"read line; exec sleep {GRACE_S}"]
        unpatched("os", "posix_spawn")("/bin/sh", words, {}, file_actions=actions)


def _close_in_child() -> None:
    while _ends:  # or a fork would keep the pipe open
        with contextlib.suppress(OSError):
            os.close(_ends.pop())


os.register_at_fork(after_in_child=_close_in_child)
