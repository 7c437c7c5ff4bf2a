"""`dsm_native.mp.Pool` beside the standard pool and mpire, for each kind of data and of call.

Each task returns its argument, so the times are those of the transport. All pools are forked and
warm. mpire takes part in `map`, its fastest call. Run this module to print every cell.

A full garbage collection of the imported libraries takes longer than a round, and would fall on
one contender by chance. The objects that exist before a measurement are therefore frozen. Each
contender still pays for collecting the objects that it creates.

The peak memory of each kind comes from a separate process, which runs all calls on a new pool.
"""

import collections
import dataclasses
import datetime
import decimal
import gc
import multiprocessing
import pathlib
import statistics
import sys
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec

from benches.harness import peak_memory
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, Measurement, ratio, spread
from benches.harness.targets import Target
from dsm_native import mp

WORKERS = 2
PEERS = {"standard": "`multiprocessing.Pool`", "mpire": "mpire"}


@dataclasses.dataclass
class Reading:
    value: float
    sensor: str


def list_kinds() -> dict[str, tuple[int, Callable]]:
    """Return the number of items of each kind, and a function that creates one."""
    import numpy as np
    import pandas as pd

    today = datetime.date.today()
    return {
        "float": (50_000, float),
        "dict": (10_000, lambda n: {"id": n, "title": f"order {n}", "day": today}),
        "dataclass": (10_000, lambda n: Reading(n, "north")),
        "path": (4000, lambda n: pathlib.Path("images", f"{n}.png")),
        "Counter": (3000, lambda n: collections.Counter(f"letters of {n}")),
        "words": (5000, lambda n: f"line {n} of a text with a few words".split()),
        "Decimal, UUID": (4000, lambda n: (decimal.Decimal(n), uuid.UUID(int=n))),
        "text, 50 KB": (300, lambda n: str(n).ljust(50_000)),
        "bytes, 300 KB": (64, lambda n: bytes([n]) * 300_000),
        "numpy scalar": (6000, np.float32),
        "array, 80 B": (4000, lambda n: np.arange(10) + n),
        "dict of arrays": (2000, lambda n: {"input": np.ones(20), "loss": np.float64(n)}),
        "array, 20 KB": (800, lambda n: np.arange(2500) + n),
        "array, 1 MB": (32, lambda n: np.arange(125_000) + n),
        "Series": (200, lambda n: pd.Series([n, "text"], ["id", "label"])),
        "frame, 100 rows": (160, lambda n: pd.DataFrame({"id": range(n, n + 100), "label": "a"})),
    }


def echo(item):
    return item


def apply_each(pool, items: list) -> list:
    pending = [pool.apply_async(echo, [item]) for item in items]
    return [result.get() for result in pending]


def map_in_sixteens(pool, items: list) -> list:
    starts = range(0, len(items), 16)
    return [item for start in starts for item in pool.map(echo, items[start : start + 16])]


CALLS = {  # each with whether it gets all items, or only as many as suit calls of one item
    "map": (lambda pool, items: pool.map(echo, items), True),
    "imap": (lambda pool, items: list(pool.imap(echo, (item for item in items))), False),
    "imap, 100": (lambda pool, items: list(pool.imap_unordered(echo, items, 100)), True),
    "apply_async": (apply_each, False),
    "maps of 16": (map_in_sixteens, False),
}


