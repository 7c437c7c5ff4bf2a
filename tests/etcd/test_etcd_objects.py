"""Counters, queues and locks behave alike in shared memory and in etcd. Each test runs on both."""

from __future__ import annotations

import asyncio
import inspect
import pickle
import queue
import random
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from fractions import Fraction

import numpy as np
import pytest
from children import Child
from processes import fresh_name

import dsm_native as dsm
from dsm_native._etcd.application import Application
from dsm_native._etcd.queue import EtcdQueue
from dsm_native._native.primitives.queue import QueueCore


@pytest.fixture(scope="module")
def both(members):
    url = f"{members.address}/{fresh_name()}?allow_pickle=true"
    with dsm.open(url, lock_timeout=60) as opened:
        yield {"local": opened.host, "etcd": opened}


@pytest.fixture(params=["local", "etcd"])
def shop(both, request):
    return both[request.param]


def list_public(thing):
    return [name for name in dir(thing) if not name.startswith("_")]


def describe(function):
    parameters = inspect.signature(function).parameters.values()
    return [(each.name, each.kind, each.default) for each in parameters][1:]


@pytest.mark.parametrize(
    ("local", "remote"),
    [(dsm.Cluster, Application), (dsm.Queue, EtcdQueue)],
)
def test_shared_methods_have_the_same_signature(local, remote):
    names = [name for name in list_public(local) if callable(getattr(remote, name, None))]
    names = set(names) - set(dir(QueueCore))  # native methods have no signature at run time
    assert len(names) >= 10
    for name in names:
        assert describe(getattr(remote, name)) == describe(getattr(local, name)), name


def test_counters_and_queues_lack_no_member(both):
    only_local = {"is_shutdown", "replication_factor"}
    for kind in ("counter", "queue"):
        local, remote = (getattr(shop, kind)("members") for shop in both.values())
        assert set(list_public(remote)) == set(list_public(local)) - only_local
    with pytest.raises(dsm.UsageError, match="has no shutdown"):
        remote.shutdown()


def test_queue_in_etcd_refuses_priorities_and_delays(both):
    jobs = both["etcd"].queue("ordered", acknowledge=True)
    for arguments in ({"priority": 1}, {"delay": 1}):
        for put in (jobs.put, jobs.put_nowait):
            with pytest.raises(dsm.UsageError, match="only first in, first out"):
                put("refused", **arguments)
        with pytest.raises(dsm.UsageError, match="only first in, first out"):
            asyncio.run(jobs.put_async("refused", **arguments))
    jobs.put("job", priority=0)
    delivery = jobs.take()
    with pytest.raises(dsm.UsageError, match="with a delay"):
        delivery.nack(delay=0)
    delivery.ack()
    assert (delivery.item, jobs.unfinished_tasks) == ("job", 0)


def test_other_members_of_a_cluster_name_an_alternative(both):
    shop = both["etcd"]
    missing = set(list_public(both["local"])) - set(dir(shop))
    assert {"array", "stats"} <= missing
    for name in missing:
        assert not hasattr(shop, name)
        with pytest.raises(dsm.UsageError, match=f"cannot use {name} .* use ") as caught:
            getattr(shop, name)
        assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)
        assert type(caught.value).__new__(type(caught.value)).args == ()  # as tblib unpickles it


def test_arguments_of_shared_methods_take_effect(shop):
    first, second = shop.map(divmod, [7, 1], [2, 0], return_exceptions=True)
    assert (first, type(second)) == ((3, 1), ZeroDivisionError)
    assert shop.submit(int, "11", base=2, node=0, retries=0).result() == 3
    lock = shop.lock("twice", reentrant=True)
    with lock:
        with shop.lock("twice"), pickle.loads(pickle.dumps(lock)):
            assert lock.reentrant
        assert lock.locked()
    assert not lock.locked()


def test_objects_are_the_same_arguments_of_an_actor_after_a_write(both, shop):
    def create(name):
        objects = shop.region(name), shop.queue(name), shop.counter(name), shop.lock(name)
        return both["local"].actor(list, args=[objects], name="holder")

    actor = create("arguments")
    shop.counter("arguments").add()
    assert create("arguments") == actor
    with pytest.raises(dsm.UsageError, match="other arguments"):
        create("other arguments")
    both["local"].stop_actor(actor)


def test_counter(shop):
    counter = shop.counter("a/b: ü")
    assert (counter.get(), counter.add(), counter.add(delta=np.int64(4))) == (0, 1, 5)
    assert pickle.loads(pickle.dumps(counter)).reset((1 << 63) - 1) == 5
    with pytest.raises(dsm.CounterOverflowError):
        counter.add()
    for wrong in (1.5, "1", 1 << 63):
        for call in (counter.add, counter.reset):
            with pytest.raises(dsm.UsageError):
                call(wrong)
    assert counter.reset() == (1 << 63) - 1
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(counter.add, [-1] * 20)) == list(range(-20, 0))
    counter.delete()
    assert shop.counter(counter.name).get() == 0


