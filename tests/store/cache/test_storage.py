"""Write-through and write-back: when the backing store gets each value, also after kills."""

from __future__ import annotations

import itertools
import os
import random
import threading
import time

import pytest
from campaigns import choose_seed
from children import Child
from killer import kill_in_turn
from processes import eventually, run
from storages import Slow

import dsm_native as dsm
from dsm_native import stores
from dsm_native._store.cache import write_back

SEED = choose_seed()


@pytest.fixture
def storage(shared, label):
    return Slow(shared, label)


@pytest.fixture(params=["through", "back"])
def both(request, shared, label, storage):
    cache = shared.cache(label, store=storage, write=request.param, flush_delay=0.02)
    yield cache
    assert isinstance(cache, dsm.Cache)


def saved(cache):
    return cache.flush() == {}


def test_values_are_loaded_from_and_saved_to_the_backing_store(both, storage):
    storage.kept["there"] = [1]
    assert both["there"] == [1]
    both["new"] = (2, 3)
    del both["there"]
    assert (both.get("there"), both["new"]) == (None, (2, 3))
    assert both.add("count", 2) == 2
    assert both.pop("new") == (2, 3)
    assert saved(both)
    assert dict(storage.kept) == {"count": 2}
    storage.kept["unknown"] = 5
    del both["unknown"]  # which the cache did not have
    assert saved(both)
    assert "unknown" not in storage.kept
    with pytest.raises(dsm.KeyNotFoundError):
        del both["unknown"]


def test_conditional_write_requires_an_unchanged_version(both):
    version = both.put(1, "a")
    assert both.put(1, "b", if_version=version) > version
    with pytest.raises(dsm.VersionConflictError):
        both.put(1, "c", if_version=version)
    with pytest.raises(dsm.VersionConflictError):
        both.put(1, "c", if_version=0)
    assert both[1] == "b"
    assert saved(both)


# ---- through ----------------------------------------------------------------------------------


def test_write_through_shows_no_unsaved_value(shared, label, storage):
    cache = shared.cache(label, store=storage)
    cache[1] = "old"
    storage.trouble[1] = 0.2
    with Child(lambda send: send("writes") or send(cache.put(1, "new"))) as writer:
        assert writer.receive() == "writes"
        while writer.is_silent(0):
            assert (cache[1], storage.kept[1]) != ("new", "old")
        assert cache[1] == "new"


def test_write_through_raises_the_error_of_the_backing_store(shared, label, storage):
    cache = shared.cache(label, store=storage)
    cache[1] = "old"
    storage.trouble[1] = "the disk is full"
    with pytest.raises(OSError, match="the disk is full"):
        cache[1] = "new"
    assert cache[1] == "old"


@pytest.mark.parametrize("there", [True, False])
def test_write_through_survives_a_kill_after_the_save(shared, label, storage, there):
    cache = shared.cache(label, store=storage)
    if there:
        cache[1] = "old"

    def write(send):
        def save(key, value):
            storage[key] = value
            send("saved")
            time.sleep(60)

        shared.cache(label, load=storage.__getitem__, save=save).put(1, "new")

    with Child(write) as writer:
        assert writer.receive() == "saved"
        writer.kill()
        writer.wait()
    assert cache[1] == "new"


def test_write_through_orders_writes_like_the_backing_store(shared, label, storage):
    cache = shared.cache(label, store=storage)
    draw = random.Random(SEED)
    storage.trouble["all"] = 0.001

    def write(send):
        for number in range(30):
            cache[1] = (os.getpid(), number)
            time.sleep(draw.random() * 0.002)
        send("done")

    children = [Child(write) for _ in range(4)]
    for child in children:
        with child:
            assert child.receive() == "done"
    assert cache[1] == storage.kept[1]


# ---- back -------------------------------------------------------------------------------------


def test_write_back_put_during_a_save_stays_dirty(shared, label):
    def save(key, value):
        rows[key] = value
        if value == "old":
            cache[key] = "new"

    rows = {}
    cache = shared.cache(label, save=save, write="back", flush_delay=600)
    cache[1] = "old"
    assert cache.flush() == {1: "not saved yet"}
    assert saved(cache)
    assert rows == {1: "new"}


def test_write_back_version_stays_valid_after_the_save(shared, label):
    cache = shared.cache(label, store={}, write="back", flush_delay=600)
    version = cache.put(1, "a")
    assert saved(cache)
    cache.put(1, "b", if_version=version)
    with pytest.raises(dsm.VersionConflictError):
        cache.put(1, "c", if_version=version)
    assert saved(cache)


