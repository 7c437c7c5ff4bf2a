"""No coroutine blocks its loop behind a stopped process. In each test, only the loop can kill it.

A case returns an operation that holds the lock, a coroutine function, and a count of its effects.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from functools import partial

import pytest
from children import Child
from coroutines import start_waiting
from members import LONG_TIMEOUTS
from processes import TIMEOUT_S, eventually, fresh_name
from stopped_holder import stop_inside

import dsm_native as dsm
from dsm_native import prometheus
from dsm_native._native.stalls import (
    call_step,
    is_in_step,
    is_still_stalled,
    must_stall,
    stalled_lines,
)
from dsm_native._store.cache import batches
from dsm_native._store.regions import sessions

LARGE = bytes(1 << 17)


@pytest.fixture(scope="module")
def single():
    """A cluster in which every write needs the same lock."""
    options = {"stripes": 1, "detection": LONG_TIMEOUTS, "lock_timeout": TIMEOUT_S}
    with dsm.Cluster(nodes=1, name=fresh_name(), **options) as cluster:
        yield cluster
    assert not stalled_lines


@contextlib.contextmanager
def stopped_in(operation):
    """Stop a process while it holds the lock of an operation."""

    def repeat(send):
        operation()
        send("ready")
        while True:
            operation()

    with Child(repeat) as child:
        child.receive()
        stop_inside(child.pid, partial(call_step, None, operation))
        yield child


def write_of(cluster):
    return partial(cluster.default.put, "held", bytes(1000))


def queue_put(cluster, name, item=1):
    queue = cluster.queue(name)
    operation = write_of(cluster) if item is LARGE else queue._counts
    return operation, partial(queue.put_async, item), queue.qsize


def queue_get(cluster, name, item=1):
    queue = cluster.queue(name)
    queue.put(item)

    async def get():
        assert await queue.get_async() == item

    return write_of(cluster) if item is LARGE else queue._counts, get, queue.empty


def queue_take(cluster, name):
    queue = cluster.queue(name, acknowledge=True)
    queue.put(1)

    async def take():
        (await queue.take_async()).ack()

    return queue._counts, take, queue.empty


def queue_join(cluster, name):
    queue = cluster.queue(name)
    return queue._counts, queue.join_async, None


def cycle(semaphore):
    if semaphore.acquire(False):
        semaphore.release()


def key_lock(cluster, name):
    lock = cluster.default.lock(name)
    return write_of(cluster), lock.acquire_async, lock.locked


def barrier_wait(cluster, name):
    barrier = cluster.barrier(name, 1)
    return partial(barrier._break_generation, 999), barrier.wait_async, None


def condition_wait(cluster, name):
    condition = cluster.condition(name, cluster.lock(name))

    async def wait():
        async with condition:
            assert not await condition.wait_async(0)

    return partial(condition._list.wake, 1), wait, None


async def load(key):
    return key


def cache_miss(cluster, name):
    cache = cluster.cache(name, load=load)
    return write_of(cluster), partial(cache.get_async, "a"), partial(len, cache)


def cache_get_or_load(cluster, name):
    cache = cluster.cache(name)
    return write_of(cluster), partial(cache.get_or_load_async, "a", load), partial(len, cache)


def rate_limit(cluster, name):
    storage = pytest.importorskip("dsm_native.limits").AsyncStorage(f"async+dsm://{cluster.name}")
    asyncio.run(storage.check())
    return write_of(cluster), partial(storage.incr, name, 600), partial(storage._storage.get, name)


def django_incr(cluster, name):
    cache = pytest.importorskip("dsm_native.django").Cache(cluster.name, {})
    cache.set(name, 0)
    return write_of(cluster), partial(cache.aincr, name), partial(cache.get, name)


def layer_call(cluster, name, method):
    layer = pytest.importorskip("dsm_native.channels").ChannelLayer(cluster.name, prefix=name)
    for member in "ab":
        asyncio.run(layer.group_add("a", member))
    asyncio.run(layer.group_send("a", {}))
    arguments = {"receive": ["a"], "group_add": ["a", "c"], "flush": []}.get(method, ["a", {}])

    def count_changes():
        return sum(layer._inbox("a")._span()) - 2

    count = None if method in ("group_add", "flush") else count_changes
    return write_of(cluster), partial(getattr(layer, method), *arguments), count


def socketio_emit(cluster, name):
    manager = pytest.importorskip("dsm_native.socketio").AsyncManager(cluster.name, name)
    channel = manager._link.open()
    return write_of(cluster), partial(manager._publish, {}), lambda: channel._span()[1]


CASES = {
    case.__name__: case
    for case in (
        *(queue_put, queue_get, queue_take, queue_join, key_lock, barrier_wait, condition_wait),
        *(cache_miss, cache_get_or_load, rate_limit, django_incr, socketio_emit),
    )
}
CASES |= {f"large_{case.__name__}": partial(case, item=LARGE) for case in (queue_put, queue_get)}
CASES |= {
    f"layer_{method}": partial(layer_call, method=method)
    for method in ("send", "group_send", "receive", "group_add", "flush")
}


@pytest.mark.parametrize("case", CASES)
def test_stalled_call_takes_effect_once_and_a_canceled_one_never(single, case):
    operation, call, count_effects = CASES[case](single, case)

    async def main(holder):
        canceled, waiting = await start_waiting(call()), await start_waiting(call())
        canceled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await canceled
        holder.kill()
        await asyncio.wait_for(waiting, TIMEOUT_S)

    with stopped_in(operation) as holder:
        asyncio.run(main(holder))
    assert count_effects is None or count_effects() == 1


def test_stalled_puts_retain_their_order_and_delay_no_other_queue(single, label):
    queue, other = single.queue(label), single.queue(f"{label}-other")

    async def main(holder):
        first = await start_waiting(queue.put_async(LARGE))
        later = await start_waiting(queue.put_async(1))  # it does not need the held lock
        await other.put_async(2)
        assert await other.get_async() == 2
        holder.kill()
        await queue.put_async(3)
        await asyncio.gather(first, later)

    with stopped_in(write_of(single)) as holder:
        asyncio.run(main(holder))
    assert [queue.get(False) for _ in range(3)] == [LARGE, 1, 3]


def test_stalled_calls_name_the_holder_after_the_lock_timeout(single, label, monkeypatch):
    queue = single.queue(label)

    async def main():
        return await asyncio.gather(*map(queue.put_async, range(50)), return_exceptions=True)

    with stopped_in(queue._counts) as holder:
        monkeypatch.setattr(single._handle, "lock_timeout", 0.2)
        for error in asyncio.run(main()):
            assert type(error) is dsm.LockTimeoutError
            assert f"pid {holder.pid}" in str(error)


@pytest.mark.parametrize("kind", ["key", "semaphore"])
def test_canceled_release_still_happens(single, label, kind):
    key = label * 20  # too long for the stripe's slot, whose release never waits
    lock = single.default.lock(key) if kind == "key" else single.semaphore(label, 5)

    async def main(holder):
        release = await start_waiting(lock.__aexit__(None, None, None))
        release.cancel()
        with pytest.raises(asyncio.CancelledError):
            await release
        if kind == "semaphore":
            assert not await lock.acquire_async(0)
        holder.kill()

    lock.acquire()
    with stopped_in(write_of(single) if kind == "key" else partial(cycle, lock)) as holder:
        asyncio.run(main(holder))
    eventually(lambda: not lock.locked() if kind == "key" else lock.value == 5, "it is released")


def test_release_in_a_full_store_awaits_the_replicas_outside_the_loop(name, monkeypatch):
    def refuse(*_):
        raise dsm.StoreFullError("full")

    async def main(cluster, lock):
        release = await start_waiting(lock.__aexit__(None, None, None))
        assert lock.locked()
        cluster.links.heal()
        await release
        assert not lock.locked()

    monkeypatch.setattr(sessions, "_record_handover", refuse)
    with dsm.Cluster(nodes=2, name=name, faults=True, detection=LONG_TIMEOUTS) as cluster:
        region, lock = cluster.region("region", consistency="causal"), cluster.lock("lock")
        cluster.links.partition([0], [1])
        lock.acquire()
        region["a"] = 1
        asyncio.run(main(cluster, lock))


def test_django_read_awaits_a_stopped_batch_outside_the_loop(single, label):
    cache = pytest.importorskip("dsm_native.django").Cache(single.name, {"KEY_PREFIX": label})
    cache.set("a", 1)
    pause = partial(signal.raise_signal, signal.SIGSTOP)

    async def main(writer):
        read = await start_waiting(cache.aget("a"))
        writer.signal(signal.SIGCONT)
        assert await read == [1]

    with Child(lambda _: batches._write(cache._cache, [cache.make_key("a")], None, pause)) as child:
        os.waitpid(child.pid, os.WUNTRACED)
        asyncio.run(main(child))


def test_change_messages_of_a_cache_follow_its_awaited_writes_in_order(single, label):
    cache = single.cache(label)
    messages = cache.messages()

    async def main():
        await cache.put_async("a", 1)
        await cache.delete_async("a")

    with stopped_in(partial(messages._remove, 0)):
        asyncio.run(main())
    assert [messages.get(timeout=TIMEOUT_S).kind for _ in "12"] == ["update", "invalidate"]


def test_scrape_and_tracker_do_not_wait_for_a_stopped_writer(single):
    registry, sent = prometheus.CollectorRegistry(cluster=single), asyncio.Queue()
    seconds = prometheus.Summary("stalled_seconds", "", registry=registry, cluster=single)

    async def main():
        async with seconds.time():
            request = partial(load, {"type": "http.request"})
            await prometheus.make_asgi_app(registry)({"type": "http"}, request, sent.put)

    with stopped_in(write_of(single)):
        asyncio.run(main())
    assert sent.get_nowait()["status"] == 200
    eventually(lambda: registry.get_sample_value("stalled_seconds_count") == 1, "it is counted")


def test_stopped_bystander_does_not_prolong_a_stall(single):
    def pause(_):
        write_of(single)()
        signal.raise_signal(signal.SIGSTOP)

    def contend():
        call_step(None, must_stall, single._handle, os.getpid())

    def has_ended():
        if is_stalled := call_step(None, is_still_stalled):
            contend()
        return not is_stalled

    with Child(pause) as bystander:
        os.waitpid(bystander.pid, os.WUNTRACED)
        with stopped_in(write_of(single)) as holder:
            holder.signal(signal.SIGCONT)
            assert not call_step(None, is_still_stalled)
        contend()
        eventually(has_ended, "steps wait for running holders again")


def test_overridden_django_method_runs_once_behind_a_stopped_process(single, label, monkeypatch):
    queue = single.queue(label)

    class Audited(pytest.importorskip("dsm_native.django").Cache):
        def incr(self, key):
            super().incr(key)
            queue.qsize()

    cache = Audited(single.name, {})
    cache.set(label, 0)
    with stopped_in(queue._counts):
        monkeypatch.setattr(single._handle, "lock_timeout", 0.5)
        with pytest.raises(dsm.LockTimeoutError):
            asyncio.run(cache.aincr(label))
    assert cache.get(label) == 1


def test_collectors_of_an_awaited_scrape_make_plain_calls(single):
    registry, in_step = prometheus.CollectorRegistry(cluster=single), []

    class Collector:
        def collect(self):
            in_step.append(is_in_step())
            yield from ()

    registry.register(Collector())
    for app in map(prometheus.make_asgi_app, [registry, Collector()]):
        asyncio.run(app({"type": "http"}, partial(load, {"type": "http.request"}), load))
    assert in_step == [False, False]
