"""The measurements that `report()` of a pool or an executor returns."""

from __future__ import annotations

from dataclasses import dataclass

from dsm_native._base.printable import format_size
from dsm_native._native.mp.call_queue import OwnerEnd, WorkerGauge
from dsm_native.mp._stacks import describe_call

_BAR_COLUMNS = 24
_BAR_SYMBOLS = {"starting": "+", "running": "#", "moving": "=", "waiting": "."}
_LOADING_SECONDS_MIN = 0.001  # of an average chunk, below which its arguments are not large
_LOADING_ADVICE = (
    "Unpickling the arguments takes longer than the calls. Pass large data that the calls repeat "
    "through dsm_native.freeze."
)


@dataclass(frozen=True)
class ChunkReport:
    """One finished chunk or single call.

    Attributes:
        function: The name of its function.
        items: Its positions in the input, or None for a single call.
        seconds: Its running time.
    """

    function: str
    items: range | None
    seconds: float

    def __str__(self) -> str:
        first, count = (self.items.start, len(self.items)) if self.items else (-1, 1)
        return f"{describe_call(self.function, first, count)}, {_format_time(self.seconds)}"


@dataclass(frozen=True)
class WorkerReport:
    """The elapsed seconds of one worker, including the processes that it has replaced.

    Attributes:
        pid: Its latest process.
        calls: The calls of a function that it has started.
        starting: Starting the process, importing and running the initializer.
        running: Running the program's functions.
        moving: Unpickling arguments and pickling results.
        waiting: Waiting for the parent to send a call or to accept a result.
        cpu: The CPU time of all its threads in all of these phases, without its child processes.
            If that is much less than `running`, its calls wait for a CPU, a device or a lock.
    """

    pid: int
    calls: int
    starting: float
    running: float
    moving: float
    waiting: float
    cpu: float = 0.0


@dataclass(frozen=True)
class PoolReport:
    """Measurements since the start of a pool. It prints as a table.

    Attributes:
        calls: The calls of a function that have started: one for each item and attempt.
        chunks: The chunks and single calls that have finished.
        deaths: The worker processes that have exited unexpectedly.
        retries: How often a chunk or a single call was repeated.
        bytes_sent: The size of the serialized functions and arguments.
        bytes_received: The size of the serialized results.
        slowest: The finished chunk that ran longest, if any.
        workers: The times of each worker.
        threads_per_worker: The most threads that each worker's numeric libraries got at its start,
            or None if the pool has left them alone.
        unpickling_dominates: Whether the workers have spent more time on unpickling large arguments
            than on running the calls. `freeze` avoids that for data that the calls repeat.
    """

    calls: int
    chunks: int
    deaths: int
    retries: int
    bytes_sent: int
    bytes_received: int
    slowest: ChunkReport | None
    workers: tuple[WorkerReport, ...]
    threads_per_worker: int | None = None
    unpickling_dominates: bool = False

    def __str__(self) -> str:
        titles = "".join(f"{symbol} {name}".rjust(12) for name, symbol in _BAR_SYMBOLS.items())
        return "\n".join(
            [
                f"calls: {self.calls:,}   chunks: {self.chunks:,}   deaths: {self.deaths:,}   "
                f"retries: {self.retries:,}   sent: {format_size(self.bytes_sent)}   "
                f"received: {format_size(self.bytes_received)}",
                f"slowest chunk: {self.slowest or 'none has finished'}",
                f"{'worker':<7}{'calls':>11}{titles}{'CPU':>12}",
                *map(_format_row, self.workers),
                f"threads per worker: {self.threads_per_worker or 'not limited by the pool'}",
                *[_LOADING_ADVICE] * self.unpickling_dominates,
            ]
        )


def _format_row(worker: WorkerReport) -> str:
    times, bar = [getattr(worker, name) for name in _BAR_SYMBOLS], ""
    for count, symbol in enumerate(_BAR_SYMBOLS.values(), 1):
        bar = bar.ljust(round(_BAR_COLUMNS * sum(times[:count]) / (sum(times) or 1)), symbol)
    columns = "".join(_format_time(seconds).rjust(12) for seconds in (*times, worker.cpu))
    return f"{worker.pid:<7}{worker.calls:>11,}{columns}  {bar}"


def _format_time(seconds: float) -> str:
    return f"{seconds * 1000:.1f} ms" if seconds < 1 else f"{seconds:,.2f} s"


def measure_pool(
    queue: OwnerEnd, pids: list[int], deaths: int, threads: int | None, template_bytes: int
) -> PoolReport:
    """Read the counters of a queue, and the gauges of the workers that have these pids."""
    workers, slowest, loading = [], None, 0.0
    for index, pid in enumerate(pids):
        gauge = WorkerGauge(queue, index)
        seconds = gauge.read_seconds()
        seconds["moving"] = seconds["loading"] + seconds["replying"]
        loading += seconds["loading"]
        times = {name: seconds[name] for name in _BAR_SYMBOLS}
        workers.append(WorkerReport(pid, gauge.calls, **times, cpu=gauge.cpu_seconds))
    totals = queue.totals
    if totals.slowest is not None:
        function, first, count = totals.slowest
        items = None if first < 0 else range(first, first + count)
        slowest = ChunkReport(function, items, totals.slowest_ns / 1e9)
    counts = sum(worker.calls for worker in workers), totals.chunks, deaths, totals.retried
    sizes = totals.bytes_sent + template_bytes, totals.bytes_received
    running = sum(worker.running for worker in workers)
    dominates = loading > max(running, _LOADING_SECONDS_MIN * max(totals.chunks, 50))
    return PoolReport(*counts, *sizes, slowest, tuple(workers), threads, dominates)