def test_write_back_writers_save_only_when_saving_lags(shared, label, monkeypatch):
    monkeypatch.setattr(write_back, "BACKLOG_MAX", 10)
    rows = {}
    cache = shared.cache(label, store=rows, write="back", flush_delay=600)
    cache.put_many(dict.fromkeys(range(100)))
    assert not rows
    cache._backlog_limit_ms = 0
    keys = itertools.count(100)
    eventually(lambda: cache.put(next(keys), None) and 0 in rows, "a writer saves the oldest")
    assert saved(cache)


def test_write_back_saves_later_and_once(shared, label, storage):
    cache = shared.cache(label, store=storage, write="back", flush_delay=0.3, ttl=0.01)
    with cache._maintenance.guard:  # nothing is saved meanwhile, however long it takes
        for number in range(50):
            cache[1] = number
        assert 1 not in storage.kept
        cache.invalidate(1)
        eventually(lambda: 1 not in cache, "it expires")
    eventually(lambda: storage.kept.get(1) == 49, "it is saved")
    eventually(lambda: not cache._entry(1).dirty, "it is clean")
    assert storage.writes[1] == 1
    storage.kept[1] = "changed there"
    assert cache[1] == "changed there"


def test_write_back_refused_value_blocks_no_other(shared, label, storage):
    cache = shared.cache(label, store=storage, write="back", flush_delay=0.001)
    storage.trouble["bad"] = "no such column"
    cache.put_many({"good": 1, "bad": 2, "better": 3})
    eventually(lambda: cache.parked() == {"bad": "OSError: no such column"}, "it is set aside")
    eventually(lambda: dict(storage.kept) == {"good": 1, "better": 3}, "the others are saved")
    assert cache["bad"] == 2
    cache["best"] = 4
    with pytest.raises(dsm.DSMError, match="refused 'bad' with OSError: no such column") as caught:
        cache.flush()
    assert (type(caught.value.__cause__), storage.kept["best"]) == (OSError, 4)
    del storage.trouble["bad"]
    eventually(lambda: storage.kept.get("bad") == 2, "it is tried by itself")
    assert cache.flush(timeout=5) == {}


def test_write_back_saves_the_values_of_a_killed_writer(shared, label, storage):
    cache = shared.cache(label, store=storage, write="back", flush_delay=0.2)
    assert cache.get(2) is None  # any user of the cache saves for the others
    with Child(lambda send: (cache.put(1, "new"), send("put"), time.sleep(60))) as writer:
        assert writer.receive() == "put"
        writer.kill()
    eventually(lambda: storage.kept.get(1) == "new", "it is saved")


@pytest.mark.timeout(400)
def test_write_back_survives_random_writes_and_kills_of_all_writers(shared, label, storage):
    """The writers also save, and are killed repeatedly. The backing store is slow and fails."""
    cache = shared.cache(label, store=storage, write="back", flush_delay=0.01)
    storage.trouble["all"] = 0.0002
    tally = shared.region(f"{label} tally")

    def work(seed, end):
        draw = random.Random(seed)
        while time.monotonic() < end:
            tally.add("begun")
            cache.add(f"sum {draw.randrange(4)}")
            tally.add("acknowledged")
            cache.invalidate(f"sum {draw.randrange(4)}")  # if saved, the next one starts from it
            key = draw.randrange(40)
            if draw.random() < 0.1:
                cache.pop(key, None)
            else:
                cache[key] = [seed, draw.random()]
            if draw.random() < 0.02:
                storage.trouble[draw.randrange(40)] = draw.choice(["away", 0.001, None])

    kills = 0
    while 2 * tally.get("acknowledged", 0) < 100_000 or kills < 5:
        kills += kill_in_turn(work, 4, SEED + kills)
    storage.trouble.clear()
    assert cache.flush() == {}
    assert tally["acknowledged"] <= sum(cache[f"sum {n}"] for n in range(4)) <= tally["begun"]
    assert dict(cache) == dict(storage.kept), f"DSM_KILL_SEED={SEED}"
    assert len(cache) > 20


def test_write_back_child_that_only_inherits_the_cache_does_not_save(shared, label, storage):
    cache = shared.cache(label, store=storage, write="back", flush_delay=60)
    assert cache._idle
    cache[1] = "new"
    with Child(lambda send: (shared.close(), send(cache._idle))) as child:
        assert child.receive() is True
        child.wait()
    assert 1 not in storage.kept
    assert cache.flush() == {}


def test_write_back_delays_a_fork_during_a_save(shared, label):
    connection, writing = threading.Lock(), threading.Event()

    def save(_key, _value):
        with connection:
            writing.set()
            time.sleep(0.1)

    cache = shared.cache(label, load=str, save=save, write="back", flush_delay=0.001)
    cache[1] = "new"
    assert writing.wait(20)
    with Child(lambda send: send(connection.acquire(blocking=False))) as child:
        assert child.receive() is True


