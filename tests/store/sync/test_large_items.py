"""Queue items that are stored as objects: their claims, their reservations and their replicas."""

from __future__ import annotations

import asyncio
import signal
import threading

import pytest
from children import Child, forever
from processes import eventually
from segments import Segment
from stopped_holder import stopped_holder

import dsm_native as dsm

LARGE = bytes(range(256)) * 100
on_load = []  # functions that run while a `Batch` is unpickled


class Batch:
    def __init__(self, number):
        self.number, self.rows = number, LARGE

    def __setstate__(self, state):
        vars(self).update(state)
        for call in on_load:
            call(self)


class Unpicklable:
    def __reduce__(self):
        raise AssertionError("the item was pickled")


@pytest.fixture(autouse=True)
def no_hooks():
    yield
    on_load.clear()


def test_consumers_unpickle_different_items_at_the_same_time(nodeless):
    batches, loads, together = nodeless.queue("batches"), [], threading.Barrier(3, timeout=20)
    on_load.append(lambda batch: (loads.append(batch.number), together.wait()))
    for number in range(3):
        batches.put(Batch(number))
    threads = [threading.Thread(target=batches.get) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (sorted(loads), len(batches._items()), batches.qsize()) == ([0, 1, 2], 0, 0)


def test_item_of_a_consumer_that_is_killed_while_it_unpickles_is_freed(nodeless):
    batches = nodeless.queue("batches")
    batches.put(Batch(7))

    def consume(send):
        on_load.append(lambda _: (send("loading"), forever(send)))
        batches.get()

    with Child(consume) as child:
        child.receive()
        assert batches.qsize() == 0
        nodeless.queue("batches")  # an opener must not take the item for an orphan
        assert len(batches._items()) == 1
    batches.put("next")
    batches.shutdown()
    assert batches.get() == "next"
    with pytest.raises(dsm.QueueShutDownError):
        batches.get()
    assert len(batches._items()) == 0


def test_interrupt_while_unpickling_leaves_the_item_first(nodeless):
    batches = nodeless.queue("batches")
    batches.put(Batch(0))
    batches.put("next")
    on_load.append(lambda _: signal.raise_signal(signal.SIGINT))
    with pytest.raises(KeyboardInterrupt):
        batches.get()
    on_load.clear()
    assert (batches.get().number, batches.get()) == (0, "next")


def test_checkpoint_during_a_get_saves_the_item(nodeless, tmp_path):
    batches = nodeless.queue("batches")
    batches.put(Batch(0))
    batches.put("next")
    on_load.append(lambda _: nodeless.checkpoint(tmp_path / "saved"))
    batches.get()
    on_load.clear()
    with dsm.restore(tmp_path / "saved", nodes=2) as restored:
        batches = restored.queue("batches")
        assert (batches.get().number, batches.get()) == (0, "next")


def test_refused_put_neither_pickles_nor_stores_its_item(nodeless):
    frames = nodeless.queue("frames", 1)
    frames.put(0)
    before = nodeless.stats()["shm_bytes"]
    for item in (Unpicklable(), bytes(30 << 20)):
        for options in ({"block": False}, {"timeout": 0.01}):
            with pytest.raises(dsm.QueueFullError):
                frames.put(item, **options)
        with pytest.raises(dsm.QueueFullError):
            asyncio.run(frames.put_async(item, 0.01))
    assert nodeless.stats()["shm_bytes"] < before + (20 << 20)
    frames.shutdown()
    with pytest.raises(dsm.QueueShutDownError):
        frames.put(Unpicklable())
    with dsm.mp.Manager() as manager:
        (managed := manager.Queue(1)).put(0)
        with pytest.raises(dsm.QueueFullError):
            managed.put_nowait(Unpicklable())


def test_waiting_producer_has_stored_nothing(shared, label):
    frames = shared.queue(label, 1)
    frames.put(0)
    before = len(frames._items())
    with Child(lambda send: frames.put(LARGE)) as child:
        eventually(lambda: shared.stats()["queues"][label]["waiting"], "the producer waits")
        assert len(frames._items()) == before
        assert (frames.get(), frames.get(timeout=20)) == (0, LARGE)
        assert child.wait() == 0


@pytest.fixture
def one_stripe(name):
    with dsm.open(name, replication_factor=1, stripes=1) as opened:
        yield opened


def test_leftovers_of_a_killed_producer_are_removed(one_stripe):
    frames = one_stripe.queue("frames", 1)
    frames._items()
    with stopped_holder(one_stripe), Child(lambda send: frames.put(LARGE)) as child:
        eventually(frames.full, "the producer has reserved the space")
        assert frames.qsize() == 0
        with pytest.raises(dsm.QueueFullError):
            frames.put_nowait(1)
        child.kill()
        child.wait()
        frames.put(1, timeout=20)
    assert (frames.get(), frames._count_claims()) == (1, (0, 0, 0))


def test_reservation_of_a_killed_producer_leaves_no_queue_full(one_stripe):
    frames = one_stripe.queue("frames", 1)
    frames._items()
    with stopped_holder(one_stripe), Child(lambda send: frames.put(LARGE)) as child:
        eventually(frames.full, "the producer has reserved the space")
        child.kill()
        child.wait()
        assert (frames.full(), frames.empty()) == (False, True)


def test_shutdown_while_a_producer_copies_refuses_and_frees_the_item(one_stripe):
    frames = one_stripe.queue("frames", 1)
    frames._items()

    def produce(send):
        with pytest.raises(dsm.QueueShutDownError):
            frames.put(LARGE)

    with stopped_holder(one_stripe) as holder, Child(produce) as child:
        eventually(frames.full, "the producer has reserved the space")
        frames.shutdown()
        holder.kill()
        assert child.wait() == 0
    assert (len(frames._items()), frames._count_claims()) == (0, (0, 0, 0))


def test_put_into_a_full_store_releases_its_reservation(name):
    with dsm.open(name, stripes=16, segment_bytes="16m") as cluster:
        frames = cluster.queue("frames", 1)
        with pytest.raises(dsm.StoreFullError):
            frames.put(bytes(20 << 20))
        frames.put_nowait(LARGE)
        assert frames.get_nowait() == LARGE


def test_replication_factor_sets_the_memory_of_large_items(nodeless):
    for factor in (None, 1, 2):
        frames = nodeless.queue(f"frames {factor}", replication_factor=factor)
        frames.put(bytes(1 << 20))
        assert frames.replication_factor == (factor or 2)
        assert nodeless.stats()["bytes"]["queues"][frames.name] >> 20 == (factor or 2)
        assert nodeless.queue(frames.name).get() == bytes(1 << 20)
        with pytest.raises(dsm.UsageError, match="exists with replication_factor="):
            nodeless.queue(frames.name, replication_factor=2 if factor == 1 else 1)
    for factor in (0, 3, 1.5, "x"):
        with pytest.raises(dsm.UsageError, match="replication_factor"):
            nodeless.queue("invalid", replication_factor=factor)


def test_replication_factor_outlasts_idle_times_and_a_restore(nodeless, tmp_path):
    nodeless.queue("idle", replication_factor=1)
    assert nodeless.queue("idle").replication_factor == 1
    for factor in (None, 1, 2):
        nodeless.queue(f"frames {factor}", replication_factor=factor).put(Batch(factor))
    nodeless.checkpoint(tmp_path / "saved")
    for most in (2, 1):
        with dsm.restore(tmp_path / "saved", nodes=2, replication_factor=most) as restored:
            assert restored.queue("idle").replication_factor == 1
            for factor in (None, 1, 2):
                frames = restored.queue(f"frames {factor}")
                assert frames.replication_factor == min(factor or most, most)
                assert frames._items().replication_factor == frames.replication_factor
                assert frames.get_nowait().number == factor


@pytest.mark.parametrize("acknowledge", [False, True])
def test_item_that_was_lost_with_its_node_is_reported_once(name, acknowledge):
    with dsm.Cluster(3, name=name, stripes=16, segment_bytes="16m", faults=True) as cluster:
        frames = cluster.queue("frames", acknowledge=acknowledge, replication_factor=1)
        for number in range(30):
            frames.put(Batch(number))
        Segment(name, 1).zero()
        eventually(lambda: cluster.lost(), "the loss is noticed")
        cluster.faults.wait_for_recovery()
        outcomes = []
        for number in range(30):
            try:
                outcomes.append(frames.get_nowait().number == number)
                frames.task_done()
            except dsm.NoReplicasAvailableError:
                outcomes.append(None)
        assert (set(outcomes), frames.qsize()) == ({True, None}, 0)
        frames.put(Batch(30))
        assert frames.get_nowait().number == 30
