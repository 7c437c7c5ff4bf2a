"""Numeric programs without any thread variable: a loop, joblib, and both pools.

A time runs from the interpreter's start to its exit. The same run gives the peak memory. The
standard pool can take minutes, so it runs once and is stopped at a multiple of joblib's time.
"""

import contextlib
import math
import os
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from benches.harness import peak_memory
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

TIME_LIMIT_S = 1200
ROUNDS = 3
SAMPLE_S = 0.2
STOP_FACTOR = 2
PEERS = {
    "loop": "Loop",
    "standard": "Standard pool",
    "standard_limited": "Standard pool, limited",
    "fork": "`mp.Pool`",
    "forkserver": '`mp.Pool`, "forkserver"',
}
LIMITED = ("joblib", "fork", "forkserver", "standard_limited")
PROGRAMS = {  # the label, the package, and the aim under "fork"
    "least_squares": ("Least squares in numpy", "numpy", 0.5),
    "eigenvalues": ("Eigenvalues in numpy", "numpy", 0.5),
    "exponentials": ("Matrix exponentials in SciPy", "scipy", 0.5),
    "boosting": ("Gradient boosting in scikit-learn", "sklearn", 0.5),
    "clusters": ("k-means in scikit-learn", "sklearn", 0.5),
    "transformer": ("A transformer layer in PyTorch", "torch", 0.4),
}
TARGETS = tuple(
    Target(f"numeric_{name}_{row}", f"{label}: {what} / joblib", *bounds)
    for name, (label, _, aim) in PROGRAMS.items()
    for row, what, *bounds in (
        ("fork", 'time with "fork"', 0.75, aim),
        ("forkserver", 'time with "forkserver"', 1.1, None),
        ("memory", 'memory with "fork"', 1.0, None),
    )
)


class Run(NamedTuple):
    seconds: float
    peak_mb: float
    result: float


def remove_thread_variables() -> dict[str, str]:
    """Return the environment without them, so that each peer has its own default."""
    return {key: value for key, value in os.environ.items() if "THREAD" not in key}


def run_program(name: str, peer: str, scale: float, limit_s: float = math.inf) -> Run | None:
    """Return None if the program was stopped at the limit."""
    command = [sys.executable, Path(__file__).with_name("_numeric.py"), name, peer, str(scale)]
    variables = remove_thread_variables()
    peak, parents, start = 0, {}, time.perf_counter()
    with (
        tempfile.TemporaryFile() as output,  # a pipe would also wait for the fork server's exit
        subprocess.Popen(command, env=variables, stdout=output) as process,
        open(os.pidfd_open(process.pid), "rb", buffering=0) as exit_event,
    ):
        while not select.select([exit_event], [], [], SAMPLE_S)[0]:
            family = peak_memory.list_family(process.pid, parents)
            peak = max(peak, peak_memory.sample_bytes(family))
            if time.perf_counter() - start > limit_s:
                for pid in family:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                return None
        seconds = time.perf_counter() - start
        assert process.wait() == 0, f"{name} failed with {peer}"
        output.seek(0)
        return Run(seconds, peak / peak_memory.MB, float(output.read()))


def measure_program(name: str, scale: float, rounds: int) -> dict[str, dict[str, list[float]]]:
    """Return the seconds and the peak MB of each round, by peer. A stopped peer has no rounds."""
    run_program(name, "loop", 0)  # warms the file cache
    runs: dict[str, list] = {peer: [] for peer in LIMITED}
    for number in range(rounds):
        for peer in reversed(LIMITED) if number % 2 else LIMITED:
            runs[peer].append(run_program(name, peer, scale))
    limit_s = STOP_FACTOR * statistics.median(run.seconds for run in runs["joblib"])
    runs["loop"] = [run_program(name, "loop", scale)]
    runs["standard"] = [run] if (run := run_program(name, "standard", scale, limit_s)) else []
    results = [run.result for peer in runs for run in runs[peer]]
    # The number of threads changes the rounding.
    assert math.isclose(min(results), max(results), rel_tol=1e-5), f"the results of {name} differ"
    return {
        "time": {peer: [run.seconds for run in runs[peer]] for peer in runs},
        "memory": {peer: [run.peak_mb for run in runs[peer]] for peer in runs},
    }


def measure(quick: bool) -> Findings:
    found = Findings()
    for name, (_, package, _) in PROGRAMS.items():
        row = f"numeric_{name}"
        if absent := [one for one in (package, "joblib", "threadpoolctl") if not find_spec(one)]:
            for cost in ("fork", "forkserver", "memory"):
                found.unmeasured[f"{row}_{cost}"] = f"{absent[0]}: not installed"
            continue
        rounds = found.raw[row] = measure_program(name, *((0, 1) if quick else (1, ROUNDS)))
        for method in ("fork", "forkserver"):
            times = rounds["time"][method], rounds["time"]["joblib"]
            note = " against ".join(f"{statistics.median(seconds):.2f} s" for seconds in times)
            found.figures[f"{row}_{method}"] = ratio(*times, note)
        peaks = rounds["memory"]
        found.figures[f"{row}_memory"] = peak_memory.compare(peaks["fork"], peaks["joblib"])
    return found
