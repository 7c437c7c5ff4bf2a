"""Measures the calls of a session on a host, and reads the stacks of its nodes.

A worker has one anonymous file for each recent pool. Each process that runs the worker's calls
appends a record to it, which only that process writes. The records outlive killed processes, and
each reply carries them. A process that cannot open the file runs its calls unmeasured.
"""

from __future__ import annotations

import contextlib
import glob
import mmap
import os
import struct
from functools import lru_cache, partial
from posix import urandom
from time import clock_gettime_ns, process_time_ns
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, NamedTuple

from dsm_native._base.files.descriptors import reopen_descriptor
from dsm_native._native import steady_time as time
from dsm_native._native.arrays.files import OwnedDescriptor
from dsm_native._native.tasks.call_meter import RECORD_FORMAT
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._tasks.nodes.stacks import WorkerStack
from dsm_native._values.arrays.memory_files import create_memfd

POOLS_MAX = 16  # whose files a process keeps open
_PREFIX = "dsm-meter-"
_RECORD = struct.Struct(RECORD_FORMAT + "2Qdq56xQ")  # in four cache lines of its own
_NAMED = type, FunctionType, MethodType, BuiltinFunctionType, type(lru_cache(int))


class Record(NamedTuple):
    """The counts of one process. The first six fields are those of call_meter.pyx."""

    calls: int
    running_ns: int
    running_since: int
    slowest_ns: int
    running_name: bytes
    slowest_name: bytes
    pid: int
    start_ticks: int
    created_at: float
    earlier_cpu_ns: int
    calls_before_chunk: int


class Reading(NamedTuple):
    """A record, with the elapsed and the CPU seconds since its creation."""

    record: Record
    seconds: float
    cpu: float
    was_killed: bool


def _read_records(descriptor: int) -> list[Record]:
    count = os.fstat(descriptor).st_size // _RECORD.size
    data = os.pread(descriptor, count * _RECORD.size, 0)
    return list(map(Record._make, _RECORD.iter_unpack(data)))


def _open_named(path: str, flags: int, name: str) -> OwnedDescriptor:
    number = reopen_descriptor(path, flags, lambda link: name in os.readlink(link))
    if number is None:
        raise FileNotFoundError(path)
    return OwnedDescriptor(number)


def decode_name(name: bytes) -> str:
    """Return a function's name from a record."""
    return name.rstrip(b"\0").decode(errors="ignore")


# ---- in a worker ---------------------------------------------------------------------------------


Address = tuple[str, str]  # the path of a `Meter`'s file, and its name


class Meter:
    """The file of one pool. Nodes open it by `address`."""

    def __init__(self, pool: bytes) -> None:
        name = f"{_PREFIX}{pool.hex()}-{urandom(8).hex()}"
        self._file = OwnedDescriptor(create_memfd(name))
        self.address = f"/proc/{os.getpid()}/fd/{self._file.number}", name

    def find_running(self, pid: int) -> int | None:
        """Return the place in its chunk of the call that a killed process was running, if any."""
        for record in reversed(_read_records(self._file.number)):
            if record.pid == pid and record.running_since:
                return record.calls - record.calls_before_chunk - 1
        return None

    def read(self) -> dict[tuple[str, str, int], Reading]:
        """Return the readings by host, file and position."""
        readings, host = {}, os.uname().nodename
        for index, record in enumerate(_read_records(self._file.number)):
            cpu_ns, seconds = 0, 0.0
            with contextlib.suppress(OSError):  # the process has exited
                clock = ~record.pid << 3 | 2  # as from clock_getcpuclockid
                cpu_ns = clock_gettime_ns(clock) - record.earlier_cpu_ns
                seconds = time.monotonic() - record.created_at
            killed = record.running_since > 0 and not process_alive(record.pid, record.start_ticks)
            readings[host, self.address[1], index] = Reading(record, seconds, cpu_ns / 1e9, killed)
        return readings


get_meter = lru_cache(POOLS_MAX)(Meter)


def read_stacks(pool: bytes) -> dict[tuple[str, int], tuple[str, str]]:
    """Return the activity and the stack of the pool's live processes, by host and pid."""
    records: set[Record] = set()
    for path in glob.iglob("/proc/[0-9]*/fd/*"):  # Ray runs this in a worker of its own
        with contextlib.suppress(OSError):
            if (name := _PREFIX + pool.hex()) in os.readlink(path):
                file = _open_named(path, os.O_RDONLY, name)
                records.update(_read_records(file.number))
    latest = {one.pid: one for one in sorted(records, key=lambda one: one.running_since)}
    found = {}
    for record in latest.values():
        if process_alive(record.pid, record.start_ticks):
            activity, stack = "waiting", ""
            if record.running_since:
                seconds = time.monotonic() - record.running_since / 1e9
                activity = f"running {decode_name(record.running_name)} for {seconds:.1f} s"
                (report := WorkerStack(record.pid)).capture()
                stack = report.describe()
            found[os.uname().nodename, record.pid] = activity, stack
    return found


# ---- on a node -----------------------------------------------------------------------------------


@lru_cache(4 * POOLS_MAX)
def _append_record(address: Address, process: tuple[int, int]) -> memoryview:
    file = _open_named(address[0], os.O_RDWR | os.O_APPEND, address[1])
    own = *process, time.monotonic(), process_time_ns(), 0
    os.write(file.number, _RECORD.pack(0, 0, 0, 0, b"", b"", *own))
    end = os.lseek(file.number, 0, os.SEEK_CUR)
    return memoryview(mmap.mmap(file.number, end))[end - _RECORD.size :]


def open_record(address: Address) -> memoryview:
    """Return this process's record."""
    try:
        return _append_record(address, process_self())
    except OSError:
        return memoryview(bytearray(_RECORD.size))


def mark_chunk(record: memoryview) -> None:
    """Record that the next call is the first of a chunk."""
    record[-8:] = record[:8]


def name_function(function: Any) -> str:
    """Return the name of a callable for reports and errors."""
    named = function.func if type(function) is partial else function
    return str(getattr(named if isinstance(named, _NAMED) else type(named), "__qualname__", ""))
