"""Every map, and the intended differences between them.

A new map gets a row in `MAPS`, and then runs every test of test_maps.py.
"""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from runner_kinds import open_hosts_executor

import dsm_native as dsm
from dsm_native import mp
from dsm_native._tools.cli.service import stop as stop_cluster

DIFFERENCES = {
    "chooses_chunks": "It has an automatic size of chunks, which a `chunksize` of 0 also selects.",
    "no_chunksize": "Each item is a task, and the bundles are automatic.",
    "list": "It returns all results at once. It has no `buffersize`, and raises errors as is.",
    "unordered": "It yields the results as they arrive.",
    "input_thread": "As in the standard pool, a thread reads the input while the caller continues.",
    "no_progress": "The standard method has no such keyword, and its result can be polled.",
    "no_return_exceptions": "The standard method has no such keyword. `submit` has each outcome.",
}
EXECUTOR = "no_progress no_return_exceptions"
POOL_METHODS = {
    "map": "list chooses_chunks",
    "starmap": "list chooses_chunks",
    "map_async": f"list chooses_chunks {EXECUTOR}",
    "starmap_async": f"list chooses_chunks {EXECUTOR}",
    "imap": "input_thread",
    "imap_unordered": "input_thread unordered",
}


class Map(NamedTuple):
    owner: str
    method: str
    differences: str

    def bind(self, owner):
        """Return a function like the built-in `map` for one iterable, with the map's keywords."""

        def run(function, items, **options):
            rows = zip(items) if "star" in self.method else items
            results = getattr(owner, self.method)(function, rows, **options)
            return results.get() if "async" in self.method else results

        return run


MAPS = {
    f"{row.owner}.{row.method}": row
    for row in [
        Map("cluster", "map", "list no_chunksize"),
        Map("executor", "map", EXECUTOR),
        Map("detached", "map", EXECUTOR),
        Map("mp_executor", "map", EXECUTOR),
        Map("hosts", "map", "chooses_chunks no_return_exceptions"),
        *(
            Map(owner, method, differences)
            for owner in ("mp_pool", "pool", "hosts_pool")
            for method, differences in POOL_METHODS.items()
        ),
    ]
}
MP_OWNERS = {"mp_pool": mp.Pool, "mp_executor": mp.ProcessPoolExecutor}


@contextlib.contextmanager
def open_owner(owner, name):
    """Yield the object that has the maps. `name` is the prefix of its cluster's name."""
    if owner in MP_OWNERS:
        with MP_OWNERS[owner](2) as pool:
            yield pool
    elif owner.startswith("hosts"):
        kind = "HostsExecutor" if owner == "hosts" else "HostsPool"
        with open_hosts_executor(name + owner, 1, kind) as pool:
            yield pool
    elif owner == "detached":
        with dsm.open(name + owner, nodes=2) as cluster:
            yield cluster.executor(detach=True)
        with contextlib.suppress(dsm.ClusterNotFoundError):
            stop_cluster(name + owner)  # unread results hold it
    else:
        with dsm.open(name, nodes=2) as cluster:
            create = {"executor": cluster.executor, "pool": lambda: dsm.Pool(cluster=cluster)}
            with create.get(owner, lambda: contextlib.nullcontext(cluster))() as opened:
                yield opened
