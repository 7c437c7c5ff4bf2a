"""The option `threads_per_worker` of a pool or an executor. Other pools never import this."""

from __future__ import annotations

import multiprocessing
from typing import Any

from dsm_native._native.parsing import as_count
from dsm_native._native.tasks.spool import reuse_heap_blocks
from dsm_native.exceptions import UsageError
from dsm_native.nodes import thread_limits

# Numeric tasks otherwise spend about a tenth of their time on page faults in temporary arrays.
TEMPORARY_BYTES = 16 << 20


class WorkerThreads:
    """The number of threads that the numeric libraries of each worker use."""

    def __init__(self, value: Any) -> None:
        count, high = as_count("threads_per_worker", value), thread_limits.THREADS_MAX
        if count is None or not 1 <= count <= high:
            raise UsageError(f"threads_per_worker must be an int from 1 to {high}, not {value!r}")
        self.count = count

    def count_workers(self) -> int:
        """Return the number of workers that fill the CPUs."""
        return thread_limits.compute_share(self.count)

    def start_worker(self, process: Any) -> None:
        """Start a process, which must call `apply`."""
        method = getattr(process, "_start_method", None) or multiprocessing.get_start_method()
        if method == "fork":
            thread_limits.release_openmp_threads(self.count)
            process.start()
            return
        name = process.name
        process.name = carrier = _NameWithVariables(name)
        carrier.variables = dict.fromkeys(thread_limits.THREADS, str(self.count))
        try:
            process.start()
        finally:
            process.name = name

    def apply(self) -> None:
        """Prepare this process for numeric work."""
        thread_limits.set_threads(self.count)
        reuse_heap_blocks(TEMPORARY_BYTES)


class _NameWithVariables(str):
    """Is unpickled as a plain name, and sets environment variables meanwhile.

    `multiprocessing` cannot give a process its own environment, and the parent's must not change.
    Only the name reaches a worker before it imports the main script. That import would start a
    thread of OpenBLAS for each CPU, and could fix the threads of polars for good.
    """

    variables: dict[str, str]

    def __reduce__(self) -> tuple[Any, ...]:
        # The worker does not have the program's `sys.path` yet, so it may not find this package.
        source = "__import__('os').environ.update(variables) or name"
        return eval, (source, {"variables": self.variables, "name": str(self)})
