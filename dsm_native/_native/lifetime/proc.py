"""Reads /proc, also while a test has replaced `open` or `os.listdir`."""

import errno
import os
from _io import open  # noqa: A004 - tests replace the built-in name
from posix import listdir

_PF_FORKNOEXEC = 0x40


class Stat:
    """The status of a process or thread. Times are in clock ticks.

    Args:
        entry: A pid, or a path below /proc such as "self/task/7".

    Raises:
        OSError: If the process is gone or hidden, or no descriptor is free.
    """

    def __init__(self, entry: int | str) -> None:
        with open(f"/proc/{entry}/stat", "rb") as file:
            name, _, rest = file.read().partition(b"(")[2].rpartition(b")")
        if not (words := rest.split()):
            raise ProcessLookupError(errno.ESRCH, f"process {entry} has exited")
        fields = dict(enumerate(words, 3))  # numbered as in proc(5)

        def read(number: int) -> int:
            return int(fields.get(number, 0))  # a sandbox may omit the last ones

        self.name, self.state = os.fsdecode(name), words[0].decode()
        self.parent, self.flags, self.cpu_time = read(4), read(9), read(14) + read(15)
        self.session, self.threads, self.start_time = read(6), read(20), read(22)
        self.stack, self.wait_channel, self.exit_code = read(28), read(35), read(52)
        self.is_forked = bool(self.flags & _PF_FORKNOEXEC)


def read_start(pid: int) -> int | None:
    """Return the start time of a process, or None unless one of its threads is alive."""
    try:
        stat = Stat(pid)
    except OSError:
        return None
    return stat.start_time if stat.state not in "ZX" or stat.threads > 1 else None


def list_numbers(entry: str = "") -> list[int]:
    """Return the pids in /proc, or the ids in a folder below it such as "self/fd"."""
    return [int(name) for name in listdir(f"/proc/{entry}") if name.isdecimal()]


class MapEntry:
    """One mapping of a process. `path` is empty for anonymous memory."""

    def __init__(self, line: str) -> None:
        bounds, self.access, offset, self.device, inode, *path = line.split(maxsplit=5)
        self.start, end = (int(bound, 16) for bound in bounds.split("-"))
        self.size, self.offset, self.inode = end - self.start, int(offset, 16), int(inode)
        self.path = "".join(path).removesuffix("\n")


def list_mappings(part: str, pid: int | str = "self") -> list[MapEntry]:
    """Return the mappings whose line in /proc contains `part`. Raises OSError."""
    wanted = os.fsencode(part)
    # The process may be above its limit, and the default buffer needs a mapping from Python 3.14.
    with open(f"/proc/{pid}/maps", "rb", buffering=4096) as lines:
        return [MapEntry(os.fsdecode(line)) for line in lines if wanted in line]
