"""The detached tasks of a script, as a release saves them with `data_dir`: saved_tasks.py DIR.

The check resumes the tasks without their script, so it calls every function of the package that
their pickles name. They hold bytecode, and therefore need the Python version in DIR/python.txt.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import outside

import dsm_native as dsm

NAME = "released_tasks"
PYTHON = sys.implementation.cache_tag
TIMEOUT_S = 60
RESULTS = {
    "gate": [1, 2],
    "classes": (123, "L", 2, 4),
    "callable": [3, 6],
    "closure": 13,
    "globals": (2, 1999**2, [59, 10], 7, [1, 2]),
    "wrappers": (55, "list", "other"),
    "memoized": (3, 3, 5, 2),
    "arrays": (40_000, [97, 98]),
    "handles": ("hello", 1, 2, 1),
    "settings": "EUR",
    "causal": "post",
}


def stop() -> None:
    command = [sys.executable, "-m", "dsm_native", "stop", NAME]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def save(directory: Path) -> None:
    with outside.copy_scripts() as folder:
        try:
            outside.run_script(folder / "saved_script.py", NAME, "data")
        finally:
            stop()
        shutil.copytree(folder / "data", directory)
    (directory / "python.txt").write_text(f"{PYTHON}\n")


def can_run(directory: Path) -> bool:
    return (directory / "python.txt").read_text().strip() == PYTHON


def check_outcomes(cluster: dsm.Cluster) -> None:
    tasks = cluster.region("tasks")
    cluster.queue("gate").put([1, 2])
    assert {name: tasks[name].result(TIMEOUT_S) for name in RESULTS} == RESULTS
    assert sorted(cluster.queue("products").get(timeout=TIMEOUT_S) for _ in range(3)) == [0, 3, 6]
    if "file" in tasks:  # only 0.8.0 has saved a task whose argument is a writable file
        assert tasks["file"].result(TIMEOUT_S) == "text"
    basket = tasks["result"].result(0)
    assert (type(basket).__name__, basket.size.letter, basket.total) == ("Basket", "L", 30)
    for name, order in ("error", 7), ("late error", 8):
        error = tasks[name].exception(TIMEOUT_S)
        found = type(error).__name__, str(error), error.reason
        assert found == ("RefusedError", f"order {order}: sold out", "sold out")
        assert "in refuse" in str(error.__cause__)
    assert type(tasks["own error"].exception(0)) is dsm.KeyNotFoundError


def check(directory: Path) -> None:
    with dsm.open(NAME, data_dir=directory) as cluster:
        try:
            check_outcomes(cluster)
        finally:
            stop()


if __name__ == "__main__":
    save(Path(sys.argv[1]))
