"""Awaited calls leave the loop free. In each test, only the loop can remove the obstacle."""

from __future__ import annotations

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
from coroutines import finish_at_once, start_waiting
from members import LONG_TIMEOUTS
from processes import TIMEOUT_S, eventually, expect_line, started
from stopped_holder import HOLDER, stopped_holder

import dsm_native as dsm
from dsm_native._native.waiting import busy_lines, version_of
from dsm_native._store.regions import call_threads
from dsm_native._store.regions.call_threads import THREADS, CallThreads


@pytest.fixture(autouse=True)
def healed(linked):
    yield
    linked.links.heal()
    eventually(lambda: not busy_lines, "all calls have returned")


def test_calls_that_need_no_wait_use_no_thread(nodeless, linked, label):
    finish_at_once(nodeless.default.put_async("a", [1]))
    assert finish_at_once(nodeless.default.get_async("a")) == [1]
    region = linked.region(label, protocol="raft")
    region["a"] = 1
    linked.links.partition([0], [1], [2])
    assert finish_at_once(region.get_async("a", consistency="sequential")) == 1


@pytest.mark.parametrize("settings", [{}, {"ttl": 3600}])
def test_puts_behind_a_stopped_writer_retain_their_order_and_values(name, settings):
    async def main(region, holder):
        for _ in range(2):
            with pytest.raises(dsm.LockTimeoutError, match=f"pid {holder.pid}"):
                await region.put_async("a", "late", timeout=0)
        value = [1]
        first = await start_waiting(region.put_async("a", "canceled"))
        later = await start_waiting(region.put_async("b", value))
        value.clear()
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        with pytest.raises(dsm.LockTimeoutError):
            await region.put_async("b", "late", timeout=0.01)
        with pytest.raises(dsm.LockTimeoutError):
            await region.delete_async("d", timeout=0.01)
        pair = await start_waiting(region.put_async("c", 1), region.delete_async("c"))
        holder.kill()
        holder.wait()
        await pair
        await region.put_async("a", "last")
        await later

    before = {*threading.enumerate()}
    with dsm.Cluster(nodes=1, name=name, stripes=1, detection=LONG_TIMEOUTS) as cluster:
        region = cluster.region("region", **settings)
        region.update(a=0, d=0)
        with stopped_holder(cluster) as holder:
            asyncio.run(main(region, holder))
        assert dict(region) == {"a": "last", "b": [1], "d": 0}
    eventually(
        lambda: (
            not any(
                each.name.startswith("dsm awaited") for each in {*threading.enumerate()} - before
            )
        ),
        "the threads have exited",
    )


def test_cache_write_behind_a_running_writer_lets_no_other_task_run(name):
    with dsm.Cluster(nodes=1, name=name, stripes=1, detection=LONG_TIMEOUTS) as cluster:
        cache = cluster.cache("cache")
        with started(HOLDER, name) as holder:
            expect_line(holder, "ready")
            versions = set()
            while len(versions) < 5:
                assert finish_at_once(cache.put_async("a", 1))
                assert finish_at_once(cache.delete_async("a"))
                versions.add(version_of(cluster.default, "held"))


def test_steady_calls_start_no_more_threads_than_run_at_once():
    threads, used, users = CallThreads("test", TIMEOUT_S, dsm.LockTimeoutError), set(), 8

    def call(_):
        used.add(threading.current_thread())
        os.sched_yield()

    async def repeat():
        for _ in range(200):
            await threads.run(call)

    async def main():
        await asyncio.gather(*(repeat() for _ in range(users)))

    asyncio.run(main())
    threads.close()
    assert len(used) <= users


def test_busy_keys_starve_no_other_call():
    threads, permits = CallThreads("test", TIMEOUT_S, dsm.LockTimeoutError), threading.Semaphore(0)

    async def main():
        keys = [*range(THREADS)] * 2
        writes = await start_waiting(
            *(threads.run(lambda _: permits.acquire(), line=key) for key in keys)
        )
        try:
            read = await start_waiting(threads.run(lambda _: "value"))
            permits.release()
            assert await read == ["value"]
        finally:
            permits.release(len(keys))
            await writes

    asyncio.run(main())
    threads.close()


@pytest.mark.parametrize("deletes", [False, True])
def test_consensus_wait_reports_exactly_the_changes_after_its_start(linked, label, deletes):
    here = linked.region(label, protocol="raft").at(0)
    here.put_many({"a": 0, "b": 0})
    linked.links.partition([0, 1], [2])
    here.put_many({"a": 1, "b": 1})

    async def main(there):
        changed = await start_waiting(there.wait_async("a", timeout=TIMEOUT_S))
        unchanged = await start_waiting(there.wait_async("b", timeout=0))
        expected = 2, here.put("a", 2)
        if deletes:
            del here["a"]
            expected = None, 0
        linked.links.heal()
        assert await changed == [expected]
        with pytest.raises(dsm.WaitTimeoutError):
            await unchanged

    asyncio.run(main(here.at(2)))


