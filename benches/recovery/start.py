"""How the time of a start grows with the data, beside Redis loading the same records.

Each start is timed until the store answers. Redis listens on loopback and loads its own snapshot
file, with its default settings. Its values are the records as JSON, which is as long as ours. Both
files are in the page cache. The refill uses few stripes, so that each table is as large as with ten
million keys.
"""

import contextlib
import os
import random
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import dsm_native as dsm
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from benches.peers.peer import PeerAbsentError

BATCH = 50_000
REFILL_STRIPES = 32
TIME_LIMIT_S = 400
# The server creates the records, which is many times faster than sending them.
FILL_REDIS = """
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) do
    local record = string.format('{"id":%d,"name":"user %d","visits":%d}', n, n, n % 97)
    redis.call("SET", string.format("user:%d", n), record)
end
"""

TARGETS = (
    Target("restore_growth", "restoring ten million keys / one million", 13, 10),
    Target("restore_redis", "restoring ten million keys / Redis", 1.2, 0.5),
    Target("refill", "refilling a region in the order of `keys()` / in random order", 1.2, 1),
)


def create_batches(keys: int) -> Iterator[dict[str, dict]]:
    for first in range(0, keys, BATCH):
        numbers = range(first, min(first + BATCH, keys))
        yield {f"user:{n}": {"id": n, "name": f"user {n}", "visits": n % 97} for n in numbers}


def save_cluster(folder: Path, keys: int) -> None:
    with dsm.open(f"bench{os.getpid()}", data_dir=folder, checkpoint_interval=3600) as cluster:
        for batch in create_batches(keys):
            cluster.default.put_many(batch)


def time_open(folder: Path, keys: int) -> float:
    started = time.perf_counter()
    with dsm.open(f"bench{os.getpid()}", data_dir=folder, checkpoint_interval=3600) as cluster:
        seconds = time.perf_counter() - started
        assert len(cluster.default) == keys
    return seconds


@contextlib.contextmanager
def start_redis(folder: Path) -> Iterator:
    """Yield a client as soon as the server has loaded the folder's snapshot."""
    import redis

    if (program := shutil.which("redis-server")) is None:
        raise PeerAbsentError("there is no redis-server on the PATH")
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    # `--save ""` only stops the background saves that would disturb the filling.
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as server:
        try:
            with redis.Redis("127.0.0.1", port, socket_timeout=None, retry=None) as client:
                while True:
                    with contextlib.suppress(redis.ConnectionError):  # also while it is loading
                        client.dbsize()
                        break
                    if server.poll() is not None:
                        raise PeerAbsentError("redis-server did not start")
                    time.sleep(0.02)
                yield client
        finally:
            server.kill()


def save_redis(folder: Path, keys: int) -> None:
    with start_redis(folder) as client:
        for first in range(0, keys, BATCH):
            client.eval(FILL_REDIS, 0, first, min(first + BATCH, keys) - 1)
        client.save()


def time_redis(folder: Path, keys: int) -> float:
    started = time.perf_counter()
    with start_redis(folder) as client:
        seconds = time.perf_counter() - started
        assert client.dbsize() == keys
    return seconds


def measure_refill(found: Findings, keys: int, rounds: int) -> None:
    seconds: dict[str, list[float]] = {"listed": [], "random": []}
    with dsm.Cluster(2, stripes=REFILL_STRIPES) as cluster:
        region = cluster.default
        region.put_many(dict.fromkeys(range(keys), 0))
        listed = list(region.keys())
        orders = {"listed": listed, "random": random.sample(listed, keys)}
        for _ in range(rounds):
            for name, order in orders.items():
                region.clear()
                started = time.perf_counter()
                for key in order:
                    region[key] = 0
                seconds[name].append(time.perf_counter() - started)
    note = f"{keys:,} single puts into {REFILL_STRIPES} stripes"
    found.figures["refill"] = ratio(seconds["listed"], seconds["random"], note)
    found.raw["refill_s"] = seconds


def measure(quick: bool) -> Findings:
    found, keys, rounds = Findings(), 20_000 if quick else 10_000_000, 1 if quick else 2
    measure_refill(found, keys * REFILL_STRIPES // 1024, rounds + 1)
    with tempfile.TemporaryDirectory(prefix="dsm-checkpoints-", dir=Path(__file__).parent) as made:
        folder, sizes = Path(made), {"small": keys // 10, "large": keys}
        seconds: dict[str, list[float]] = {name: [] for name in sizes}
        for name, size in sizes.items():
            save_cluster(folder / name, size)
        for _ in range(rounds):
            for name, size in sizes.items():
                seconds[name].append(time_open(folder / name, size))
        small, large = map(min, seconds.values())
        note = f"{large:.1f} s and {small:.2f} s, until `open` returns"
        found.figures["restore_growth"] = ratio(seconds["large"], seconds["small"], note)
        try:
            save_redis(folder, keys)
            seconds["redis"] = [time_redis(folder, keys) for _ in range(rounds)]
            note = f"{large:.1f} s and {min(seconds['redis']):.1f} s; Redis holds one copy"
            found.figures["restore_redis"] = ratio(seconds["large"], seconds["redis"], note)
        except (ImportError, PeerAbsentError) as error:
            found.unmeasured["restore_redis"] = str(error)
        found.raw["start_s"] = seconds
    return found
