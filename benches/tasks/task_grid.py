"""`dsm_native.Pool`, `cluster.map` and `submit` beside the standard pool, for each kind of data.

The kinds and calls are those of pool_grid.py. Each kind starts with an untimed map, in which the
cluster's nodes import the libraries that the forked pools have inherited. The number of rounds is
even, so that both orders of the contenders count equally.
"""

import multiprocessing
from functools import partial

import dsm_native
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from benches.tasks.pool_grid import CALLS, WORKERS, echo, frozen_heap, list_kinds, time_rounds

TARGETS = (
    Target("grid_pool", "dsm_native.Pool / standard pool, worst kind of data and call", 1.5, 1.0),
    Target("grid_cluster", "cluster.map and submit / standard pool, worst kind of data", 1.5, 1.0),
)


def submit_each(cluster, items: list) -> list:
    return [future.result() for future in [cluster.submit(echo, item) for item in items]]


CLUSTER_CALLS = {
    "map": CALLS["map"][0],
    "apply_async": submit_each,
    "maps of 16": CALLS["maps of 16"][0],
}


def measure(quick: bool) -> Findings:
    found, kinds, cells = Findings(), list_kinds(), {"grid_pool": [], "grid_cluster": []}
    with (
        frozen_heap(),
        multiprocessing.get_context("fork").Pool(WORKERS) as peer,
        dsm_native.Cluster(WORKERS) as cluster,
        dsm_native.Pool(cluster=cluster) as pool,
    ):
        for kind, (count, create) in kinds.items():
            everything = [create(number) for number in range(2 if quick else count // 2)]
            for title, (call, takes_all) in CALLS.items():
                items = everything if takes_all else everything[: min(200, max(32, count // 8))]
                ours = {"grid_pool": partial(call, pool, items)}
                if title in CLUSTER_CALLS:
                    ours["grid_cluster"] = partial(CLUSTER_CALLS[title], cluster, items)
                contenders = {**ours, "standard": partial(call, peer, items)}
                if title == "map":
                    time_rounds(contenders, len(items), 1)
                seconds = time_rounds(contenders, len(items), 2 if quick else 6)
                found.raw[f"tasks {title}: {kind}"] = seconds
                for name in ours:
                    cells[name].append(
                        ratio(seconds[name], seconds["standard"], f"{title}: {kind}")
                    )
    for name, figures in cells.items():
        found.figures[name] = max(figures, key=lambda cell: cell.value)
    return found
