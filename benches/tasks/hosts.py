"""`HostsExecutor` against the plain engine in its best form, in CPU time of all processes.

Everything runs on this machine. Each of two hosts has one slot and a cluster with one node. The
hosts share this machine's CPUs, so each node is limited to one numeric thread, as the peers are.
"""

import contextlib
import importlib.util
import itertools
import os
import pickle
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
import psutil

from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from dsm_native import ClusterNotFoundError
from dsm_native._tools.cli.service import stop
from dsm_native.scale import HostsExecutor

HOSTS = ("bench.left", "bench.right")
BLOCKS, CHUNKS = 60, 8
ENGINES = {"Dask": "distributed", "Ray": "ray"}
WORKLOADS = {
    "model": "a 50 MB model and 60 blocks",
    "items": "a map of 100,000 tiny items in default chunks",
    "chunks": "a map of 100,000 tiny items in 8 chunks",
    "calls": "100,000 tiny calls of submit",
}
PEERS = {
    ("model", "Dask"): "Dask with scatter",
    ("model", "Ray"): "Ray with put",
    ("items", "Dask"): "Dask in 8 chunks",
    ("items", "Ray"): "Ray in 8 chunks",
    ("chunks", "Dask"): "Dask in 8 chunks",
    ("chunks", "Ray"): "Ray in 8 chunks",
    ("calls", "Dask"): "Dask in 8 chunks",
    ("calls", "Ray"): "Ray in 8 chunks",
}
MUSTS = {("model", "Dask"): 1.3, ("model", "Ray"): 1.3, ("items", "Dask"): 4.5}
TARGETS = tuple(
    Target(
        f"hosts_{work}_{engine.lower()}",
        f"CPU time for {WORKLOADS[work]} on 2 hosts / {peer}",
        MUSTS.get((work, engine)),
        1.0,
    )
    for (work, engine), peer in PEERS.items()
)
COMPARISONS = tuple(
    Comparison(
        f"CPU time of {what} on two hosts",
        f"hosts_{work}_{engine.lower()}",
        "ours",
        {"peer": PEERS[work, engine]},
    )
    for work, what, engine in (
        ("model", "a 50 MB model's calls", "Dask"),
        ("items", "100,000 tiny items", "Dask"),
        ("items", "100,000 tiny items", "Ray"),
    )
)


