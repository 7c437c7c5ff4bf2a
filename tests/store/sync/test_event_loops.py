"""One descriptor per event loop: wake-ups, turns, cleanup and kills, with asyncio and uvloop."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import itertools
import os
import random
import resource
import select
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from children import Child
from corners import Corner
from processes import eventually

import dsm_native as dsm
from dsm_native._native.primitives import event_loops
from dsm_native._native.primitives.listener import KeyWatch, Listener, ObjectWatch
from dsm_native._store.regions.timestamp_wait import StampedWait

TIMEOUT_S = 20
GATES = {
    "lock": lambda cluster: cluster.lock("gate"),
    "semaphore": lambda cluster: cluster.semaphore("gate", 1),
    "key lock": lambda cluster: cluster.region("gates").lock("gate"),
}
each_gate = pytest.mark.parametrize("open_gate", GATES.values(), ids=GATES)


class WideCorner(Corner):
    """Regions and channels get private names too."""

    def region(self, name):
        return self.cluster.region(f"{self.prefix} {name}")

    def channel(self, name):
        return self.cluster.channel(f"{self.prefix} {name}")


@pytest.fixture
def corner(shared):
    return WideCorner(shared)


@pytest.fixture(params=["asyncio", "uvloop"])
def run_loop(request):
    run = pytest.importorskip(request.param).run

    async def with_timeout(coroutine):
        async with asyncio.timeout(TIMEOUT_S):
            return await coroutine

    return lambda coroutine: run(with_timeout(coroutine))


@pytest.fixture
def without_timer(monkeypatch):
    """Only a writer's signal can end a wait."""
    monkeypatch.setattr(event_loops, "AUDIT_S", 3600)


def waits():
    return sum(len(waker.waits) for waker in list(event_loops._wakers.values()))


async def started(*coroutines):
    """Start tasks, and return them once they all wait."""
    expected = waits() + len(coroutines)
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    while waits() < expected:
        await asyncio.sleep(0)
    return tasks


def descriptors():
    """Return the open files. A count would fall when the garbage of other tests is collected."""
    found = set()
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):
            found.add((number, os.readlink(f"/proc/self/fd/{number}")))
    return found


def test_another_process_wakes_each_kind_of_waiter(corner, run_loop, without_timer):
    region, channel = corner.region("keys"), corner.channel("news")
    queue, event, barrier = corner.queue("jobs"), corner.event("go"), corner.barrier("meet", 2)
    gates, cue = [open_gate(corner) for open_gate in GATES.values()], corner.event("cue")

    def write(send):
        send([gate.acquire() for gate in gates])
        cue.wait()
        region["key"] = 1
        channel.put(2)
        queue.put(3)
        event.set()
        barrier.wait()
        for gate in gates:
            gate.release()
        signal.pause()

    async def main():
        threads = threading.active_count()
        tasks = await started(
            region.wait_async("key"),
            channel.get_async(),
            queue.get_async(),
            event.wait_async(),
            barrier.wait_async(),
            *(gate.acquire_async() for gate in gates),
        )
        assert threading.active_count() <= threads
        cue.set()
        (value, _version), *others = await asyncio.gather(*tasks)
        return value, *others

    with Child(write) as child:
        assert child.receive() == [True] * 3
        assert run_loop(main()) == (1, 2, 3, True, 0, True, True, True)
        for gate in gates:
            gate.release()


def test_many_waiters_share_one_descriptor_and_leave_nothing(corner, run_loop):
    region, queue = corner.region("keys"), corner.queue("jobs")

    async def main():
        before = descriptors()
        keys = await started(*(region.wait_async(number) for number in range(2000)))
        consumers = await started(*(queue.get_async() for _ in range(200)))
        assert len(descriptors() - before) == 1
        region[1234] = "only"
        assert (await keys[1234])[0] == "only"
        assert sum(task.done() for task in keys) == 1
        consumers[0].cancel()  # the next one must take over the watch
        queue.put("item")
        assert await consumers[1] == "item"
        with pytest.raises(dsm.QueueEmptyError):
            await queue.get_async(0.01)
        for task in [*keys, *consumers]:
            task.cancel()
        await asyncio.gather(*keys, *consumers, return_exceptions=True)
        assert waits() == 0
        assert not any(waker.lines for waker in event_loops._wakers.values())
        while descriptors() - before:
            await asyncio.sleep(0.01)

    run_loop(main())


