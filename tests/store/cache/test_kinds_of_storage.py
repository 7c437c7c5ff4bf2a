"""Backing stores with batch functions, with coroutines, and in Redis."""

from __future__ import annotations

import asyncio
import contextvars
import pickle
import shutil
import sqlite3
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from processes import eventually, run

import dsm_native as dsm


def test_missing_keys_are_loaded_in_one_batch(shared, label):
    asked = []

    def load_many(keys):
        asked.append(keys)
        return {key: 10 // key for key in keys if key < 5}

    cache = shared.cache(label, load_many=load_many, load_timeout=600)
    assert cache[2] == 5
    with pytest.raises(ZeroDivisionError):
        cache.get_many([1, 0, 3])
    assert cache.get_many([1, 2, 9, 3, 1], "none") == [10, 5, "none", 3, 10]
    assert cache.get_many([9, 3]) == [None, 3]
    assert asked == [[2], [1, 0, 3], [1, 9, 3]]


def test_batches_that_overlap_load_each_key_once(shared, label):
    asked = []

    def load_many(keys):
        asked.extend(keys)
        time.sleep(0.05)
        return {key: key for key in keys}

    batches = [list(range(200)), list(range(299, 99, -1)), list(range(0, 300, 7))]
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(shared.cache(label, load_many=load_many).get_many, batches)) == batches
    assert sorted(asked) == list(range(300))


def test_changes_are_saved_in_one_batch(shared, label):
    calls = []
    cache = shared.cache(
        label, save_many=calls.append, delete_many=calls.append, write="back", flush_delay=600
    )
    cache.update(a=1, b=2, c=3)
    del cache["c"]
    assert (cache.flush(), calls) == ({}, [{"a": 1, "b": 2}, ["c"]])


def test_delete_is_refused_if_the_backing_store_cannot_delete(shared, label):
    cache = shared.cache(label, save={}.__setitem__, write="back")
    cache["key"] = 1
    with pytest.raises(dsm.UsageError, match="no delete="):
        del cache["key"]
    assert (cache["key"], cache.flush()) == (1, {})


def awaiting(storage, loops):
    """A dict's methods as coroutine functions, which note their event loops."""

    def later(method):
        async def call(*arguments):
            loops.add(asyncio.get_running_loop())
            return await asyncio.to_thread(method, *arguments)

        return call

    methods = {"load": storage.__getitem__, "save": storage.__setitem__, "delete": storage.pop}
    return {name: later(method) for name, method in methods.items()}


@pytest.mark.parametrize("write", ["through", "back"])
def test_blocking_calls_run_coroutines_in_one_loop(shared, label, write):
    storage, loops = {"old": 1}, set()
    cache = shared.cache(label, write=write, **awaiting(storage, loops))
    cache.update(new=cache.pop("old") + cache.get("absent", 1), brief=0)
    del cache["brief"]
    assert (cache.flush(), storage, len(loops)) == ({}, {"new": 2}, 1)


def test_background_saves_see_no_context_variable_of_a_caller(shared, label):
    request, seen = contextvars.ContextVar("request", default=None), []

    def save(_key, _value):
        seen.append(request.get())

    def serve():
        request.set("the first request")
        cache = shared.cache(label, save=save, write="back", flush_delay=0.001)
        cache["key"] = 1
        eventually(lambda: seen, "the value is saved")

    contextvars.copy_context().run(serve)
    assert seen == [None]


def test_awaited_calls_run_coroutines_in_the_callers_loop(shared, label):
    storage, loops = {"old": 1}, set()
    cache = shared.cache(label, **awaiting(storage, loops))

    async def work():
        assert (await cache.get_async("old"), await cache.get_async("absent", 0)) == (1, 0)
        await asyncio.gather(*(cache.put_async(key % 50, 0) for key in range(100)))
        await cache.delete_async("old")
        assert loops == {asyncio.get_running_loop()}

    asyncio.run(work())
    assert storage == dict.fromkeys(range(50), 0)


def test_put_async_saves_the_value_as_it_was_when_the_call_started(shared, label):
    saved, reused, value = {}, threading.Event(), [1]

    def save(key, value):
        assert reused.wait(20)
        saved[key] = value

    cache = shared.cache(label, save=save)

    async def work():
        put = asyncio.create_task(cache.put_async("key", value))
        await asyncio.sleep(0)
        value.append(2)
        reused.set()
        await put

    asyncio.run(work())
    assert (saved, cache["key"]) == ({"key": [1]}, [1])


def test_async_writes_without_a_backing_store_never_suspend(shared, label):
    cache = shared.cache(label)
    for call in (cache.put_async("key", 1), cache.delete_async("key")):
        with pytest.raises(StopIteration):
            call.send(None)
    assert "key" not in cache


