"""A cache loads each key once and retains no stale value, despite kills and races."""

from __future__ import annotations

import asyncio
import math
import os
import pickle
import threading
import time

import pytest
from children import Child
from processes import eventually
from storages import counted

import dsm_native as dsm
from dsm_native._store.regions import holders

ASKING = 16


def test_processes_that_ask_for_a_cold_key_load_it_once(shared, label):
    cache = shared.cache(label, load=counted(shared, label, 0.2))
    children = [Child(lambda send: send(cache["key"])) for _ in range(ASKING)]
    for child in children:
        with child:
            assert child.receive() == ["key", 1]
    assert shared.region("calls")[label] == 1


def test_threads_that_ask_for_a_cold_key_load_it_once(shared, label):
    cache = shared.cache(label, load=counted(shared, label, 0.1))
    found = []
    threads = [threading.Thread(target=lambda: found.append(cache["key"])) for _ in range(ASKING)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == [["key", 1]] * ASKING


@pytest.mark.parametrize(
    ("change", "after"),
    [
        (lambda cache: cache.put(1, "new"), "new"),
        (lambda cache: cache.invalidate(1), None),
        (lambda cache: (cache.put(1, "new"), cache.delete(1)), None),
        (lambda cache: pytest.raises(KeyError, cache.delete, 1), None),
        (lambda cache: cache.pop(1, None), None),
        (lambda cache: cache.clear(), None),
        (lambda cache: cache.changing(1).__enter__(), None),
    ],
)
def test_value_loaded_before_a_change_is_not_stored(shared, label, change, after):
    cache = shared.cache(label)
    began, changed = threading.Event(), threading.Event()
    found = []

    def load(_):
        began.set()
        assert changed.wait(20)
        return "old"

    loader = threading.Thread(target=lambda: found.append(cache.get_or_load(1, load)))
    loader.start()
    assert began.wait(20)
    change(cache)
    changed.set()
    loader.join()
    assert found == ["old"]  # only the caller from before the change gets it
    assert cache.get(1) == after


def advance_clock(cache, seconds):
    """Set this handle's clock forward."""
    cache._shift -= seconds


def test_values_expire(shared, label):
    cache = shared.cache(label, ttl=600)
    cache.put("short", (1, 2))
    cache.put("long", (1, 2), ttl=6000)
    cache.put("ever", (1, 2), ttl=math.inf)
    assert cache["short"] == (1, 2)
    assert cache.touch("long")
    advance_clock(cache, 600)
    assert cache.get("short") is None
    assert cache.get("long") is None  # touched: it had the cache's ttl from then on
    assert list(cache) == ["ever"]
    assert not cache.touch("short")
    assert cache.setdefault("short", 3) == 3  # absent, although it is still stored
    with pytest.raises(dsm.VersionConflictError):
        cache.put("short", 4, if_version=0)


def test_one_caller_refreshes_while_others_read_the_old_value(shared, label):
    count, go = counted(shared, label), shared.event(label)

    def load(key):
        value = count(key)
        assert value[1] != 2 or go.wait(20)
        return value

    cache = shared.cache(label, fresh=600, ttl=6000, load=load, load_timeout=6000)
    assert cache["key"] == ["key", 1]
    advance_clock(cache, 600)
    with Child(lambda send: send(cache["key"])) as one:
        eventually(lambda: shared.region("calls")[label] == 2, "one loads anew")
        assert cache["key"] == ["key", 1]
        go.set()
        assert one.receive() == ["key", 2]
    assert cache["key"] == ["key", 2]


def test_a_refresh_that_fails_leaves_the_old_value(shared, label):
    values = iter([["old"]])
    cache = shared.cache(label, fresh=600, ttl=6000, load=lambda _: next(values, None) or 1 / 0)
    assert cache["key"] == ["old"]
    advance_clock(cache, 600)
    with pytest.warns(RuntimeWarning, match="ZeroDivisionError"):
        assert cache["key"] == ["old"]
    advance_clock(cache, 6000)
    with pytest.raises(ZeroDivisionError):  # it has expired
        cache["key"]


def test_absence_is_cached(shared, label):
    asked = []

    def load(key):
        asked.append(key)
        return {"there": None}[key]

    cache = shared.cache(label, load=load)
    for _ in range(3):
        assert cache.get("there", 5) is None
        assert cache.get("gone", 5) == 5
        with pytest.raises(dsm.KeyNotFoundError):
            cache["gone"]
    assert asked == ["there", "gone"]
    assert "there" in cache
    assert "gone" not in cache
    assert list(cache) == ["there"]


def test_loader_error_is_raised_and_not_cached(shared, label):
    asked = []

    def load(key):
        asked.append(key)
        return {}["another key"]

    cache = shared.cache(label, load=load)
    for count in (1, 2):
        with pytest.raises(KeyError, match="another key"):
            cache["key"]
        assert len(asked) == count
    assert cache._stored_count() == 0


def test_loader_that_requests_its_own_key_does_not_hang(shared, label):
    cache = shared.cache(label)
    inner = []

    def load(key):
        inner.append(key)
        return cache.get_or_load(key, load) + 1 if len(inner) < 3 else 0

    assert cache.get_or_load("key", load) == 2
    assert cache["key"] == 2


def test_caller_loads_for_itself_after_the_load_timeout(shared, label):
    slow = shared.cache(label)
    with Child(
        lambda send: slow.get_or_load(1, lambda _: send("loading") or time.sleep(60))
    ) as loader:
        assert loader.receive() == "loading"
        brief_wait = shared.cache(label, load=lambda _: "mine", load_timeout=0.1)
        assert brief_wait[1] == "mine"
        assert brief_wait.get_or_load(1, lambda _: "mine again") == "mine again"  # nothing was kept


def test_key_is_not_cached_while_the_backing_store_changes(shared, label):
    storage = {1: "old"}
    cache = shared.cache(label, load=storage.__getitem__)
    other = shared.cache(label, load=lambda key: f"{storage[key]}, read meanwhile")
    with cache.changing(1, 2):
        assert other[1] == "old, read meanwhile"
        assert other[1] == "old, read meanwhile"  # not stored: read before the change
        with other.changing(1):
            storage[1] = "new"
        assert list(cache._stored_keys()) in ([1, 2], [2, 1])
    assert cache._stored_count() == 0
    assert cache[1] == "new"
    with cache.changing(1):
        assert other[1] == "new"  # the entry stays until the block ends


def test_kill_during_a_backing_store_change_leaves_no_stale_entry(shared, label):
    cache = shared.cache(label, load=lambda _: "new")
    cache[1] = "old"

    def change(send):
        with cache.changing(1):
            send("changing")
            time.sleep(60)

    with Child(change) as child:
        assert child.receive() == "changing"
        assert cache[1] == "old"
        child.kill()
        child.wait()
    eventually(lambda: cache[1] == "new", "the value in doubt is loaded anew")


def test_counters_retain_their_first_expiry(shared, label):
    limits = shared.cache(label, ttl=60)
    assert limits.add("visitor", ttl=600) == 1
    assert limits.add("visitor", ttl=6000) == 2
    advance_clock(limits, 600)
    assert limits.add("visitor") == 1
    limits["text"] = "x"
    with pytest.raises(dsm.ValueTypeError):
        limits.add("text")


def test_cache_is_a_mapping(shared, label):
    cache = shared.cache(label)
    cache.update({1: "a", "two": (2, 2), b"3": None, (4, "four"): {"d": 4}})
    assert dict(cache) == {1: "a", "two": (2, 2), b"3": None, (4, "four"): {"d": 4}}
    assert cache.get_many([1, "two", "no"], "-") == ["a", (2, 2), "-"]
    assert cache.pop("two") == (2, 2)
    assert cache.apply(1, str.upper)[0] == "A"
    del cache[1]
    with pytest.raises(dsm.KeyNotFoundError):
        del cache[1]
    cache.clear()
    assert cache._stored_count() == 0
    assert label not in shared.regions
    with pytest.raises(dsm.UsageError, match="no transactions"):
        cache.transaction()
    with pytest.raises(dsm.UsageError, match="is a cache"), shared.transaction() as transaction:
        transaction.region(cache)


def test_pickled_handle_retains_its_settings(shared, label):
    cache = shared.cache(label, ttl=60, load=os.path.basename)
    again = pickle.loads(pickle.dumps(cache))
    assert again["/a/b"] == "b"
    assert again.ttl == 60
    assert shared.cache(label) is again
    with pytest.raises(dsm.UsageError, match="ttl must be"):
        shared.cache(label, ttl=0)


@pytest.mark.parametrize("ttl", [None, 60])
def test_live_values_are_the_same_object_until_they_change(shared, label, ttl):
    cache = shared.cache(label, live=True, ttl=ttl)
    cache[1] = {"a": [1]}
    first = cache[1]
    assert cache[1] is first is cache.get_or_load(1, None)
    with Child(lambda send: send(cache.put(1, {"a": [2]}))) as child:
        child.receive()
    assert cache[1] == {"a": [2]}
    assert cache[1] is cache[1]
    del cache[1]
    assert cache.get(1) is None


def test_local_copies_expire_and_are_never_stale(shared, label):
    """Plain values with a TTL are cached locally too.

    They are read while another process writes.
    """
    cache = shared.cache(label, ttl=60)
    expires = time.monotonic() + 0.2
    cache.put("short", "x", ttl=0.2)
    assert [cache.get("short"), cache.get("short")] == ["x", "x"] or time.monotonic() > expires

    def count(send):
        for number in range(20_000):
            cache["count"] = number
        send("done")

    with Child(count) as child:
        last = 0
        while child.is_silent(0):
            seen = cache.get("count", 0)
            assert seen >= last
            assert cache.get_versioned("count")[0] >= seen if seen else True
            last = cache.get("count", 0)
    assert cache["count"] == 19_999
    time.sleep(0.2)
    assert cache.get("short") is None


@pytest.mark.needs(shm_mib=256)
def test_local_copies_are_bounded(shared, label):
    cache = shared.cache(label, live=True)
    for number in range(10):
        cache[number] = ["x" * (10 << 20)]
        assert cache[number] is cache[number]
    assert cache[9] is cache[9]
    assert sum(cache._has_copy(number) for number in range(10)) == 6  # of 64 MiB


class Decoded:
    """A value that records the thread that decoded it."""

    def __init__(self, number):
        self.number = number

    def __setstate__(self, state):
        self.number = state["number"]
        self.thread = threading.current_thread().name
        Decoded.latest = self.number, self.thread


def test_new_values_are_decoded_before_they_are_requested(shared, label):
    cache = shared.cache(label, live=True, on_change="update")
    cache[1] = Decoded(0)
    assert cache[1].thread == "MainThread"

    def write(send):
        mine = shared.cache(label, live=False)  # it need not know about the listener
        for number in range(1, 1000):  # more messages than are kept
            mine[2] = mine[1] = Decoded(number)
        send("done")

    with Child(write) as child:
        assert child.receive() == "done"
    eventually(lambda: Decoded.latest == (999, "dsm-news"), "it is decoded ahead")
    assert cache[1].number == 999
    assert not cache._has_copy(2)
    with pytest.raises(dsm.UsageError, match="with live=True"):
        shared.cache(label, on_change="update")


def test_coroutines_load_too(shared, label):
    cache = shared.cache(label)
    calls = []

    async def load(key):
        calls.append(key)
        await asyncio.sleep(0.05)
        return [key]

    async def ask():
        return await asyncio.gather(*(cache.get_or_load_async(1, load) for _ in range(5)))

    assert asyncio.run(ask()) == [[1]] * 5
    assert calls == [1]


def test_death_of_a_loader_is_detected_in_a_cluster_without_nodes(name, monkeypatch):
    woken = []
    monkeypatch.setattr(holders, "WATCH_MS", 20_000)
    monkeypatch.setattr(holders, "wake_all", woken.append)
    with dsm.open(name) as cluster:
        cache = cluster.cache("slow")
        with Child(
            lambda send: cache.get_or_load(1, lambda _: (send(1), time.sleep(60)))
        ) as loader:
            loader.receive()
            waiter = threading.Thread(target=cache.get_or_load, args=(1, str))
            waiter.start()
            eventually(lambda: loader.pid in holders._watched.get(cache._handle), "it waits")
            assert not woken
            loader.kill()
            eventually(lambda: woken, "it is woken")
            waiter.join()
        assert cache[1] == "1"