def test_closed_loop_closes_its_descriptor(corner, run_loop):
    event = corner.event("never")
    run_loop(event.wait_async(0.001))
    gc.collect()
    before = descriptors()
    for _ in range(5):
        assert run_loop(event.wait_async(0.001)) is False
    gc.collect()
    assert descriptors() <= before
    assert not event_loops._wakers


def test_listeners_of_killed_processes_are_reused(cluster):
    def open_listeners(send):
        listeners = [Listener(cluster.default._handle) for _ in range(400)]
        send(all(listener.descriptor >= 0 for listener in listeners))
        signal.pause()

    for deaths in range(1, 7):  # about twice DSM_LISTENERS_MAX in total
        with Child(open_listeners) as child:
            assert child.receive()
            child.kill()
        eventually(lambda count=deaths: len(cluster.failures()) == count, "the death is noticed")


def test_writers_signal_only_what_is_watched(corner):
    region, awaited, other = corner.region("keys"), corner.queue("a"), corner.queue("b")
    listener = Listener(region._handle)
    watches = {"key": KeyWatch(region, "key", 0), "queue": ObjectWatch(awaited, 0)}

    def is_signaled():
        return bool(select.select([listener.descriptor], [], [], 0)[0])

    for name, watch in watches.items():
        listener.add(watch, name)
        listener.arm(watch)
    other.put(1)
    signals = 0
    for number in range(40_000):  # about 625 share the stripe of "key", and 10 its bit
        region[number] = 0
        if is_signaled():
            signals += 1
            assert listener.collect() == []
    assert signals <= 40
    region["key"] = 1
    awaited.put(1)
    assert is_signaled()
    assert sorted(listener.collect()) == ["key", "queue"]
    for watch in watches.values():
        listener.arm(watch)
        listener.remove(watch)
    region["key"] = 2
    awaited.put(2)
    assert not is_signaled()
    listener.close()


def test_timer_finds_a_change_whose_writer_sent_no_signal(corner, run_loop):
    region, queue, cue = corner.region("keys"), corner.queue("jobs"), corner.event("cue")

    def write(send):
        region["joined"] = True
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))  # it cannot open a socket any more
        send("ready")
        cue.wait()
        region["key"] = 1
        queue.put(2)
        signal.pause()

    async def main():
        key, item = await started(region.wait_async("key"), queue.get_async())
        cue.set()
        return (await key)[0], await item

    with Child(write) as child:
        assert child.receive() == "ready"
        assert run_loop(main()) == (1, 2)


def test_audit_finds_a_key_whose_change_was_never_announced(corner):
    region = corner.region("keys")
    listener, watch = Listener(region._handle), KeyWatch(region, "key", 0)
    region["key"] = 1
    listener.add(watch, "key")
    listener.arm(watch)
    assert "key" in listener.audit()
    listener.close()


def test_loop_without_a_free_descriptor_still_wakes(corner):
    event = corner.event("go")

    def wait(send):
        async def main():
            event.is_set()
            resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
            (task,) = await started(event.wait_async())
            send([waker.listener.descriptor for waker in event_loops._wakers.values()][-1])
            send(await task)

        asyncio.run(main())

    with Child(wait) as child:
        assert child.receive() == -1
        event.set()
        assert child.receive() is True


def test_one_waiter_polls_a_replica_for_all(corner, monkeypatch):
    monkeypatch.setattr("dsm_native._store.regions.timestamp_wait.REPLICA_POLL_S", 0.001)
    region = corner.cluster.region(f"{corner.prefix} replicated", consistency="eventual")
    polled, poll = [], StampedWait._poll_async
    monkeypatch.setattr(
        StampedWait,
        "_poll_async",
        lambda self, key, *more: polled.append(key) or poll(self, key, *more),
    )

    async def main():
        tasks = await started(*(region.wait_async(key, newer_than=0) for key in range(20)))
        while polled.count(0) < 10 or len(set(polled)) < 20:
            await asyncio.sleep(0.001)
        assert polled.count(7) == 1
        region[7] = "new"
        assert (await tasks[7])[0] == "new"
        tasks[0].cancel()
        while polled.count(1) < 10:
            await asyncio.sleep(0.001)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_waiters_of_a_cache_load_wake_when_it_ends(corner, run_loop, without_timer, monkeypatch):
    monkeypatch.setattr("dsm_native._store.cache.loading.RECHECK_S", 3600)
    cache = corner.cache(f"{corner.prefix} prices")

    async def main():
        loaded = asyncio.Event()

        async def load(_key):
            await loaded.wait()
            return 7

        loader = asyncio.create_task(cache.get_or_load_async("pear", load))
        waiters = await started(*(cache.get_or_load_async("pear", load) for _ in range(50)))
        loaded.set()
        return await asyncio.gather(loader, *waiters)

    assert run_loop(main()) == [7] * 51


