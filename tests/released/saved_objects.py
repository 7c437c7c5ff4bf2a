"""Objects of the package's own classes, as a release saves them: saved_objects.py DIR.

Their pickles name the class or a function, with its fields or arguments. Never change the contents
that are written here; add new ones under a new name.
"""

from __future__ import annotations

import sys
from pathlib import Path

import dsm_native as dsm
from dsm_native import prometheus
from dsm_native._store.health.links import Link

NAME = "released_objects"
FAILURE = {"when": 1.0, "member": "node", "node": 2, "pid": 3, "incarnation": 4}
FAILURE |= {"detected_by": "kernel", "detection_ms": 5.0, "exitcode": -9, "signal": "SIGKILL"}
FIELDS = {
    dsm.Failure: FAILURE,
    Link: {"delay": 0.5, "bandwidth": 1e6, "cut": True},
    dsm.ReplicaBehindError: {"replica": 2, "node": 1, "records": 9},
    dsm.Damage: {"node": 1, "area": "stripe_copies", "seed": 7, "zeroed": False, "offsets": (8,)},
}


def create_errors() -> dict[str, BaseException]:
    kinds = {name: getattr(dsm, name) for name in dsm.__all__ if name.endswith("Error")}
    return {name: kind("text") for name, kind in kinds.items()}


def create_proxies(cluster: dsm.Cluster) -> dict[str, object]:
    manager = dsm.Manager(cluster)
    return {
        "list": manager.list([1]),
        "dict": manager.dict(a=2),
        "set": manager.set([3]),
        "namespace": manager.Namespace(x=4),
        "value": manager.Value("i", 5),
        "array": manager.Array("i", [6]),
    }


def save(directory: Path) -> None:
    with dsm.open(NAME, data_dir=directory, nodes=1, stripes=2) as cluster:
        records = {kind.__name__: kind(**fields) for kind, fields in FIELDS.items()}
        cluster.region("records").update(records)
        cluster.region("errors").update(create_errors())
        cluster.region("proxies").update(create_proxies(cluster))
        cluster["clock"], cluster["ring"] = dsm.VectorClock({1: 2}), dsm.HashRing([1, 2])
        cluster["cache"] = cluster.cache("pages", maxsize=9, ttl=3600)
        cluster["channel"] = cluster.channel("news")
        cluster["metric"] = prometheus.Counter("orders", "Orders.", cluster=cluster)
        settings = {"initializer": sys.setrecursionlimit, "initargs": (1234,), "task_timeout": 600}
        cluster["executor"] = cluster.executor(retries=2, max_workers=1, **settings)
        cluster["detached executor"] = cluster.executor(detach=True, memory_limit="64G", **settings)
        cluster["pool"] = dsm.Pool(1, cluster=cluster)


def check_values(cluster: dsm.Cluster) -> None:
    for kind, fields in FIELDS.items():
        record = cluster.region("records")[kind.__name__]
        assert (type(record), {name: getattr(record, name) for name in fields}) == (kind, fields)
    errors = dict(cluster.region("errors"))
    assert len(errors) > 40
    for name, error in errors.items():
        assert (type(error), error.args) == (getattr(dsm, name), ("text",))
    assert cluster["clock"] == dsm.VectorClock({1: 2})
    assert cluster["ring"].weights == dsm.HashRing([1, 2]).weights


def check_handles(cluster: dsm.Cluster) -> None:
    proxies = cluster.region("proxies")  # no checkpoint holds the objects behind them
    for name, proxy in create_proxies(cluster).items():
        assert type(proxies[name]) is type(proxy)
    assert cluster["cache"].cache_info().maxsize == 9
    assert cluster["channel"].name == "news"
    cluster["metric"].inc(3)
    assert b"orders_total 3.0" in prometheus.generate_latest()
    for name in "executor", "detached executor":
        with cluster[name] as executor:
            assert executor.submit(sys.getrecursionlimit).result(60) == 1234
    assert cluster["pool"].map(abs, [-1]) == [1]


def check(directory: Path) -> None:
    with dsm.open(NAME, data_dir=directory) as cluster:
        check_values(cluster)
        check_handles(cluster)


if __name__ == "__main__":
    save(Path(sys.argv[1]))
