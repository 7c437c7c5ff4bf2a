"""A cache supports the region methods, and never exposes its internal entries through them."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from children import Child
from processes import eventually

import dsm_native as dsm


class Unreadable:
    """Behaves like an object whose class the latest release has renamed."""

    def __reduce__(self):
        return int, ("no number",)


@pytest.mark.parametrize("write", ["through", "back"])
def test_changes_start_from_the_value_in_the_backing_store(shared, label, write):
    storage = {"added": 40, "applied": 20, "taken": "first"}
    cache = shared.cache(label, store=storage, write=write)
    assert cache.add("added", 2) == 42
    assert cache.apply("applied", lambda value: value + 1, default=0)[0] == 21
    with pytest.raises(dsm.VersionConflictError):
        cache.put("taken", "second", if_version=0)
    cache.flush()
    assert storage == {"added": 42, "applied": 21, "taken": "first"}


def test_values_that_are_too_large_to_keep_can_be_changed(shared, label):
    storage = {"large": "x" * 5000}
    cache = shared.cache(label, store=storage, max_bytes=1000)
    cache.apply("large", str.upper)
    assert cache.pop("large") == "X" * 5000
    assert storage == {}


def test_absent_and_expired_keys_are_not_found(shared, label):
    cache = shared.cache(label, load={}.__getitem__)
    cache.put("brief", 1, ttl=0.01)
    assert cache.get("absent") is None
    eventually(lambda: "brief" not in cache, "it expires")
    assert (len(cache), bool(cache), list(cache)) == (0, False, [])
    with pytest.raises(dsm.WaitTimeoutError):
        cache.wait("absent", newer_than=0, timeout=0.05)
    with pytest.raises(dsm.WaitTimeoutError):
        asyncio.run(cache.wait_async("absent", newer_than=0, timeout=0.05))


@pytest.mark.parametrize("ttl", [None, 60])
def test_values_are_viewed_in_place(shared, label, ttl):
    cache = shared.cache(label, load=lambda size: np.ones(size), ttl=ttl)
    assert cache.view(10_000).sum() == 10_000
    assert np.shares_memory(cache.view(10_000), cache.view(10_000))
    cache["pair"] = (1, 2)
    assert cache.view("pair") == (1, 2)


def test_loader_and_its_waiter_view_the_shared_value(shared, label):
    both_asked = threading.Barrier(2)
    cache = shared.cache(label, load=np.ones)

    def view(size):
        both_asked.wait()
        return cache.view(size)

    with ThreadPoolExecutor(2) as pool:
        views = list(pool.map(view, [1_000_000] * 2))
    assert all(np.shares_memory(one, cache.view(1_000_000)) for one in views)


def test_live_tuples_are_cached_in_the_process(shared, label):
    cache = shared.cache(label, live=True)
    cache[1] = (1, [2])
    assert cache[1] is cache[1] is cache.get_many([1])[0]
    assert cache._hits == 3


def test_none_is_evicted_like_any_key(shared, label):
    cache = shared.cache(label, max_bytes=3000)
    cache.put_many((key, "x") for key in (None, *range(50)))
    assert None not in cache


@pytest.mark.parametrize("meanwhile", ["touch", "flood"])
def test_a_key_has_one_writer_at_a_time(shared, label, meanwhile):
    def save(_key, value):
        if value == "slow":
            if meanwhile == "touch":
                cache.touch("key", 60)
            else:
                cache.put_many((key, "x") for key in range(50))
            with pytest.raises(dsm.LockTimeoutError):
                cache.put("key", "overtakes", timeout=0.01)

    cache = shared.cache(label, save=save, max_bytes=3000)
    cache["key"] = "first"
    cache["key"] = "slow"


def test_unpickling_error_affects_only_its_own_key(shared, label):
    storage = {}
    cache = shared.cache(label, store=storage, write="back")
    cache.update(bad=Unreadable(), good=1)
    with pytest.raises(dsm.DSMError, match=r"'bad' with .*no number"):
        cache.flush()
    assert storage == {"good": 1}
    cache["bad"] = 2
    plain = shared.cache(f"{label} plain")
    plain["bad"] = Unreadable()
    plain.clear()
    assert plain._stored_count() == 0


def test_popitem_continues_when_another_process_takes_its_key(shared, label, monkeypatch):
    cache = shared.cache(label)
    cache["left"] = 1
    monkeypatch.setattr(dsm.Cache, "__iter__", lambda _: iter(["taken", "left"]))
    assert cache.popitem() == ("left", 1)


def test_ttl_and_bound_of_a_region_apply_to_all_processes(cluster):
    region = cluster.region("sessions", ttl=0.05, max_bytes="1M")
    with dsm.attach(cluster.name) as other:
        other.region("sessions")["brief"] = 1
        other.region("sessions").put("long", 2, ttl=600)
    eventually(lambda: dict(region.items()) == {"long": 2}, "it expires")
    assert region.cache_info().maxsize == 1 << 20
    assert list(cluster.stats()["regions"]) == cluster.regions == ["default", "sessions"]
    assert not cluster.lost()
    for name, settings in [
        ("sessions", {"consistency": "causal"}),
        ("default", {"ttl": 1}),
    ]:
        with pytest.raises(dsm.UsageError, match="ttl"):
            cluster.region(name, **settings)


def test_messages_report_changes_by_other_processes(shared, label):
    cache = shared.cache(label)
    cache["before"] = 0
    messages = cache.messages()

    def work(_say):
        cache["key"] = 1
        cache.invalidate("key")
        del cache["before"]
        cache.broadcast({"release": 2})

    with Child(work):
        assert [messages.get(timeout=20) for _ in range(4)] == [
            ("update", "key"),
            ("invalidate", "key"),
            ("invalidate", "before"),
            ("broadcast", {"release": 2}),
        ]


def test_counting_and_listing_unpickle_no_value(shared):
    cache = shared.cache("counted")
    values = [Unreadable(), (Unreadable(), bytes(100_000)), [Unreadable(), np.arange(9000)]]
    for number, value in enumerate(values):
        for ttl in (None, 3600, 0.001):
            cache.put((number, ttl), value, ttl=ttl)
    eventually(lambda: len(cache) == 6, "three have expired")
    assert {ttl for _, ttl in cache} == {None, 3600}
