"""What `data_dir` costs beside Redis with `appendfsync everysec`, and how fast a cache is restored.

This process overwrites random keys at a steady rate. The share of a CPU counts everything but the
writing thread: this process's other threads and its descendants, or the Redis server. Redis is also
measured without persistence, and its row is the difference. A write can be lost from the snapshot
point of one checkpoint until the next checkpoint is committed.
"""

import contextlib
import os
import random
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import psutil

import dsm_native as dsm
from benches.harness.rounds import Findings, Measurement, ratio
from benches.harness.targets import Target
from benches.harness.workload import value_of
from benches.peers.peer import PeerAbsentError
from dsm_native._store.checkpoints.directory import read_header, valid_manifests

WRITES_PER_S = 1000
BATCH = 10_000
REDIS_LOSS_S = 2.0
TIME_LIMIT_S = 300

TARGETS = (
    Target("restore_cache", "restoring a cache of 500,000 entries / a region", 1.5, 1.1),
    Target("saving_cpu", "`data_dir`, a million keys, 1,000 writes/s: share of a CPU", 5, 1, "%"),
    Target("saving_loss", "`data_dir`: writes that a power failure can lose", None, None, "s"),
    Target("redis_cpu", "Redis, `appendfsync everysec`: added share of a CPU", None, None, "%"),
    Target("redis_loss", "Redis, `appendfsync everysec`: writes that it can lose", None, None, "s"),
)


def single(value: float, note: str) -> Measurement:
    return Measurement(value, value, value, 1, note)


def fill(put_many: Callable[[dict], object], keys: int) -> None:
    value = value_of()
    for first in range(0, keys, BATCH):
        put_many({f"key{number}": value for number in range(first, min(first + BATCH, keys))})


def time_restores(found: Findings, folder: Path, keys: int, rounds: int) -> None:
    seconds: dict[str, list[float]] = {"region": [], "cache": []}
    name = f"bench{os.getpid()}"
    for kind in seconds:
        with dsm.open(name, data_dir=folder / kind) as cluster:
            data = cluster.cache("data", ttl=3600) if kind == "cache" else cluster.region("data")
            fill(data.put_many, keys)
    for _ in range(rounds):
        for kind, taken in seconds.items():
            started = time.perf_counter()
            with dsm.open(name, data_dir=folder / kind):
                taken.append(time.perf_counter() - started)
    note = f"{keys:,} entries, until `open` returns"
    found.figures["restore_cache"] = ratio(seconds["cache"], seconds["region"], note)
    found.raw["restore_s"] = seconds


def measure_share(put: Callable, keys: int, seconds: float, read_cpu: Callable[[], float]) -> float:
    """Write steadily, and return the percentage of a CPU that `read_cpu` has counted."""
    value, started, before = value_of(), time.monotonic(), read_cpu()
    for number in range(int(seconds * WRITES_PER_S)):
        put(f"key{random.randrange(keys)}", value)
        time.sleep(max(0, started + number / WRITES_PER_S - time.monotonic()))
    return 100 * (read_cpu() - before) / (time.monotonic() - started)


def measure_saving(found: Findings, folder: Path, keys: int, periods: int, **settings) -> None:
    """Measure whole periods, each from the commit of one checkpoint to that of the next."""
    with dsm.open(f"bench{os.getpid()}", data_dir=folder, **settings) as cluster:
        path = folder / cluster.name
        fill(cluster.default.put_many, keys)
        cluster.checkpoint(path, full=True)
        helpers = psutil.Process().children(recursive=True)

        def read_cpu() -> float:
            others = sum(sum(helper.cpu_times()[:2]) for helper in helpers)
            return time.process_time() - time.thread_time() + others

        commits = {}  # by number: the snapshot point, the commit, the CPU time and the bytes
        while len(commits) < periods + 2:
            newest = next(valid_manifests(str(path)))
            point = read_header(str(path), newest)["monotonic"]
            commit = point, time.monotonic(), read_cpu(), newest.files[-1].bytes
            commits.setdefault(newest.number, commit)
            measure_share(cluster.default.put, keys, 0.05, float)
    _, first, *later = commits.values()
    share = 100 * (later[-1][2] - first[2]) / (later[-1][1] - first[1])
    note = f"{keys:,} keys, over {periods} checkpoints, with all other background work"
    found.figures["saving_cpu"] = single(share, note)
    longest = max(new[1] - old[0] for old, new in pairwise([first, *later]))
    found.figures["saving_loss"] = single(longest, "the longest observed window")
    found.raw["saving_bytes"] = [commit[3] for commit in later]


def measure_redis(found: Findings, folder: Path, keys: int, seconds: float) -> None:
    from benches.peers.redis_server import open_store

    shares = []
    for appends in ("no", "yes"):
        options = {"dir": str(folder), "appendonly": appends, "appendfsync": "everysec"}
        with contextlib.closing(open_store(**options)) as store:
            fill(store.client.mset, keys)
            while store.client.info("persistence")["aof_rewrite_in_progress"]:
                time.sleep(0.1)

            def read_cpu(client=store.client) -> float:
                used = client.info("cpu")
                return used["used_cpu_sys"] + used["used_cpu_user"]

            shares.append(measure_share(store.client.set, keys, seconds, read_cpu))
    note = f"the server takes {shares[1]:.1f}% with its log and {shares[0]:.1f}% without"
    found.figures["redis_cpu"] = single(shares[1] - shares[0], note)
    note = "not measured: its interval of 1 s, or 2 s while the previous sync is unfinished"
    found.figures["redis_loss"] = single(REDIS_LOSS_S, note)


def measure(quick: bool) -> Findings:
    found, keys = Findings(), 2_000 if quick else 1_000_000
    with tempfile.TemporaryDirectory(prefix="dsm-checkpoints-", dir=Path(__file__).parent) as made:
        folder = Path(made)
        time_restores(found, folder, keys // 2, rounds=2 if quick else 5)
        settings = {"checkpoint_interval": 0.2} if quick else {}
        measure_saving(found, folder / "steady", keys, 1 if quick else 8, **settings)
        try:
            measure_redis(found, folder, keys, 0.1 if quick else 10)
        except (ImportError, PeerAbsentError) as error:
            found.unmeasured |= dict.fromkeys(("redis_cpu", "redis_loss"), str(error))
    return found
