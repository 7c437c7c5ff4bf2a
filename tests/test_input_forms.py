"""Every form of a size, duration, count, name or path works in every call that takes that kind.

A row of a table is a call that receives one form and returns what it observed. Each form must give
the same result as the plain value.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import inspect
import io
import itertools
import os
import queue
import threading
import time
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath

import numpy as np
import pandas as pd
import pytest
from processes import await_removal, fresh_name, run

import dsm_native as dsm
from dsm_native import Manager, Pool, prometheus, testing
from dsm_native._base.lifetime import stale_segments
from dsm_native._etcd.access import Access
from dsm_native._etcd.application import parse as parse_address
from dsm_native._native.parsing import parse_seconds, parse_size
from dsm_native._tools import chaos
from dsm_native.joblib_backend import ClusterBackend
from dsm_native.testing.scenario import rewritten

_numbers = itertools.count()


def new():
    return f"name{next(_numbers)}"


@pytest.fixture(scope="module")
def c():
    with dsm.Cluster(3, 2, name=f"{fresh_name()}-forms", stripes=8, faults=True) as cluster:
        yield cluster


def call(row, cluster, value):
    result = row(cluster, value)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def opened(read, **settings):
    """Read a property of a new cluster that has no node processes."""
    with dsm.open(fresh_name(), **{"stripes": 2} | settings) as cluster:
        return read(cluster)


def stored(name):
    from dsm_native._native.cluster.members import sizes

    return lambda cluster: sizes(cluster._handle)[name]


# ---- durations -----------------------------------------------------------------------------------


def durations(ms):
    return [
        timedelta(milliseconds=ms),
        np.timedelta64(ms, "ms"),
        np.timedelta64(ms * 10**6, "ns"),  # float() of it would be the count of nanoseconds
        pd.Timedelta(ms, "ms").as_unit("ms"),
        pd.offsets.Milli(ms),
        Decimal(ms) / 1000,
        Fraction(ms, 1000),
    ]


def held(lock):
    """Return the lock, held by another thread."""
    taken, end = threading.Event(), threading.Event()

    def hold():
        with lock:
            taken.set()
            end.wait()

    threading.Thread(target=hold, daemon=True).start()
    taken.wait()
    _releases.append(end.set)
    return lock


_releases = []


def full(c, **settings):
    found = c.queue(new(), 1, **settings)
    found.put(0)
    return found


def owned(c, method, *arguments):
    async def wait():
        with (condition := c.condition(c.lock(new()))):
            result = getattr(condition, method)(*arguments)
            return await result if inspect.isawaitable(result) else result

    return wait()


def causal(c):
    return c.region("causal", consistency="causal")


def raft(c):
    return c.region("raft", protocol="raft")


def blocked(c):
    return c.submit(c.event("end").wait)


WAITS = {  # each waits until its timeout expires
    "Lock.acquire": lambda c, t: held(c.lock(new())).acquire(timeout=t),
    "Lock.acquire_async": lambda c, t: held(c.lock(new())).acquire_async(timeout=t),
    "KeyLock.acquire": lambda c, t: held(c.default.lock(new())).acquire(timeout=t),
    "KeyLock.acquire_async": lambda c, t: held(c.default.lock(new())).acquire_async(timeout=t),
    "KeyLock.acquire_within": lambda c, t: held(c.default.lock(new())).acquire_within(t),
    "Semaphore.acquire": lambda c, t: c.semaphore(new(), 0).acquire(timeout=t),
    "Semaphore.acquire_async": lambda c, t: c.semaphore(new(), 0).acquire_async(timeout=t),
    "Event.wait": lambda c, t: c.event(new()).wait(t),
    "Event.wait_async": lambda c, t: c.event(new()).wait_async(t),
    "Condition.acquire": lambda c, t: c.condition(held(c.lock(new()))).acquire(timeout=t),
    "Condition.wait": lambda c, t: owned(c, "wait", t),
    "Condition.wait_async": lambda c, t: owned(c, "wait_async", t),
    "Condition.wait_for": lambda c, t: owned(c, "wait_for", bool, t),
    "Condition.wait_for_async": lambda c, t: owned(c, "wait_for_async", bool, t),
    "barrier": lambda c, t: c.barrier(new(), 2, timeout=t).wait(),
    "Barrier.wait": lambda c, t: c.barrier(new(), 2).wait(t),
    "Barrier.wait_async": lambda c, t: c.barrier(new(), 2).wait_async(t),
    "Queue.put": lambda c, t: full(c).put(1, timeout=t),
    "Queue.put_async": lambda c, t: full(c).put_async(1, timeout=t),
    "Queue.get": lambda c, t: c.queue(new()).get(timeout=t),
    "Queue.get_async": lambda c, t: c.queue(new()).get_async(timeout=t),
    "Queue.take": lambda c, t: c.queue(new(), acknowledge=True).take(timeout=t),
    "Queue.take_async": lambda c, t: c.queue(new(), acknowledge=True).take_async(timeout=t),
    "Queue.join": lambda c, t: full(c).join(t),
    "Queue.join_async": lambda c, t: full(c).join_async(t),
    "Channel.get": lambda c, t: c.channel(new()).get(timeout=t),
    "Channel.get_async": lambda c, t: c.channel(new()).get_async(timeout=t),
    "Region.wait": lambda c, t: c.default.wait(new(), timeout=t),
    "Region.wait_async": lambda c, t: c.default.wait_async(new(), timeout=t),
    "ReplicatedRegion.wait": lambda c, t: causal(c).wait(new(), timeout=t),
    "ReplicatedRegion.wait_async": lambda c, t: causal(c).wait_async(new(), timeout=t),
    "ConsensusRegion.trace": lambda c, t: [*raft(c).trace(t)] and None,
    "Future.result": lambda c, t: blocked(c).result(t),
    "Future.exception": lambda c, t: blocked(c).exception(t),
    "Executor.map": lambda c, t: next(c.executor().map(c.event("end").wait, [None], timeout=t)),
    "Array.writing": lambda c, t: busy_array(c).writing(timeout=t).__enter__(),
    "Array.reading": lambda c, t: busy_array(c).reading(timeout=t).__enter__(),
    "Array.resize": lambda c, t: busy_array(c).resize(8, timeout=t),
    "Array.delete": lambda c, t: busy_array(c).delete(timeout=t),
}


def busy_array(c):
    array = c.array(new(), 4)
    held(array.writing())
    return array


@pytest.mark.parametrize("row", WAITS)
def test_a_wait_ends_after_any_form_of_its_timeout(c, row):
    c.event("end").clear()
    try:
        for timeout in durations(4):
            started = time.monotonic()
            with contextlib.suppress(
                TimeoutError, queue.Empty, queue.Full, threading.BrokenBarrierError
            ):
                assert not call(WAITS[row], c, timeout)
            assert time.monotonic() - started >= 0.004, timeout
    finally:
        c.event("end").set()
        while _releases:
            _releases.pop()()


def lifetime(c, store):
    """Return the minutes after which the entry that `store(cache)` creates expires."""
    cache = c.cache("lifetimes")
    cache.clear()
    result = store(cache)
    if inspect.iscoroutine(result):
        asyncio.run(result)
    return round((cache._entry("k").expires - cache._now()) / 60)


def writes(region, t):
    region.put("k", 1, timeout=t)
    region.put_many({"k": 2}, timeout=t)
    region.add("k", timeout=t)
    region.delete("k", timeout=t)
    return region.get("k")


def transactions(region, t):
    with region.transaction(timeout=t) as transaction:
        transaction["t"] = 1
    region.transact(lambda transaction: transaction.add("t"), timeout=t)
    return region.apply("t", abs, timeout=t)[0]


def write_back(c, **settings):
    return c.cache(new(), store={}, write="back", **settings)


DURATIONS = {
    "Region writes": lambda c, t: writes(c.default, t),
    "ReplicatedRegion writes": lambda c, t: writes(causal(c), t),
    "ConsensusRegion writes": lambda c, t: writes(raft(c), t),
    "Cache writes": lambda c, t: writes(c.cache("writes"), t),
    "write-through writes": lambda c, t: writes(c.cache("through", store={}), t),
    "Region transactions": lambda c, t: transactions(c.default, t),
    "ConsensusRegion transactions": lambda c, t: transactions(raft(c), t),
    "ConsensusRegion.put_async": lambda c, t: raft(c).put_async("a", 1, timeout=t),
    "ConsensusRegion.transfer": lambda c, t: raft(c).transfer(0, timeout=t),
    "catch_up": lambda c, t: causal(c).catch_up(t),
    "anti_entropy": lambda c, t: type(causal(c).anti_entropy(timeout=t)),
    "anti_entropy_interval": lambda c, t: (
        c.region("rounds", consistency="eventual", anti_entropy_interval=t).anti_entropy_interval
    ),
    "region ttl": lambda c, t: c.region("expiring", ttl=t).ttl,
    "cache settings": lambda c, t: [
        c.cache("set", ttl=t, fresh=t, flush_delay=t, load_timeout=t)._settings
    ],
    "Cache.put": lambda c, t: lifetime(c, lambda k: k.put("k", 1, ttl=t)),
    "Cache.put_async": lambda c, t: lifetime(c, lambda k: k.put_async("k", 1, ttl=t, timeout=t)),
    "Cache.put_many": lambda c, t: lifetime(c, lambda k: k.put_many({"k": 1}, ttl=t)),
    "Cache.put_if_absent": lambda c, t: lifetime(c, lambda k: k.put_if_absent("k", 1, ttl=t)),
    "Cache.add": lambda c, t: lifetime(c, lambda k: k.add("k", ttl=t)),
    "Cache.touch": lambda c, t: lifetime(c, lambda k: (k.put("k", 1), k.touch("k", t))),
    "Cache.get_or_load": lambda c, t: lifetime(c, lambda k: k.get_or_load("k", len, ttl=t)),
    "Cache.flush": lambda c, t: write_back(c).flush(t),
    "memoize": lambda c, t: dsm.memoize(new(), ttl=t, fresh=t, cluster=c)(abs)(-1),
    "Array.snapshot": lambda c, t: c.array("zeros", 2).snapshot(timeout=t).tolist(),
    "task_timeout": lambda c, t: c.submit(abs, -1, task_timeout=t).result(),
    "executor": lambda c, t: c.executor(task_timeout=t)._submitter.settings.task_timeout,
    "AsyncResult.get": lambda c, t: Pool(cluster=c).apply_async(abs, [-1]).get(t),
    "imap": lambda c, t: Pool(cluster=c).imap(abs, [-1]).next(t),
    "checkpoint": lambda c, t: type(c.checkpoint(io.BytesIO(), timeout=t)),
    "rebalance": lambda c, t: c.rebalance(timeout=t).done,
    "open": lambda c, t: opened(lambda o: o._handle.lock_timeout, lock_timeout=t),
    "SQLite": lambda c, t: dsm.stores.SQLite("unused.db", timeout=t).timeout,
    "chaos.Plan": lambda c, t: chaos.Plan(seconds=t).seconds,
}


@pytest.mark.parametrize("row", DURATIONS)
def test_durations(c, row):
    expected = call(DURATIONS[row], c, 120.0)
    for form in durations(120_000):
        assert call(DURATIONS[row], c, form) == expected, form


def test_settings_in_milliseconds_take_durations(c):
    for form in durations(20)[:5]:
        assert dsm.Detection(heartbeat_ms=form) == dsm.Detection(heartbeat_ms=20)
        c.links.delay(0, 1, form, jitter_ms=form)
        assert (c.links[0, 1].delay, c.links[0, 1].jitter) == (0.02, 0.02)
        c.links.heal()


def test_every_numpy_unit():
    units = {"W": 604_800, "D": 86_400, "h": 3600, "m": 60, "s": 1, "10ms": 0.01, "as": 1e-18}
    for unit, seconds in units.items():
        assert parse_seconds("ttl", np.timedelta64(1, unit)) == seconds
    assert parse_seconds("ttl", pd.Timedelta(1, "ns")) == 1e-9
    assert parse_seconds("ttl", np.array(np.timedelta64(5, "ns"))) == 5e-9


@pytest.mark.parametrize(
    "form",
    [
        *(np.timedelta64(1, "M"), np.timedelta64("NaT", "s"), pd.NaT, np.datetime64(1, "ns")),
        *("5", np.str_("5"), 1j, np.ones(1), float("nan"), timedelta(seconds=-2)),
    ],
    ids=repr,
)
def test_unclear_durations_are_refused(c, form):
    for refuse in (
        lambda: c.default.put("refused", 1, timeout=form),
        lambda: c.cache("refusing").put("refused", 1, ttl=form),
        lambda: c.lock("refusing").acquire(timeout=form),
        lambda: c.queue("refusing").get(timeout=form),
    ):
        with pytest.raises(dsm.UsageError, match="timeout|ttl"):
            refuse()
    assert "refused" not in c


# ---- sizes ---------------------------------------------------------------------------------------

SIZES = {
    "cache": lambda c, s: c.cache("sized", max_bytes=s)._settings.max_bytes,
    "region": lambda c, s: c.region("sized region", max_bytes=s)._settings.max_bytes,
    "memoize": lambda c, s: dsm.memoize("sized", max_bytes=s, cluster=c)(abs)(-1),
    "segment_bytes": lambda c, s: opened(stored("segment_bytes"), segment_bytes=s),
    "scrub_bytes_per_s": lambda c, s: opened(stored("scrub_bytes_per_s"), scrub_bytes_per_s=s),
    "rebalance": lambda c, s: c.rebalance(bytes_per_s=s).done,
    "Links.limit": lambda c, s: (c.links.limit(0, 1, s), c.links[0, 1], c.links.heal()),
}


@pytest.mark.parametrize("row", SIZES)
def test_sizes(c, row):
    expected = call(SIZES[row], c, 3 << 29)
    for form in ("1.5G", " 1536 mb\n", "1.5GiB", float(3 << 29), np.int64(3 << 29), Index(3 << 29)):
        assert call(SIZES[row], c, form) == expected, form


def test_the_values_of_sizes():
    sizes = {"64K": 1 << 16, "64kB": 1 << 16, "64 KiB": 1 << 16, "2Mi": 2 << 20, "1T": 1 << 40}
    sizes |= {"12": 12, "12B": 12, "12 bytes": 12, "1e9": 10**9, "1_000": 1000, ".5k": 512}
    sizes |= {"1.1k": 1126, "1\xa0k": 1024, "9007199254740993": (1 << 53) + 1}
    assert {text: parse_size("size", text) for text in sizes} == sizes


@pytest.mark.parametrize(
    "form", ["1,5G", "1,000", "1.000", "1.5", "1 000", "1P", "-1M", "M", "", 1.5, True, 0, np.inf]
)
def test_unclear_sizes_are_refused(c, form):
    with pytest.raises(dsm.UsageError, match="max_bytes"):
        c.cache("refused", max_bytes=form)


# ---- counts --------------------------------------------------------------------------------------


class Index:
    """A count with nothing but `__index__`."""

    def __init__(self, value):
        self.value = value

    def __index__(self):
        return self.value


def released(c, n):
    semaphore = c.semaphore(new(), n)
    semaphore.release(n)
    return semaphore.value


def notified(c, n):
    with (condition := c.condition(new())):
        condition.notify(n)


COUNTS = {
    "open": lambda c, n: opened(
        lambda o: (o.stats()["stripes"], o.default.replication_factor, o.ring.virtual_nodes),
        **dict.fromkeys(["stripes", "replication_factor", "virtual_nodes", "threads_per_node"], n),
    ),
    "region": lambda c, n: c.region("two", replication_factor=n).replication_factor,
    "replicas": lambda c, n: (
        c.region("two seats", consistency="causal", replication_factor=n).members
    ),
    "learners": lambda c, n: c.region("learning", protocol="raft", learners=n).voters,
    "cache": lambda c, n: [c.cache("counted", maxsize=n, replication_factor=n)._settings],
    "array": lambda c, n: c.array("two", n, tile_rows=n, replication_factor=n).shape,
    "array shape": lambda c, n: c.array("square", (n, n)).shape,
    "atomic": lambda c, n: (c.atomic("two", shape=n).shape, c.atomic("square", shape=[n, n]).shape),
    "semaphore": released,
    "barrier": lambda c, n: c.barrier("two", n).parties,
    "queue": lambda c, n: c.queue("two", n).maxsize,
    "channel": lambda c, n: c.channel("two", history=n).history,
    "notify": notified,
    "transact": lambda c, n: c.transact(lambda transaction: 1, retries=n),
    "session": lambda c, n: c.session(home=n).region("causal", consistency="causal").home,
    "at": lambda c, n: causal(c).at(n).home,
    "links": lambda c, n: (c.links.cut(0, n), c.links[0, n], c.links.heal()),
    "set_weight": lambda c, n: c.set_weight(n, 1),
    "faults": lambda c, n: c.faults.resume(n),
    "submit": lambda c, n: c.submit(os.getpid, node=n, retries=n).result(),
    "Executor.map": lambda c, n: [*c.executor().map(abs, [-1], chunksize=n, buffersize=n)],
    "Pool": lambda c, n: Pool(n, None, (), n, cluster=c).map(abs, [-1, -2, -3], n),
    "Pool.imap": lambda c, n: [*Pool(cluster=c).imap(abs, [-1], n)],
    "Manager.Queue": lambda c, n: Manager(c).Queue(n).maxsize,
    "HashRing": lambda c, n: (ring := dsm.HashRing([n, "a"], n), ring.nodes_for("k", n)),
    "VectorClock": lambda c, n: dsm.VectorClock({n: n}),
    "Detection": lambda c, n: dsm.Detection(heartbeat_ms=n),
    "chaos.Plan": lambda c, n: chaos.Plan(nodes=n, clients=n, rounds=n, seed=n),
}


@pytest.mark.parametrize("row", COUNTS)
def test_counts(c, row):
    results = [repr(call(COUNTS[row], c, form)) for form in (Index(2), np.uint8(2), 2)]
    assert results[0] == results[1] == results[2]


def test_versions_may_be_numpy_integers(c):
    for region in (c.default, c.cache("versions"), raft(c)):
        region.put("versioned", 2, if_version=np.uint64(region.put("versioned", 1)))
        assert region["versioned"] == 2


@pytest.mark.parametrize("form", [2.0, "2", True, np.True_, np.timedelta64(2, "ns")], ids=repr)
def test_other_counts_are_refused(c, form):
    for row in ("barrier", "queue", "array", "region", "HashRing"):
        with pytest.raises(dsm.UsageError):
            call(COUNTS[row], c, form)


# ---- names ---------------------------------------------------------------------------------------


def texts(value):
    class Loud(str):
        def __str__(self):
            return "other"

    mixed, strings = enum.Enum("Mixed", {"A": value}, type=str), enum.StrEnum("Str", {"A": value})
    return [mixed.A, strings.A, np.str_(value), Loud(value)]


NAMES = {
    **{
        kind: lambda c, n, kind=kind: getattr(c, kind)(n).name
        for kind in (
            "region",
            "lock",
            "semaphore",
            "event",
            "queue",
            "channel",
            "counter",
            "atomic",
        )
    },
    "condition": lambda c, n: c.condition(n, c.lock("of a condition")).name,
    "cache": lambda c, n: c.cache(n, maxsize=9).name,
    "array": lambda c, n: c.array(n, 1).name,
    "barrier": lambda c, n: c.barrier(n, 1).name,
    "SQLite": lambda c, n: dsm.stores.SQLite("unused.db", n).table,
    "HashRing": lambda c, n: dsm.HashRing([n]).node_for("k"),
}


@pytest.mark.parametrize("row", NAMES)
def test_names(c, row):
    for form in texts(f"named {row}"):
        name = call(NAMES[row], c, form)
        assert (type(name), name) == (str, f"named {row}")


def entered(cluster):
    with cluster:
        return cluster.name


def counted(form):
    registry = prometheus.CollectorRegistry(cluster=form)
    prometheus.Gauge("forms", "A gauge.", registry=registry, cluster=form).set(3)
    return registry.get_sample_value("forms")


CLUSTERS = {
    "attach": lambda c, n: entered(dsm.attach(n)),
    "open": lambda c, n: entered(dsm.open(n)),
    "memoize": lambda c, n: dsm.memoize("by cluster", cluster=n)(abs)(-1),
    "metrics": lambda c, n: counted(n),
    "generate_latest": lambda c, n: b"dsm_node_up" in prometheus.generate_latest(n),
    "Pool": lambda c, n: Pool(cluster=n).apply(dsm.current).name,
    "Manager": lambda c, n: Manager(n).Lock()._handle.name,
    "joblib": lambda c, n: ClusterBackend(n).cluster.name,
    "chaos.Plan": lambda c, n: chaos.Plan(name=n).name,
}


@pytest.mark.parametrize("row", CLUSTERS)
def test_clusters(c, row):
    expected = repr(call(CLUSTERS[row], c, c.name))
    for form in (c, *texts(c.name)):
        assert repr(call(CLUSTERS[row], c, form)) == expected


CHOICES = {
    "causal": lambda c, w: (
        (region := c.region("level", consistency=w)).consistency,
        region.put("k", 1, consistency=w) > 0,
        c.default.get("absent", consistency=w),
        c.cache("level cache").get("absent", consistency=w),
    ),
    "strong": lambda c, w: (
        causal(c).get("absent", consistency=w),
        c.region("s", consistency=w).name,
    ),
    "raft": lambda c, w: c.region("protocol", protocol=w, learners=1).protocol,
    "first_write_wins": lambda c, w: c.region("first", consistency="eventual", conflict=w).conflict,
    "through": lambda c, w: type(c.cache("mode", store={}, write=w)),
    "update": lambda c, w: c.cache("live", live=True, on_change=w)._settings.on_change,
    "relaxed": lambda c, w: opened(lambda o: o.detection, detection=w),
    "none": lambda c, w: opened(lambda o: o.recovery, recovery=w),
    "acquire": lambda c, w: int(c.atomic("ordered").load(order=w)),
}


@pytest.mark.parametrize("word", CHOICES)
def test_choices(c, word):
    results = [repr(call(CHOICES[word], c, form)) for form in (*texts(word.title()), word.upper())]
    assert set(results) == {repr(call(CHOICES[word], c, word))}


@pytest.mark.sweep
def test_a_name_with_a_suffix_of_another_cluster_is_a_cluster_of_its_own(name):
    from dsm_native._tools.cli import service

    with dsm.open(f"{name}-n0", stripes=2) as second, dsm.open(name, stripes=2) as first:
        notifiers = []
        for number, cluster in enumerate((first, second)):
            cluster["k"] = number
            cluster.array("grid", 4).fill(number)
            notifiers.append(cluster.array("grid").notifier())
        assert {name, second.name} <= set(stale_segments.running())
        files = [file for file in os.listdir("/dev/shm") if f"{name}+n0" in file]
        assert any(file.startswith("sem.") for file in files)
        service.stop(name)
        dsm.clean()
        assert set(files) <= set(os.listdir("/dev/shm"))
        assert (second["k"], second.array("grid").snapshot().sum()) == (1, 4)
        for notifier in notifiers:
            notifier.close()
    await_removal(f"{name}+n0")


def test_a_new_cluster_takes_all_forms_at_once(name, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    one, hour = Index(1), np.timedelta64(1, "h")
    with dsm.Cluster(
        one, one, texts(name)[0], stripes=one, virtual_nodes=one, threads_per_node=one,
        segment_bytes="1g", scrub_bytes_per_s="1m", rebalance_bytes_per_s="1m", lock_timeout=hour,
        recovery="TAKEOVER", checkpoint_interval=hour, checkpoint_path="~/a", recover_from="~/a",
    ) as cluster:  # fmt: skip
        assert (cluster.name, cluster.node_count, cluster._handle.lock_timeout) == (name, 1, 3600)
        assert cluster.submit(abs, -1).result() == 1
        cluster.remove_node(Index(cluster.add_node()), timeout=hour)
        cluster.restart_nodes(timeout=hour)
        cluster.checkpoint("~/a")
    with dsm.restore("~/a", one, one) as restored:
        assert restored.node_count == 1


# ---- paths and addresses -------------------------------------------------------------------------


class PathLike:
    def __fspath__(self):
        return b"~/file"


def checkpointed(path):
    with dsm.open(fresh_name(), stripes=2) as cluster:
        cluster.checkpoint(path)
        cluster.recover_from(path)
    dsm.SavedCheckpoint(path).close()
    assert dsm.verify(path).ok


def recorded(path):
    Path.home().joinpath("file").mkdir()
    testing.Recorder(path, "session").close()
    assert os.listdir(Path.home() / "file")
    assert testing.merge(path) == []


PATHS = {
    "checkpoints": lambda c, p: checkpointed(p),
    "SQLite": lambda c, p: dsm.stores.SQLite(p).update(a=1),
    "histories": lambda c, p: (testing.write_history(p, []), testing.read_history(p)),
    "Recorder": lambda c, p: recorded(p),
    "textfile": lambda c, p: prometheus.write_to_textfile(
        p, prometheus.CollectorRegistry(cluster=c)
    ),
}


@pytest.mark.parametrize("row", PATHS)
def test_paths(c, row, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for form in ("~/file", PurePosixPath("~/file"), PathLike(), texts("~/file")[0]):
        (home := tmp_path / new()).mkdir()
        monkeypatch.setenv("HOME", str(home))
        call(PATHS[row], c, form)
        assert (home / "file").exists()
    assert not (tmp_path / "~").exists()


@pytest.mark.parametrize("form", ["~no-such-user/file", "", "a\0b", 3, None])
def test_unclear_paths_are_refused(c, form, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for refuse in (c.checkpoint, dsm.stores.SQLite, testing.read_history):
        with pytest.raises(dsm.UsageError, match="path"):
            refuse(form)
    assert not os.listdir()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r", "\n \n"])
def test_histories_as_editors_save_them(tmp_path, encoding, newline):
    line = (
        '{"session": "é\u2028", "kind": "put", "key": "x", "value": 1, "invoked": 0, "returned": 1}'
    )
    (tmp_path / "clean").write_text(line, "utf-8")
    (tmp_path / "saved").write_bytes(f"{newline}{line}{newline}".encode(encoding))
    assert testing.read_history(tmp_path / "saved") == testing.read_history(tmp_path / "clean")


@pytest.mark.parametrize("data", [b"[" * 100_000, b"\n\xe9\n", b"\n\n[]"], ids="abc")
def test_unreadable_histories_are_refused(tmp_path, data):
    (tmp_path / "history").write_bytes(data)
    with pytest.raises(testing.HistoryError):
        testing.read_history(tmp_path / "history")


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_files_in_another_encoding_are_refused_with_that_cause(tmp_path, encoding):
    (path := tmp_path / "file").write_text("pä ss\n", encoding)
    with pytest.raises(testing.HistoryError, match="encoding is not UTF-8"):
        testing.read_history(path)
    with pytest.raises(dsm.UsageError, match="encoding of .* is not UTF-8"):
        Access("user", f"password_file={path}").read_password()


def test_etcd_addresses():
    for hosts, members in {
        "a:1, b:2 ,c,": ("a:1", "b:2", "c:2379"),
        "[::1],[::1]:22379": ("[::1]:2379", "[::1]:22379"),
        "127.0.0.1:1, [fe80::1%eth0]": ("127.0.0.1:1", "[fe80::1%eth0]:2379"),
    }.items():
        assert parse_address(f" ETCD://{hosts}/my-shop/\n") == (members, "my-shop")
    for hosts in ("a:23x", "a:0", "a:65536", "::1", "[::1", "a b", "user@", ""):
        with pytest.raises(dsm.UsageError, match="an address is"):
            parse_address(f"etcd://{hosts}/shop")


def test_parsing_imports_nothing_heavy():
    ran = run("""
import sys, fractions
from dsm_native._native.parsing import parse_seconds, parse_size
parse_seconds("ttl", fractions.Fraction(1)), parse_size("size", 1e9)
print(sorted({"numpy", "pandas", "datetime"} & {*sys.modules}))
""")
    assert ran.stdout == "[]\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_etcd_files_may_be_in_the_home_directory_and_have_a_mark(encoding, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "password").write_bytes(" pä ss\r\n".encode(encoding))
    access = Access("user", "password_file=~/password&tls=True&cacert=~/a&cert=~/b&key=~/c")
    assert (access.read_password(), access.tls) == (" pä ss", True)
    with pytest.raises(dsm.UsageError, match=f"{tmp_path}/a, {tmp_path}/b, {tmp_path}/c"):
        access.load_context()


@pytest.mark.parametrize("start", ["", "\ufeff", "\ufeff# comment\n"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_scenario_matches_as_editors_save_it(start, newline):
    text = f"{start}a\n----\nA\n\nb\n----\nB\n".replace("\n", newline)
    assert rewritten(text, lambda line: [line.upper()]) == text
