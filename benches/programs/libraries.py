"""Complete programs on scikit-learn, SciPy, pandas and a frozen file, with both pools.

A time runs from the interpreter's start to its exit. Peak memory comes from separate runs, which
also warm the file cache. An unmeasured run builds the frozen file, and all of that file counts as
our memory.
"""

import itertools
import pickle
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benches.harness import peak_memory
from benches.harness.programs import remove_thread_variables
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

TIME_LIMIT_S = 600
WORKERS = 4
ROUNDS = 3
PRODUCTS = 200_000
PEERS = ("ours", "standard")
METHODS = ("forkserver", "fork")
PROGRAMS = {
    "catalog": f"5,000 orders are priced from a frozen file of {PRODUCTS:,} products",
    "model": "scikit-learn predicts with a frozen model of 100 MB",
    "images": "SciPy filters 100 images of 1.2 MB",
    "groups": "pandas transforms two million rows in 200 groups",
    "equations": "SciPy solves 100 differential equations",
}
TARGETS = tuple(
    Target(
        f"program_{name}_{method}_{quantity}",
        f"{label}: {quantity} with {WORKERS} {method} workers / standard pool",
        None,
        None,
    )
    for name, label in PROGRAMS.items()
    for method in METHODS
    for quantity in ("time", "memory")
)


def write_catalog(folder: Path, count: int) -> None:
    products = {
        f"product {n}": {"name": f"article number {n}", "cents": n % 9973, "stock": [n % 7, n % 3]}
        for n in range(count)
    }
    (folder / "catalog.pickle").write_bytes(pickle.dumps(products, 5))


def run_program(
    name: str, method: str, folder: Path, quick: bool
) -> dict[str, dict[str, list[float]]]:
    """Return the seconds and the peak MB of each round, by quantity and peer."""
    script, scale = str(Path(__file__).with_name("_programs.py")), "0.01" if quick else "1"
    commands = {
        peer: [sys.executable, script, name, peer, method, scale, str(WORKERS)] for peer in PEERS
    }
    variables = remove_thread_variables()
    variables["PROGRAM_DATA"], file_mb = str(folder), 0.0
    if name == "catalog":
        subprocess.run(commands["ours"], env=variables, stdout=subprocess.DEVNULL, check=True)
        file_mb = (folder / "catalog.frozen").stat().st_size / peak_memory.MB
    memory = {peer: [peak_memory.measure_command(commands[peer], variables)] for peer in PEERS}
    memory["ours"] = [peak + file_mb for peak in memory["ours"]]
    seconds: dict[str, list[float]] = {peer: [] for peer in PEERS}
    with tempfile.TemporaryFile() as output:  # a pipe would also wait for the fork server's exit
        for number in range(1 if quick else ROUNDS):
            for peer in reversed(PEERS) if number % 2 else PEERS:
                start = time.perf_counter()
                subprocess.run(commands[peer], env=variables, stdout=output, check=True)
                seconds[peer].append(time.perf_counter() - start)
        output.seek(0)
        assert len(set(output)) == 1, f"the results of {name} differ"
    return {"time": seconds, "memory": memory}


def measure(quick: bool) -> Findings:
    found = Findings()
    with tempfile.TemporaryDirectory() as folder:
        write_catalog(Path(folder), 1000 if quick else PRODUCTS)
        for name, method in itertools.product(PROGRAMS, METHODS):
            row = f"program_{name}_{method}"
            rounds = found.raw[row] = run_program(name, method, Path(folder), quick)
            times = rounds["time"].values()
            note = " against ".join(f"{statistics.median(seconds):.2f} s" for seconds in times)
            found.figures[f"{row}_time"] = ratio(*times, note)
            found.figures[f"{row}_memory"] = peak_memory.compare(*rounds["memory"].values())
    return found
