"""Four workers open a DataFrame of 480 MB at once, with each way of sharing it.

dsm_native stores it in a region. The peers use a file in /dev/shm, which joblib maps and `pickle`
reads. The same four processes open each in turn, and the slowest determines the result.
"""

import importlib.util
import os
import pickle
import tempfile
import time
from functools import partial

import numpy as np

import dsm_native as dsm
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, ratio, spread
from benches.harness.targets import Target

WORKERS = 4
COLUMNS = 10
ROWS = 6_000_000  # of ten float64: 480 MB


def opened(how: str, path: str, meet: str) -> float:
    """Milliseconds until a worker can read any cell."""
    import joblib

    cluster = dsm.current()
    cluster.barrier(meet, WORKERS).wait()
    started = time.perf_counter()
    if how == "view":
        frame = cluster.default.view("frame")
    elif how == "joblib":
        frame = joblib.load(path + ".joblib", mmap_mode="r")
    else:
        with open(path + ".pickle", "rb") as file:
            frame = pickle.load(file)
    assert frame.iat[5, 3] == 1
    return 1e3 * (time.perf_counter() - started)


def opened_by_ray(frame, rounds: int) -> list[float]:
    """Time four actors that open the frame from Ray's object store."""
    from benches.peers.local_ray import ray, start_ray

    @ray.remote
    class Worker:
        def opened(self, references: list, at: float) -> float:
            time.sleep(max(0, at - time.monotonic()))
            started = time.perf_counter()
            assert ray.get(references[0]).iat[5, 3] == 1
            return 1e3 * (time.perf_counter() - started)

    with start_ray(num_cpus=WORKERS):
        stored, workers = [ray.put(frame)], [Worker.remote() for _ in range(WORKERS)]
        starts = (time.monotonic() + 0.1 for _ in range(rounds + 1))
        taken = [max(ray.get([one.opened.remote(stored, at) for one in workers])) for at in starts]
    return taken[1:]


def frames(rounds: int, rows: int = ROWS) -> Findings:
    """Measure each way to open the frame in turns."""
    try:
        import joblib
        import pandas as pd
    except ImportError as error:
        rows_of_it = ("frame_view", "frame_joblib", "frame_pickle", "frame_ray")
        return Findings(unmeasured=dict.fromkeys(rows_of_it, f"{error.name} is not installed"))
    frame = pd.DataFrame(np.ones((rows, COLUMNS)))
    taken: dict[str, list[float]] = {"view": [], "joblib": [], "pickle": []}
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder, dsm.Cluster(WORKERS, 1) as cluster:
        path = os.path.join(folder, "frame")
        cluster["frame"] = frame
        joblib.dump(frame, path + ".joblib")
        with open(path + ".pickle", "wb") as file:
            pickle.dump(frame, file, 5)
        for _ in range(rounds + 1):  # the first one imports what is needed
            for how, times in taken.items():
                times.append(max(cluster.map(partial(opened, how, path), ["opening"] * WORKERS)))
    taken = {how: times[1:] for how, times in taken.items()}
    found = Findings(raw={"frame_opened_ms": taken})
    found.figures["frame_view"] = spread(taken["view"])
    if rows < ROWS or importlib.util.find_spec("ray") is None:
        found.unmeasured["frame_ray"] = "ray: not installed, or left out of a quick run"
    else:
        taken["ray"] = opened_by_ray(frame, rounds)
    for how in taken.keys() - {"view"}:
        note = f"{spread(taken[how]).value:.1f} ms"
        found.figures[f"frame_{how}"] = ratio(taken[how], taken["view"], note)
    return found


TARGETS = (
    Target("frame_view", "view of a 480 MB DataFrame, 4 workers at once", 2.0, 1.0, "ms"),
    Target(
        "frame_joblib",
        "opening the DataFrame: joblib.load with mmap / view",
        1.0,
        None,
        at_least=True,
    ),
    Target("frame_pickle", "opening the DataFrame: pickle.load / view", 100.0, None, at_least=True),
    Target("frame_ray", "opening the DataFrame: ray.get / view", None, None, at_least=True),
)
COMPARISONS = (
    Comparison(
        "Opening a 480 MB data frame",
        "frame_opened_ms",
        "view",
        {"joblib": "`joblib.load` with mmap", "ray": "Ray"},
        unit_s=0.001,
    ),
)


def measure(quick: bool) -> Findings:
    if quick:
        return frames(rounds=2, rows=60_000)
    return frames(rounds=5)
