"""Maps of ordinary scripts beside the standard forked Pool and mpire, both with default chunks.

Each workload runs in its own process. Workers have already started, except in the row that times a
whole script. A figure is our time divided by a peer's, as the median over rotating rounds.
Frames and arrays have one more peer, a forked Pool that inherits them and is sent only indexes.
"""

import argparse
import json
import multiprocessing
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import dsm_native as dsm
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

TIME_LIMIT_S = 300
WORKERS = 2
FAR = 3
INHERITED: list = []
Seconds = dict[str, list[float]]
Workload = tuple[Callable, list | range]

SCRIPT = """
import pandas
{import_pool}

def double(number):
    return int(pandas.Series([number]).sum()) * 2

if __name__ == "__main__":
    with Pool(4) as pool:
        assert pool.map(double, range(16)) == list(range(0, 32, 2))
"""
IMPORTS = {
    "pool": "from dsm_native.mp import Pool",
    "standard": "import multiprocessing; Pool = multiprocessing.get_context('fork').Pool",
    "mpire": "from mpire import WorkerPool as Pool",
}


def square(number: int) -> int:
    return number * number


def split(line: str) -> list[str]:
    return line.split()


def spin(number: int) -> int:
    end = time.thread_time() + 0.0005
    while time.thread_time() < end:
        pass
    return number


def summarize(group) -> tuple[float, int]:
    return float((group["price"] * group["amount"]).sum()), group["city"].nunique()


def fill(number: int):
    import numpy as np

    return np.full(2 << 20, float(number))


def total(block) -> float:
    return float(block.sum())


def call_on_inherited(function: Callable, index: int) -> object:
    return function(INHERITED[index])


def integers(scale: float) -> Workload:
    return square, range(int(1_000_000 * scale))


def lines(scale: float) -> Workload:
    text = "line {} of a text in which the quick fox jumps over {} dogs"
    return split, [text.format(number, number % 97) for number in range(int(300_000 * scale))]


def short_tasks(scale: float) -> Workload:
    return spin, range(int(2_000 * scale))


def frame_groups(scale: float) -> Workload:
    import numpy as np
    import pandas as pd

    random, rows = np.random.default_rng(1), int(1_000_000 * scale)
    cities = np.array([f"city {number}" for number in range(500)], object)
    columns = {name: random.random(rows) for name in ("price", "amount", "tax", "weight")}
    columns |= {"key": random.integers(200, size=rows), "city": random.choice(cities, rows)}
    return summarize, [group for _, group in pd.DataFrame(columns).groupby("key")]


def large_results(scale: float) -> Workload:
    return fill, range(max(2, int(8 * scale)))


def array_blocks(scale: float) -> Workload:
    import numpy as np

    return total, np.array_split(np.ones(int((16 << 20) * scale)), 16)


def rotate(calls: dict[str, Callable[[], object]], rounds: int) -> Seconds:
    """Time the calls in turns, after one turn that warms them up.

    If mpire takes `FAR` times as long as the standard Pool in that turn, it is not repeated.
    """
    taken: Seconds = {name: [] for name in calls}
    names = list(calls)
    for number in range(rounds + 1):
        for name in names[number % len(names) :] + names[: number % len(names)]:
            started = time.perf_counter()
            result = calls[name]()
            taken[name].append(time.perf_counter() - started)
            del result
        if not number and "mpire" in names and taken["mpire"][0] > FAR * taken["standard"][0]:
            names.remove("mpire")
    return {name: seconds[1:] or seconds for name, seconds in taken.items()}


def time_maps(create: Callable[[float], Workload], rounds: int, scale: float) -> Seconds:
    """Time one workload on each kind of pool."""
    function, items = create(scale)
    if create in (frame_groups, array_blocks):
        INHERITED[:] = items
    with ExitStack() as opened:
        # The forked pools come first, so that their workers do not copy our threads.
        standard = opened.enter_context(multiprocessing.get_context("fork").Pool(WORKERS))
        calls = {"standard": partial(standard.map, function, items)}
        if INHERITED:
            by_index = partial(call_on_inherited, function)
            calls["inherited"] = partial(standard.map, by_index, range(len(items)))
        if find_spec("mpire"):
            from mpire import WorkerPool

            peer = opened.enter_context(WorkerPool(WORKERS, keep_alive=True))
            # mpire unpacks an iterable item into arguments, and would join the arrays it returns.
            rows = items if isinstance(items, range) else [(item,) for item in items]
            calls["mpire"] = partial(peer.map, function, rows, concatenate_numpy_output=False)
            peer.map(function, rows[:WORKERS], concatenate_numpy_output=False)
        calls["pool"] = partial(
            opened.enter_context(dsm.Pool(cluster=opened.enter_context(dsm.Cluster(WORKERS)))).map,
            function,
            items,
        )
        if create is integers:
            cluster = opened.enter_context(dsm.Cluster(WORKERS))
            calls["cluster"] = partial(cluster.map, function, items)
        return rotate(calls, rounds)


