"""The objects that the statements of `rows.py` refer to by name. Each is created on first use."""

import asyncio
import contextlib
import functools
import os
import pickle
import subprocess

import dsm_native as dsm
from benches.calls.values import KEYS, VALUES, value_of
from dsm_native import prometheus

HUNDRED = {"a": 1, "n": 0} | {f"user:{number}": number for number in range(98)}
TEN = {f"user:{number}": number for number in range(10)}


def filled(mapping, items=HUNDRED):
    mapping.update(items)
    return mapping


def stored(store, name: str) -> str:
    store.put(name, value_of(name))
    return name


def finished(future):
    future.result()
    return future


def metric(kind, names, name: str, *labels: str, **options):
    return kind(name, name, labels, registry=names["registry"], cluster=names.cluster, **options)


def start_echo(names):
    """Return a function that sends a byte to another process and waits for the answer."""
    pipe = subprocess.PIPE
    process = names.enter(subprocess.Popen(["cat"], stdin=pipe, stdout=pipe))
    requests, answers = process.stdin.fileno(), process.stdout.fileno()

    def close() -> None:
        process.kill()  # forked workers may hold its pipe open

    names.exits.callback(close)
    return lambda: os.write(requests, b"x") and os.read(answers, 1)


# Each function receives the `Subjects`, so that it can use the cluster and other subjects.
FACTORIES = {
    "dsm": lambda s: dsm,
    "pickle": lambda s: pickle,
    "prometheus": lambda s: prometheus,
    "plain": lambda s: {"a": pickle.dumps(TEN)},
    "echo": start_echo,
    "runner": lambda s: s.enter(asyncio.Runner()),
    "ten": lambda s: TEN,
    "frozen_dict": lambda s: dsm.FrozenDict(HUNDRED),
    "frozen_list": lambda s: dsm.FrozenList(HUNDRED),
    "frozen_set": lambda s: dsm.FrozenSet(HUNDRED),
    "counts": lambda s: filled_table(),
    "hundred": lambda s: HUNDRED,
    "cluster": lambda s: filled_cluster(s.cluster),
    "region": lambda s: filled(s.cluster.region("region")),
    "other": lambda s: filled(s.cluster.region("other")),
    "store": lambda s: filled(s.cluster.region("store"), dict.fromkeys(KEYS.values(), 1)),
    "sequential": lambda s: filled(s.cluster.region("sequential", consistency="sequential")),
    "causal": lambda s: filled(s.cluster.region("causal", consistency="causal")),
    "eventual": lambda s: filled(s.cluster.region("eventual", consistency="eventual")),
    "raft": lambda s: filled(s.cluster.region("raft", protocol="raft")),
    "session": lambda s: s.cluster.session(),
    "clock": lambda s: s.cluster.clock,
    "cache": lambda s: filled(s.cluster.cache("cache", maxsize=10_000, ttl=3600)),
    "through": lambda s: s.cluster.cache("through", store=dict(HUNDRED)),
    "behind": lambda s: s.cluster.cache("behind", store=dict(HUNDRED), write="back"),
    "memoized": lambda s: dsm.memoize("memoized", maxsize=100, cluster=s.cluster)(constant),
    "key_lock": lambda s: s["region"].lock("a"),
    "lock": lambda s: s.cluster.lock("lock"),
    "semaphore": lambda s: s.cluster.semaphore("semaphore", 2),
    "event": lambda s: s.cluster.event("event"),
    "condition": lambda s: s.cluster.condition("condition", s["lock"]),
    "barrier": lambda s: s.cluster.barrier("barrier", 1),
    "counter": lambda s: s.cluster.counter("counter"),
    "atomic": lambda s: s.cluster.atomic("atomic", "int64", (8,)),
    "queue": lambda s: s.cluster.queue("queue"),
    "jobs": lambda s: s.cluster.queue("jobs", acknowledge=True),
    "channel": lambda s: s.cluster.channel("channel"),
    "array": lambda s: s.cluster.array("array", (10_000, 128), "f4"),
    "row": lambda s: slice(5, 6),
    "vector": lambda s: s["array"].snapshot(s["row"]),
    "ring": lambda s: dsm.HashRing(range(8)),
    "vector_clock": lambda s: dsm.VectorClock({0: 1, 1: 2, 2: 3}),
    "manager": lambda s: s.enter(dsm.Manager(s.cluster)),
    "shared_dict": lambda s: s["manager"].dict(HUNDRED),
    "shared_list": lambda s: s["manager"].list(range(100)),
    "shared_value": lambda s: s["manager"].Value("i", 0),
    "shared_array": lambda s: s["manager"].Array("i", range(100)),
    "shared_set": lambda s: s["manager"].set(range(100)),
    "namespace": lambda s: s["manager"].Namespace(a=1),
    "executor": lambda s: s.enter(s.cluster.executor()),
    "future": lambda s: finished(s.cluster.submit(abs, 1)),
    "actor": lambda s: s.cluster.actor(functools.partial, (abs,), name="abs"),
    "actor_future": lambda s: finished(s["actor"](1)),
    "detached": lambda s: s.enter(s.cluster.executor(detach=True)),
    "job": lambda s: finished(s["detached"].submit(abs, 1)),
    "pool": lambda s: s.enter(s["manager"].Pool(2)),
    "registry": lambda s: prometheus.CollectorRegistry(),
    "requests": lambda s: metric(prometheus.Counter, s, "requests"),
    "by_path": lambda s: metric(prometheus.Counter, s, "by_path", "path"),
    "gauge": lambda s: metric(prometheus.Gauge, s, "gauge"),
    "histogram": lambda s: metric(prometheus.Histogram, s, "histogram"),
    "summary": lambda s: metric(prometheus.Summary, s, "summary"),
    "phase": lambda s: metric(prometheus.Enum, s, "phase", states=["idle", "busy"]),
    **{name: lambda s, key=key: key for name, key in KEYS.items()},
    **{name: lambda s, name=name: value_of(name) for name in VALUES},
    **{f"key_of_{name}": lambda s, name=name: stored(s["store"], name) for name in VALUES},
    **{f"pickled_{name}": lambda s, name=name: pickle.dumps(value_of(name)) for name in VALUES},
}


def constant(*arguments, **keywords) -> int:
    return 1


def filled_table() -> dsm.HashTable:
    table = dsm.HashTable(str)
    table.add(HUNDRED.keys())
    return table


def filled_cluster(cluster):
    cluster["a"] = 1
    return cluster


class Subjects(dict):
    """A new cluster, and the subjects that rows have used in it so far."""

    def __enter__(self):
        self.exits = contextlib.ExitStack()
        self.enter = self.exits.enter_context
        self.cluster = self.enter(dsm.Cluster(nodes=3))
        return self

    def __exit__(self, *exception) -> None:
        self.exits.close()

    def __missing__(self, name: str):
        self[name] = FACTORIES[name](self)
        return self[name]