@pytest.mark.parametrize("protocol", ["raft", "paxos", "two_phase_commit"])
def test_consensus_calls_wait_for_the_end_of_a_partition(linked, label, protocol):
    region = linked.region(label, protocol=protocol).at(2)
    region["a"] = 1

    async def main():
        linked.links.partition([0, 1], [2])
        calls = await start_waiting(
            region.get_async("a"), region.put_async("b", 2), region.put_async("c", 3, if_version=0)
        )
        change = await start_waiting(region.wait_async("n"))
        linked.links.heal()
        assert await calls == [1, None, None]
        while not change.done():
            await region.put_async("n", 4)
        assert change.result()[0][0] == 4

    asyncio.run(main())
    assert region.get_many("bc") == [2, 3]


@pytest.mark.parametrize("level", ["sequential", "causal", "eventual"])
def test_waiting_calls_retain_their_session_and_delay_no_other_replica(linked, label, level):
    linked.region(label, consistency=level)
    linked.links.partition([0, 1], [2])

    async def main():
        with linked.session(home=0) as session:
            here = session.region(label)
            await here.put_async("a", 1)
        with linked.session(home=2, after=session.token()) as moved:
            there = moved.region(label)
            reads = [there.get_async("a") for _ in range(3 * THREADS)]
            calls = await start_waiting(*reads, there.put_async("b", 2))
            with pytest.raises(dsm.ReplicaBehindError, match="earlier awaited calls"):
                await there.put_async("c", 3, timeout=0.01)
            with pytest.raises(dsm.ReplicaBehindError) as caught:
                await here.put_async("d", 4, timeout=0.05, consistency="strong")
            assert caught.value.outcome == "committed"
            assert await asyncio.to_thread(abs, -1) == 1
            linked.links.heal()
            assert await calls == [1] * len(reads) + [None]
            assert there.get_many("bc") == [2, None]

    asyncio.run(main())


def test_logged_put_that_must_wait_is_applied_once(linked, label):
    region = linked.region(label, consistency="sequential").at(2)
    linked.links.cut(0, 2, one_way=True)

    async def main():
        stored = await start_waiting(region.put_async("a", [1], if_version=0))
        refused = await start_waiting(region.put_async("a", [2], if_version=0))
        with pytest.raises(dsm.ReplicaBehindError) as caught:
            await region.put_async("b", 1, timeout=0.05)
        assert caught.value.outcome == "committed"
        linked.links.heal()
        await stored
        with pytest.raises(dsm.VersionConflictError):
            await refused

    asyncio.run(main())
    assert region.get_many("ab", consistency="strong") == [[1], 1]
    assert region._log_progress() == (3, 3)


def test_logged_delete_that_must_wait_returns_its_outcome(linked, label):
    region = linked.region(label, consistency="sequential").at(2)
    version = region.put("a", 1)
    linked.links.cut(0, 2, one_way=True)

    async def main():
        first, second = [await start_waiting(region.delete_async("a")) for _ in range(2)]
        linked.links.heal()
        assert (await first)[0] > version
        with pytest.raises(dsm.KeyNotFoundError):
            await second

    asyncio.run(main())


def test_consensus_writes_of_all_forms_retain_their_order_beside_a_busy_executor(linked, label):
    region, gate = linked.region(label, protocol="raft"), threading.Event()

    def write(key):
        yield region.put_async(key, 1)
        yield region.delete_async(key)
        yield region.put_async(key, 2, if_version=0)
        yield region.put_async(key, 3, timeout=TIMEOUT_S)
        yield region.put_async(key, 4)

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        await start_waiting(asyncio.to_thread(gate.wait))
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await asyncio.gather(*(call for key in range(20) for call in write(key)))
        finally:
            gate.set()

    asyncio.run(main())
    assert dict(region) == dict.fromkeys(range(20), 4)


def test_end_of_the_loop_waits_for_the_batch_of_an_abandoned_put(linked, label):
    region = linked.region(label, protocol="raft").at(0)
    for node in (1, 2):
        linked.links.delay(0, node, 20)

    async def main():
        return asyncio.create_task(region.put_async("a", 1))

    assert asyncio.run(main()).cancelled()
    assert region.get("a", consistency="sequential") == 1


@pytest.mark.parametrize("home_lags", [False, True])
@pytest.mark.parametrize("level", ["sequential", "causal", "eventual"])
def test_strong_calls_in_a_partition_delay_no_weak_write(linked, label, level, home_lags):
    region = linked.region(label, consistency=level).at(0)
    linked.links.partition([0, 1], [2])
    if home_lags and level != "sequential":
        region.at(2)["unseen"] = 1
    keys = range(2 * THREADS)

    async def main():
        puts = await start_waiting(*(region.put_async(k, 0, consistency="strong") for k in keys))
        puts.cancel()
        await asyncio.gather(puts, return_exceptions=True)
        waiting = await start_waiting(region.put_async("waiting", 1, consistency="strong"))
        for key in keys:
            await region.put_async(key, 1)
        with pytest.raises(dsm.ReplicaBehindError):
            await region.put_async("brief", 1, timeout=0.05, consistency="strong")
        assert not waiting.done()
        linked.links.heal()
        await waiting

    asyncio.run(main())
    eventually(lambda: not region._get_threads()._active_count, "the abandoned calls have ended")
    assert region.at(2).get_many(keys, consistency="strong") == [1] * len(keys)


