"""The limits on the names of synchronization primitives, and when a name becomes free."""

from __future__ import annotations

import collections
import contextlib

import pytest
from children import Child, forever
from processes import eventually, run

import dsm_native as dsm
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync import queue_settings


def test_unused_names_are_reclaimed(nodeless):
    indices, count = set(), 3000
    for number in range(count):
        answer = nodeless.queue(f"answer {number}", 1)
        answer.put(number)
        assert answer.get() == number
        with nodeless.lock(f"lock {number}"), nodeless.condition(f"condition {number}"):
            indices.add(answer._index)
    assert len(indices) < 20


def test_idle_queue_retains_its_settings_until_it_is_deleted(nodeless, monkeypatch):
    monkeypatch.setattr(queue_settings, "RETAINED", 64)
    monkeypatch.setattr(queue_settings, "_REFRESH_NS", 0)
    nodeless.queue("jobs", 5, acknowledge=True), nodeless.queue("events", 7)
    for number in range(1000):
        nodeless.queue(f"answer {number}", 1)
        assert number % 50 or nodeless.queue("events").maxsize == 7
    assert len(cached_region(nodeless._handle, queue_settings.REGION)) < 100
    assert (nodeless.queue("jobs").maxsize, nodeless.queue("jobs").acknowledge) == (5, True)
    nodeless.queue("events", 0), nodeless.queue("jobs").delete()
    assert (nodeless.queue("events").maxsize, nodeless.queue("jobs").acknowledge) == (0, False)


@pytest.mark.parametrize("deletes", [False, True])
def test_unused_names_are_reclaimed_among_lasting_ones(nodeless, deletes):
    for number in range(1000):
        nodeless.counter(f"counter {number}").add()
    indices, recent = set(), collections.deque(maxlen=3)
    for number in range(20_000):
        recent.append(nodeless.lock(f"user {number}"))
        indices.add(recent[-1]._index)
        if deletes and number % 2:
            recent[-1].delete()
    assert len(indices) < 200


@pytest.mark.parametrize("kind", ["lock", "queue", "channel"])
def test_long_names_that_differ_at_the_end_are_different_objects(shared, kind):
    open_one = getattr(shared, kind)
    names = ["é" * 127 + "a", "é" * 127 + "b", "é" * 32, "é" * 32 + "a"]
    opened = [open_one(name) for name in names]
    assert [one.name for one in opened] == names
    assert len({one._index for one in opened}) == len(names)
    assert [open_one(name)._index for name in names] == [one._index for one in opened]
    with pytest.raises(dsm.UsageError, match="255 bytes"):
        open_one("é" * 128)


def test_many_names_can_be_open_at_once(shared):
    locks = [shared.lock(f"user {number}") for number in range(5000)]
    assert len({lock._index for lock in locks}) == len(locks)
    assert shared.lock("user 4321")._index == locks[4321]._index


def test_object_with_state_is_found_again(shared):
    shared.event("ready").set()
    shared.queue("jobs", 5).put("job")
    shared.semaphore("three", 3)
    shared.counter("hits").add(7)
    shared.atomic("numbers", shape=4).fetch_add(2, 1)
    held = shared.lock("held")
    held.acquire()
    again = [shared.event(f"other {number}") for number in range(100)]
    again += [shared.queue(f"other {number}") for number in range(100)]
    assert shared.event("ready").is_set()
    assert (shared.queue("jobs").maxsize, shared.queue("jobs").get()) == (5, "job")
    assert shared.semaphore("three").value == 3
    assert shared.counter("hits").get() == 7
    assert shared.atomic("numbers", shape=4).load(1) == 2


def test_a_name_without_a_user_takes_new_settings(shared):
    bounded = shared.queue("answer", 1)
    with pytest.raises(dsm.UsageError, match="acknowledge=False"):
        shared.queue("answer", 2, acknowledge=True)
    assert bounded.maxsize == 1
    del bounded
    assert shared.queue("answer", 2, acknowledge=True).maxsize == 2


def test_name_is_retained_until_its_last_user_is_killed(shared):
    def hold(send):
        lock = shared.lock("of a child")
        send(lock._index)
        forever(send)

    def is_free():
        with contextlib.suppress(dsm.UsageError):
            return shared.lock("of a child", reentrant=True).reentrant

    with Child(hold) as child:
        index = child.receive()
        others = [shared.lock(f"beside {number}") for number in range(200)]
        assert index not in {lock._index for lock in others}
        assert not is_free()
        child.kill()
        child.wait()
    eventually(is_free, "the name of the dead is free")


FORKS = """
import os, sys
import dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
queue = cluster.queue("inherited")
reader, writer = os.pipe()
child = os.fork()
if child == 0:
    os.read(reader, 1)
    queue.put("from the child")
    os._exit(0)
index = queue._index
del queue
others = [cluster.queue(f"after the fork {number}") for number in range(200)]
os.write(writer, b"x")
os.waitpid(child, 0)
print(index in {other._index for other in others}, cluster.queue("inherited").get(timeout=20))
"""


def test_object_inherited_by_a_child_retains_its_name(shared):
    result = run(FORKS, shared.name)
    assert (result.stdout, result.stderr) == ("False from the child\n", "")


@pytest.mark.parametrize("acknowledge", [False, True])
def test_released_name_creates_a_new_object(shared, acknowledge):
    name = f"given back {acknowledge}"
    old = shared.queue(name, acknowledge=acknowledge)
    before = len(old._items())
    old.put("small")
    old.put(bytes(1000))
    old.put(bytes(10_000))
    old.delete()
    new = shared.queue(name, 3)
    assert (new.qsize(), new.maxsize, old.qsize(), len(old._items())) == (0, 3, 0, before)
    old.put("still a queue")
    assert old.get() == "still a queue"
    old.delete()
    assert shared.queue(name)._index == new._index