@pytest.fixture
def url():
    if shutil.which("redis-server") is None:
        pytest.skip("there is no redis-server on the PATH")
    with tempfile.TemporaryDirectory() as folder:
        socket = Path(folder, "socket")
        words = ["redis-server", "--port", "0", "--save", "", "--unixsocket", socket]
        with subprocess.Popen(words, cwd=folder, stdout=subprocess.PIPE) as server:
            try:
                assert any(b"ready to accept" in line.lower() for line in server.stdout)
                yield f"unix://{socket}"
            finally:
                server.kill()


def test_redis_store_preserves_keys_and_values(shared, label, url):
    client = pytest.importorskip("redis").from_url(url)
    items = {"7": 7, 7: "7", (7, b"7"): [7], None: None, "\0": b""}
    store = dsm.stores.Redis(url, "[a]*")
    cache = shared.cache(label, store=store, write="back", flush_delay=0.01)
    shared.cache(f"{label} bare", store=dsm.stores.Redis(client, ""))["another's"] = {"a": 1}
    cache.update(items, gone=0)
    del cache["gone"]
    eventually(lambda: not cache._dirty_count(), "all is saved")
    assert dict(pickle.loads(pickle.dumps(store))) == items
    cache.clear()
    assert cache.get_many([*items, "gone"], "none") == [*items.values(), "none"]
    assert pickle.loads(client.get("another's")) == {"a": 1}


def test_redis_store_needs_a_prefix(shared, label, url):
    with pytest.raises(dsm.UsageError, match='prefix ""'):
        shared.cache(label, store=pytest.importorskip("redis").from_url(url))
    with pytest.raises(dsm.UsageError, match='prefix ""'):
        dsm.stores.Redis(url)
    dsm.stores.Redis(url, "")["plain"] = 1
    assert pickle.loads(pickle.dumps(dsm.stores.Redis(url, "")))["plain"] == 1


FORKED = """
import os, time, dsm_native as dsm
table, parent, (reader, writer) = dsm.stores.SQLite({!r}), os.getpid(), os.pipe()
table["before"] = 0
if os.fork():
    os.read(reader, 1)
else:
    table["beside"] = 0
    os.write(writer, b"!")
    while os.getppid() == parent:
        time.sleep(0.01)
    table["after"] = 0
    os._exit(0)
"""


def test_sqlite_persists_writes_of_a_child_after_its_parent_exits(tmp_path):
    run(FORKED.format(str(tmp_path / "app.db")))
    assert set(dsm.stores.SQLite(tmp_path / "app.db")) == {"before", "beside", "after"}


def test_sqlite_waits_for_the_creator_of_the_database(tmp_path):
    other = sqlite3.connect(tmp_path / "app.db", isolation_level=None, check_same_thread=False)
    other.execute("BEGIN IMMEDIATE")
    timer = threading.Timer(0.2, other.close)
    timer.start()
    assert len(dsm.stores.SQLite(tmp_path / "app.db")) == 0
    timer.join()


GREEN = """
from gevent import monkey; monkey.patch_all()
import gevent, time, dsm_native as dsm

def slow(key, value=None):
    saving.append(key)
    time.sleep(0.05)

def together(*call):
    gevent.joinall([gevent.spawn(*call) for _ in range(3)], raise_error=True)

with dsm.open({!r}) as cluster:
    saving, cache = [], cluster.cache("through", load=slow, save=slow)
    together(cache.get, 1)
    together(cache.put, 2, 2)
    cache = cluster.cache("back", save=slow, write="back", flush_delay=0.01)
    cache[3] = 3
    while 3 not in saving:
        time.sleep(0.001)
    print(cache.flush(), saving)
"""


def test_greenlets_wait_for_each_other(name):
    pytest.importorskip("gevent")
    ran = run(GREEN.format(name))
    assert ran.stdout == "{} [1, 2, 2, 2, 3]\n", ran.stderr


def test_bulk_operations_on_redis_take_few_commands(url):
    client = pytest.importorskip("redis").from_url(url)
    from dsm_native.stores import Redis

    store, items = Redis(url, "users:"), {"\udc80": 0} | {key: [key] for key in range(2500)}
    client.set("other", 1)
    store.update(items)
    before = client.info("stats")["total_commands_processed"]
    assert dict(store.items()) == items
    key, value = store.popitem()
    assert (items[key], key in store) == (value, False)
    store.clear()
    assert client.info("stats")["total_commands_processed"] - before < 50
    assert (client.keys(), store.load_many([]), bool(store)) == ([b"other"], {}, False)
