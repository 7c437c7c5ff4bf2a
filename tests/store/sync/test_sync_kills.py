"""Synchronization primitives whose users are killed, at random and during waits."""

from __future__ import annotations

import contextlib
import os
import random
import threading
import time

import pytest
from campaigns import choose_seed
from children import Child, forever
from processes import eventually

import dsm_native as dsm

SECONDS = float(os.environ.get("DSM_KILL_SECONDS", "1.5"))
SEED = choose_seed()


@pytest.fixture(scope="module", autouse=True)
def _seed():
    print(f"DSM_KILL_SEED={SEED}")


def test_the_next_owner_has_the_lock_at_once_and_sees_why(shared):
    lock, granted = shared.lock("at once"), []

    def hold(send):
        lock.acquire()
        send("held")
        forever(send)

    def wait():
        with lock:
            granted.append((lock.previous_owner_died, lock.previous_owner_pid))

    # A waiter also checks the holder after each 50 ms. This one never does, so only the wake-up
    # that follows the death can change the word on which it would sleep.
    with Child(hold) as child:
        assert child.receive() == "held"
        prepared = lock._prepare_wait(0)
        child.kill()
        child.wait()
        eventually(lambda: lock._prepare_wait(0) != prepared, "waiters are woken")
        wait()
        assert granted == [(True, child.pid)]
    for _ in range(14):
        with Child(hold) as child:
            assert child.receive() == "held"
            waiting = threading.Thread(target=wait)
            waiting.start()
            time.sleep(0.02)
            child.kill()
            waiting.join(20)
            assert granted[-1] == (True, child.pid)
            child.wait()
    assert lock.acquire(timeout=5)
    assert not lock.previous_owner_died
    assert lock.previous_owner_pid is None
    lock.release()


def test_waiter_detects_the_death_without_a_service_thread(name):
    """The nodes and the owner are dead, so the waiters check for the death themselves."""

    def own(send):
        with dsm.Cluster(nodes=1, name=name, stripes=64, detach=True) as cluster:
            send(cluster.nodes[0].pid)
            forever(send)

    with Child(own) as owner:
        node = owner.receive()
        other = dsm.attach(name)
        lock = other.lock("l")

        def hold(send):
            mine = dsm.attach(name)
            mine.lock("l").acquire()
            mine.semaphore("s", 1).acquire()
            send("held")
            forever(send)

        with Child(hold) as child:
            assert child.receive() == "held"
            owner.kill()
            owner.wait()
            os.kill(node, 9)
            eventually(
                lambda: (
                    not any(
                        entry["alive"]
                        for entry in other._handle.participants()
                        if entry["kind"] != "client"
                    )
                ),
                "owner and node are dead",
            )
            child.kill()
            child.wait()
            assert lock.acquire(timeout=5)
            assert lock.previous_owner_died
            assert other.semaphore("s", 1).acquire(timeout=5)
        lock.release()
        other._handle.stop()
        other._handle.unlink()
        other.close()


def test_permits_return(shared):
    permits = shared.semaphore("permits", 3)

    def hold(send):
        permits.acquire()
        permits.acquire()
        send(permits.value)
        forever(send)

    for _ in range(5):
        with Child(hold) as child:
            assert child.receive() == 1
            child.kill()
            assert all(permits.acquire(timeout=5) for _ in range(3))
            permits.release(3)
            child.wait()
    assert permits.value == 3


def test_notification_is_not_lost_when_its_receiver_is_killed(shared):
    condition = shared.condition("passed on")

    def wait(send):
        with condition:
            send("waits")
            condition.wait(20)
            send("notified")
        forever(send)

    with Child(wait) as first:
        assert first.receive() == "waits"
        eventually(lambda: not condition.lock.locked(), "the first is in the list")
        with Child(wait) as second:
            assert second.receive() == "waits"
            eventually(lambda: not condition.lock.locked(), "the second is behind it")
            with condition:
                condition.notify()
                # It has been notified, but cannot continue until the lock is released.
                first.kill()
                first.wait()
            assert second.receive() == "notified"


