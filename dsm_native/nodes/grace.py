"""Postpones the kill of an exited worker's subprocesses: `grace.py GRACE_S STALL_S READER PID...`.

This process is in the worker's process group, and holds the pipes of subprocesses.py, so its exit
is the kill. Its standard input ends when the worker has exited. The pids are the worker's strays.
A warning goes to the standard error of the process READER, or to this one's if that is 0.

A filter is a subprocess that reads what the worker wrote, as a compressor does. The kill waits for
all filters, unless no subprocess uses the CPU or transfers a byte for STALL_S. It waits GRACE_S for
the others. The script imports nothing of the package, so that it starts quickly.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import time

POLL_S = 0.05
READS, WRITES = stat.S_IRUSR, stat.S_IWUSR  # in the mode of a link in /proc/PID/fd


def _read_entry(pid: int, name: str) -> str:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/{name}", errors="replace") as file:
        return file.read()
    return ""


def _measure_subprocesses(strays: set[int]) -> dict[int, object]:
    """Return a value for each live subprocess that changes while it works."""
    progress: dict[int, object] = {}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with contextlib.suppress(OSError, IndexError):  # it has exited
            if pid != os.getpid() and (pid in strays or os.getpgid(pid) in (os.getpgrp(), *strays)):
                fields = _read_entry(pid, "stat").rpartition(")")[2].split()
                if fields[0] != "Z":
                    progress[pid] = fields[11:13], _read_entry(pid, "io")
    return progress


def list_files(pid: int, access: int) -> list[tuple[int, str, int]]:
    """Return the number, the name and the mode of each file that is open for only this access."""
    files = []
    with contextlib.suppress(OSError):
        for number in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                if (
                    os.lstat(link := f"/proc/{pid}/fd/{number}").st_mode & (READS | WRITES)
                    == access
                ):
                    files.append((int(number), os.readlink(link), os.stat(link).st_mode))
    return files


def _find_filters(pids: list[int]) -> set[int]:
    """Return those whose input is a pipe that no other subprocess feeds, and their pipelines."""
    inputs = {
        pid: {
            name
            for number, name, mode in list_files(pid, READS)
            if stat.S_ISFIFO(mode) and (number == 0 or name.startswith("/"))
        }
        for pid in pids
    }
    outputs = {pid: {name for _, name, _ in list_files(pid, WRITES)} for pid in pids}
    filters: set[int] = set()
    while True:
        fed = {name for pid in pids if pid not in filters for name in outputs[pid]}
        if not (more := {pid for pid in pids if inputs[pid] - fed} - filters):
            return filters
        filters |= more


def _warn_of_kill(pid: int, reader: int) -> None:
    command = _read_entry(pid, "cmdline").replace("\0", " ").strip()[:200]
    text = (
        f"dsm_native: killing subprocess {pid} ({command}) because its worker has exited, so its "
        "output may be incomplete; wait for it in the task, or pass start_new_session=True\n"
    )
    flags = os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_NONBLOCK
    with contextlib.suppress(OSError):
        os.write(os.open(f"/proc/{reader}/fd/2", flags) if reader else 2, text.encode())


def main(grace_s: float, stall_s: float, reader: int, strays: set[int]) -> None:
    """Return when the subprocesses have exited, or are to be killed."""
    os.read(0, 1)
    exited_at = active_at = time.monotonic()
    progress = _measure_subprocesses(strays)
    filters = _find_filters([*progress])
    while progress:
        deadline = active_at + stall_s if filters & progress.keys() else exited_at + grace_s
        if time.monotonic() > deadline:
            break
        time.sleep(POLL_S if time.monotonic() < exited_at + grace_s else 5 * POLL_S)
        previous, progress = progress, _measure_subprocesses(strays)
        if progress != previous:
            active_at = time.monotonic()
    inherited = {name for _, name, _ in list_files(os.getpid(), WRITES)}  # such as a log
    for pid in progress:
        written = {name for _, name, mode in list_files(pid, WRITES) if stat.S_ISREG(mode)}
        if pid in filters or written - inherited:
            _warn_of_kill(pid, reader)
            break


if __name__ == "__main__":
    main(float(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]), {*map(int, sys.argv[4:])})
