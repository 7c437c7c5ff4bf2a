"""Queues compared with a deque, through two attachments and with items of every kind."""

from __future__ import annotations

import collections
import itertools
import operator
import os
import queue
import threading

import numpy as np
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)
from processes import expect_line, fresh_name, run, started
from stopped_holder import stop_inside

import dsm_native as dsm

serial = itertools.count()
opened = {}


@pytest.fixture(scope="module", autouse=True)
def _attachments(shared):
    opened["both"] = (shared, dsm.attach(shared.name))
    yield
    opened["both"][1].close()


ITEMS = st.one_of(
    st.integers(), st.text(max_size=300), st.binary(max_size=600), st.floats(allow_nan=False),
    st.none(), st.tuples(st.integers(), st.text()), st.lists(st.integers(), max_size=200),
)  # fmt: skip
ATTACHMENT = st.integers(0, 1)


class PlainModel(RuleBasedStateMachine):
    """queue.Queue by a deque, a bound and a count."""

    @initialize(maxsize=st.integers(1, 5))
    def begin(self, maxsize):
        name = f"model {next(serial)}"
        self.queues = [cluster.queue(name, maxsize) for cluster in opened["both"]]
        self.model, self.maxsize, self.undone = collections.deque(), maxsize, 0

    @rule(by=ATTACHMENT, item=ITEMS)
    def put(self, by, item):
        if len(self.model) == self.maxsize:
            with pytest.raises(queue.Full):
                self.queues[by].put(item, block=False)
        else:
            self.queues[by].put(item)
            self.model.append(item)
            self.undone += 1

    @rule(by=ATTACHMENT)
    def get(self, by):
        if self.model:
            assert self.queues[by].get(timeout=5) == self.model.popleft()
        else:
            with pytest.raises(queue.Empty):
                self.queues[by].get_nowait()

    @rule(by=ATTACHMENT)
    def task_done(self, by):
        if self.undone:
            self.queues[by].task_done()
            self.undone -= 1
        else:
            with pytest.raises(ValueError, match="done"):
                self.queues[by].task_done()

    @invariant()
    def counts_agree(self):
        for found in getattr(self, "queues", ()):
            assert found.qsize() == len(self.model)
            assert found.empty() == (not self.model)
            assert found.full() == (len(self.model) == self.maxsize)
            assert found.unfinished_tasks == self.undone
            assert found.join(0) == (self.undone == 0)


class AcknowledgedModel(RuleBasedStateMachine):
    """A deque of waiting items, a sorted list of requeued ones, and the open deliveries."""

    @initialize(maxsize=st.integers(1, 5))
    def begin(self, maxsize):
        name = f"model {next(serial)}"
        self.queues = [cluster.queue(name, maxsize, True) for cluster in opened["both"]]
        self.waiting, self.back, self.open = collections.deque(), {}, {}
        self.maxsize, self.position = maxsize, 0

    @rule(by=ATTACHMENT, item=ITEMS)
    def put(self, by, item):
        if len(self.waiting) == self.maxsize:
            with pytest.raises(dsm.QueueFullError):
                self.queues[by].put(item, timeout=0)
        else:
            self.queues[by].put(item)
            self.waiting.append((self.position, item, 0))
            self.position += 1

    @rule(by=ATTACHMENT)
    def take(self, by):
        if self.back:
            position = min(self.back)
            item, times = self.back.pop(position)
        elif self.waiting:
            position, item, times = self.waiting.popleft()
        else:
            with pytest.raises(dsm.QueueEmptyError):
                self.queues[by].take(block=False)
            return
        delivery = self.queues[by].take()
        assert (delivery.item, delivery.delivery_count) == (item, times + 1)
        self.open[position] = delivery

    @precondition(lambda self: getattr(self, "open", None))
    @rule(data=st.data(), acknowledge=st.booleans())
    def complete(self, data, acknowledge):
        position = data.draw(st.sampled_from(sorted(self.open)))
        delivery = self.open.pop(position)
        if acknowledge:
            delivery.ack()
        else:
            delivery.nack()
            self.back[position] = (delivery.item, delivery.delivery_count)
        with pytest.raises(dsm.UsageError):
            delivery.ack()

    @invariant()
    def counts_agree(self):
        for found in getattr(self, "queues", ()):
            assert found.qsize() == len(self.waiting) + len(self.back)
            assert found.unfinished_tasks == len(self.waiting) + len(self.back) + len(self.open)


