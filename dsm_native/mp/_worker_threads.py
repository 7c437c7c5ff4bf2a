"""Gives each worker of a pool or an executor its threads and its CPUs."""

from __future__ import annotations

import os
import sys

from dsm_native._base.threads import importing
from dsm_native._base.workers import native_threads, openmp_binding, thread_limits
from dsm_native._native.mp.spool import reuse_heap_blocks
from dsm_native.exceptions import UsageError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# Numeric tasks otherwise spend about a tenth of their time on page faults in temporary arrays.
TEMPORARY_BYTES = 16 << 20


class WorkerThreads:
    """The threads that the numeric libraries of each worker use.

    Args:
        value: The option `threads_per_worker`.

    Attributes:
        count: That value, or the default limit since the first start. None means no limit.
    """

    def __init__(self, value: Any) -> None:
        self._is_explicit = value is not None
        self.count = _check_count(value) if self._is_explicit else None
        self._has_started = self._is_serial = False
        self._method = ""
        self._variables: dict[str, str] = {}
        self._counts: dict[str, int] = {}  # for the loaded libraries, by variable
        self._cpus: set[int] = set()  # only if OpenMP binds threads
        self._libraries: list[Any] = []  # only for forks
        self._module_count = 0  # when the libraries were listed

    def count_workers(self) -> int:
        """Return the size of a pool for which the program gives none."""
        if self._is_explicit:
            return thread_limits.compute_share(self.count or 1)
        if openmp_binding.is_requested():
            return thread_limits.compute_share(1)
        return getattr(os, "process_cpu_count", os.cpu_count)() or 1

    def start_worker(self, process: Any, method: str, workers: int) -> None:
        """Start one of that many processes, which must call `apply`.

        Raises:
            UsageError: If the explicit count would make a forked worker hang.
        """
        if not self._has_started:
            self._plan(workers)
        self._method, name = method, process.name
        if self._method == "fork":
            self._prepare_fork()
        elif self._variables:
            process.name = carrier = _NameWithVariables(name)
            carrier.variables, carrier.cpus = self._variables, self._cpus
        try:
            process.start()
        finally:
            process.name = name
        self._has_started = True

    def _plan(self, workers: int) -> None:
        if not self._is_explicit:
            self.count = thread_limits.choose_default(workers)
        self._variables = thread_limits.build_variables(self.count, self._is_explicit)
        self._variables.pop(thread_limits.NUMBA, None)  # Numba raises if it changes after an import
        if self.count is not None:
            self._counts = dict.fromkeys(thread_limits.THREADS, self.count)
        elif counts := thread_limits.read_late_counts():
            # The fork server may have started before the variables were set.
            self._counts, self._variables = counts, thread_limits.read_user_variables()
        if openmp_binding.is_requested():
            self._cpus = openmp_binding.find_cpus()
            self._variables |= openmp_binding.UNBOUND

    def _prepare_fork(self) -> None:
        if self._module_count != len(sys.modules):
            self._libraries = native_threads.find_libraries(needs_all=bool(self._counts))
            self._module_count = len(sys.modules)
        self._is_serial = native_threads.may_have_lost_team(self._libraries)
        if self._is_serial or native_threads.end_team(self._libraries):
            return
        self._is_serial = True
        if self._is_explicit and self.count != 1 and not self._has_started:
            raise UsageError(
                f"cannot fork workers with threads_per_worker={self.count}: this process has "
                "loaded a GNU OpenMP from before GCC 9, whose threads would make them hang; pass "
                'threads_per_worker=1, or use mp.get_context("spawn")'
            )

    def apply(self) -> None:
        """Prepare this worker for numeric work."""
        os.environ.update(self._variables)
        if self._cpus:
            openmp_binding.unbind(self._cpus)
        if self._method == "forkserver":
            self._is_serial = native_threads.has_server_team()
        if self._method != "fork" and (self._counts or self._is_serial):
            self._libraries = native_threads.find_libraries()
        if self._counts:
            is_default = self.count is not None and not self._is_explicit
            native_threads.set_threads(self._libraries, self._counts, may_raise=not is_default)
        if self.count is not None and self._is_explicit:
            native_threads.set_numba_threads(self.count)
            reuse_heap_blocks(TEMPORARY_BYTES)
        if self._is_serial:
            native_threads.serialize_openmp(self._libraries)
        else:
            native_threads.note_intact_fork()


def _check_count(value: Any) -> int:
    with importing:
        from dsm_native._native.parsing import as_count

    count, high = as_count("threads_per_worker", value), thread_limits.THREADS_MAX
    if count is None or not 1 <= count <= high:
        raise UsageError(f"threads_per_worker must be an int from 1 to {high}, not {value!r}")
    return count


class _NameWithVariables(str):
    """Is unpickled as a plain name, and sets environment variables and the affinity meanwhile.

    `multiprocessing` cannot give a process its own environment, and the parent's must not change.
    Only the name reaches a worker before it imports the main script. That import would start a
    thread of OpenBLAS for each CPU, and could fix the threads of polars for good.
    """

    variables: dict[str, str]
    cpus: set[int]

    def __reduce__(self) -> tuple[Any, ...]:
        # The worker does not have the program's `sys.path` yet, so it may not find this package.
        source = (
            "(os := __import__('os')).environ.update(variables) "
            "or (cpus and os.sched_setaffinity(0, cpus)) or name"
        )
        return eval, (source, {"variables": self.variables, "cpus": self.cpus, "name": str(self)})
