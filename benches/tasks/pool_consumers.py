"""The time and peak memory of each way to consume 600 MB of results, beside the standard library.

The results are arrays of 10 MB, unless a row gives another size. `_consumers.py` has the programs.
"""

import statistics
import subprocess
import sys

from benches.harness import peak_memory
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from benches.tasks import _consumers

TIME_LIMIT_S = 600
SIZE, ROUNDS = 10_000_000, 3
FACTOR, EXTRA_MB = 1.5, 100
TIME_BOUNDS = dict.fromkeys(["gather", "poll", "alternate", "serve"], (0.7, 0.25))
SIDES = {side: (sys.executable, side) for side in ("ours", "standard")}
LABELS = {way: label for way, (label, _, _) in _consumers.WAYS.items()}


def declare_rows(way: str) -> tuple[Target, Target]:
    name, what = f"mp_consume_{way}", f"600 MB of results, {LABELS[way]}"
    limit = f"({FACTOR} × standard + {EXTRA_MB} MB)"
    return (
        Target(name, f"{what}: time / standard", *TIME_BOUNDS.get(way, (1.1, None))),
        Target(f"{name}_memory", f"{what}: peak memory / {limit}", 1, None),
    )


TARGETS = tuple(target for way in LABELS for target in declare_rows(way))


def measure_way(way: str, sides: dict[str, tuple[str, str]], size: int, rounds: int) -> dict:
    """Return the times and the peak of each side, which is an interpreter and a kind of pool."""
    commands = {
        name: [python, "-P", _consumers.__file__, side, way, str(size)]
        for name, (python, side) in sides.items()
    }
    peaks = {name: [peak_memory.measure_command(command)] for name, command in commands.items()}
    seconds = {name: [] for name in commands}
    for name in [*commands] * rounds:
        seconds[name].append(float(subprocess.check_output(commands[name])))
    return {"seconds": seconds, "peak_mb": peaks}


def measure(quick: bool) -> Findings:
    found = Findings()
    for way in LABELS:
        row = f"mp_consume_{way}"
        raw = found.raw[row] = measure_way(way, SIDES, *((2000, 1) if quick else (SIZE, ROUNDS)))
        seconds, peaks = raw["seconds"].values(), raw["peak_mb"].values()
        note = "{:.2f} s against {:.2f} s".format(*map(statistics.median, seconds))
        found.figures[row] = ratio(*seconds, note)
        found.figures[f"{row}_memory"] = peak_memory.compare(*peaks, FACTOR, EXTRA_MB)
    return found
