"""Postpones the kill of an exited worker's subprocesses: `grace.py GRACE_S IDLE_S READER PID...`.

This process is in the worker's process group, and holds the pipes of subprocesses.py, so its exit
is the kill. Its standard input ends when the worker has exited. The pids are the worker's strays.
A warning goes to the standard error of the process READER, or to the worker's if that is 0.

A filter is a subprocess that reads what the worker wrote, as a compressor does. The kill waits for
all filters, until the subprocesses have been idle for IDLE_S in total. That count starts again when
a filter consumes input, or when a possible upload shows any activity. The kill waits GRACE_S for
the others. The script runs without the package, so that it starts quickly.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import sys
import termios
import time

if __package__:
    from dsm_native._native.lifetime import limits
else:
    sys.path.append(f"{os.path.dirname(__file__)}/../../_native/lifetime")
    limits = __import__("limits")

POLL_S = 0.05
WORK_CPU_SHARE, WORK_BYTES = 0.1, 1024  # between two polls; a server that only wakes up has less
EMPTY_READS_MAX = 100  # a process with more is spinning at the end of its input
LISTENING = "0A"  # the state of a socket in /proc/net/tcp
READS, WRITES = stat.S_IRUSR, stat.S_IWUSR  # in the mode of a link in /proc/PID/fd

Counts = list[int]  # whether it is runnable, its CPU ticks, bytes read, bytes written and reads


def _read_entry(pid: int, name: str) -> str:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/{name}", errors="replace") as file:
        return file.read()
    return ""


def _list_pids() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdecimal()]


def _measure_subprocesses(strays: set[int]) -> dict[int, Counts]:
    """Return the counts of each live subprocess, which include those of its reaped children."""
    found = {}
    for pid in _list_pids():
        with contextlib.suppress(OSError, IndexError):  # it has exited
            if pid != os.getpid() and (pid in strays or os.getpgid(pid) in (os.getpgrp(), *strays)):
                fields = _read_entry(pid, "stat").rpartition(")")[2].split()
                transfers = map(int, _read_entry(pid, "io").split()[1:6:2] or "000")
                if fields[0] != "Z":
                    found[pid] = [fields[0] in "RD", sum(map(int, fields[11:15])), *transfers]
    return found


def _is_working(before: Counts, after: Counts, seconds: float) -> bool:
    _, ticks, read, written, reads = (new - old for old, new in zip(before, after, strict=True))
    computes = after[0] or ticks > WORK_CPU_SHARE * seconds * os.sysconf("SC_CLK_TCK")
    is_spinning = not read and reads > EMPTY_READS_MAX
    return written >= WORK_BYTES or bool(computes and not is_spinning)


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


def _count_unread(pid: int) -> bytes:
    """Return the encoded number of bytes in the pipe that is a process's standard input."""
    with contextlib.suppress(OSError):
        if stat.S_ISFIFO(os.stat(path := f"/proc/{pid}/fd/0").st_mode):
            with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb", 0) as pipe:
                return fcntl.ioctl(pipe, termios.FIONREAD, bytes(4))
    return bytes(4)


def _may_upload(pids: list[int]) -> bool:
    """Return whether the processes have a TCP connection, and accept none."""
    own = {name for pid in pids for _, name, _ in list_files(pid, READS | WRITES)}
    if not any(name.startswith("socket:") for name in own):
        return False
    table = _read_entry(os.getpid(), "net/tcp") + _read_entry(os.getpid(), "net/tcp6")
    states = {row[3] for row in map(str.split, table.splitlines()) if f"socket:[{row[9]}]" in own}
    return bool(states) and LISTENING not in states


def _let_go_of_output() -> dict[int, str]:
    """Close the streams whose reader waits for their end, and return their names by number."""
    names = {}
    for number in 1, 2:
        with contextlib.suppress(OSError):
            if stat.S_IFMT(os.fstat(number).st_mode) in (stat.S_IFIFO, stat.S_IFSOCK):
                names[number] = os.readlink(f"/proc/self/fd/{number}")
                os.dup2(os.open(os.devnull, os.O_WRONLY), number)
    return names


def _warn_of_kill(pid: int, reader: int, stream: str | None) -> None:
    """Write to standard error, through another process if this one has closed that stream."""
    command = _read_entry(pid, "cmdline").replace("\0", " ").strip()[:200]
    text = (
        f"dsm_native: killing subprocess {pid} ({command}) because its worker has exited, so its "
        "output may be incomplete; wait for it in the task, or pass start_new_session=True\n"
    )
    flags = os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_NONBLOCK
    for path in [f"/proc/{one}/fd/2" for one in ([reader] if reader else _list_pids())]:
        with contextlib.suppress(OSError):
            if reader or not stream or os.readlink(path) == stream:
                os.write(os.open(path, flags) if reader or stream else 2, text.encode())
                return
    import syslog

    syslog.syslog(syslog.LOG_WARNING, text)


def main(grace_s: float, idle_s: float, reader: int, strays: set[int]) -> None:
    """Return when the subprocesses have exited, or are to be killed."""
    streams = _let_go_of_output()
    inherited = {name for _, name, _ in list_files(os.getpid(), WRITES)}  # such as a log

    def writes_file(pid: int) -> bool:
        files = list_files(pid, WRITES)
        return any(stat.S_ISREG(mode) and name not in inherited for _, name, mode in files)

    def only_holds_output() -> bool:
        names = {name for pid in counts for _, name, _ in list_files(pid, WRITES)}
        return not (reader or names.isdisjoint(streams.values()) or any(map(writes_file, counts)))

    os.read(0, 1)
    exited_at = now = time.monotonic()
    counts, idle = _measure_subprocesses(strays), 0.0
    filters = _find_filters([*counts])
    unread, may_upload = [*map(_count_unread, filters)], False
    while counts and now < exited_at + (limits.FILTER_S if filters & counts.keys() else grace_s):
        is_late = idle > limits.FILTER_IDLE_ON_OUTPUT_S and not may_upload and only_holds_output()
        if (is_late or idle > idle_s) and filters & counts.keys():
            break
        time.sleep(POLL_S if now < exited_at + grace_s else 5 * POLL_S)
        before, counts = counts, _measure_subprocesses(strays)
        now += (seconds := time.monotonic() - now)
        was_unread, unread = unread, [*map(_count_unread, filters)]
        may_upload = _may_upload([*counts])
        if unread != was_unread or (may_upload and counts != before):
            idle = 0.0
        elif not any(_is_working(before.get(pid, [0] * 5), counts[pid], seconds) for pid in counts):
            idle += seconds
    for pid in counts:
        if pid in filters or writes_file(pid):
            _warn_of_kill(pid, reader, streams.get(2))
            break


if __name__ == "__main__":
    main(float(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]), {*map(int, sys.argv[4:])})
