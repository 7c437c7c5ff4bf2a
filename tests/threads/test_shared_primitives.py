"""Threads share the handles of locks, semaphores, barriers, queues, channels and counters."""

import contextlib
import queue

import pytest
from racing import THREADS, campaign, in_threads, race

pytestmark = pytest.mark.long


@pytest.mark.parametrize("kind", ["lock", "semaphore", "key lock"])
def test_a_shared_lock_admits_one_thread(shared, region, label, kind):
    locks = {"lock": shared.lock, "semaphore": shared.semaphore, "key lock": region.lock}
    lock, inside = locks[kind](label), []

    def step(thread, _):
        with lock:
            inside.append(thread)
            region["count"] = region.get("count", 0) + 1
            assert inside == [thread]
            inside.clear()

    rounds = race(step)
    assert region["count"] == sum(rounds)


def test_objects_are_opened_and_dropped_by_all_threads(shared, label):
    def step(_, number):
        shared.counter(f"{label} {number % 3}").add()
        shared.atomic(label).fetch_add(1)
        event = shared.event(f"{label} {number % 7}")
        event.set()
        assert event.is_set()

    rounds = race(step)
    assert sum(shared.counter(f"{label} {number}").get() for number in range(3)) == sum(rounds)
    assert shared.atomic(label).load() == sum(rounds)


def test_threads_pass_a_barrier_and_a_condition_together(shared, label):
    barrier, condition = shared.barrier(label, THREADS), shared.condition(label)

    for _ in campaign():
        arrived = []

        def meet(arrived=arrived):
            with condition:
                arrived.append(None)
                condition.notify_all()
                condition.wait_for(lambda: len(arrived) == THREADS)
            return barrier.wait()

        assert sorted(in_threads(*[meet] * THREADS)) == list(range(THREADS))


@pytest.mark.parametrize("acknowledge", [False, True])
def test_each_item_of_a_shared_queue_is_delivered_once(shared, label, acknowledge):
    items, received = shared.queue(label, acknowledge=acknowledge), []

    def step(thread, number):
        items.put((thread, number, b"x" * (number % 3 * 20_000)))
        received.append(items.get()[:2])
        items.task_done()

    rounds = race(step)
    items.join()
    assert sorted(received) == [(t, n) for t, count in enumerate(rounds) for n in range(count)]


def test_each_message_goes_to_one_thread_of_a_shared_reader(shared, label):
    channel = shared.channel(label, history=1000)

    def read():
        received = []
        with contextlib.suppress(queue.Empty):
            while True:
                received.append(channel.get(block=False))
        return received

    for _ in campaign():
        in_threads(*[lambda: [channel.put({"n": n}) for n in range(200)]] * THREADS)
        received = [message["n"] for part in in_threads(*[read] * THREADS) for message in part]
        assert sorted(received) == sorted([*range(200)] * THREADS)