def test_unacknowledged_item_is_delivered_again(shared):
    queue = shared.queue("again", 10, acknowledge=True)
    large = list(range(1000))
    for item in ("small", large, "third"):
        queue.put(item)

    def take(send):
        send([queue.get(), queue.take().item])
        forever(send)

    for _ in range(3):
        with Child(take) as child:
            assert child.receive() == ["small", large]
            child.kill()
            child.wait()
            eventually(lambda: queue.qsize() == 3, "both are back")
    first, second, third = (queue.take(timeout=5) for _ in range(3))
    assert [first.item, second.item, third.item] == ["small", large, "third"]
    assert (first.delivery_count, third.delivery_count) == (4, 1)
    second.nack()
    assert queue.take().item == large
    first.ack()
    with pytest.raises(dsm.UsageError):
        first.ack()
    third.ack()
    assert queue.unfinished_tasks == 1


@pytest.mark.parametrize("acknowledge", [False, True])
def test_leftovers_of_a_deleted_queue_are_removed_by_its_successor(cluster, acknowledge):
    def produce(send):
        old = cluster.queue("old", 4, acknowledge)
        old.delete()
        old.put(bytes(10_000))
        send(old._index)

    with Child(produce) as child:
        index = child.receive()
        child.wait()
    eventually(lambda: child.pid not in pids(cluster), "the child is retired")
    queues = [cluster.queue(f"new {number}") for number in range(3)]
    assert index in [queue._index for queue in queues]
    assert len(queues[0]._items()) == 0


def pids(cluster):
    return [entry["pid"] for entry in cluster.stats()["participants"]]


