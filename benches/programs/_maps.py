"""Whole programs with one map: `python _maps.py PROGRAM SIDE SCALE`.

Each uses its side's default settings, and prints a digest of its results. It imports nothing from
`benches`.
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


def run_map(side: str, workers: int, function: Callable, items: list[tuple]) -> list:
    if side == "joblib":
        import joblib

        return joblib.Parallel(workers)(joblib.delayed(function)(*item) for item in items)
    if side == "mpire":
        import mpire

        with mpire.WorkerPool(workers) as pool:
            return pool.map(function, items)
    if side in ("standard", "ideal"):
        context = multiprocessing.get_context("fork")
    else:
        context = importlib.import_module("dsm_native.mp").get_context(side)
    with context.Pool(workers) as pool:
        return pool.starmap(function, items, 1 if side == "ideal" else None)


if __name__ == "__main__":
    program, side, scale = sys.argv[1:]
    work = (REPEATING | UNEVEN)[program](float(scale))
    print(hash(tuple(run_map(side, SLEEPERS if program in UNEVEN else WORKERS, *work))))
