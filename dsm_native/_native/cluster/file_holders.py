"""Names the processes that have locked a file, for the message of a timeout."""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._native.lifetime.proc import Stat


def describe_holders(path: str) -> str:
    """Return a sentence for each process with an exclusive lock on the file, to end a message.

    Processes of other users and PID namespaces are not visible, so the result may be empty.
    """
    return "".join(
        f". The process with pid {pid} holds the lock"
        + (f" and is stopped; continue it with `kill -CONT {pid}`" if is_stopped else "")
        for pid, is_stopped in _find_holders(path).items()
    )


def has_running_holder(path: str) -> bool:
    """Return whether other processes have an exclusive lock on the file, and none is stopped."""
    holders = _find_holders(path)
    return bool(holders) and os.getpid() not in holders and not any(holders.values())


def _find_holders(path: str) -> dict[int, bool]:
    """Map the pid of each holder to whether it is stopped."""
    try:
        file, entries = os.stat(path), os.listdir("/proc")
    except OSError:
        return {}
    holders = {}
    for pid in sorted(int(entry) for entry in entries if entry.isdigit()):
        with contextlib.suppress(OSError):  # it has exited, or belongs to another user
            if any(_locks(pid, number, file) for number in os.listdir(f"/proc/{pid}/fd")):
                holders[pid] = _is_stopped(pid)
    return holders


def _locks(pid: int, descriptor: str, file: os.stat_result) -> bool:
    """Check for a lock first, because `stat` of an unrelated network file could block."""
    try:
        with open(f"/proc/{pid}/fdinfo/{descriptor}", "rb") as lines:
            locked = any(line.startswith(b"lock:") and b" WRITE " in line for line in lines)
        return locked and os.path.samestat(os.stat(f"/proc/{pid}/fd/{descriptor}"), file)
    except FileNotFoundError:  # the descriptor was closed meanwhile
        return False


def _is_stopped(pid: int) -> bool:
    return Stat(pid).state in "Tt"
