"""Measures the calls of a `HostsPool` on a host, and reads the stacks of its nodes.

A worker has one anonymous file for each recent pool. Each process that runs the worker's calls
appends a record to it, which only that process writes. The records outlive killed processes, and
each reply carries them. A second file has a range for each record, to which a
crashing process writes its stack. A process that cannot open the files runs its calls unmeasured.
"""

from __future__ import annotations

import contextlib
import faulthandler
import fcntl
import glob
import mmap
import os
import re
import signal
import struct
from _io import open  # noqa: A004 - tests replace the built-in name
from functools import lru_cache, partial
from posix import urandom
from time import clock_gettime_ns, process_time_ns
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, NamedTuple

from dsm_native._base.descriptors import reopen_descriptor
from dsm_native._base.per_process import PerProcess
from dsm_native._native import steady_time as time
from dsm_native._native.arrays.files import OwnedDescriptor
from dsm_native._native.tasks.call_meter import RECORD_FORMAT
from dsm_native._native.waiting import process_alive, process_self
from dsm_native.arrays.memory_files import create_memfd

POOLS_MAX = 16  # whose files a process keeps open
ANSWER_S, LATE_ANSWER_S = 2.0, 0.1
_PREFIX, _CRASHES, _STACKS = "dsm-meter-", "dsm-crashes-", "dsm-stacks"
_CRASH_BYTES = 1 << 16
_RECORD = struct.Struct(RECORD_FORMAT + "2Qd2q48xQ")  # in four cache lines of its own
_NAMED = type, FunctionType, MethodType, BuiltinFunctionType, type(lru_cache(int))
_RUNNER_FRAME = re.compile(r'^  File ".*dsm_native/scale/(batches|messages)\.py"', re.M)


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
    stack_file: int  # the descriptor to which SIGURG writes the stacks, or -1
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


Address = tuple[str, str, str]  # the paths of a `Meter`'s files, and their name


class Meter:
    """The files of one pool. Nodes open them by `address`."""

    def __init__(self, pool: bytes) -> None:
        name = f"{_PREFIX}{pool.hex()}-{urandom(8).hex()}"
        self._file = OwnedDescriptor(create_memfd(name))
        self._crashes = OwnedDescriptor(create_memfd(name.replace(_PREFIX, _CRASHES)))
        folder = f"/proc/{os.getpid()}/fd"
        self.address = f"{folder}/{self._file.number}", f"{folder}/{self._crashes.number}", name
        self._late_stacks: dict[int, tuple[int, str]] = {}  # by pid, with the start of the call

    def sample_late_calls(self, seconds: float) -> None:
        """Record the stacks of the calls that have run for so long, before their timeout."""
        for record in _read_records(self._file.number):
            is_late = 0 < record.running_since < (time.monotonic() - seconds) * 1e9
            if is_late and self._late_stacks.get(record.pid, (0,))[0] != record.running_since:
                self._late_stacks[record.pid] = record.running_since, ""
                with contextlib.suppress(OSError):  # it has exited, or reports no stacks
                    dump = _request_stack(record, time.monotonic() + LATE_ANSWER_S)
                    self._late_stacks[record.pid] = record.running_since, dump

    def explain_death(self, pid: int) -> tuple[int | None, str]:
        """Return the place in its chunk of the call that a process was running, and its stack."""
        for index, record in reversed([*enumerate(_read_records(self._file.number))]):
            if record.pid == pid and record.running_since:
                crash = os.pread(self._crashes.number, _CRASH_BYTES, index * _CRASH_BYTES)
                since, dump = self._late_stacks.get(pid, (0, ""))
                if since != record.running_since:
                    dump = _RUNNER_FRAME.split(crash.rstrip(b"\0").decode(errors="replace"))[0]
                return record.calls - record.calls_before_chunk - 1, dump.rpartition("\n\n")[2]
        return None, ""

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
            readings[host, self.address[2], index] = Reading(record, seconds, cpu_ns / 1e9, killed)
        return readings


get_meter = lru_cache(POOLS_MAX)(Meter)


