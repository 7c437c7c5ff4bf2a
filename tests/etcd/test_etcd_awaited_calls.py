"""Awaited calls of regions in etcd leave the loop free."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from coroutines import finish_at_once, start_waiting
from etcd_members import etcd
from processes import TIMEOUT_S, eventually, fresh_name, stop

import dsm_native as dsm
from dsm_native._store.regions.call_threads import THREADS


def test_calls_wait_for_a_stopped_etcd_outside_the_loop():
    async def main(application, pid):
        strong, near = application.default, application.region("default", consistency="causal")
        await near.put_async("a", 1)
        assert await near.get_async("a") == 1
        stop(pid)
        try:
            calls = await start_waiting(
                strong.get_async("a"),
                near.get_async("a", consistency="strong"),
                *(near.put_async("b", number) for number in range(20)),
            )
            changes = await start_waiting(
                strong.wait_async("n"), near.wait_async("n", consistency="strong")
            )
            assert finish_at_once(strong.get_async("a", consistency="eventual")) == 1
        finally:
            os.kill(pid, signal.SIGCONT)
        assert await calls == [1, 1] + [None] * 20
        assert await near.get_async("b") == 19
        while not changes.done():
            await strong.put_async("n", 2)
        assert [value for value, _ in changes.result()] == [2, 2]

    name = fresh_name()
    with etcd(1) as members, dsm.open(f"{members.address}/{name}", host=name) as application:
        region = application.region("default", consistency="eventual")
        asyncio.run(main(application, members.processes[0].pid))
    with pytest.raises(dsm.ClosedError):
        asyncio.run(region.get_async("a"))


@pytest.mark.parametrize("level", ["strong", "causal"])
def test_wait_sees_the_writes_that_overtake_its_first_read(application, level):
    region, gate = application.region("waits", consistency=level), threading.Event()
    region.put_many({"changed": 0, "deleted": 0, "unchanged": 0})

    def wait(key, timeout=TIMEOUT_S):
        return region.wait_async(key, timeout=timeout, consistency="strong")

    async def main():
        threads = region._get_threads()
        busy = await start_waiting(*(threads.run(lambda _: gate.wait()) for _ in range(THREADS)))
        try:
            changes = await start_waiting(*map(wait, ["changed", "created", "deleted"]))
            unchanged = await start_waiting(wait("unchanged", 0))
            expected = [(1, region.put("changed", 1)), (2, region.put("created", 2)), (None, 0)]
            del region["deleted"]
        finally:
            gate.set()
        await busy
        assert await changes == expected
        with pytest.raises(dsm.WaitTimeoutError):
            await unchanged

    asyncio.run(main())


def test_put_is_fenced_by_a_lock_of_the_loops_thread(application):
    region, lock = application.default, application.lock("fence")
    with lock:
        asyncio.run(region.put_async("a", 1, while_held=lock, ttl=600))
    with pytest.raises(dsm.NotOwnerError):
        asyncio.run(region.put_async("a", 2, while_held=lock))
    assert region["a"] == 1
    assert "lease" in region._find("a")
    with pytest.raises(dsm.NotOwnerError):
        asyncio.run(region.delete_async("a", while_held=lock))
    with lock:
        asyncio.run(region.delete_async("a", while_held=lock))
    assert "a" not in region


def test_backlog_of_puts_and_a_busy_executor_delay_no_other_call(proxy, proxied):
    region, jobs, gate = proxied.default, proxied.queue("jobs"), threading.Event()
    region["a"] = 1
    proxy.faults.extend([lambda forward: gate.wait() and forward()] * THREADS)

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        puts = [region.put_async(key, key) for key in range(2 * THREADS)]
        try:
            backlog = await start_waiting(asyncio.to_thread(gate.wait), *puts)
            eventually(lambda: not proxy.faults, "all threads wait for a reply")
            async with asyncio.timeout(TIMEOUT_S):
                assert await region.get_async("a") == 1
                await region.delete_async("a", timeout=TIMEOUT_S)
                await jobs.put_async(1)
        finally:
            gate.set()
        await backlog

    asyncio.run(main())
    assert len(region) == 2 * THREADS
