"""Caches under faults: corrupt entries, failing loaders, timeouts and removed classes."""

from __future__ import annotations

import asyncio
import threading

import pytest
from processes import eventually
from segments import SMALL, Segment, needle

import dsm_native as dsm
from dsm_native._store.cache import loading, writes


def test_replicas_by_default_and_by_choice(shared, label):
    assert shared.cache(label).replication_factor == 1
    assert shared.cache(f"{label} 2", replication_factor=2).replication_factor == 2
    assert shared.cache(f"{label} 2", ttl=5).replication_factor == 2
    assert shared.cache(f"{label} back", store={}, write="back").replication_factor == 2
    assert shared.region(f"{label} region", ttl=5).replication_factor == 2
    for factor in (2, 3, 0):
        with pytest.raises(dsm.UsageError, match="replication_factor"):
            shared.cache(label, replication_factor=factor)


@pytest.mark.parametrize("damaged", ["value", "key"])
def test_a_corrupt_entry_is_a_miss_and_concerns_no_region(name, damaged):
    with dsm.Cluster(2, 2, name, stripes=4, segment_bytes=SMALL) as cluster:
        cache = cluster.cache("pages", load=lambda key: "loaded", maxsize=20)
        keys = [needle(index) if damaged == "key" else index for index in range(20)]
        for index, key in enumerate(keys):
            cache[key] = b"cached" if damaged == "key" else needle(index)
        for node in range(2):
            for index in range(0, 20, 2):
                Segment(cluster.name, node).flip(needle(index))
        assert [cache[key] == "loaded" for key in keys[::2]] == [True] * 10
        assert [cluster.default.get(key) for key in range(50)] == [None] * 50
        assert not cluster.lost()
        cache.put_many(dict.fromkeys(range(100, 200)))
        assert len(cache) == cache.cache_info().currsize == 20


class Removed:
    def __reduce__(self):
        return getattr, (int, "a class that the new release has removed")


@pytest.mark.parametrize("padding", [0, 10_000])
def test_an_expired_value_is_never_unpickled(shared, label, padding):
    cache = shared.cache(label, ttl=600)
    cache.put_many(dict.fromkeys(range(5), (Removed(), bytes(padding))))
    with pytest.raises(AttributeError):
        cache.get(0)
    cache._shift -= 600
    assert cache.get(0) is None
    assert cache.get_or_load(1, str) == "1"
    assert cache.put_if_absent(2, "new")
    assert cache.add(3) == 1
    assert not cache.touch(4)


@pytest.mark.parametrize("failures", [1, 100])
def test_callers_do_not_retry_a_failing_loader_in_turn(shared, label, failures):
    """A transient error is retried once for all. After the second, all callers load at once."""
    cache, callers = shared.cache(label), 8
    requests, running = [], []

    async def load(_key):
        running.append(None)
        number = len(running)
        while len(running) < callers:
            waiting = sum(
                bool(one._awaited) and one._failed_loads == number - 1 for one in requests
            )
            if number <= loading.FAILED_LOADS_MAX and waiting == callers - number:
                break
            await asyncio.sleep(0.001)
        if number <= failures:
            raise ConnectionError
        return "value"

    async def ask():
        requests.extend(loading.Request(cache, 1) for _ in range(callers))
        calls = (loading.obtain_async(request, lambda: load(1)) for request in requests)
        async with asyncio.timeout(20):
            return await asyncio.gather(*calls, return_exceptions=True)

    results = asyncio.run(ask())
    assert results.count("value") == (callers - 1 if failures == 1 else 0)
    assert len(running) == (2 if failures == 1 else callers)


@pytest.mark.parametrize("call", ["load", "put", "changing"])
def test_a_holder_that_cannot_be_removed_at_once_is_removed_later(shared, label, monkeypatch, call):
    def fail(*_arguments):
        raise dsm.LockTimeoutError("a stopped process holds the stripe")

    def change():
        with cache.changing(1):
            monkeypatch.setattr("dsm_native._store.cache.cache.forget", fail)

    cache = shared.cache(label, load=fail, save=fail)
    with monkeypatch.context() as patch:
        patch.setattr(writes, "release", fail)
        with pytest.raises(dsm.LockTimeoutError):
            {"load": lambda: cache[1], "put": lambda: cache.put(1, 1), "changing": change}[call]()
        assert cache._entry(1).holders
    eventually(lambda: not cache.cache_info().currsize, "maintenance removes it")


def test_increment_and_put_if_absent_respect_expiry(shared, label):
    cache = shared.cache(label)
    with pytest.raises(dsm.KeyNotFoundError):
        cache.increment("hits")
    assert cache.put_if_absent("hits", 1, ttl=600)
    assert not cache.put_if_absent("hits", 5)
    assert cache.increment("hits", 2) == 3
    assert cache.increment("hits", 1 << 70) == 3 + (1 << 70)
    assert cache.add("hits", delta=-1 << 70) == 3
    cache._shift -= 600
    with pytest.raises(dsm.KeyNotFoundError):
        cache.increment("hits")
    assert "hits" not in cache


def test_threads_count_exactly(shared, label):
    cache = shared.cache(label, ttl=600, maxsize=10)
    threads = [
        threading.Thread(target=lambda: [cache.add("hits") for _ in range(2000)]) for _ in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert cache["hits"] == 8000


def test_a_call_with_an_invalid_key_leaves_nothing_to_retry(shared, label):
    cache = shared.cache(label, store={})
    with pytest.raises(dsm.KeyTypeError):
        cache[[1]] = 1
    with pytest.raises(dsm.KeyTypeError), cache.changing(1, [2], 3):
        pass
    assert not cache._abandoned
    assert not cache.cache_info().currsize


def test_an_oversized_write_back_value_is_saved_and_evicts_nothing(shared, label):
    store = {}
    cache = shared.cache(label, store=store, write="back", max_bytes=10_000, flush_delay=600)
    cache.put_many(dict.fromkeys(range(10)))
    cache.flush()
    weight = cache._weight()
    cache["large"] = cache["shrinks"] = bytes(20_000)
    cache["shrinks"] = b""
    assert cache["large"] == bytes(20_000)
    assert cache._weight() == weight + 256
    assert cache.flush() == {}
    assert store["large"] == bytes(20_000)
    assert set(cache) == {*range(10), "shrinks"}
    assert cache._check_tickets() == (True, 11)


def test_iterating_over_stale_live_values_loads_nothing(shared, label):
    loads = []
    cache = shared.cache(label, live=True, fresh=60, load=loads.append)
    cache[1] = ["old"]
    assert next(iter(cache.values())) is cache[1]
    cache._shift -= 60
    assert list(cache.items()) == [(1, ["old"])]
    assert not loads


def test_a_path_is_not_a_backing_store(shared, label):
    with pytest.raises(dsm.UsageError, match="SQLite"):
        shared.cache(label, store="app.db")


@pytest.mark.parametrize(
    "settings", [{"ttl": -1}, {"fresh": 0}, {"maxsize": -1}, {"max_bytes": "many"}, {"name": ""}]
)
def test_memoize_checks_its_settings_before_the_first_call(settings):
    with pytest.raises(dsm.UsageError):
        dsm.memoize(**{"name": "results"} | settings)
