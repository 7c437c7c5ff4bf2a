"""Unchanged packages from PyPI, with and without the recipe that assigns the standard names.

A time runs from the interpreter's start to its exit. The same run gives the peak memory, which is
therefore sampled seldom. The runs that lose a worker have a smaller input, and run concurrently.
"""

import contextlib
import os
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import NamedTuple

from benches.harness import peak_memory
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from benches.programs.numeric import remove_thread_variables

TIME_LIMIT_S = 600
WORKERS = 2
ROUNDS = 5
SAMPLE_S = 0.1
HANG_S = 3  # none of the programs sleeps by itself
SMALL_SCALE = 0.1
PEERS = ("ours", "standard")
PROGRAMS = {  # the group `published` of pyproject.toml pins the versions
    "dask": "standardizes an array of 160 MB with its process scheduler",
    "batchgenerators": "augments 120 batches of 4 MB",
    "dynesty": "samples a Gaussian with 200 live points",
    "tqdm": "compares 5,000 pairs of strings with `process_map`",
    "emcee": "fits a differential equation with 16 walkers",
    "pylint": "checks the package `json`",
}
TARGETS = tuple(
    Target(f"published_{name}_{cost}", f"{name} {job}: {cost} / standard library", None, None)
    for name, job in PROGRAMS.items()
    for cost in ("time", "memory")
)


class Run(NamedTuple):
    seconds: float
    peak_mb: float
    status: int | None  # None after a hang
    digest: bytes
    errors: str


def count_ticks(family: list[int]) -> int:
    """Return the CPU time that the processes have used."""
    ticks = 0
    for pid in family:
        with contextlib.suppress(OSError):  # it has exited
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            ticks += sum(map(int, fields[11:13]))
    return ticks


def watch(process: subprocess.Popen, may_hang: bool) -> tuple[float, int | None]:
    """Return the peak MB and the exit status. A run that may hang is watched for that instead."""
    peak, parents, ticks, active = 0, {}, 0, time.monotonic()
    with open(os.pidfd_open(process.pid), "rb", buffering=0) as exit_event:
        while not select.select([exit_event], [], [], SAMPLE_S)[0]:
            family = peak_memory.list_family(process.pid, parents)
            if not may_hang:
                peak = max(peak, peak_memory.sample_bytes(family))
            elif (used := count_ticks(family)) != ticks:
                ticks, active = used, time.monotonic()
            elif time.monotonic() - active > HANG_S:
                for pid in family:  # a resource tracker ignores this signal, and cleans up
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGTERM)
                return 0, None
    return peak / peak_memory.MB, process.wait()


def run_program(name: str, peer: str, scale: float, kill_marker: str = "") -> Run:
    script = Path(__file__).with_name("_published.py")
    command = [sys.executable, script, name, peer, str(scale), str(WORKERS)]
    variables = remove_thread_variables()
    variables["KILL_MARKER"] = kill_marker
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile("w+") as errors:
        start = time.perf_counter()
        with subprocess.Popen(command, env=variables, stdout=output, stderr=errors) as process:
            peak, status = watch(process, bool(kill_marker))
        seconds = time.perf_counter() - start
        output.seek(0)
        errors.seek(0)
        run = Run(seconds, peak, status, output.read(), errors.read())
    assert kill_marker or status == 0, run.errors
    return run


def kill_worker(name: str, digest: bytes, peer: str) -> str:
    """Return the outcome of a run that loses a worker. `digest` is that of an undisturbed run."""
    with tempfile.TemporaryDirectory() as folder:
        marker = Path(folder, "killed")
        run = run_program(name, peer, SMALL_SCALE, str(marker))
        assert marker.exists(), f"no worker of {name} was killed\n{run.errors}"
    if run.status != 0:
        return "hangs" if run.status is None else "fails"
    return "completes" if run.digest == digest else "wrong result"


def measure_program(name: str, scale: float, rounds: int) -> dict[str, dict[str, list]]:
    """Return the seconds, the peak MB and the outcome of a kill in each round, by peer."""
    digest = run_program(name, "standard", SMALL_SCALE).digest
    with ThreadPoolExecutor(2 * rounds) as threads:  # these runs also warm the file cache
        outcomes = list(threads.map(partial(kill_worker, name, digest), PEERS * rounds))
    runs: dict[str, list[Run]] = {peer: [] for peer in PEERS}
    for number in range(rounds):
        for peer in reversed(PEERS) if number % 2 else PEERS:
            runs[peer].append(run_program(name, peer, scale))
    digests = {run.digest for peer in PEERS for run in runs[peer]}
    assert len(digests) == 1, f"the results of {name} differ"
    return {
        "time": {peer: [run.seconds for run in runs[peer]] for peer in PEERS},
        "memory": {peer: [run.peak_mb for run in runs[peer]] for peer in PEERS},
        "kill": {peer: outcomes[index :: len(PEERS)] for index, peer in enumerate(PEERS)},
    }


def measure(quick: bool) -> Findings:
    found = Findings()
    for name in PROGRAMS:
        row = f"published_{name}"
        try:
            release = version(name)
        except PackageNotFoundError:
            for cost in ("time", "memory"):
                found.unmeasured[f"{row}_{cost}"] = f"{name}: not installed"
            continue
        rounds = measure_program(name, *((SMALL_SCALE, 1) if quick else (1, ROUNDS)))
        found.raw[row] = rounds | {"version": release}
        times = rounds["time"].values()
        note = " against ".join(f"{statistics.median(seconds):.2f} s" for seconds in times)
        found.figures[f"{row}_time"] = ratio(*times, note)
        found.figures[f"{row}_memory"] = peak_memory.compare(*rounds["memory"].values())
    return found