def test_strong_put_without_lag_takes_one_trip_to_a_thread(linked, label, monkeypatch):
    region = linked.region(label, consistency="causal").at(0)
    trips, finish = [], CallThreads.finish
    monkeypatch.setattr(CallThreads, "finish", lambda *given: trips.append(1) or finish(*given))
    for value in range(20):
        asyncio.run(region.put_async("a", value, consistency="strong"))
        assert region.at(2)["a"] == value
    assert len(trips) < 20  # a node may hold the lock of its replica


def test_lagging_session_delays_no_other_handle_and_no_timeout(linked, label):
    region = linked.region(label, consistency="causal").at(2)
    linked.links.partition([0, 1], [2])
    with linked.session(home=0) as session:
        session.region(label)["a"] = 1

    async def main(lagging):
        puts = await start_waiting(*(lagging.put_async(key, 1) for key in range(2 * THREADS)))
        await region.put_async(0, 0)
        await region.delete_async(0)
        with pytest.raises(dsm.WaitTimeoutError):
            await lagging.wait_async("a", timeout=0.01)
        linked.links.heal()
        await asyncio.gather(puts, lagging.delete_async(1))
        assert lagging.get_many([0, 1]) == [1, None]

    with linked.session(home=2, after=session.token()) as moved:
        asyncio.run(main(moved.region(label)))


@pytest.mark.parametrize("line", [None, "key"])
def test_only_an_explicit_timeout_includes_a_queue_that_moves(monkeypatch, line):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(call_threads, "time", clock)
    monkeypatch.setattr(call_threads, "THREADS", 1)
    limit, permits = 1 / 64, threading.Semaphore(0)
    threads = CallThreads("test", limit, dsm.LockTimeoutError)

    def submit(timeout=None):
        return threads.submit(lambda _: permits.acquire(timeout=TIMEOUT_S), timeout, [line])

    async def main():
        *served, stuck, last = [submit() for _ in range(8)]
        explicit = submit(limit)
        for call in served:
            clock.now += limit / 2
            permits.release()
            await call
        with pytest.raises(dsm.LockTimeoutError):
            await explicit
        assert not last.done()
        clock.now += limit
        with pytest.raises(dsm.LockTimeoutError):
            await last
        permits.release()
        await stuck

    asyncio.run(main())
    threads.close()


def test_loader_of_a_cache_never_runs_in_the_loop(nodeless):
    threads = []

    def load(key):
        threads.append(threading.current_thread())
        raise KeyError(key)

    async def main(cache):
        version = await cache.put_async("a", 1, if_version=0)
        await cache.delete_async("a")
        assert await cache.wait_async("a", newer_than=version, timeout=TIMEOUT_S) == (None, 0)

    asyncio.run(main(nodeless.cache("loading", load=load)))
    assert len(threads) == 2
    assert threading.current_thread() not in threads


def test_delete_follows_a_canceled_put_to_a_backing_store(nodeless):
    stored, saving, gate = {}, threading.Event(), threading.Event()

    def save(key, value):
        saving.set()
        gate.wait(TIMEOUT_S)
        stored[key] = value

    async def main(cache):
        put = await start_waiting(cache.put_async("a", 1))
        assert saving.wait(TIMEOUT_S)
        put.cancel()
        await asyncio.gather(put, return_exceptions=True)
        with pytest.raises(dsm.LockTimeoutError):
            await cache.delete_async("a", timeout=0.01)
        writes = [cache.delete_async("a"), cache.put_async("a", 2, if_version=0)]
        later = await start_waiting(*writes)
        gate.set()
        await later
        assert stored == {"a": 2}

    asyncio.run(main(nodeless.cache("saving", save=save, delete=stored.pop)))


def test_delete_behind_a_queued_put_does_not_time_out_in_the_queue(nodeless, monkeypatch):
    stored, gate = {}, threading.Event()

    def save(key, value):
        gate.wait(TIMEOUT_S)
        stored[key] = value

    async def main(cache):
        puts = cache.put_async("a", 1), cache.put_async("b", 2)
        writes = await start_waiting(*puts, cache.delete_async("b", timeout=0.001))
        await asyncio.sleep(0.002)  # the loop runs any earlier timer first
        gate.set()
        await writes

    with ThreadPoolExecutor(1) as thread:
        pool = SimpleNamespace(get=lambda: thread)
        monkeypatch.setattr("dsm_native._store.cache.coroutines._pool", pool)
        asyncio.run(main(nodeless.cache("queued", save=save, delete=stored.pop)))
    assert stored == {"a": 1}


async def callback(argument):
    pass


class Callback:
    __call__ = callback


def test_async_resolver_is_refused(linked, label):
    with pytest.raises(dsm.UsageError, match="async def"):
        linked.region(label, consistency="eventual", conflict=callback)
    assert label not in linked.regions


@pytest.mark.parametrize("function", [callback, partial(callback), Callback()])
def test_async_subscriber_is_refused(linked, function):
    with pytest.raises(dsm.UsageError, match="async def"):
        linked.subscribe(function)