def test_killed_writers_lose_no_wakeup_in_a_cluster_without_owner(name):
    """Each writer dies at a random point, and the loop must still see its last change."""

    def write(send):
        send("started")
        while True:
            region.add("count")
            queue.put(None)

    async def main():
        seen = 0

        async def follow():
            nonlocal seen
            version = 0
            while True:
                seen, version = await region.wait_async("count", newer_than=version)

        async def consume():
            while True:
                await queue.get_async()

        tasks = await started(follow(), consume())
        for _ in range(10):
            with Child(write) as child:
                child.receive()
                await asyncio.sleep(random.uniform(0, 0.005))
            while seen != region.get("count", 0) or queue.qsize():
                await asyncio.sleep(0.001)
        for task in tasks:
            task.cancel()

    with dsm.open(name, linger=0) as cluster:
        region, queue = cluster.region("counts"), cluster.queue("jobs")
        asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


@each_gate
def test_killed_holder_is_noticed_in_a_cluster_without_owner(name, open_gate):
    def hold(send):
        send(open_gate(cluster).acquire())
        signal.pause()

    async def main():
        (task,) = await started(open_gate(cluster).acquire_async())
        child.kill()
        return await asyncio.wait_for(task, TIMEOUT_S)

    with dsm.open(name, linger=0) as cluster, Child(hold) as child:
        assert child.receive() is True
        assert asyncio.run(main()) is True


def test_one_audit_finds_killed_holders_behind_many_idle_processes(name):
    def idle(send):
        send(cluster.counter("joined").add() > 0)
        signal.pause()

    with dsm.open(name, linger=0) as cluster, contextlib.ExitStack() as stack:
        for _ in range(9):
            assert stack.enter_context(Child(idle)).receive()
        for gate in [open_gate(cluster) for open_gate in GATES.values()]:
            with Child(lambda send, gate=gate: (send(gate.acquire()), signal.pause())) as holder:
                assert holder.receive() is True
                if isinstance(gate, dsm.KeyLock):
                    assert gate.locked()
                    watch = KeyWatch(gate._table.region, gate._name)
                else:
                    watch = ObjectWatch(gate, 0)
                listener = Listener(watch.handle)
                listener.add(watch, "waiter")
                listener.arm(watch)
                holder.kill()
            assert "waiter" in listener.audit(), gate
            listener.close()


def test_cancelled_waiter_passes_its_notification_on(corner, run_loop):
    condition = corner.cluster.condition(f"{corner.prefix} changed", corner.lock("guard"))

    async def wait():
        async with condition:
            return await condition.wait_async()

    async def main():
        first, second = await started(wait(), wait())
        async with condition:
            condition.notify()
            first.cancel()
        return await second, first.cancelled()

    assert run_loop(main()) == (True, True)


def test_forked_child_continues_the_loop_of_its_parent(corner):
    event, own = corner.event("go"), corner.event("awaited only by the child")

    async def finish():
        waker = event_loops._wakers[id(loop), event._handle]
        while (spare := os.dup(0)) < descriptor:  # the new socket gets the old one's number
            continue
        os.close(spare)
        while waker.listener is None:
            await asyncio.sleep(0.01)
        waker._audit = lambda: None  # only a signal ends the wait
        assert waker.listener.descriptor == descriptor
        loop.call_soon(own.set)
        async with asyncio.timeout(TIMEOUT_S / 4):
            await own.wait_async()
        event.set()
        return await asyncio.wait_for(task, TIMEOUT_S)

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        (task,) = loop.run_until_complete(started(event.wait_async()))
        descriptor = event_loops._wakers[id(loop), event._handle].listener.descriptor
        with Child(lambda send: send(loop.run_until_complete(finish()))) as child:
            assert child.receive() is True
        assert loop.run_until_complete(task) is True


