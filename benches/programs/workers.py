"""The time and peak memory of one job against the number of workers, for the README's chart."""

import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from benches.frozen import _job
from benches.frozen.pools import METHODS
from benches.harness import peak_memory
from benches.harness.rounds import Findings
from benches.harness.targets import Target

TIME_LIMIT_S = 300
ENTRIES = 200_000
ROUNDS = 3
WORKERS = (1, 2, 4, 8)
PEERS = {"ours": "`mp.Pool` and `freeze`", "standard": "standard pool"}
TARGETS = tuple(
    Target(
        f"memory_growth_{method}_{peer}",
        f"peak memory of {WORKERS[-1]} {method} workers over a dict / of one, {label}",
        None,
        None,
    )
    for method in METHODS
    for peer, label in PEERS.items()
)


def measure_curve(peer: str, method: str, entries: int, workers: tuple, rounds: int) -> dict:
    """Return the median seconds and the peak MB for each number of workers."""
    seconds: dict[int, list[float]] = {count: [] for count in workers}
    with tempfile.NamedTemporaryFile() as file:
        job = [sys.executable, _job.__file__, "dict", peer, method]
        scale = str(entries / _job.COUNTS["dict"])
        commands = {count: [*job, scale, str(count), file.name] for count in workers}
        peaks = [*map(peak_memory.measure_command, commands.values())]
        for count in workers * rounds:
            subprocess.run(commands[count], check=True)
            total, elapsed = json.loads(Path(file.name).read_text())
            assert total == sum(range(entries)), (method, peer)
            seconds[count].append(elapsed)
    medians = [*map(statistics.median, seconds.values())]
    return {"method": method, "peer": peer, "time": medians, "memory": peaks}


def measure(quick: bool) -> Findings:
    entries, workers, rounds = (1000, WORKERS[:2], 1) if quick else (ENTRIES, WORKERS, ROUNDS)
    found, curves = Findings(), []
    for method in METHODS:
        for peer in PEERS:
            curves.append(measure_curve(peer, method, entries, workers, rounds))
            peaks = curves[-1]["memory"]
            growth = peak_memory.compare(peaks[-1:], peaks[:1])
            found.figures[f"memory_growth_{method}_{peer}"] = growth
    found.raw["worker_curves"] = {"entries": entries, "workers": workers, "curves": curves}
    return found