def read_stacks(pool: bytes) -> dict[tuple[str, int], tuple[str, str]]:
    """Return the activity and the stack dump of the pool's live processes, by host and pid."""
    records: set[Record] = set()
    for path in glob.iglob("/proc/[0-9]*/fd/*"):  # Ray runs this in a worker of its own
        with contextlib.suppress(OSError):
            if (name := _PREFIX + pool.hex()) in os.readlink(path):
                file = _open_named(path, os.O_RDONLY, name)
                records.update(_read_records(file.number))
    latest = {one.pid: one for one in sorted(records, key=lambda one: one.running_since)}
    found, deadline = {}, time.monotonic() + ANSWER_S
    for record in latest.values():
        if process_alive(record.pid, record.start_ticks):
            activity, dump = "waiting", ""
            if record.running_since:
                seconds = time.monotonic() - record.running_since / 1e9
                activity = f"running {decode_name(record.running_name)} for {seconds:.1f} s"
                with contextlib.suppress(OSError):  # it has exited, or reports no stacks
                    dump = _request_stack(record, deadline)
            found[os.uname().nodename, record.pid] = activity, dump
    return found


def _request_stack(record: Record, deadline: float) -> str:
    """Return the frames of the program's function, as `faulthandler` prints them."""
    owned = _open_named(f"/proc/{record.pid}/fd/{record.stack_file}", os.O_RDWR, _STACKS)
    with open(owned.number, "r+b", buffering=0, closefd=False) as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # other workers of the host ask too
        file.truncate()
        os.kill(record.pid, signal.SIGURG)
        dump = ""
        while True:
            time.sleep(0.01)
            dump += file.read().decode(errors="replace")
            if end := _RUNNER_FRAME.search(dump):
                return dump[: end.start()].rpartition("\n\n")[2]
            if time.monotonic() > deadline:  # the call has ended, or its stack is very deep
                return dump


# ---- on a node -----------------------------------------------------------------------------------


def _register_stack_file() -> int:
    if signal.getsignal(signal.SIGURG) != signal.SIG_DFL:  # the program uses the signal
        return -1
    descriptor = create_memfd(_STACKS)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_APPEND)
    faulthandler.register(signal.SIGURG, descriptor)
    return descriptor


_stack_file = PerProcess(_register_stack_file)


_crash_file: list[OwnedDescriptor] = []  # the one to which `faulthandler` writes


@lru_cache(4 * POOLS_MAX)
def _append_record(address: Address, process: tuple[int, int]) -> tuple[memoryview, Any]:
    path, crashes_path, name = address
    file = _open_named(path, os.O_RDWR | os.O_APPEND, name)
    crashes = _open_named(crashes_path, os.O_WRONLY, name.replace(_PREFIX, _CRASHES))
    own = *process, time.monotonic(), process_time_ns(), _stack_file.get(), 0
    os.write(file.number, _RECORD.pack(0, 0, 0, 0, b"", b"", *own))
    end = os.lseek(file.number, 0, os.SEEK_CUR)
    os.lseek(crashes.number, (end // _RECORD.size - 1) * _CRASH_BYTES, os.SEEK_SET)
    return memoryview(mmap.mmap(file.number, end))[end - _RECORD.size :], crashes


def open_record(address: Address) -> memoryview:
    """Return this process's record, and have a crash write its stack to the same meter."""
    try:
        record, crashes = _append_record(address, process_self())
    except OSError:
        return memoryview(bytearray(_RECORD.size))
    # A program that has enabled `faulthandler` itself keeps its own file.
    if _crash_file != [crashes] and (_crash_file or not faulthandler.is_enabled()):
        faulthandler.enable(crashes.number, all_threads=False)
        _crash_file[:] = [crashes]
    return record


def mark_chunk(record: memoryview) -> None:
    """Record that the next call is the first of a chunk."""
    record[-8:] = record[:8]


def name_function(function: Any) -> str:
    """Return the name of a callable for reports and errors."""
    named = function.func if type(function) is partial else function
    return str(getattr(named if isinstance(named, _NAMED) else type(named), "__qualname__", ""))