def variables_of(host: str) -> dict[str, str]:
    return {"DSM_HOST": host, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


def read_cpu_ns() -> dict[int, int]:
    """Return the CPU time of this process, its descendants and the hosts' nodes."""
    pids = {os.getpid(), *(child.pid for child in psutil.Process().children(recursive=True))}
    for process in psutil.process_iter(["cmdline"]):
        if set(HOSTS) & set(process.info["cmdline"] or ()):
            pids.add(process.pid)
    used = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            used[pid] = time.clock_gettime_ns(~pid << 3 | 2)  # clock_getcpuclockid(3)
    return used


def time_cpu(work: Callable[[], object]) -> tuple[int, object]:
    before = read_cpu_ns()
    started = time.process_time_ns()
    result = work()
    own = time.process_time_ns() - started
    others = [ns - before.get(pid, 0) for pid, ns in read_cpu_ns().items() if pid != os.getpid()]
    return own + sum(others), result


@contextlib.contextmanager
def start_dask(hosts: int = 2, threads: int = 1) -> Iterator[tuple]:
    """Yield the client, its call that shares a value, and its wrapper that maps a function."""
    from distributed import Client, Nanny, Scheduler, SpecCluster

    local = {"dashboard_address": "127.0.0.1:0", "host": "127.0.0.1"}
    with tempfile.TemporaryDirectory() as folder:
        options = {**local, "nthreads": threads, "local_directory": folder, "silence_logs": 50}
        workers = {
            name: {"cls": Nanny, "options": {**options, "name": name, "env": variables_of(name)}}
            for name in HOSTS[:hosts]
        }
        scheduler = {"cls": Scheduler, "options": {**local, "dashboard": False}}
        with SpecCluster(workers, scheduler, silence_logs=50) as cluster, Client(cluster) as client:
            client.wait_for_workers(hosts)

            def wrap(function):
                return lambda *lists: client.gather(client.map(function, *lists, pure=False))

            yield client, partial(client.scatter, broadcast=True, hash=False), wrap


@contextlib.contextmanager
def start_ray() -> Iterator[tuple]:
    """Yield the counterparts of what `start_dask` yields."""
    from benches.peers.local_ray import ray, without_api_server

    utilities = importlib.import_module("ray.cluster_utils")
    cluster = utilities.Cluster()
    try:
        with without_api_server():
            for name in HOSTS:
                cluster.add_node(
                    num_cpus=1, object_store_memory=1 << 29, env_vars=variables_of(name)
                )
        ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")

        def wrap(function):
            remote = ray.remote(scheduling_strategy="SPREAD")(function).remote
            return lambda *lists: ray.get(list(map(remote, *lists)))

        yield ray, ray.put, wrap
    finally:
        ray.shutdown()
        cluster.shutdown()
        # Ray kills its workers, so their clusters would outlive this part by a minute.
        for name in HOSTS:
            with contextlib.suppress(ClusterNotFoundError):
                stop(name)


def compare(engine: str, quick: bool) -> Findings:
    def predict(weights, block):
        return (block @ weights).argmax(axis=1).tobytes()

    def run_chunk(chunk):  # Dask would inspect each element of a list
        return pickle.dumps([abs(one) for one in chunk])

    random = np.random.default_rng(0)
    weights = random.random((2500, 25 if quick else 2500))
    blocks = list(random.random((4 if quick else BLOCKS, 8, 2500)))
    items = range(1000 if quick else 100_000)
    size, found = len(items) // CHUNKS, Findings()
    chunks = [items[at : at + size] for at in range(0, len(items), size)]
    with (
        (start_dask if engine == "Dask" else start_ray)() as (client, share, wrap),
        HostsExecutor(client, nodes=1, linger=0, threads_per_node=1) as pool,
    ):
        map_blocks, map_chunks = wrap(predict), wrap(run_chunk)

        def submit_blocks():  # one task for each block, as in the peer
            model = pool.broadcast(weights)
            return [call.result() for call in [pool.submit(predict, model, one) for one in blocks]]

        def submit_items():
            return [call.result() for call in [pool.submit(abs, one) for one in items]]

        def run_chunks():
            return list(itertools.chain(*map(pickle.loads, map_chunks(chunks))))

        workloads = {
            "items": {"ours": lambda: list(pool.map(abs, items)), "peer": run_chunks},
            "chunks": {
                "ours": lambda: list(pool.map(abs, items, chunksize=size)),
                "peer": run_chunks,
            },
            "calls": {"ours": submit_items, "peer": run_chunks},
            "model": {
                "ours": submit_blocks,
                "peer": lambda: map_blocks([share(weights)] * len(blocks), blocks),
            },
        }
        for work, contenders in workloads.items():
            taken: dict[str, list[int]] = {name: [] for name in contenders}
            for number in range(-1, 1 if quick or work == "calls" else 5):
                rounds = {name: time_cpu(call) for name, call in contenders.items()}
                assert rounds["ours"][1] == rounds["peer"][1]
                for name in contenders if number >= 0 else ():
                    taken[name].append(rounds[name][0])
            row = f"hosts_{work}_{engine.lower()}"
            found.raw[row], found.figures[row] = taken, ratio(taken["ours"], taken["peer"])
    return found


def measure(quick: bool) -> Findings:
    found = Findings()
    for engine, module in ENGINES.items():
        rows = [f"hosts_{work}_{engine.lower()}" for work in WORKLOADS]
        if importlib.util.find_spec(module) is None:
            found.unmeasured |= dict.fromkeys(rows, f"{module} is not installed")
        elif quick and engine == "Ray":
            found.unmeasured |= dict.fromkeys(rows, "Ray starts too slowly for a quick run")
        else:
            found.merge(compare(engine, quick))
    return found
