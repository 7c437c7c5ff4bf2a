"""Awaited calls leave the loop free. In each test, only the loop can remove the obstacle."""

from __future__ import annotations

import asyncio
import threading
from functools import partial

import pytest
from coroutines import finish_at_once, start_waiting
from processes import TIMEOUT_S, eventually, expect_line, fresh_name, started
from stopped_holder import HOLDER, stopped_holder

import dsm_native as dsm
from dsm_native._native.waiting import busy_lines, version_of
from dsm_native.regions.call_threads import THREADS, CallThreads

NEVER = dsm.Detection(suspect_ms=600_000, timeout_ms=1_200_000)


@pytest.fixture(scope="module")
def linked():
    with dsm.Cluster(nodes=3, name=fresh_name(), faults=True, detection=NEVER) as cluster:
        yield cluster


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
        holder.kill()
        holder.wait()
        await region.put_async("a", "last")
        await later

    before = {*threading.enumerate()}
    with dsm.Cluster(nodes=1, name=name, stripes=1, detection=NEVER) as cluster:
        region = cluster.region("region", **settings)
        region["a"] = 0
        with stopped_holder(cluster) as holder:
            asyncio.run(main(region, holder))
        assert dict(region) == {"a": "last", "b": [1]}
    eventually(
        lambda: (
            not any(
                each.name.startswith("dsm awaited") for each in {*threading.enumerate()} - before
            )
        ),
        "the threads have exited",
    )


def test_cache_write_behind_a_running_writer_lets_no_other_task_run(name):
    with dsm.Cluster(nodes=1, name=name, stripes=1, detection=NEVER) as cluster:
        cache = cluster.cache("cache")
        with started(HOLDER, name) as holder:
            expect_line(holder, "ready")
            versions = set()
            while len(versions) < 5:
                assert finish_at_once(cache.put_async("a", 1))
                assert finish_at_once(cache.delete_async("a"))
                versions.add(version_of(cluster.default, "held"))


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


async def callback(argument):
    pass


class Callback:
    __call__ = callback


def test_async_resolver_logs_one_warning(linked, label, caplog):
    linked.region(f"{label}-plain", consistency="eventual", conflict=max)
    for _ in range(2):
        linked.region(label, consistency="eventual", conflict=callback)
    assert caplog.text.count("is an `async def`") == 1


@pytest.mark.parametrize("function", [callback, partial(callback), Callback(), id])
def test_async_subscriber_logs_a_warning(linked, caplog, function):
    linked.subscribe(function).close()
    assert caplog.text.count("is an `async def`") == (function is not id)
