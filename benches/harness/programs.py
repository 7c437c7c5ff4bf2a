"""Runs whole programs in alternating rounds, and turns their costs into a part's findings.

A *side* is one way to run a program, such as "fork" or "joblib". A time runs from the interpreter's
start to its exit. No side sees a thread variable, so each has its own default.
"""

import contextlib
import operator
import os
import select
import signal
import statistics
import subprocess
import tempfile
import time
import traceback
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from typing import NamedTuple

from benches.harness import peak_memory
from benches.harness.rounds import Findings, Measurement
from benches.harness.targets import Target

RUN_LIMIT_S = 90
STOP_FACTOR = 2
SPARSE_SAMPLE_S = 0.2  # seldom enough not to slow a timed run
DENSE_SAMPLE_S = 0.01


class Run(NamedTuple):
    seconds: float
    peak_mb: float
    output: bytes | None  # None if the run was stopped


class Row(NamedTuple):
    """A ratio of two sides' "time" or "memory", with its bounds."""

    cost: str
    side: str
    peer: str
    must: float | None = None
    aim: float | None = None


@dataclass(frozen=True)
class Program:
    """One program. Its sides run in the order of `commands`, so the first finds cold caches.

    A `stoppable` side is stopped at `STOP_FACTOR` times the slowest other side, and is then not
    repeated. A side in `once` runs in the first round only. A short program has a separate round
    for its memory, because sparse samples would miss the peak.
    """

    name: str
    label: str
    commands: dict[str, Sequence[object]]
    rows: Sequence[Row]
    packages: Collection[str] = ()
    stoppable: Collection[str] = ()
    once: Collection[str] = ()
    is_short: bool = False
    is_same: Callable[[bytes, bytes], bool] | None = operator.eq

    def declare(self, row: Row) -> Target:
        name = f"{self.name}_{row.cost}_{row.side}_{row.peer}"
        return Target(name, f"{self.label}: {row.cost}, {row.side} / {row.peer}", row.must, row.aim)


def declare_targets(programs: Iterable[Program]) -> tuple[Target, ...]:
    return tuple(program.declare(row) for program in programs for row in program.rows)


def remove_thread_variables() -> dict[str, str]:
    """Return the environment without them."""
    return {key: value for key, value in os.environ.items() if "THREAD" not in key}


def run_command(command: Sequence[object], sample_s: float | None, limit_s: float) -> Run:
    """Run a command, and kill its processes at the limit. `sample_s=None` measures no memory."""
    words, variables = [*map(str, command)], remove_thread_variables()
    peak, parents, start = 0, {}, time.perf_counter()
    with (
        tempfile.TemporaryFile() as output,  # a pipe would also wait for the fork server's exit
        subprocess.Popen(words, env=variables, stdout=output) as process,
        open(os.pidfd_open(process.pid), "rb", buffering=0) as exit_event,
    ):
        while not select.select([exit_event], [], [], sample_s or limit_s)[0]:
            family = peak_memory.list_family(process.pid, parents)
            peak = max(peak, peak_memory.sample_bytes(family))
            if time.perf_counter() - start >= limit_s:
                for pid in family:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                return Run(limit_s, peak / peak_memory.MB, None)
        seconds = time.perf_counter() - start
        if process.wait():
            raise subprocess.CalledProcessError(process.returncode, words)
        output.seek(0)
        return Run(seconds, peak / peak_memory.MB, output.read())


def measure_program(program: Program, rounds: int) -> dict:
    """Return the seconds and the peak MB of each round by side, and each stopped side's limit."""
    runs: dict[str, list[Run]] = {}
    stopped: dict[str, float] = {}
    sample_s = None if program.is_short else SPARSE_SAMPLE_S

    def run_to_end(side: str, sample_s: float | None) -> Run:
        run = run_command(program.commands[side], sample_s, RUN_LIMIT_S)
        if run.output is None:
            raise TimeoutError(f"{side} took more than {RUN_LIMIT_S} s")
        return run

    for side in program.commands:
        if side not in program.stoppable:
            runs[side] = [run_to_end(side, sample_s)]
    limit_s = STOP_FACTOR * max(first.seconds for (first,) in runs.values())
    for side in program.stoppable:
        if (run := run_command(program.commands[side], sample_s, limit_s)).output is None:
            stopped[side] = limit_s
        else:
            runs[side] = [run]
    repeated = [side for side in runs if side not in program.once]
    for number in range(1, rounds):
        for side in reversed(repeated) if number % 2 else repeated:
            runs[side].append(run_to_end(side, sample_s))
    first, *others = (run.output for side in runs for run in runs[side])
    if program.is_same and not all(program.is_same(first, other) for other in others):
        raise ValueError("the results of the sides differ")
    seconds = {side: [run.seconds for run in runs[side]] for side in runs}
    if program.is_short:
        runs = {side: [run_to_end(side, DENSE_SAMPLE_S)] for side in runs}
    peaks = {side: [run.peak_mb for run in runs[side]] for side in runs}
    return {"time": seconds, "memory": peaks, "stopped": stopped}


def compare_rounds(ours: Sequence[float], peer: Sequence[float]) -> Measurement:
    """Return the ratio of the medians, between the lowest and the highest ratio of a round."""
    medians = statistics.median(ours), statistics.median(peer)
    ratios = [a / b for a, b in zip(ours, peer, strict=True)]
    note = "{:.4g} against {:.4g}".format(*medians)
    return Measurement(medians[0] / medians[1], min(ratios), max(ratios), len(ratios), note)


def measure_programs(programs: Iterable[Program], rounds: int) -> Findings:
    """Measure all programs. One that fails is reported, and the others still run."""
    found = Findings(raw={"programs": {}})
    for program in programs:
        if absent := [package for package in program.packages if not find_spec(package)]:
            costs = {"missing": f"{absent[0]}: not installed"}
        else:
            try:
                costs = measure_program(program, rounds)
            except (subprocess.CalledProcessError, TimeoutError, ValueError) as error:
                traceback.print_exc()
                costs = {"missing": f"failed with {type(error).__name__}"}
                found.errors.append(f"{program.name} {costs['missing']}")
        found.raw["programs"][program.name] = costs | {"label": program.label}
        for row in program.rows:
            name = program.declare(row).name
            if "missing" in costs:
                found.unmeasured[name] = costs["missing"]
            else:
                sides = costs[row.cost]
                found.figures[name] = compare_rounds(sides[row.side], sides[row.peer])
    return found
