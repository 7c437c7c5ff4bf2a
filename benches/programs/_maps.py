"""Whole programs with one map: `python _maps.py PROGRAM PEER METHOD SCALE`.

Each uses its peer's default settings, and prints its seconds from the pool's start to its end, and
a digest of its results. It imports nothing from `benches`.
"""

import importlib
import multiprocessing
import sys
import time
from collections.abc import Callable
from functools import partial

import numpy as np

WORKERS, SLEEPERS = 2, 16
ITEMS = 200
COLUMNS = 1000


def score_rows(table: np.ndarray, number: int) -> float:
    return float(table[number::ITEMS].sum())


def score_frame(frame, number: int) -> float:
    return float(frame.iloc[number::ITEMS].to_numpy().sum())


class Model:
    def __init__(self, table: np.ndarray) -> None:
        self.table = table

    def score(self, number: int) -> float:
        return score_rows(self.table, number)


def create_table(megabytes: float) -> np.ndarray:
    rows = int(megabytes * 1e6 / 8 / COLUMNS)
    return np.arange(rows * COLUMNS, dtype=float).reshape(rows, COLUMNS)


def pass_frame(scale: float) -> tuple[Callable, list[tuple]]:
    import pandas as pd

    frame = pd.DataFrame(create_table(100 * scale), copy=False)
    return score_frame, [(frame, number) for number in range(ITEMS)]


def number_items(function: Callable) -> tuple[Callable, list[tuple]]:
    return function, [(number,) for number in range(ITEMS)]


def wait(seconds: float) -> float:
    time.sleep(seconds)
    return seconds


def sleep_for(durations: list[float], scale: float) -> tuple[Callable, list[tuple]]:
    """Return a map that takes two seconds if all workers stay busy."""
    factor = 2 * scale * SLEEPERS / sum(durations)
    return wait, [(seconds * factor,) for seconds in durations]


REPEATING = {
    "partial": lambda scale: number_items(partial(score_rows, create_table(300 * scale))),
    "method": lambda scale: number_items(Model(create_table(50 * scale)).score),
    "starmap": pass_frame,
}
UNEVEN = {
    "sorted": partial(sleep_for, [1 / (rank + 20) for rank in range(2000)]),
    "region": partial(sleep_for, [50 if 900 <= at < 1100 else 1 for at in range(2000)]),
    "resumed": partial(sleep_for, [at >= 3600 for at in range(4000)]),
}


def run_map(peer: str, method: str, workers: int, function: Callable, items: list[tuple]) -> list:
    if peer == "joblib":
        import joblib

        return joblib.Parallel(workers)(joblib.delayed(function)(*item) for item in items)
    if peer == "mpire":
        import mpire

        with mpire.WorkerPool(workers, start_method=method) as pool:
            return pool.map(function, items)
    module = importlib.import_module("dsm_native.mp") if peer == "ours" else multiprocessing
    with module.get_context(method).Pool(workers) as pool:
        return pool.starmap(function, items, 1 if peer == "ideal" else None)


if __name__ == "__main__":
    program, peer, method, scale = sys.argv[1:]
    work = (REPEATING | UNEVEN)[program](float(scale))
    start = time.perf_counter()
    results = run_map(peer, method, SLEEPERS if program in UNEVEN else WORKERS, *work)
    print(time.perf_counter() - start, hash(tuple(results)))