def time_script(rounds: int, _scale: float) -> Seconds:
    """Time a whole script that imports pandas and maps 16 items on four workers."""
    with tempfile.TemporaryDirectory() as folder:
        calls = {}
        for name, import_pool in IMPORTS.items():
            if name != "mpire" or find_spec("mpire"):
                path = Path(folder, f"with_{name}.py")
                path.write_text(SCRIPT.format(import_pool=import_pool))
                calls[name] = partial(subprocess.run, [sys.executable, path], check=True)
        return rotate(calls, rounds)


# By the name of the target: the measurement and the package that it needs.
WORKLOADS = {
    "map_integers": (partial(time_maps, integers), None),
    "map_words": (partial(time_maps, lines), None),
    "map_script": (time_script, "pandas"),
    "map_short_tasks": (partial(time_maps, short_tasks), None),
    "map_frame_groups": (partial(time_maps, frame_groups), "pandas"),
    "map_large_results": (partial(time_maps, large_results), "numpy"),
    "map_array_blocks": (partial(time_maps, array_blocks), "numpy"),
}


def maps(rounds: int, scale: float) -> Findings:
    """Measure all workloads. `scale` multiplies the size of their data."""
    found = Findings()
    for name, (_, package) in WORKLOADS.items():
        if package and not find_spec(package):
            found.unmeasured[name] = f"{package}: not installed"
            continue
        command = [sys.executable, "-m", __name__, name, str(rounds), str(scale)]
        taken = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
        found.raw[f"seconds_{name}"] = taken
        medians = {side: statistics.median(seconds) * 1e3 for side, seconds in taken.items()}
        mpire = f"{medians['mpire']:.0f} ms" if "mpire" in taken else "not installed"
        peers = f"the standard Pool {medians['standard']:.0f} ms, mpire {mpire}"
        for row, side in ((name, "pool"), ("map_cluster_integers", "cluster")):
            if side in taken:
                note = f"ours {medians[side]:.0f} ms, {peers}"
                found.figures[row] = ratio(taken[side], taken["standard"], note)
        if name == "map_integers":
            best = min(
                (side for side in POOLS if len(taken.get(side, ())) == rounds),
                key=medians.__getitem__,
            )
            found.figures["map_best_peer"] = ratio(taken["pool"], taken[best], f"the {best} pool")
    return found


TARGETS = (
    Target("map_cluster_integers", "1,000,000 integers: `cluster.map` / forked Pool", 1.0, 0.5),
    Target("map_integers", "1,000,000 integers: `Pool.map` / forked Pool", 1.0, 0.5),
    Target("map_best_peer", "the same / the faster of forked Pool and mpire", 1.0, 0.5),
    Target("map_words", "300,000 lines split into words: `Pool.map` / forked Pool", 1.0, 0.6),
    Target("map_script", "a script with pandas, 16 items on `mp.Pool(4)` / forked Pool", 1.3, 1.05),
    Target("map_short_tasks", "2,000 tasks of 0.5 ms: `Pool.map` / forked Pool", 1.05, 1.0),
    Target("map_frame_groups", "200 groups with a text column: `Pool.map` / forked Pool", 0.6, 0.3),
    Target("map_large_results", "results of 16 MB: `Pool.map` / forked Pool", 0.16, None),
    Target("map_array_blocks", "16 blocks of an array: `Pool.map` / forked Pool", 0.15, None),
)
POOLS = {
    "standard": "`multiprocessing.Pool`",
    "mpire": "mpire",
    "inherited": "Data inherited by fork",
}
COMPARISONS = (
    Comparison(
        "`dsm.Pool.map` of 200 groups of a frame",
        "seconds_map_frame_groups",
        "pool",
        POOLS,
        unit_s=1,
    ),
    Comparison(
        "A whole pandas script that maps 16 items",
        "seconds_map_script",
        "pool",
        POOLS,
        unit_s=1,
    ),
    Comparison(
        "`dsm.Pool.map` of 16 blocks of 8 MiB",
        "seconds_map_array_blocks",
        "pool",
        POOLS,
        unit_s=1,
    ),
)


def measure(quick: bool) -> Findings:
    if quick:
        return maps(rounds=2, scale=0.01)
    return maps(rounds=3, scale=1.0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("rounds", type=int)
    parser.add_argument("scale", type=float)
    options = parser.parse_args()
    json.dump(WORKLOADS[options.workload][0](options.rounds, options.scale), sys.stdout)
