"""The processes of a cluster in one unit, and the file locks that announce that unit's stop.

A *unit* is a control group, which a service manager stops by sending SIGTERM to all its processes.
A process that starts after that signal would never get it. The unit's guard (nodes/guard.py) gets
the signal too, and then holds locks that keep the unit's processes from starting others. The kernel
releases them with the guard, so no kill can leave a cluster in that state.

The guard imports this file without the package. `descriptor` is that of the control segment.
"""

import fcntl
import os
import struct
from _io import open  # noqa: A004 - tests replace the built-in name

if __package__:
    from dsm_native._native.lifetime import header, proc
else:
    header, proc = __import__("header"), __import__("proc")

FIRST_BYTE = 1 << 48  # csrc/os/os_linux_file_lock.c; csrc/node/file_locks.h has the lowest
F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW = 36, 37, 38  # which not every Python's fcntl has
UNITS = (1 << 28) - 57  # a prime
# The first lock of each range. A range has one lock per unit.
GUARD, NO_STARTS, NO_BACKGROUND_STARTS = (UNITS * index for index in range(1, 4))
ENDING = UNITS - 7  # the first of six locks (_base/lifetime/ending.py)
SCHEDULING = UNITS - 1  # one lock, held while a process stores the checkpoint schedule
FINISHED = 4 * UNITS  # plus a participant's slot: it writes no more (checkpoints/visits.py)
SAVERS = 5 * UNITS  # plus a participant's slot: its final checkpoint is still to come
ORPHANS = 6 * UNITS  # plus a hash of a program: it has such subtasks (scheduling/orphans.py)
SIGNAL_SPREAD_S = 0.25  # between a process's exit and the guard's response to the same stop
_PROGRAMS = (b"dsm_native.node", b"dsm_native.resident_main")


def lock_bytes(descriptor: int, command: int, kind: int, start: int, count: int) -> int:
    """Apply an open file description lock. F_OFD_GETLK returns the conflict."""
    request = struct.pack("hhqqi4x", kind, os.SEEK_SET, start, count, 0)
    return int(struct.unpack("hhqqi4x", fcntl.fcntl(descriptor, command, request))[0])


def file_lock(descriptor: int, command: int, kind: int, number: int = 0, count: int = 1) -> int:
    """Call `lock_bytes` for the numbered locks of a control segment."""
    return lock_bytes(descriptor, command, kind, FIRST_BYTE + number, count)


def is_locked(descriptor: int, number: int, count: int = 1) -> bool:
    """Return whether another open file holds any of these locks."""
    return file_lock(descriptor, F_OFD_GETLK, fcntl.F_WRLCK, number, count) != fcntl.F_UNLCK


def _read_proc(pid: int | str, name: str) -> bytes:
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return file.read()
    except OSError:
        return b""


def find_unit(pid: int | str = "self") -> int:
    """Return the number of a process's unit."""
    lines = _read_proc(pid, "cgroup").splitlines()
    groups = [line for line in lines if line.startswith(b"0::") or b":name=systemd:" in line]
    return int.from_bytes(b"".join(groups)) % UNITS


def read_stops(descriptor: int) -> int:
    """Return a number that changes whenever a unit of the cluster stops."""
    return header.read(descriptor, "reserved")


def count_stop(descriptor: int) -> None:
    """Change the result of `read_stops`. Concurrent calls may count as one."""
    header.write(descriptor, "reserved", (read_stops(descriptor) + 1) % (1 << 32))


def _to_seconds(ticks: int) -> float:
    return ticks / os.sysconf("SC_CLK_TCK")


def is_worker(pid: int, cluster: str) -> bool:
    """Return whether a process has the command line of a node, an actor or a keeper."""
    words = _read_proc(pid, "cmdline")
    return any(b"\0-m\0%s\0%s\0" % (one, os.fsencode(cluster)) in words for one in _PROGRAMS)


def list_attached(descriptor: int) -> dict[int, float]:
    """Return the pids of this unit's attached processes, with their start on CLOCK_BOOTTIME."""
    unit = find_unit()
    return {
        pid: _to_seconds(ticks)
        for kind, _, pid, ticks in header.read_slots(descriptor)
        if kind and proc.read_start(pid) == ticks and find_unit(pid) == unit
    }


def list_workers(descriptor: int, cluster: str, path: str) -> dict[int, float]:
    """Return this unit's nodes and residents with their start times, even if not yet attached.

    Args:
        path: The control segment's file. Other users and mounts can have a cluster of that name.
    """
    found, unit, control = {}, find_unit(), os.fstat(descriptor)
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        if is_worker(pid, cluster) and find_unit(pid) == unit and (ticks := proc.read_start(pid)):
            try:
                user, file = os.stat(f"/proc/{pid}").st_uid, os.stat(f"/proc/{pid}/root{path}")
            except OSError:
                continue
            if user == control.st_uid and os.path.samestat(file, control):
                found[pid] = _to_seconds(ticks)
    return found
