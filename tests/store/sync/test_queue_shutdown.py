"""`shutdown` of a cluster's queue and of both managers' queues."""

from __future__ import annotations

import asyncio
import pickle
import queue

import pytest
from children import Child, forever

import dsm_native as dsm

LARGE = bytes(range(256)) * 100


@pytest.fixture(scope="module")
def manager():
    with dsm.mp.Manager() as started:
        yield started


@pytest.fixture(params=["plain", "acknowledged", "manager", "mp manager"])
def create(request, shared, label):
    if request.param == "mp manager":
        return request.getfixturevalue("manager").Queue
    if request.param == "manager":
        return dsm.Manager(shared).Queue
    acknowledge = request.param == "acknowledged"
    return lambda maxsize=0: shared.queue(f"{label}.{maxsize}", maxsize, acknowledge)


def test_shutdown_refuses_puts_and_delivers_the_waiting_items(create):
    jobs = create()
    for item in (1, LARGE, {"key": LARGE}):
        jobs.put(item)
    assert not jobs.is_shutdown
    jobs.shutdown()
    jobs.shutdown()
    assert pickle.loads(pickle.dumps(jobs)).is_shutdown
    for item in (1, LARGE, {"key": LARGE}):
        for put in (jobs.put, jobs.put_nowait):
            with pytest.raises(dsm.QueueShutDownError, match="cannot put into queue"):
                put(item)
        assert not jobs.join(0)
        assert jobs.get() == item
        jobs.task_done()
    for get in (jobs.get, jobs.get_nowait):
        with pytest.raises(getattr(queue, "ShutDown", dsm.QueueShutDownError), match="get from"):
            get()
    assert jobs.join(0)


def test_immediate_shutdown_discards_the_waiting_items_as_done(create):
    jobs = create()
    before = len(jobs._items())
    for item in ("taken", 1, LARGE, bytes(1000)):
        jobs.put(item)
    assert jobs.get() == "taken"
    jobs.shutdown()
    jobs.shutdown(immediate=True)
    jobs.shutdown()
    assert (jobs.qsize(), jobs.unfinished_tasks, len(jobs._items())) == (0, 1, before)
    with pytest.raises(dsm.QueueShutDownError):
        jobs.get()
    jobs.task_done()
    assert jobs.join(0)
    with pytest.raises(ValueError, match="too many"):
        jobs.task_done()


@pytest.mark.parametrize("immediate", [False, True])
def test_shutdown_wakes_both_ends_in_other_processes(create, immediate):
    empty, full = create(), create(1)
    full.put(0)

    def start(call):
        def work(send):
            send(empty.qsize())
            with pytest.raises(dsm.QueueShutDownError):
                call()

        child = Child(work)
        child.receive()
        return child

    with (
        start(empty.get) as first,
        start(empty.get) as second,
        start(lambda: full.put(1)) as small,
        start(lambda: full.put(LARGE)) as large,
    ):
        children = first, second, small, large
        assert large.is_silent(0.05)
        empty.shutdown(immediate)
        full.shutdown(immediate)
        assert [child.wait() for child in children] == [0] * 4
    assert full.qsize() == (not immediate)


def test_shutdown_ends_all_awaited_calls(create):
    empty, full = create(), create(1)
    full.put(0)

    async def main():
        calls = [empty.get_async() for _ in range(3)]
        calls += [full.put_async(item) for item in (1, LARGE, [LARGE])]
        tasks, joined = (
            list(map(asyncio.create_task, calls)),
            asyncio.create_task(full.join_async()),
        )
        assert not (await asyncio.wait([*tasks, joined], timeout=0.05))[0]
        empty.shutdown()
        full.shutdown()
        errors = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(error) for error in errors] == [dsm.QueueShutDownError] * 6
        assert not joined.done()
        full.shutdown(immediate=True)
        assert await joined

    asyncio.run(asyncio.wait_for(main(), 20))


@pytest.mark.parametrize("item", ["small", LARGE], ids=["small", "large"])
def test_get_waits_for_the_item_of_a_consumer_that_may_still_be_killed(shared, label, item):
    jobs = shared.queue(label, acknowledge=True)
    jobs.put(item)
    jobs.shutdown()

    def hold(send):
        send(jobs.get() == item)
        forever(send)

    async def finish():
        delivery = await jobs.take_async(20)
        waiter = asyncio.create_task(jobs.take_async(20))
        assert not (await asyncio.wait([waiter], timeout=0.05))[0]
        assert (delivery.item, delivery.delivery_count) == (item, 2)
        delivery.ack()
        with pytest.raises(dsm.QueueShutDownError):
            await waiter

    with Child(hold) as child:
        assert child.receive()
        with pytest.raises(dsm.QueueEmptyError):
            jobs.get(timeout=0.01)
        child.kill()
        asyncio.run(finish())


def test_item_that_is_requeued_after_an_immediate_shutdown_is_discarded(shared, label):
    jobs = shared.queue(label, acknowledge=True)
    before = len(jobs._items())
    jobs.put(LARGE)
    delivery = jobs.take()
    jobs.shutdown(immediate=True)
    assert not jobs.join(0)
    delivery.nack()
    assert (jobs.join(0), jobs.qsize(), len(jobs._items())) == (True, 0, before)
    with pytest.raises(dsm.QueueShutDownError):
        jobs.take()


def test_queue_stays_shut_down_without_a_handle_until_it_is_deleted(nodeless):
    nodeless.queue("jobs").shutdown()
    others = [nodeless.queue(f"other {number}") for number in range(100)]
    assert not any(other.is_shutdown for other in others)
    jobs = nodeless.queue("jobs", 5)
    assert jobs.is_shutdown
    jobs.delete()
    del jobs
    nodeless.queue("jobs").put(1)
    assert nodeless.check().clean


def test_restore_reopens_a_queue_without_the_discarded_items(name, tmp_path):
    with dsm.open(name, stripes=16, data_dir=tmp_path) as cluster:
        for key in ("drained", "killed", "plain"):
            cluster.queue(key, 5).put(LARGE)
        cluster.queue("plain").shutdown()
        cluster.queue("drained").shutdown(immediate=True)
        cluster.queue("killed")._shut_down(True)  # a kill prevents the rest of `shutdown`
    with dsm.open(name, stripes=16, data_dir=tmp_path) as cluster:
        for key, expected in (("drained", []), ("killed", []), ("plain", [LARGE])):
            jobs = cluster.queue(key)
            jobs.put("new")
            assert [jobs.get() for _ in range(jobs.qsize())] == [*expected, "new"]
            assert jobs.maxsize == 5
        assert len(jobs._items()) == 0