def select_items(everything: list, takes_all: bool) -> list:
    return everything if takes_all else everything[: min(400, max(32, len(everything) // 8))]


def run_calls(module, count: int, create: Callable) -> None:
    with module.get_context("fork").Pool(WORKERS) as pool:
        everything = [create(number) for number in range(count)]
        for call, takes_all in CALLS.values():
            call(pool, select_items(everything, takes_all))


def compare_memory(kinds: dict[str, tuple[int, Callable]]) -> Measurement:
    """Return the ratio of the peaks for the kind where it is highest."""
    cells = []
    for kind, workload in kinds.items():
        peaks = (
            [peak_memory.measure_call(run_calls, module, *workload) for _ in range(2)]
            for module in (mp, multiprocessing)
        )
        cell = peak_memory.compare(*peaks)
        cells.append(dataclasses.replace(cell, note=f"{kind}: {cell.note}"))
    return max(cells, key=lambda cell: cell.value)


@contextmanager
def frozen_heap():
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


def time_rounds(contenders: dict[str, Callable], count: int, rounds: int) -> dict[str, list]:
    """Return the seconds of each round. Use it within `frozen_heap`, which unfreezes the items."""
    seconds = {name: [] for name in contenders}
    gc.freeze()
    for number in range(rounds):
        for name in list(contenders)[:: (-1) ** number]:
            gc.collect()
            start = time.perf_counter()
            results = contenders[name]()
            seconds[name].append(time.perf_counter() - start)
            assert len(results) == count
            del results
    return seconds


TARGETS = (
    Target("mp_grid_worst", "mp.Pool / standard pool, worst kind of data and call", 1.1, 0.9),
    Target("mp_grid_mean", "mp.Pool / standard pool, geometric mean of all kinds", 0.45, 0.25),
    Target("mp_grid_mpire", "mp.Pool.map / mpire, geometric mean of all kinds", None, None),
    Target("mp_grid_memory", "mp.Pool / standard pool, peak memory of the worst kind", None, None),
)
COMPARISONS = (
    Comparison("`mp.Pool.map` of 10,000 dicts", "mp map: dict", "ours", PEERS, 1),
    Comparison("`mp.Pool.map` of 32 arrays of 1 MB", "mp map: array, 1 MB", "ours", PEERS, 1),
)


def summarize(found: Findings) -> None:
    cells = {name: ratio(row["ours"], row["standard"], name) for name, row in found.raw.items()}
    found.figures["mp_grid_worst"] = max(cells.values(), key=lambda cell: cell.value)
    for target, peer in (("mp_grid_mean", "standard"), ("mp_grid_mpire", "mpire")):
        rows = [
            zip(row["ours"], row[peer], strict=True) for row in found.raw.values() if peer in row
        ]
        turns = zip(*rows, strict=True)
        if means := [statistics.geometric_mean(a / b for a, b in turn) for turn in turns]:
            found.figures[target] = spread(means)
        else:
            found.unmeasured[target] = f"{peer} is not installed"


def measure(quick: bool, rounds: int = 6) -> Findings:
    found, kinds, other = Findings(), list_kinds(), None
    with frozen_heap(), ExitStack() as stack:
        found.figures["mp_grid_memory"] = compare_memory({"float": (2, float)} if quick else kinds)
        pools = {
            name: stack.enter_context(module.get_context("fork").Pool(WORKERS))
            for name, module in (("ours", mp), ("standard", multiprocessing))
        }
        if find_spec("mpire"):
            from mpire import WorkerPool

            other = stack.enter_context(WorkerPool(WORKERS, start_method="fork", keep_alive=True))
            other.map(echo, range(WORKERS))
        for kind, (count, create) in kinds.items():
            everything = [create(number) for number in range(2 if quick else count)]
            for title, (call, takes_all) in CALLS.items():
                items = select_items(everything, takes_all)
                contenders = {name: partial(call, pool, items) for name, pool in pools.items()}
                if other and title == "map":
                    contenders["mpire"] = partial(
                        other.map, echo, list(zip(items)), concatenate_numpy_output=False
                    )
                seconds = time_rounds(contenders, len(items), 2 if quick else rounds)
                found.raw[f"mp {title}: {kind}"] = seconds
    summarize(found)
    return found


if __name__ == "__main__":
    findings = measure(False, *map(int, sys.argv[1:]))
    print(" " * 16, *(title.rjust(12) for title in CALLS))
    for kind in list_kinds():
        rows = [findings.raw[f"mp {title}: {kind}"] for title in CALLS]
        print(kind.ljust(16), *(f"{ratio(r['ours'], r['standard']).value:12.2f}" for r in rows))
    for target, figure in findings.figures.items():
        print(target, f"{figure.value:.2f}", figure.note)
