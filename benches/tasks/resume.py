"""The recipe that resumes a map, against `joblib.Memory`. Both have their default settings.

A round stores new items, and then skips them as a rerun would. joblib skips by the faster of a
repeated call and `check_call_in_cache`. It does not flush its files, and SQLite flushes each item.
"""

import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable

import dsm_native as dsm
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

SIZES = {"small": (100, 1000), "large": (1_000_000, 100)}  # the bytes of a result, and the items
TARGETS = (
    Target(
        "resume_skip_small", "skipping a finished item of 100 bytes / `joblib.Memory`", 0.25, None
    ),
    Target("resume_store_small", "storing a new item of 100 bytes / `joblib.Memory`", 1, None),
    Target("resume_skip_large", "skipping a finished item of 1 MB / `joblib.Memory`", 0.25, None),
    Target("resume_store_large", "storing a new item of 1 MB / `joblib.Memory`", 1, None),
)
COMPARISONS = tuple(
    Comparison(
        f"A map that stores its results: {target.what.partition(' / ')[0]}",
        target.name,
        "ours",
        {"joblib": "`joblib.Memory`"},
        1,
    )
    for target in TARGETS
    if target.name.endswith("large")
)


def work(item: int, size: int) -> dict:
    return {"item": item, "data": b"x" * size}


def time_each(call: Callable[[int], object], count: int) -> float:
    started = time.perf_counter()
    for item in range(count):
        call(item)
    return (time.perf_counter() - started) / count


def time_ours(folder: str, size: int, count: int) -> tuple[float, float]:
    done = dsm.stores.SQLite(f"{folder}/done.db")

    def store(item: int) -> None:
        if item not in done:
            done[item] = work(item, size)

    return time_each(store, count), time_each(dsm.stores.SQLite(done.path).__contains__, count)


def time_joblib(folder: str, size: int, count: int) -> tuple[float, float]:
    import joblib

    cached = joblib.Memory(folder, verbose=0).cache(work)
    store, load = (time_each(lambda item: cached(item, size), count) for _ in range(2))
    return store, min(load, time_each(lambda item: cached.check_call_in_cache(item, size), count))


def measure(quick: bool) -> Findings:
    seconds: dict = defaultdict(lambda: {"ours": [], "joblib": []})
    for name, (size, count) in [*SIZES.items()] * (1 if quick else 7):
        for peer, run in ("ours", time_ours), ("joblib", time_joblib):
            with tempfile.TemporaryDirectory() as folder:
                store, skip = run(folder, size, 5 if quick else count)
            seconds[f"resume_store_{name}"][peer].append(store)
            seconds[f"resume_skip_{name}"][peer].append(skip)
    figures = {}
    for row, times in seconds.items():
        note = ", ".join(f"{peer} {statistics.median(times[peer]) * 1e6:.0f} µs" for peer in times)
        figures[row] = ratio(times["ours"], times["joblib"], note)
    return Findings(figures, dict(seconds))
