"""Priorities and delays in a cluster's queue."""

from __future__ import annotations

import asyncio
import datetime
import heapq
import itertools
import math
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from fractions import Fraction

import numpy as np
import pytest
from campaigns import choose_seed, length
from children import Child, forever

import dsm_native as dsm

HOUR = 3600
MEDIUM, LARGE = bytes(1000), bytes(20_000)  # beyond one slot, and beyond all slots
both_kinds = pytest.mark.parametrize("acknowledge", [False, True])


def drain(queue):
    items = []
    while True:
        try:
            items.append(queue.get_nowait())
        except dsm.QueueEmptyError:
            return items
        queue.task_done()


@both_kinds
def test_lowest_priority_leaves_first_and_equal_ones_in_order(nodeless, acknowledge):
    jobs = nodeless.queue("jobs", acknowledge=acknowledge)
    priorities = [0, 0, 5, -1, 0, 5, -0.0, 0, 0.5, -1, 0]
    items = list(zip(range(len(priorities)), itertools.cycle([b"", MEDIUM, LARGE])))
    for item, priority in zip(items, priorities, strict=True):
        jobs.put(item, priority=priority)
    assert jobs.qsize() == jobs.unfinished_tasks == len(items)
    assert drain(jobs) == sorted(items, key=lambda item: priorities[item[0]])
    assert (jobs.join(0), len(jobs._items()), nodeless.check().clean) == (True, 0, True)


def test_priorities_of_all_real_types_compare_exactly(nodeless):
    jobs, now = nodeless.queue("jobs"), time.time_ns()
    ordered = [-math.inf, -(2**80) - 1, -(2**80), Decimal("0.1"), 0.1, np.float32(0.1), 1 / 3]
    ordered += [Fraction(1, 3), True, np.uint8(2), now, np.int64(now + 1), now + 2, math.inf]
    for index, priority in reversed(list(enumerate(ordered))):
        jobs.put_nowait(index, priority=priority)
    assert drain(jobs) == list(range(len(ordered)))


@pytest.mark.parametrize(
    ("arguments", "error"),
    [({"priority": bad}, dsm.UsageError) for bad in (math.nan, 10**400, Decimal("nan"))]
    + [({"priority": bad}, TypeError) for bad in (None, "1", (1, 2), 1j, datetime.date.max)]
    + [({"delay": bad}, dsm.UsageError) for bad in (-1, math.nan, math.inf)]
    + [({"delay": "1"}, TypeError)],
)
def test_bad_priority_or_delay_changes_nothing(shared, label, arguments, error):
    jobs = shared.queue(label, acknowledge=True)
    with pytest.raises(error, match=next(iter(arguments))):
        jobs.put("refused", **arguments)
    with pytest.raises(error):
        asyncio.run(jobs.put_async("refused", **arguments))
    jobs.put("job")
    with jobs.take() as job:
        assert (job, jobs.qsize()) == ("job", 0)


@both_kinds
def test_delayed_item_counts_but_is_not_delivered(nodeless, acknowledge):
    jobs = nodeless.queue("jobs", 2, acknowledge)
    jobs.put("later", delay=datetime.timedelta(hours=1), priority=-1)
    jobs.put("now")
    assert (jobs.qsize(), jobs.full(), jobs.empty()) == (2, True, False)
    for item in (1, {1}, LARGE):
        with pytest.raises(dsm.QueueFullError):
            jobs.put_nowait(item, priority=1)
    jobs.shutdown()
    assert drain(jobs) == ["now"]
    with pytest.raises(dsm.QueueEmptyError, match="no item is due yet"):
        jobs.get(timeout=0.01)
    assert not jobs.join(0)
    jobs.shutdown(immediate=True)
    with pytest.raises(dsm.QueueShutDownError):
        jobs.get()
    assert (jobs.join(0), jobs.qsize()) == (True, 0)


def test_delayed_item_joins_the_queue_when_it_is_due(nodeless):
    jobs, clock = nodeless.queue("jobs"), nodeless.queue("clock")
    jobs.put("before")
    jobs.put("second", delay=0.4)
    jobs.put("first", delay=0.01)
    clock.put(None, delay=0.4)
    clock.get(timeout=20)
    jobs.put("after")
    assert drain(jobs) == ["before", "first", "second", "after"]


