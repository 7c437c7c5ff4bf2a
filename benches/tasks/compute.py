"""Parallel compute beside loky, ProcessPoolExecutor and `torch.load(mmap=True)`.

Each workload runs in its own process with workers that have already started. A figure is our time
divided by the peer's, as the median over alternating rounds.
"""

import argparse
import json
import multiprocessing
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import numpy as np

import dsm_native as dsm
from benches.harness.rounds import Findings, ratio, spread
from benches.harness.targets import Target

TIME_LIMIT_S = 300
WORKERS = 2
LOADERS = 4
Seconds = dict[str, list[float]]


def alternate(ours: Callable[[], object], peer: Callable[[], object], rounds: int) -> Seconds:
    """Time both in turns, after one turn that warms them up."""
    taken: Seconds = {"dsm": [], "peer": []}
    for number in range(rounds + 1):
        for name, call in [("dsm", ours), ("peer", peer)][:: 1 if number % 2 else -1]:
            started = time.perf_counter()
            call()
            taken[name].append(time.perf_counter() - started)
    return {name: seconds[1:] for name, seconds in taken.items()}


def grid_search(rounds: int, scale: float) -> Seconds:
    """Run 120 small fits on 40 MB."""
    import joblib
    from sklearn.linear_model import Ridge
    from sklearn.model_selection import GridSearchCV

    import dsm_native.joblib_backend  # noqa: F401

    features = np.random.default_rng(1).normal(size=(int(100_000 * scale), 50))
    labels = features[:, 0] + 1
    grid = {"alpha": np.logspace(-3, 3, max(2, int(40 * scale)))}

    def fit(backend: str, **settings: object) -> None:
        with joblib.parallel_config(backend, **settings):
            GridSearchCV(Ridge(), grid, cv=3, n_jobs=WORKERS, refit=False).fit(features, labels)

    with dsm.Cluster(nodes=WORKERS) as cluster:
        return alternate(lambda: fit("dsm_native", cluster=cluster), lambda: fit("loky"), rounds)


def first_of(array: np.ndarray) -> float:
    return float(array[0])


def read_only_array(rounds: int, _scale: float, mapped: bool = False) -> Seconds:
    """Run 100 tasks, each with a new 1 MiB array that it may not change.

    Each task is awaited before the next is submitted, unless `mapped` passes all to one `map`.
    """
    array = np.ones(1 << 17)
    arrays = [array + number for number in range(100 * mapped)]

    def submit_all(executor) -> None:
        if mapped:
            list(executor.map(first_of, arrays))
            return
        for number in range(100):
            array[0] = number  # so that each call has to send the array
            executor.submit(first_of, array).result()

    with ProcessPoolExecutor(WORKERS, multiprocessing.get_context("fork")) as peer:
        submit_all(peer)
        with dsm.Cluster(nodes=WORKERS) as cluster, cluster.executor(read_only_args=True) as ours:
            return alternate(lambda: submit_all(ours), lambda: submit_all(peer), rounds)


def open_weights(path: str | None, step: int) -> float:
    """Open the weights from the file or the cluster, and read every `step`-th element."""
    import torch

    state = torch.load(path, mmap=True) if path else dsm.current().default.view("weights")
    return sum(float(tensor.view(-1)[::step].sum()) for tensor in state.values())


def state_dict(rounds: int, scale: float, step: int) -> Seconds:
    """Have four workers each open a state_dict of 400 MB and read every `step`-th element."""
    import torch

    state = {f"layer{n}": torch.ones(1000, int(1000 * scale)) for n in range(100)}
    with tempfile.TemporaryDirectory() as folder, dsm.Cluster(LOADERS, 1) as cluster:
        path = str(Path(folder, "weights.pt"))
        torch.save(state, path)
        cluster["weights"] = state

        def open_all(source: str | None) -> None:
            futures = [cluster.submit(open_weights, source, step, node=n) for n in range(LOADERS)]
            for future in futures:
                future.result()

        return alternate(lambda: open_all(None), lambda: open_all(path), 2 * rounds)


# By the name of the target: the workload and the packages that it needs.
WORKLOADS = {
    "task_grid_search": (grid_search, ("sklearn", "joblib")),
    "task_read_only_array": (read_only_array, ()),
    "task_read_only_map": (partial(read_only_array, mapped=True), ()),
    "task_state_dict": (partial(state_dict, step=1 << 30), ("torch",)),
    "task_state_dict_read": (partial(state_dict, step=1024), ("torch",)),
}


def compute(rounds: int, scale: float) -> Findings:
    """Measure all workloads. `scale` multiplies the size of their data."""
    found = Findings()
    for name, (_, packages) in WORKLOADS.items():
        if missing := [package for package in packages if not find_spec(package)]:
            found.unmeasured[name] = f"{missing[0]}: not installed"
            continue
        command = [sys.executable, "-m", __name__, name, str(rounds), str(scale)]
        taken = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
        ours, peer = (spread(taken[side]).value * 1e3 for side in ("dsm", "peer"))
        note = f"ours {ours:.1f} ms, the peer {peer:.1f} ms"
        found.figures[name] = ratio(taken["dsm"], taken["peer"], note)
        found.raw[f"seconds_{name}"] = taken
    return found


TARGETS = (
    Target("task_grid_search", "GridSearchCV, 120 fits on 40 MB: dsm_native / loky", 1.0, 0.85),
    Target(
        "task_read_only_array",
        "task with a read-only 1 MiB array: dsm_native / ProcessPoolExecutor",
        1 / 30,
        1 / 60,
    ),
    Target(
        "task_read_only_map",
        "map over 100 read-only 1 MiB arrays: dsm_native / ProcessPoolExecutor",
        None,
        None,
    ),
    Target(
        "task_state_dict",
        "4 workers open a 400 MB state_dict: dsm_native / torch.load(mmap=True)",
        1.0,
        0.5,
    ),
    Target(
        "task_state_dict_read",
        "4 workers open a state_dict and read every page: dsm_native / torch.load(mmap=True)",
        None,
        None,
    ),
)


def measure(quick: bool) -> Findings:
    if quick:
        return compute(rounds=2, scale=0.02)
    return compute(rounds=3, scale=1.0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("rounds", type=int)
    parser.add_argument("scale", type=float)
    options = parser.parse_args()
    json.dump(WORKLOADS[options.workload][0](options.rounds, options.scale), sys.stdout)
