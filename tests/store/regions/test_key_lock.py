"""Key locks: compared with threading.Lock, across processes, and under kills."""

from __future__ import annotations

import asyncio
import contextvars
import os
import pickle
import select
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from children import Child
from processes import eventually, expect_line, run, started

import dsm_native as dsm
from dsm_native._native.primitives import event_loops
from dsm_native._native.waiting import pidfd_open


@pytest.fixture(params=["threading", "key"])
def lock(request, region):
    """The guarantees that both locks share are tested on both."""
    return threading.Lock() if request.param == "threading" else region.lock("a")


def test_as_threading_lock(lock):
    assert lock.acquire() is True
    assert lock.locked()
    seen = []
    thread = threading.Thread(
        target=lambda: seen.extend([lock.acquire(False), lock.acquire(timeout=0.05)])
    )
    thread.start()
    thread.join()
    assert seen == [False, False]
    lock.release()
    assert not lock.locked()
    with lock:
        assert lock.locked()
    with pytest.raises(RuntimeError):
        lock.release()
    for wrong in ({"blocking": False, "timeout": 1}, {"timeout": -2}):
        with pytest.raises(ValueError, match="time"):
            lock.acquire(**wrong)


def test_as_threading_lock_excludes_and_hands_over(lock):
    inside, order = [0], []

    def work(number):
        for _ in range(50):
            with lock:
                inside[0] += 1
                order.append(inside[0])
                inside[0] -= 1

    threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert order == [1] * 200


def test_threads_share_one_lock_object_and_leave_it_free(region):
    lock, rounds = region.lock("shared"), [0]

    def work():
        for _ in range(10_000):
            with lock:
                rounds[0] += 1

    threads = [threading.Thread(target=work) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert rounds == [30_000]
    assert region.lock("shared").acquire(timeout=2)


def test_holder_cannot_acquire_again_or_release_through_another_handle(region):
    lock = region.lock("a")
    with lock:
        with pytest.raises(dsm.UsageError, match="already"):
            lock.acquire()
        with pytest.raises(dsm.UsageError, match="already"):
            region.lock("a").acquire()
        with pytest.raises(dsm.NotOwnerError):
            region.lock("a").release()
    with pytest.raises(dsm.UsageError):
        lock.release()


def test_main_thread_cannot_acquire_again_in_another_context(region):
    lock = region.lock(key="key")
    assert type(lock) is dsm.KeyLock
    assert contextvars.Context().run(lock.acquire)
    with pytest.raises(dsm.UsageError, match="already holds"):
        contextvars.Context().run(region.lock("key").acquire, blocking=False)
    lock.release()


def test_keys_regions_and_values_are_independent(region, shared):
    other = shared.region("other of locks")
    with region.lock("a"), region.lock("b"), region.lock(("a", 1)), other.lock("a"):
        region["a"] = 1
        del region["a"]
    assert "other of locks" in shared.regions
    assert not any(name.startswith("\0") for name in shared.regions)
    with pytest.raises(dsm.UsageError):
        shared.region("\0locks")


def test_handles_pickle(region):
    copy = pickle.loads(pickle.dumps(region.lock(("a", 1))))
    with copy:
        assert region.lock(("a", 1)).locked()


def test_timeout_names_the_holder(region):
    with region.lock("a"):
        caught = []

        def wait():
            try:
                region.lock("a").acquire_within(0.05)
            except dsm.LockTimeoutError as error:
                caught.append(str(error))

        thread = threading.Thread(target=wait)
        thread.start()
        thread.join()
    assert f"pid {os.getpid()}" in caught[0]
    with pytest.raises(dsm.UsageError):
        region.lock("a").acquire_within(-1)


HOLDER = """
import dsm_native as dsm, sys, time
cluster = dsm.attach(sys.argv[1])
cluster.default.lock("till").acquire()
print("held", flush=True)
sys.stdin.readline()
"""


def taken_from_the_dead(cluster, how):
    """Seconds from the death of a holder until this process has the lock."""
    lock = cluster.default.lock("till")
    with started(HOLDER, cluster.name) as holder:
        expect_line(holder, "held")
        assert lock.locked()
        assert not lock.acquire(False)
        with pytest.raises(dsm.LockTimeoutError, match=str(holder.pid)):
            lock.acquire_within(0.05)
        deaths = []

        def note_death():
            select.select([descriptor], [], [])
            deaths.append(time.monotonic())

        descriptor = pidfd_open(holder.pid)
        noting = threading.Thread(target=note_death)
        noting.start()
        killer = threading.Timer(0.1, lambda: holder.send_signal(how))
        killer.start()
        assert lock.acquire(timeout=20)
        acquired = time.monotonic()
        noting.join()
        os.close(descriptor)
        assert lock.owner_died == holder.pid
        lock.release()
        killer.join()
    return acquired - deaths[0]


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM])
def test_dead_holder_loses_the_lock(cluster, how):
    # The death wakes the waiter within some hundred microseconds, before its time slice ends. The
    # best of several tries counts, because the machine may be busy.
    assert any(taken_from_the_dead(cluster, how) < 0.02 for _ in range(10))
    lock = cluster.default.lock("till")
    with lock:
        assert lock.owner_died is None
    assert cluster.check().clean