@pytest.mark.parametrize("is_awaited", [False, True])
def test_waiting_consumers_get_items_at_their_due_times(nodeless, is_awaited):
    jobs = nodeless.queue("jobs")
    jobs.put("never", delay=HOUR)

    def consume(_):
        due = asyncio.run(jobs.get_async(HOUR)) if is_awaited else jobs.get(timeout=HOUR)
        return time.monotonic() >= due

    with ThreadPoolExecutor(3) as threads:
        results = threads.map(consume, range(3), timeout=20)
        try:
            for delay in (0.15, 0.05, 0.1):
                asyncio.run(jobs.put_async(time.monotonic() + delay, delay=delay))
            assert list(results) == [True] * 3
        finally:
            jobs.shutdown(immediate=True)


def test_nack_needs_no_place_and_works_after_shutdown(nodeless):
    jobs = nodeless.queue("jobs", 2, acknowledge=True)
    jobs.put(LARGE, priority=3)
    delivery = jobs.take()
    jobs.put("equal", priority=3)
    jobs.put("lower", priority=4)
    jobs.shutdown()
    with pytest.raises(dsm.UsageError, match="delay"):
        delivery.nack(delay=-1)
    delivery.nack(delay=0)
    assert (jobs.qsize(), jobs.get()) == (3, "equal")
    again = jobs.take()
    assert (again.item, again.delivery_count, jobs.get()) == (LARGE, 2, "lower")
    jobs.shutdown(immediate=True)
    again.nack(delay=HOUR)
    assert (jobs.unfinished_tasks, len(jobs._items())) == (2, 0)


def test_memory_follows_the_number_of_ranked_items(nodeless):
    jobs, chance = nodeless.queue("jobs"), random.Random(1)
    for number in range(20_000):
        jobs.put(number, priority=chance.random())
    jobs.put(LARGE, delay=HOUR)
    full = control_bytes(nodeless)
    assert sorted(drain(jobs)) == list(range(20_000))
    assert control_bytes(nodeless) < full - 20_000 * 300
    jobs.delete()
    assert (jobs.qsize(), len(jobs._items())) == (0, 0)


def control_bytes(cluster):
    return os.fstat(cluster._handle.descriptor).st_blocks * 512


def test_delayed_item_keeps_its_queue_without_a_handle(nodeless):
    nodeless.queue("jobs").put("later", delay=HOUR)
    for number in range(50):
        nodeless.queue(f"other {number}")
    assert nodeless.queue("jobs").qsize() == 1


@pytest.mark.parametrize(("downtime", "due"), [(-HOUR, 1), (HOUR / 2, 1), (1.5 * HOUR, 2)])
def test_restore_counts_the_downtime_toward_a_delay(nodeless, tmp_path, monkeypatch, downtime, due):
    jobs = nodeless.queue("jobs")
    for hours in (2, 1, 0):
        jobs.put(hours, priority=1, delay=hours * HOUR)
    nodeless.checkpoint(tmp_path)
    later = time.time() + downtime
    monkeypatch.setattr(time, "time", lambda: later)
    with dsm.restore(tmp_path, name=f"{nodeless.name}r") as restored:
        assert (drain(restored.queue("jobs")), restored.queue("jobs").qsize()) == (
            [*range(due)],
            3 - due,
        )


def test_checkpoint_beside_busy_workers_has_every_item_once(nodeless, tmp_path):
    jobs = nodeless.queue("jobs", acknowledge=True)
    for number in range(10_000):
        jobs.put(number, priority=number % 7)

    def churn(send):
        send("started")
        while True:
            jobs.take().nack(delay=0)

    with Child(churn) as child:
        child.receive()
        for _ in range(2):
            nodeless.checkpoint(tmp_path)
    with dsm.restore(tmp_path, name=f"{nodeless.name}r") as restored:
        items = drain(restored.queue("jobs"))
    assert sorted(items) == list(range(10_000))
    assert items == sorted(items, key=lambda number: number % 7)


