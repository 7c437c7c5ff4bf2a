"""Maps that repeat a large input, and uneven maps, beside joblib, mpire and the standard pool.

No side has an option. The uneven maps sleep in 16 workers, and their ideal is the standard pool
with `chunksize=1`, in which each free worker takes the next item. `_maps.py` has the programs.
"""

import statistics
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from benches.harness import peak_memory
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

TIME_LIMIT_S = 900
ROUNDS, QUICK_SCALE = 3, 0.02
REPEATING = {
    "partial": "A `partial` with an array of 300 MB",
    "method": "A method of an object with an array of 50 MB",
    "starmap": "`starmap` with one frame of 100 MB in each item",
}
UNEVEN = {
    "sorted": "Files sorted by size",
    "region": "One slow region",
    "resumed": "A resumed job whose first 90 % are done",
}
PEERS = {"joblib": "joblib", "mpire": "mpire", "standard": "the standard pool"}
REPEATING_ROWS = {  # the text, the peer, the must and the aim
    **{peer: ("time", peer, None, None) for peer in PEERS},
    "joblib": ("time", "joblib", 0.6, 0.3),
    "forkserver": ('time with "forkserver"', "joblib", 0.8, None),
    "memory": ("peak memory", "joblib", 1.0, 0.6),
}
UNEVEN_ROWS = {
    "ideal": ("time", "ideal", 1.15, 1.05),
    **{peer: ("time", peer, None, None) for peer in PEERS},
}
ROWS = dict.fromkeys(REPEATING, REPEATING_ROWS) | dict.fromkeys(UNEVEN, UNEVEN_ROWS)
TARGETS = tuple(
    Target(f"maps_{name}_{row}", f"{label}: {what} / {PEERS.get(peer, 'the ideal')}", *bounds)
    for name, label in (REPEATING | UNEVEN).items()
    for row, (what, peer, *bounds) in ROWS[name].items()
)


def build_command(name: str, side: str, scale: float) -> list[str]:
    peer, method = ("ours", side) if side in ("fork", "forkserver") else (side, "fork")
    return [
        sys.executable,
        str(Path(__file__).with_name("_maps.py")),
        name,
        peer,
        method,
        str(scale),
    ]


def measure_times(name: str, sides: list[str], scale: float, rounds: int) -> dict[str, list[float]]:
    seconds, digests = {side: [] for side in sides}, set()
    for side in sides * rounds:
        elapsed, digest = subprocess.check_output(build_command(name, side, scale)).split()
        seconds[side].append(float(elapsed))
        digests.add(digest)
    assert len(digests) == 1, f"the results of {name} differ"
    return seconds


def measure(quick: bool) -> Findings:
    found, scale = Findings(), QUICK_SCALE if quick else 1
    absent = {package for package in ("joblib", "mpire", "pandas") if not find_spec(package)}
    for name, rows in ROWS.items():
        needs = absent & {"pandas"} if name == "starmap" else set()
        sides = [side for side in ("fork", *rows) if side not in ("memory", *absent) and not needs]
        seconds = measure_times(name, sides, scale, 1 if quick else ROUNDS) if sides else {}
        found.raw[f"maps_{name}"] = seconds
        for row, (_, peer, *_) in rows.items():
            key = f"maps_{name}_{row}"
            if peer not in seconds:
                found.unmeasured[key] = f"{min(needs, default=peer)}: not installed"
            elif row == "memory":
                commands = (build_command(name, side, scale) for side in ("fork", peer))
                peaks = ([peak_memory.measure_command(command)] for command in commands)
                found.figures[key] = peak_memory.compare(*peaks)
            else:
                times = seconds["forkserver" if row == "forkserver" else "fork"], seconds[peer]
                note = " against ".join(f"{statistics.median(one):.2f} s" for one in times)
                found.figures[key] = ratio(*times, note)
    return found