def test_stopped_holder_keeps_the_lock_and_is_named(cluster):
    with started(HOLDER, cluster.name) as holder:
        expect_line(holder, "held")
        os.kill(holder.pid, signal.SIGSTOP)
        eventually(lambda: "(stopped" in message(cluster), "the state is told")
        os.kill(holder.pid, signal.SIGCONT)


def message(cluster):
    with pytest.raises(dsm.LockTimeoutError) as caught:
        cluster.default.lock("till").acquire_within(0.01)
    return str(caught.value)


COUNTING = """
import dsm_native as dsm, os, signal, sys, time
cluster = dsm.attach(sys.argv[1])
region = cluster.default
lock = region.lock("count")
for number in range(1000):
    with lock:
        value = region["count"]
        if number == 30 and sys.argv[2] == "dies":
            os.kill(os.getpid(), signal.SIGKILL)
        region["count"] = value + 1
    if number == 100:
        break
"""


def test_processes_count_under_the_lock_and_one_is_killed(cluster):
    cluster["count"] = 0
    with (
        started(COUNTING, cluster.name, "lives") as first,
        started(COUNTING, cluster.name, "dies") as second,
        started(COUNTING, cluster.name, "lives") as third,
    ):
        assert (first.wait(30), second.wait(30), third.wait(30)) == (0, -signal.SIGKILL, 0)
    assert cluster["count"] == 101 + 30 + 101
    assert not cluster.default.lock("count").locked()


def test_close_ends_an_acquire(name):
    cluster = dsm.Cluster(nodes=1, name=name)
    with started(HOLDER, name) as holder:
        expect_line(holder, "held")
        closer = threading.Timer(0.1, cluster.close)
        closer.start()
        start = time.monotonic()
        with pytest.raises(dsm.ClosedError):
            cluster.default.lock("till").acquire()
        assert time.monotonic() - start < 10
        closer.join()


FORKING = """
import os, sys
import dsm_native as dsm
with dsm.Cluster(nodes=1, name=sys.argv[1]) as cluster:
    lock = cluster.default.lock("a")
    lock.acquire()
    pid = os.fork()
    if pid == 0:
        try:
            lock.release()
        except dsm.ForkedError:
            print("refused", cluster.default.lock("a").acquire(False), flush=True)
        os._exit(0)
    os.waitpid(pid, 0)
    lock.release()
    print(lock.locked())
"""


def test_forked_child_does_not_hold_the_lock(name):
    result = run(FORKING, name)
    assert (result.returncode, result.stdout, result.stderr) == (0, "refused False\nFalse\n", "")


def test_tasks_of_event_loops_and_threads_exclude_each_other(region):
    shared, inside, seen = region.lock("a"), [0], []

    async def task(lock):
        for _ in range(20):
            async with lock:
                inside[0] += 1
                await asyncio.sleep(0)
                seen.append(inside[0])
                inside[0] -= 1

    async def tasks():
        await asyncio.gather(*[task(lock) for lock in (shared, region.lock("a"), shared)])

    def thread():
        for _ in range(20):
            with shared:
                inside[0] += 1
                seen.append(inside[0])
                inside[0] -= 1

    with ThreadPoolExecutor(3) as pool:
        loops = [pool.submit(asyncio.run, tasks()) for _ in range(2)]
        pool.submit(thread).result()
        assert [loop.result() for loop in loops] == [None, None]
    assert seen == [1] * 140
    assert not shared.locked()


def test_a_task_gives_up_in_time_and_when_it_is_cancelled(region):
    async def work():
        async with region.lock("a"):
            assert not await region.lock("a").acquire_async(timeout=0.01)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(region.lock("a").acquire_async(), 0.1)
        assert await region.lock("a").acquire_async(timeout=20)

    asyncio.run(work())


def test_waiters_are_reported(shared, region):
    def waiting():
        locks = [one for one in shared.stats()["locks"] if one["region"] == region.name]
        return {one["name"]: set(one["waiting"]) for one in locks}

    with (
        region.lock(1),
        region.lock(2),
        Child(lambda _: region.lock(1).acquire()) as one,
        Child(lambda _: asyncio.run(region.lock(2).acquire_async())) as other,
    ):
        eventually(lambda: waiting() == {"1": {one.pid}, "2": {other.pid}}, "both are seen")
        one.kill()
        other.kill()
        eventually(lambda: waiting() == {"1": set(), "2": set()}, "the dead wait no more")


def test_a_task_that_is_cancelled_as_the_lock_becomes_free_ends(region):
    async def race():
        async with region.lock("till"):
            waiting = asyncio.create_task(region.lock("till").acquire_async())
            await asyncio.sleep(0)
        for waker in event_loops._wakers.values():
            waker._collect()  # reports the change before the task can run
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    asyncio.run(race())
    assert not region.lock("till").locked()
