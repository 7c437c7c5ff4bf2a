"""No write of a thread succeeds after that thread has lost a lock."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes import TIMEOUT_S

import dsm_native as dsm

WRITES = {
    "put": lambda shop, region: region.put("a", 2),
    "put with a version": lambda shop, region: region.put("b", 2, if_version=0),
    "put_many": lambda shop, region: region.put_many(dict.fromkeys(range(128), 2)),
    "delete": lambda shop, region: region.delete("a"),
    "clear": lambda shop, region: region.clear(),
    "add": lambda shop, region: region.add("a"),
    "transaction": lambda shop, region: region.transact(lambda view: view.add("a")),
    "replica": lambda shop, region: shop.region(region.name, consistency="causal").put("a", 2),
    "put_async": lambda shop, region: asyncio.run(region.put_async("a", 2)),
    "delete_async": lambda shop, region: asyncio.run(region.delete_async("a")),
    "counter": lambda shop, region: shop.counter(region.name).add(),
    "queue": lambda shop, region: shop.queue(region.name).put(2),
    "queue.put_async": lambda shop, region: asyncio.run(shop.queue(region.name).put_async(2)),
}


def expire(application, lock):
    application._gateway.read("/v3/lease/revoke", {"ID": lock._ownership().lease})


def read_all(shop, region):
    return dict(region.items()), shop.counter(region.name).get(), shop.queue(region.name).qsize()


@pytest.mark.parametrize("kind", WRITES)
def test_write_needs_every_lock_of_its_thread(application, kind):
    region, lock = application.region(f"fenced {kind}"), application.lock(f"lost {kind}")
    region["a"] = 1
    with region.lock("intact"):
        lock.acquire()
        expire(application, lock)
        with pytest.raises(dsm.NotOwnerError, match=f"'lost {kind}'> is no longer held"):
            WRITES[kind](application, region)
        assert read_all(application, region) == ({"a": 1}, 0, 0)
        with pytest.raises(dsm.NotOwnerError):
            lock.release()
        WRITES[kind](application, region)
    assert read_all(application, region) != ({"a": 1}, 0, 0)


REMOVALS = {
    "get": lambda queue: queue.get(),
    "get_async": lambda queue: asyncio.run(queue.get_async()),
    "delete": lambda queue: queue.delete(),
}


@pytest.mark.parametrize("acknowledge", [False, True])
@pytest.mark.parametrize("kind", REMOVALS)
def test_thread_that_has_lost_a_lock_removes_no_item(application, kind, acknowledge):
    name = f"removal {kind} {acknowledge}"
    queue, lock = application.queue(name, acknowledge=acknowledge), application.lock(name)
    queue.put(1)
    lock.acquire()
    expire(application, lock)
    with pytest.raises(dsm.NotOwnerError, match="no longer held"):
        REMOVALS[kind](queue)
    with pytest.raises(dsm.NotOwnerError):
        lock.release()
    assert queue.qsize() == 1
    with lock:
        REMOVALS[kind](queue)
    assert queue.qsize() == 0


def test_lock_fences_the_application_under_a_url_with_other_options(application):
    lock, url = application.lock("other URL"), application.url.partition("?")[0] + "?tls=false"
    with dsm.open(url, host=application.host_name) as other:
        lock.acquire()
        expire(application, lock)
        with pytest.raises(dsm.NotOwnerError, match="no longer held"):
            other["other URL"] = 1
        with pytest.raises(dsm.NotOwnerError):
            lock.release()
        other["other URL"] = 1


def test_lost_lock_spares_other_threads_and_hides_no_other_error(application):
    region, lock = application.region("other errors"), application.lock("other errors")
    lock.acquire()
    with pytest.raises(dsm.VersionConflictError):
        region.put("a", 1, if_version=5)
    with pytest.raises(dsm.KeyNotFoundError):
        region.delete("a")
    expire(application, lock)
    with ThreadPoolExecutor(1) as other:
        other.submit(region.put, "a", 1).result()
    with pytest.raises(dsm.NotOwnerError):
        lock.release()
    assert region["a"] == 1


def test_awaited_write_survives_the_release_by_another_coroutine(application, monkeypatch):
    region, lock = application.region("released"), application.lock("released")
    commit, is_sending, is_released = application._commit, threading.Event(), threading.Event()

    def commit_late(request, timeout):
        is_sending.set()
        assert is_released.wait(TIMEOUT_S)
        return commit(request, timeout)

    async def write_during_release():
        with lock:
            monkeypatch.setattr(application, "_commit", commit_late)
            write = asyncio.create_task(region.put_async("a", 1))
            await asyncio.to_thread(is_sending.wait, TIMEOUT_S)
        is_released.set()
        await write

    asyncio.run(write_during_release())
    assert region["a"] == 1