class Chaos:
    """Clients that are killed at random instants and replaced."""

    def __init__(self, work, clients: int) -> None:
        self.draw = random.Random(SEED)
        self.serial = 0
        self.work = work
        self.kills = 0
        self.clients = [self.start() for _ in range(clients)]

    def start(self) -> Child:
        self.serial += 1
        return Child(lambda send, serial=self.serial: self.work(serial))

    def run(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(self.draw.uniform(0.001, 0.03))
            which = self.draw.randrange(len(self.clients))
            self.clients[which].kill()
            assert self.clients[which].wait() == 9
            self.kills += 1
            self.clients[which] = self.start()

    def stop(self) -> None:
        for child in self.clients:
            child.kill()
            child.wait()


def test_a_lock_under_random_kills(shared):
    """Two numbers are equal whenever the lock is free. The death of a holder is always reported."""
    lock = shared.lock("raced")
    numbers = shared.atomic("raced", "int64", 2)

    def work(serial):
        while True:
            with lock:
                if numbers.load(0) != numbers.load(1):
                    if not lock.previous_owner_died:
                        numbers.store(-1, 0)
                        os._exit(1)
                    numbers.store(numbers.load(0), 1)
                numbers.fetch_add(1, 0)
                numbers.fetch_add(1, 1)

    chaos = Chaos(work, 3)
    chaos.run(SECONDS)
    chaos.stop()
    assert lock.acquire(timeout=5)
    assert numbers.load(0) > chaos.kills
    assert numbers.load(0) - numbers.load(1) in (0, 1)
    assert numbers.load(0) == numbers.load(1) or lock.previous_owner_died


def test_a_semaphore_under_random_kills(shared):
    permits, inside = shared.semaphore("raced", 2), shared.counter("raced permits")

    def work(serial):
        while True:
            with permits:
                inside.add()

    chaos = Chaos(work, 4)
    chaos.run(SECONDS / 2)
    chaos.stop()
    eventually(lambda: permits.value == 2, "all permits are back")
    assert inside.get() > 0


def test_an_acknowledged_queue_loses_nothing_under_random_kills(shared):
    """Producers and consumers are killed: every put that returned is dealt with at least once."""
    queue = shared.queue("raced", 16, acknowledge=True)
    region = shared.region("raced queue")

    def produce(serial):
        for number in range(1 << 30):
            key = (serial, number)
            region.put(("begun", serial), number)
            queue.put((*key, b"x" * (400 if number % 16 == 0 else 8)))
            region.put(("put", serial), number + 1)

    def consume(serial):
        while True:
            with queue.take() as (producer, number, filling):
                assert filling == b"x" * len(filling)
                region.add(("done", producer, number))

    producers, consumers = Chaos(produce, 2), Chaos(consume, 2)
    consumers.draw.seed(SEED + 1)
    for _ in range(max(1, int(SECONDS * 5))):
        producers.run(0.05)
        consumers.run(0.05)
    producers.stop()
    assert queue.join(20), "the consumers deal with what is left"
    consumers.stop()
    assert queue.join(5)
    for serial in range(1, producers.serial + 1):
        put = region.get(("put", serial), 0)
        begun = region.get(("begun", serial), -1) + 1
        done = {number for number in range(begun) if region.get(("done", serial, number))}
        assert set(range(put)) <= done, f"producer {serial} lost {set(range(put)) - done}"
    print(f"{producers.kills} producers and {consumers.kills} consumers killed")


def test_a_plain_queue_under_random_kills(shared):
    """Each item is dealt with at most once, and each kill of a consumer loses one at most."""
    queue, region = shared.queue("plain", 16), shared.region("plain queue")
    total = 0

    def consume(serial):
        while True:
            number = queue.get()
            if number is None:
                region.add("finished")
                forever(serial)
            region.add(number if type(number) is int else number[0])

    consumers = Chaos(consume, 2)

    def produce():
        nonlocal total
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            queue.put(total if total % 16 else [total, bytes(300)])
            total += 1

    producer = threading.Thread(target=produce)
    producer.start()
    consumers.run(SECONDS)
    producer.join(20)
    for _ in range(2):
        queue.put(None, timeout=20)
    eventually(lambda: region.get("finished") == 2, "the consumers take what is left")
    consumers.stop()
    counts = region.get_many(range(total), default=0)
    assert set(counts) <= {0, 1}
    assert counts.count(0) <= consumers.kills
    print(f"{total} items, {consumers.kills} kills, {counts.count(0)} lost")


@pytest.mark.parametrize("acknowledge", [False, True])
def test_large_items_under_random_kills_keep_their_order_and_leak_nothing(nodeless, acknowledge):
    """The bound holds, each producer's items leave in order, and a shutdown ends the consumer."""
    queue = nodeless.queue("large", 3, acknowledge, replication_factor=1)
    latest, faults = nodeless.region("latest"), nodeless.counter("faults")

    def produce(serial):
        for number in range(1 << 30):
            queue.put((serial, number, bytes(8000 * (number % 4))))

    def consume(serial):
        with contextlib.suppress(dsm.QueueShutDownError):
            while True:
                producer, number, _ = queue.get()
                is_late = number <= latest.get(producer, -1)
                if not acknowledge and (is_late or queue.qsize() > 3):
                    faults.add()
                latest[producer] = number
                queue.task_done()
        latest["ended"] = True
        forever(serial)

    producers, consumer = Chaos(produce, 3), Chaos(consume, 1)
    for _ in range(max(1, int(SECONDS * 5))):
        producers.run(0.05)
        consumer.run(0.01)
    producers.stop()
    queue.shutdown()
    eventually(lambda: "ended" in latest, "the consumer has emptied the queue")
    consumer.stop()
    with pytest.raises(dsm.QueueShutDownError):
        queue.get()
    assert (faults.get(), len(queue._items()), queue._count_claims()) == (0, 0, (0, 0, 0))
    assert len(latest) > 3
    assert nodeless.check().clean


def test_delete_frees_the_item_of_a_consumer_whose_death_is_not_noticed_yet(nodeless):
    queue = nodeless.queue("held", acknowledge=True)
    queue.put(bytes(10_000))
    with Child(lambda send: (send(len(queue.get())), forever(send))) as child:
        child.receive()
    queue.delete()
    assert (len(queue._items()), queue._count_claims()) == (0, (0, 0, 0))