@pytest.mark.parametrize("acknowledge", [False, True])
def test_random_queue_calls_give_the_same_results(both, acknowledge):
    def run(shop):
        jobs, deliveries = shop.queue(f"random {acknowledge}", 3, acknowledge), []
        chance = random.Random(1)

        def take():
            deliveries.append(delivery := jobs.take(timeout=0))
            return delivery.item, delivery.delivery_count

        def put():
            jobs.put_nowait(chance.random())

        def finish():
            delivery = deliveries.pop(chance.randrange(len(deliveries)))
            chance.choice([delivery.ack, delivery.nack])()
            delivery.ack()

        for step in range(80):
            try:
                yield chance.choice([put, put, take, finish, jobs.get_nowait, jobs.task_done])()
            except (ValueError, queue.Empty, queue.Full) as error:
                yield type(error)
            if step % 4 == 0:
                yield jobs.qsize(), jobs.unfinished_tasks, jobs.empty(), jobs.full(), jobs.join(0)
        for delivery in deliveries:
            delivery.ack()

    assert list(run(both["etcd"])) == list(run(both["local"]))


def test_items_keep_their_types(shop):
    jobs = shop.queue("types")
    for item in (
        None,
        True,
        1 << 70,
        "ü",
        b"",
        np.eye(2),
        np.float32(1),
        Fraction(1, 3),
        [{"a": (np.arange(3), {1})}, range(3), datetime.now(UTC)],
    ):
        jobs.put(item)
        assert repr(pickle.loads(pickle.dumps(jobs)).get()) == repr(item)


def test_array_that_an_item_contains_often_stays_one_array(shop):
    jobs, array = shop.queue("repeated"), np.zeros(1000)
    jobs.put([array] * 200 + [array.copy()])
    first, *_, same, equal = jobs.get()
    assert first is same
    assert first is not equal


class Unreadable:
    def __reduce__(self):
        return divmod, (1, 0)


@pytest.mark.parametrize("acknowledge", [False, True])
def test_unreadable_item_is_consumed_or_requeued(shop, acknowledge):
    jobs = shop.queue(f"unreadable {acknowledge}", acknowledge=acknowledge)
    jobs.put(Unreadable())
    with pytest.raises(ZeroDivisionError):
        jobs.get()
    assert jobs.qsize() == acknowledge


def test_settings_and_deletion(shop, caplog):
    jobs, neighbor = shop.queue("set", 1, True), shop.queue("set:item")
    jobs.put(1)
    neighbor.put(1)
    with pytest.raises(queue.Full):
        jobs.put(2, timeout=timedelta(milliseconds=10))
    with pytest.raises(dsm.UsageError, match="non-negative"):
        jobs.get(timeout=-1)
    with pytest.raises(dsm.UsageError, match="acknowledge=True"):
        shop.queue("set", acknowledge=False)
    with ThreadPoolExecutor(1) as thread:
        blocked = thread.submit(jobs.put, 2)
        assert shop.queue("set", 2).acknowledge
        blocked.result()
    assert "changed from 1 to 2" in caplog.text
    assert pickle.loads(pickle.dumps(jobs)).maxsize == 2
    with jobs.take():
        jobs.delete()
    assert (shop.queue("set", acknowledge=False).qsize(), neighbor.qsize()) == (0, 1)


def test_deliveries_that_fail_or_are_dropped_are_requeued(shop):
    jobs = shop.queue("dropped", acknowledge=True)
    jobs.put(0)
    with pytest.raises(ZeroDivisionError), jobs.take() as item:
        divmod(1, item)
    with pytest.warns(ResourceWarning, match="dropped"):
        jobs.take(False)
    delivery = jobs.take(False)
    assert isinstance(delivery, dsm.Delivery)
    assert delivery.delivery_count == 3

    def finish(send):
        with pytest.raises(dsm.ForkedError):
            delivery.ack()

    with Child(finish) as child:
        assert child.wait() == 0
    delivery.ack()


@pytest.mark.parametrize("acknowledge", [False, True])
def test_threads_pass_each_item_once_through_a_bounded_queue(shop, acknowledge):
    jobs = shop.queue(f"threads {acknowledge}", 2, acknowledge)

    def consume(_):
        item = jobs.get()
        jobs.task_done()
        return item

    with ThreadPoolExecutor(5) as consumers, ThreadPoolExecutor(3) as producers:
        received = consumers.map(consume, range(25))
        list(producers.map(jobs.put, range(25)))
        assert jobs.join()
        assert sorted(received) == list(range(25))


def test_coroutines(shop):
    jobs = shop.queue("coroutines", 1, True)

    async def consume():
        first = await jobs.get_async()
        jobs.task_done()
        with await jobs.take_async() as second:
            return [first, second]

    async def main():
        with pytest.raises(queue.Empty):
            await jobs.get_async(0.01)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(jobs.take_async(), 0.02)
        consumers = asyncio.gather(consume(), consume())
        for item in range(4):
            await jobs.put_async(item)
        assert await jobs.join_async()
        first, second = await consumers
        assert sorted(first + second) == [0, 1, 2, 3]

    asyncio.run(main())