limits = settings(max_examples=30, stateful_step_count=25, deadline=None)
TestPlain = PlainModel.TestCase
TestPlain.settings = limits
TestAcknowledged = AcknowledgedModel.TestCase
TestAcknowledged.settings = limits


@pytest.mark.parametrize("acknowledge", [False, True])
def test_items_of_every_kind_and_size(shared, acknowledge):
    found = shared.queue(f"kinds {acknowledge}", 64, acknowledge)
    before = len(found._items())
    items = [
        None, True, 7, -(1 << 70), 1.5, "text ü", b"", b"x" * 240, b"x" * 241, "x" * 100_000,
        [1, {"a": (2, 3)}], range(10), np.arange(5), np.eye(300), {"array": np.arange(1000)},
    ]  # fmt: skip
    for item in items:
        found.put(item)
    for item in items:
        got = found.get()
        assert type(got) is type(item)
        assert np.array_equal(got, item) if isinstance(item, np.ndarray) else str(got) == str(item)
        found.task_done()
    assert found.join(0)
    assert len(found._items()) == before


def test_the_bound_and_the_counts_are_in_items_whatever_their_size(shared):
    found = shared.queue("many slots", 5)
    sizes = [size + step for size in (0, 240, 480, 4096, 7680) for step in (0, 1)] * 9
    waiting = []
    for number, size in enumerate(sizes):
        waiting.append(os.urandom(size) if number % 3 else {"data": os.urandom(size)})
        found.put_nowait(waiting[-1])
        assert (found.qsize(), found.unfinished_tasks) == (len(waiting), len(waiting))
        if len(waiting) == 5:
            with pytest.raises(dsm.QueueFullError):
                found.put_nowait(0)
            assert found.get_nowait() == waiting.pop(0)
            found.task_done()
    assert shared.check().clean
    found.delete()


def test_item_refused_by_a_full_queue_leaks_nothing(shared):
    found = shared.queue("no room", 1)
    found.put(1)
    before = len(found._items())
    with pytest.raises(dsm.QueueFullError):
        found.put(bytes(10_000), block=False)
    assert len(found._items()) == before


class Bomb:
    """Raises when it is unpickled."""

    def __init__(self, ballast):
        self.ballast = ballast

    def __setstate__(self, state):
        raise ZeroDivisionError("goes off")


@pytest.mark.parametrize("ballast", [0, 100_000])
def test_item_that_raises_when_unpickled_is_consumed_or_requeued(shared, ballast):
    plain = shared.queue(f"bombs {ballast}", 4)
    before = len(plain._items())
    plain.put(Bomb(bytes(ballast)))
    plain.put("next")
    with pytest.raises(ZeroDivisionError):
        plain.get()
    assert plain.get() == "next"
    kept = shared.queue(f"kept bombs {ballast}", 4, True)
    kept.put(Bomb(bytes(ballast)))
    for take in (kept.take, kept.get, kept.take):
        with pytest.raises(ZeroDivisionError):
            take(timeout=5)
    assert (kept.qsize(), kept.unfinished_tasks) == (1, 1)
    assert len(plain._items()) == before + bool(ballast)
    for key in plain._items():
        plain._discard_large(key)


def test_block_that_raises_requeues_the_item(shared):
    found = shared.queue("raises", 4, True)
    found.put("item")
    with pytest.raises(ZeroDivisionError), found.take() as item:
        operator.truediv(item == "item", 0)
    delivery = found.take()
    assert delivery.delivery_count == 2
    delivery.ack()
    with pytest.raises(dsm.UsageError, match="acknowledgement"):
        shared.queue("plain").take()


def test_gets_are_acknowledged_by_the_thread_that_got(shared):
    found = shared.queue("threads", 4, True)
    found.put(1)
    found.put(2)
    assert found.get() == 1
    told = []

    def other():
        with pytest.raises(dsm.UsageError, match="too many"):
            found.task_done()
        told.append(found.get())
        found.task_done()

    thread = threading.Thread(target=other)
    thread.start()
    thread.join()
    assert told == [2]
    assert found.unfinished_tasks == 1
    found.task_done()
    assert found.unfinished_tasks == 0


