"""Decides which programs a node's process may serve, and how long the others wait for it.

A program's own modules may store anything of its invocation (invocation.py). A process that has
imported one therefore serves only programs with that invocation. Such a program may then change its
own, after which the process serves no other. Any other program needs a restart (releases.py).
A server's worker that has started later than the first one is compared like another program,
because a reload may have given it new settings. Older workers never restart the process.

A restart is slow, so a program has the process for a *turn* while it keeps it busy. The process
also shows its program to all senders, which then prefer other nodes (scheduling/placement.py).
"""

from __future__ import annotations

import contextlib
import os
import posix
import sys
from collections.abc import Callable

from dsm_native._base.installed import is_installed
from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._tasks.nodes.import_variables import add_import_variables
from dsm_native._tasks.nodes.invocation import describe_invocation, hash_program
from dsm_native._tasks.nodes.surroundings import Surroundings

TURN_MIN_S, TURN_MAX_S = 2.0, 30.0
TURN_PER_LOAD = 4  # times the task that has imported the modules, which may also load a model
QUIET_S = 0.25  # without a finished task, a turn ends early
TOGETHER_S = 0.5  # workers that start within this time have the same settings
PROGRAMS_MAX = 1024  # a forgotten program is only compared again
_DEVICES = b"CUDA_VISIBLE_DEVICES"


class Tenancy:
    """The programs that this process serves.

    Attributes:
        show: Publishes the result of `Surroundings.compute_label`, or zeros for any program.
        is_loading: Whether a turn starts when the running task ends.
    """

    def __init__(self) -> None:
        self.show: Callable[[int, int], None] = lambda program, invocation: None
        self.is_loading = False
        self._modules: dict[str, None] = {}  # the programs' own
        self._first: Surroundings | None = None  # has the invocation that the modules have seen
        self._latest: Surroundings | None = None
        self._programs: dict[str, float] = {}  # they have had it; the start of their first worker
        self._workers: set[tuple[str, float]] = set()  # the program and start of all served ones
        self._changer = ""  # the one among them that has had another since
        self._is_dedicated = False  # whether the process was started for that invocation
        self._checksum = 0  # of that invocation, once it was shown
        self._loading_since = self._turn_ends = 0.0
        self._activity = -1, 0.0  # the node's count of tasks, and when it was first seen
        self._cuda: tuple[str, bytes | None] | None = None  # its submitter, and its devices

    def note_import(self, name: str, file: str) -> None:
        """Record that a module is about to be imported."""
        if not is_installed(name, file):
            if not self._find_module():
                self._start_loading()
            self._modules[name] = None
            self._show_label()

    def _find_module(self) -> str:
        return next((name for name in [*self._modules] if name in sys.modules), "")

    def _start_loading(self) -> None:
        self.is_loading, self._loading_since = True, time.monotonic()

    def start_turn(self) -> None:
        """Follow the end of a task during which `is_loading` was set."""
        now, self.is_loading = time.monotonic(), False
        seconds = TURN_PER_LOAD * (now - self._loading_since)
        self._turn_ends = now + min(max(seconds, TURN_MIN_S), TURN_MAX_S)

    def _compare(self, other: Surroundings) -> str:
        first = self._first
        if first is None:
            return ""
        pair = [(one.place, one.environment.arguments) for one in (first, other)]
        if pair[0] == pair[1]:
            return ""
        one, two = (describe_invocation(*add_import_variables(at), argv) for at, argv in pair)
        return one.describe_difference(two)

    def _describe_conflict(self, other: Surroundings) -> str:
        if self._changer not in ("", other.program):
            return "changing variables, directories or arguments"
        start, first = other.environment.submitter.worker_start, self._programs.get(other.program)
        is_together = first is not None and (not first or start <= first + TOGETHER_S)
        is_known = is_together or (other.program, start) in self._workers
        return "" if is_known else self._compare(other)

    def find_mismatch(self, other: Surroundings) -> str:
        """Describe why this process cannot serve a task's program, or return ""."""
        if (conflict := self._describe_conflict(other)) and (module := self._find_module()):
            return f"the node has imported {module!r} for a program with {conflict}"
        wanted = add_import_variables(other.place).variables.get(_DEVICES)
        devices = posix.environ.get(_DEVICES)
        if self._cuda is None and wanted != devices and self._latest and _has_cuda_started():
            self._cuda = self._latest.environment.submitter.token, devices
        token, devices = self._cuda or ("", wanted)
        if token != other.environment.submitter.token and wanted != devices:
            return f"CUDA has started with another value of {_DEVICES.decode()}"
        return ""

    def must_wait(self, other: Surroundings, count_tasks: Callable[[], int]) -> bool:
        """Return whether a task must wait for the end of another program's turn."""
        now = time.monotonic()
        if now >= self._turn_ends or not self._describe_conflict(other):
            return False
        if (count := count_tasks()) != self._activity[0]:
            self._activity = count, now
        return now < self._activity[1] + QUIET_S

    def admit(self, other: Surroundings, is_reserved: bool) -> None:
        """Record that a task runs next. `is_reserved` says that this process was started for it."""
        if self._first is None or self._changer not in ("", other.program) or self._compare(other):
            if self._first is not None and self._find_module():
                self._changer = other.program
            else:
                if other.program not in self._programs:
                    self._is_dedicated, self._turn_ends = False, 0.0
                self._first, self._changer = other, ""
                self._programs, self._workers = {}, set()
                self._checksum = 0
        if is_reserved:
            self._is_dedicated = True
            self._start_loading()
        if len(self._workers) >= PROGRAMS_MAX:
            self._programs, self._workers = {}, set()
        start = other.environment.submitter.worker_start
        self._programs.setdefault(other.program, start)
        self._workers.add((other.program, start))
        self._latest = other
        if self._is_dedicated or self._find_module():
            self._show_label()
        else:
            self.show(0, 0)

    def _show_label(self) -> None:
        if self._first is not None and self._latest is not None:
            self._checksum = self._checksum or self._first.compute_label()[1]
            self.show(hash_program(self._latest.program), 0 if self._changer else self._checksum)


def _has_cuda_started() -> bool:
    cuda = upstream.find_imported("torch.cuda")
    if cuda is not None and cuda.is_initialized():
        return True
    with contextlib.suppress(OSError), os.scandir("/proc/self/fd") as entries:
        for entry in entries:
            with contextlib.suppress(OSError):
                if os.readlink(entry) == "/dev/nvidia-uvm":  # a query of the devices opens others
                    return True
    return False
