"""Names the processes that have locked a file, for the message of a timeout."""

from __future__ import annotations

import contextlib
import os


def describe_holders(path: str) -> str:
    """Return a sentence for each process with an exclusive lock on the file, to end a message.

    Processes of other users and PID namespaces are not visible, so the result may be empty.
    """
    try:
        file, entries = os.stat(path), os.listdir("/proc")
    except OSError:
        return ""
    sentences = []
    for pid in sorted(int(entry) for entry in entries if entry.isdigit()):
        with contextlib.suppress(OSError):  # it has exited, or belongs to another user
            if any(_locks(pid, number, file) for number in os.listdir(f"/proc/{pid}/fd")):
                sentences.append(f". The process with pid {pid} holds the lock{_remedy(pid)}")
    return "".join(sentences)


def _locks(pid: int, descriptor: str, file: os.stat_result) -> bool:
    """Check for a lock first, because `stat` of an unrelated network file could block."""
    try:
        with open(f"/proc/{pid}/fdinfo/{descriptor}", "rb") as lines:
            locked = any(line.startswith(b"lock:") and b" WRITE " in line for line in lines)
        return locked and os.path.samestat(os.stat(f"/proc/{pid}/fd/{descriptor}"), file)
    except FileNotFoundError:  # the descriptor was closed meanwhile
        return False


def _remedy(pid: int) -> str:
    with open(f"/proc/{pid}/stat", "rb") as file:
        state = file.read().rpartition(b") ")[2][:1]
    return f" and is stopped; continue it with `kill -CONT {pid}`" if state in (b"T", b"t") else ""