TASKS = """
import asyncio, sys
import dsm_native as dsm
queue = dsm.attach(sys.argv[1]).queue("tasks of a loop", 4, True)
async def deal(first, second):
    item = await queue.get_async()
    if item == "first":
        first.set()
        await second.wait()  # it never gets done
    else:
        queue.task_done()
        second.set()
async def both():
    first, second = asyncio.Event(), asyncio.Event()
    slow = asyncio.create_task(deal(first, second))
    await first.wait()
    await deal(first, second)
asyncio.run(both())
"""


def test_gets_are_acknowledged_by_the_task_that_got(shared):
    found = shared.queue("tasks of a loop", 4, True)
    found.put("first")
    found.put("second")
    result = run(TASKS, shared.name)
    assert (result.returncode, result.stderr) == (0, "")
    delivery = found.take(timeout=20)
    assert (delivery.item, delivery.delivery_count) == ("first", 2)
    delivery.ack()
    assert found.unfinished_tasks == 0


def test_unreferenced_delivery_is_requeued(shared):
    found = shared.queue("dropped", 4, True)
    found.put("item")
    assert found.take().item == "item"
    with found.take(timeout=5) as item:
        assert item == "item"
    assert found.unfinished_tasks == 0


def shared_memory(cluster):
    """Bytes of memory that the cluster's control segment has."""
    return os.stat(f"/dev/shm/dsm-{os.getuid()}-{cluster.name}").st_blocks * 512


@pytest.mark.parametrize("acknowledge", [False, True])
def test_queue_grows_as_memory_allows_and_frees_it_again(shared, acknowledge):
    found = shared.queue(f"grows {acknowledge}", acknowledge=acknowledge)
    count, before = 40_000, shared_memory(shared)
    for number in range(count):
        found.put(number, block=False)
    assert (found.maxsize, found.full(), found.qsize()) == (0, False, count)
    assert shared_memory(shared) > before + count * 256 - (1 << 20)  # earlier queues left pages
    assert shared.check().clean
    assert [found.get() for _ in range(count)] == list(range(count))
    for _ in range(count):
        found.task_done()
    assert found.join(0)
    assert shared_memory(shared) < before + (1 << 20)


@pytest.mark.needs(shm_mib=300)
def test_put_without_memory_raises_and_changes_nothing():
    with dsm.Cluster(nodes=1, stripes=64, segment_bytes=16 << 20, name=fresh_name()) as cluster:
        found, refused = cluster.queue("all of it"), None
        put = 0
        while refused is None:
            try:
                found.put(put)
                put += 1
            except dsm.LimitError as error:
                refused = str(error)
        assert "blocks of queues" in refused
        assert found.qsize() == put
        assert [found.get() for _ in range(put)] == list(range(put))
        found.put("more")
        assert found.get() == "more"


CHECKER = """
import dsm_native as dsm, sys
cluster = dsm.attach(sys.argv[1])
for number in range(10**6):
    assert cluster.check().clean
    if number == 5:
        print("checked", flush=True)
"""


def test_queue_stays_available_during_a_check(shared):
    with dsm.attach(shared.name, lock_timeout=0.1) as brief, started(CHECKER, shared.name) as other:
        found = shared.queue("checked", acknowledge=True)
        for number in range(20_000):
            found.put(number)
        turns = threading.Thread(target=expect_line, args=(other, "checked"))
        turns.start()
        while turns.is_alive():  # items and blocks change between the checker's reads
            for _ in range(500):
                found.put(found.get(block=False), block=False)
                found.task_done()
        found = brief.queue("checked")
        stop_inside(other.pid, lambda: found.put("probe", block=False))
        for call in (
            lambda: found.put(1, block=False),
            lambda: found.put(1, timeout=0.01),
            found.get_nowait,
            lambda: found.get(timeout=0.01),
        ):
            with pytest.raises(dsm.LockTimeoutError, match=str(other.pid)):
                call()


@pytest.mark.parametrize("acknowledge", [False, True])
def test_large_item_with_a_missing_reference_raises_like_a_small_one(shared, acknowledge):
    array = shared.array("goes before its item is taken", 1)
    found = shared.queue(f"names what is gone {acknowledge}", acknowledge=acknowledge)
    found.put((array, bytes(10_000)))
    array.delete()
    with pytest.raises(dsm.KeyNotFoundError, match="no array"):
        found.get_nowait()
    assert found.qsize() == acknowledge
    found.delete()
