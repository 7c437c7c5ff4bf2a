"""`HostsPool.imap` over a generator, against chunks that are pickled by hand and the engines' maps.

The measure is the CPU time of all processes, on the two simulated hosts of hosts.py.
"""

import contextlib
import importlib.util
import itertools
import pickle
from collections.abc import Callable, Iterator

from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from benches.tasks.hosts import CHUNKS, ENGINES, HOSTS, start_dask, start_ray, time_cpu
from dsm_native.scale import HostsPool

ITEMS = {"integers": "integers", "dicts": "dicts of three fields"}
MUSTS = {("integers", "Dask", "chunks"): 4.0, ("dicts", "Dask", "chunks"): 3.0}
LIBRARIES = {"Dask": "dask.bag", "Ray": "ray.util.multiprocessing.Pool"}
PEERS = {
    (kind, engine, form): peer
    for engine in ENGINES
    for kind in ITEMS
    for form, peer in {"chunks": f"{engine} in 8 pickled chunks", "map": LIBRARIES[engine]}.items()
}
ROWS = {key: "_".join(("hosts_pool", *key)).lower() for key in PEERS}
TARGETS = tuple(
    Target(
        ROWS[key],
        f"CPU time for HostsPool.imap of 100,000 {ITEMS[key[0]]} on 2 hosts / {peer}",
        MUSTS.get(key),
        1.2,
    )
    for key, peer in PEERS.items()
)
COMPARISONS = tuple(
    Comparison(
        f"CPU time of `HostsPool.imap` over 100,000 {key[0]} on two hosts",
        ROWS[key],
        "ours",
        {"peer": peer},
    )
    for key, peer in PEERS.items()
    if key[2] == "chunks"  # the faster peer
)


def generate_items(kind: str, count: int) -> Iterator:
    if kind == "integers":
        return (number for number in range(count))
    return ({"id": at, "name": f"item {at}", "price": at / 4} for at in range(count))


@contextlib.contextmanager
def open_library(engine: str) -> Iterator[Callable]:
    """Yield the engine's own map, which uses eight chunks."""
    if engine == "Dask":
        from dask.bag import from_sequence

        yield lambda call, items: from_sequence(items, npartitions=CHUNKS).map(call).compute()
    else:
        from ray.util.multiprocessing import Pool

        with Pool(len(HOSTS), ray_remote_args={"num_cpus": 0}) as pool:
            yield pool.map


def compare(engine: str, quick: bool) -> Findings:
    def run_chunk(call, chunk):
        return pickle.dumps(list(map(call, pickle.loads(chunk))))

    def map_by_hand(call, items):
        chunks = [pickle.dumps([*itertools.islice(items, count // CHUNKS)]) for _ in range(CHUNKS)]
        return itertools.chain(*map(pickle.loads, map_chunks([call] * CHUNKS, chunks)))

    def time_map(run, kind):
        call = abs if kind == "integers" else lambda item: item["price"]
        return time_cpu(lambda: list(run(call, generate_items(kind, count))))

    count, found = 1000 if quick else 100_000, Findings()
    with (
        (start_dask if engine == "Dask" else start_ray)() as (client, _, wrap),
        HostsPool(client, nodes=1, linger=0) as pool,
        open_library(engine) as map_by_library,
    ):
        map_chunks = wrap(run_chunk)
        peers = {"chunks": map_by_hand, "map": map_by_library}
        map_by_library(abs, range(CHUNKS))
        for (form, peer), kind in itertools.product(peers.items(), ITEMS):
            is_slow = PEERS[kind, engine, form] == "dask.bag"  # a round takes ten seconds
            taken: dict[str, list[int]] = {"ours": [], "peer": []}
            for number in range(1) if quick or is_slow else range(-1, 7):
                rounds = {"ours": time_map(pool.imap, kind), "peer": time_map(peer, kind)}
                assert rounds["ours"][1] == rounds["peer"][1]
                for name in taken if number >= 0 else ():
                    taken[name].append(rounds[name][0])
            row = ROWS[kind, engine, form]
            found.raw[row], found.figures[row] = taken, ratio(taken["ours"], taken["peer"])
    return found


def measure(quick: bool) -> Findings:
    found = Findings()
    for engine, module in ENGINES.items():
        rows = [row for key, row in ROWS.items() if key[1] == engine]
        if importlib.util.find_spec(module) is None:
            found.unmeasured |= dict.fromkeys(rows, f"{module} is not installed")
        elif quick and engine == "Ray":
            found.unmeasured |= dict.fromkeys(rows, "Ray starts too slowly for a quick run")
        else:
            found.merge(compare(engine, quick))
    return found