PROGRAM = """
import os, signal, sys
import dsm_native as dsm
cluster = dsm.open(sys.argv[1])
users = cluster.cache("users", store=dsm.stores.SQLite(sys.argv[2], "users"), write="back",
                      flush_delay=60)
if sys.argv[3] == "look":
    print(users.flush())
else:
    users[7] = {"name": "Ada"}
    if sys.argv[3] == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
"""


def test_write_back_last_process_saves_before_it_exits(name, tmp_path):
    assert run(PROGRAM, name, str(tmp_path / "app.db"), "ends").stderr == ""
    assert dict(stores.SQLite(tmp_path / "app.db", "users")) == {7: {"name": "Ada"}}


def test_write_back_next_process_saves_after_all_were_killed(name, tmp_path):
    run(PROGRAM, name, str(tmp_path / "app.db"), "killed")
    assert 7 not in stores.SQLite(tmp_path / "app.db", "users")
    assert run(PROGRAM, name, str(tmp_path / "app.db"), "look").stdout == "{}\n"
    assert dict(stores.SQLite(tmp_path / "app.db", "users")) == {7: {"name": "Ada"}}


# ---- settings, SQLite ---------------------------------------------------------------------------


def test_invalid_settings_are_refused(shared, label):
    for settings in (
        {"write": "back"},
        {"write": "around", "store": {}},
        {"store": {}, "load": len},
        {"load": 5},
        {"store": 5},
    ):
        with pytest.raises(dsm.UsageError):
            shared.cache(label, **settings)
    shared.cache(label, store={}, write="back")
    with pytest.raises(dsm.UsageError, match="exists with write='back'"):
        shared.cache(label, store={})
    with pytest.raises(dsm.UsageError, match="writes back"):
        shared.cache(label).changing(1)


def test_sqlite_is_a_mapping_for_processes_and_threads(tmp_path):
    store = stores.SQLite(tmp_path / "app.db", 'odd "name"')
    items = {1: 1.5, "1": "text", b"1": b"bytes", (1, "a"): [1, 2], 1 << 80: 1 << 80, b"\0x": None}
    store.update(items)
    assert dict(store) == items
    store["nan"] = float("nan")
    assert store.pop("nan") != 0
    assert len(store) == len(items)
    with pytest.raises(KeyError):
        del store["nan"]
    children = [Child(lambda send, n=n: send(store.update({n: n}))) for n in range(100, 108)]
    for child in children:
        with child:
            child.receive()
    assert len(store) == len(items) + 8


def test_write_back_cache_opened_per_request_saves(shared, label, storage):
    def request():
        shared.cache(label, store=storage, write="back", flush_delay=0.4).add("requests")
        return "requests" in storage.kept

    eventually(request, "it is saved")


def test_write_back_flush_respects_its_timeout(shared, label, storage):
    def refuse(changes):
        asked.append(changes)
        time.sleep(0.2)
        raise OSError("it is down")

    asked = []
    cache = shared.cache(label, save_many=refuse, write="back", flush_delay=600)
    cache.put_many(dict.fromkeys(range(5)))
    with pytest.raises(dsm.WaitTimeoutError, match="5 values"):
        cache.flush(0)
    with pytest.raises(dsm.DSMError, match="5 values"):
        cache.flush(0.1)
    assert len(asked) <= 1
    assert shared.cache(label, store=storage, write="back").flush() == {}


def test_write_through_value_that_only_the_backing_store_accepts_releases_the_key(shared, label):
    cache = shared.cache(label, store={})
    cache[1] = "old"
    with pytest.raises(TypeError):
        cache[1] = threading.Lock()
    assert 1 not in cache
    cache.put(1, "new", timeout=1)


def test_write_back_saves_counters_of_a_process_that_only_increments(shared, label, storage):
    def count(send):  # this process has not opened the cache, and saves nothing
        cache = shared.cache(label, store=storage, write="back", flush_delay=0.01)
        hits = cache.add("hits")
        eventually(lambda: storage.kept.get("hits") == hits, "it is saved")
        send(hits)

    for expected in (1, 2):
        with Child(count) as child:
            assert child.receive() == expected
            child.wait()  # a kill could come before it has marked the value as saved


OWNER = """
import dsm_native as dsm, os, sys
table = dsm.stores.SQLite(sys.argv[2])
def save(key, value): table[key] = value
cluster = dsm.Cluster(1, name=sys.argv[1], stripes=64)
cluster.cache("late", save=save, write="back", flush_delay=600).update(a=1, b=[2])
"""


@pytest.mark.parametrize("end", ["os.kill(os.getpid(), 9)", "cluster.close()", ""])
def test_write_back_sole_owner_loses_nothing_however_it_exits(name, tmp_path, end):
    assert run(OWNER + end, name, str(tmp_path / "db")).stderr == ""
    assert dict(stores.SQLite(tmp_path / "db")) == {"a": 1, "b": [2]}