@each_gate
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP])
def test_killed_or_stopped_waiter_does_not_keep_its_turn(corner, open_gate, end):
    gate = open_gate(corner)

    def wait(send):
        async def main():
            (task,) = await started(open_gate(corner).acquire_async())
            await asyncio.sleep(0.01)  # its claim is due after a millisecond
            send("waiting")
            await task

        asyncio.run(main())

    gate.acquire()
    with Child(wait) as child:
        assert child.receive() == "waiting"
        child.signal(end)
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
        gate.release()
        assert asyncio.run(asyncio.wait_for(gate.acquire_async(), TIMEOUT_S))
        gate.release()


def test_closing_the_cluster_ends_all_waits(name, run_loop):
    async def main():
        lock = cluster.lock("held")
        lock.acquire()
        tasks = await started(
            cluster.default.wait_async("key"), lock.acquire_async(), lock.acquire_async()
        )
        cluster.close()
        return await asyncio.gather(*tasks, return_exceptions=True)

    with dsm.open(name, linger=0) as cluster:
        assert [type(error) for error in run_loop(main())] == [dsm.ClosedError] * 3


@pytest.mark.parametrize("kind", ["queue", "channel"])
def test_consumer_with_a_backlog_lets_other_tasks_run(corner, run_loop, kind):
    source, order = getattr(corner, kind)("backlog"), []
    for number in range(10):
        source.put(number)

    async def consume():
        for _ in range(10):
            order.append(await source.get_async())
            time.sleep(0.001)

    async def main():
        consumer = asyncio.create_task(consume())
        while not consumer.done():
            order.append("other")
            await asyncio.sleep(0)

    run_loop(main())
    assert [entry for entry in order if entry != "other"] == list(range(10))
    assert all("other" in pair for pair in itertools.pairwise(order))


@each_gate
def test_tasks_acquire_in_turn(corner, run_loop, open_gate, without_timer):
    order = []

    async def work(number):
        for _ in range(4):
            async with open_gate(corner):
                order.append(number)
                await asyncio.sleep(0)

    async def main():
        await asyncio.gather(*map(work, range(5)))

    run_loop(main())
    assert order == [*range(5)] * 4


@each_gate
@pytest.mark.parametrize("waiter", ["thread", "task"])
@pytest.mark.parametrize("rival", ["thread", "process"])
def test_busy_rival_does_not_starve_a_waiter(corner, open_gate, waiter, rival):
    gate, rounds, done = open_gate(corner), corner.counter("rounds"), corner.event("done")

    def hog(send=lambda _: None):
        own = open_gate(corner)
        while not done.is_set():
            with own:
                rounds.add(1)
                time.sleep(0.003)

    def overtaken():
        before = rounds.add(0)
        while rounds.add(0) == before:  # the rival holds it now
            time.sleep(0.001)
        assert gate.acquire() if waiter == "thread" else asyncio.run(gate.acquire_async())
        after = rounds.add(0)
        gate.release()
        return after - before

    with ThreadPoolExecutor(1) if rival == "thread" else Child(hog) as other:
        if rival == "thread":
            other.submit(hog)
        try:
            assert sorted(overtaken() for _ in range(5))[2] <= 15
        finally:
            done.set()


@pytest.mark.parametrize("kind", ["lock", "key lock"])
def test_any_thread_releases_a_lock_that_is_not_reentrant(corner, kind):
    lock = GATES[kind](corner)
    lock.acquire()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.release).result()
        assert not lock.locked()
        with pytest.raises(dsm.NotOwnerError):
            pool.submit(lock.release).result()


def test_pool_thread_waits_for_a_key_lock_that_it_took_for_another_request(corner):
    first, second = (GATES["key lock"](corner) for _ in range(2))
    request = contextvars.Context()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(request.run, first.acquire).result()
        with pytest.raises(dsm.UsageError, match="already holds"):
            pool.submit(request.run, second.acquire).result()
        assert not pool.submit(contextvars.Context().run, second.acquire, timeout=0.01).result()
        waiting = pool.submit(contextvars.Context().run, second.acquire)
        first.release()
        assert waiting.result(TIMEOUT_S)
        second.release()