class Model:
    """The same queue on `heapq`. An entry is [priority, serial, item, deliveries]."""

    def __init__(self):
        self.heap, self.delayed, self.serials = [], 0, itertools.count()

    def put(self, item, priority, delay, deliveries=0):
        if delay:
            self.delayed += 1
        else:
            heapq.heappush(self.heap, [priority, next(self.serials), item, deliveries])

    def take(self):
        entry = heapq.heappop(self.heap)
        entry[3] += 1
        return entry

    def requeue(self, entries):
        for entry in entries:
            heapq.heappush(self.heap, entry)


def step(jobs, model, held, chance, priorities):
    """Make one random call on the queue and on the model."""
    dice, delay = (
        chance.random(),
        chance.choice([None] * 20 + [0] * 20 + [HOUR] * (len(priorities) > 3)),
    )
    if dice < 0.45:
        item = chance.random(), chance.choice([b""] * 8 + [MEDIUM, LARGE])
        jobs.put(item, priority=(priority := chance.choice(priorities)), delay=delay)
        model.put(item, priority, delay)
    elif dice < 0.8 and not model.heap:
        with pytest.raises(dsm.QueueEmptyError):
            jobs.get_nowait()
    elif dice < 0.8 and not jobs.acknowledge:
        assert jobs.get_nowait() == model.take()[2]
        jobs.task_done()
    elif dice < 0.8:
        delivery, entry = jobs.take(False), model.take()
        assert [delivery.item, delivery.delivery_count] == entry[2:]
        held.append((delivery, entry))
    elif held:
        delivery, entry = held.pop(chance.randrange(len(held)))
        if dice < 0.9:
            delivery.ack()
        elif delay is None:
            delivery.nack()
            model.requeue([entry])
        else:
            delivery.nack(delay)
            model.put(entry[2], entry[0], delay, entry[3])


def kill_a_consumer(jobs, model):
    entries = [model.take() for _ in range(min(5, len(model.heap)))]

    def consume(send):
        send([jobs.get_nowait() for _ in entries])
        forever(send)

    with Child(consume) as child:
        assert child.receive() == [entry[2] for entry in entries]
    model.requeue(entries)
    deadline = time.monotonic() + 20
    while jobs.qsize() != len(model.heap) + model.delayed:
        assert time.monotonic() < deadline
        jobs.join(0.06)  # a wait reclaims the items of dead processes


@both_kinds
def test_queue_equals_a_model_on_heapq_through_kills_and_restores(name, tmp_path, acknowledge):
    print("seed", seed := choose_seed())
    chance, model = random.Random(seed), Model()
    cluster = dsm.open(name, stripes=64)
    try:
        for life in range(length(4, 40)):
            jobs, held = cluster.queue("jobs", acknowledge=acknowledge), []
            for _ in range(4):
                wide = [chance.uniform(-9, 9) for _ in range(50)]
                priorities = chance.choice([[0], [0] * 2 + [1], [-1, 0, 1]] + [wide] * (life > 1))
                for _ in range(chance.choice([3, 30, 600])):
                    step(jobs, model, held, chance, priorities)
                    assert jobs.qsize() == len(model.heap) + model.delayed
                    assert jobs.unfinished_tasks == jobs.qsize() + len(held)
                if acknowledge:
                    kill_a_consumer(jobs, model)
                cluster.checkpoint(tmp_path / str(life))  # all but the first are incremental
                assert cluster.check().clean
            for delivery, entry in held:  # the checkpoint has them as taken
                delivery.ack()
                model.requeue([entry])
            cluster.close()
            cluster = dsm.restore(tmp_path / str(life), name=f"{name}r{life}")
        assert drain(cluster.queue("jobs")) == [entry[2] for entry in sorted(model.heap)]
    finally:
        cluster.close()


def test_no_item_is_lost_or_doubled_when_busy_workers_are_killed(shared, label):
    print("seed", seed := choose_seed())
    jobs, chance = shared.queue(label, acknowledge=True), random.Random(seed)
    for number in range(500):
        jobs.put(number, priority=number % 3)

    def churn(send):
        send("started")
        for turn in itertools.count():
            jobs.take().nack(0 if turn % 5 else None)

    for _ in range(length(25, 1000)):
        with Child(churn) as child:
            child.receive()
            time.sleep(chance.uniform(0, 0.003))
    items = [jobs.get(timeout=20) for _ in range(500)]
    assert (sorted(items), jobs.qsize()) == (list(range(500)), 0)
