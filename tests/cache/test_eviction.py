"""A full cache: what goes, what stays, and that the bound holds for everybody."""

from __future__ import annotations

import os
import random
import time
from collections import OrderedDict

import pytest
from children import Child
from killer import kill_in_turn
from processes import eventually
from storages import Slow

import dsm_native as dsm
from dsm_native.cache.eviction import Queues
from dsm_native.cache.keeping import ENTRY_BYTES

SEED = int(os.environ.get("DSM_KILL_SEED", "1"))
ROOM = 50


class Books(dict):
    """A region of one's own."""

    put = dict.__setitem__
    delete = dict.__delitem__


def room_for(count, size=1):
    return count * (ENTRY_BYTES + size)


def queues_of(cache):
    """(what the queues say, what is there)."""
    with cache.bound._lock, dsm.Region.transaction(cache) as tx:
        held = cache.bound.queues(tx).held_bytes
    return held, sum(ENTRY_BYTES + len(value) for value in cache.values())


def ratio(keys, room):
    """Hits of S3-FIFO on objects of size 1, and whether the bound was kept."""
    books, there, reads, hits = Books(), set(), {}, 0
    for key in keys:
        if key in there:
            hits += 1
            reads[key] = reads.get(key, 0) + 1
            continue
        queues = Queues(books, room, reads)
        queues.insert(key, 1)
        there.add(key)
        while queues.full:
            there.difference_update(queues.evict(lambda one, key=key: one == key))
        queues.done()
        assert queues.held_bytes == len(there) <= room
        assert len(books) < 6 * room + 1
    return hits / len(keys)


def ratio_of_lru(keys, room):
    there, hits = OrderedDict(), 0
    for key in keys:
        hits += key in there
        there[key] = None
        there.move_to_end(key)
        if len(there) > room:
            there.popitem(last=False)
    return hits / len(keys)


def test_it_is_better_than_least_recently_used():
    """A few keys are asked for often, most once; now and then somebody reads everything."""
    draw = random.Random(SEED)
    keys = []
    for number in range(20_000):
        keys.append(int(draw.paretovariate(0.7)))
        if number % 2000 == 0:
            keys += range(10**6, 10**6 + 500)
    assert ratio(keys, 200) > ratio_of_lru(keys, 200) + 0.02


def test_what_is_read_often_survives_a_flood(shared, label):
    cache = shared.cache(label, max_bytes=room_for(ROOM))
    for number in range(1000):
        for hot in range(5):
            assert cache.get_or_load(hot, lambda _: "x") == "x"
        cache[f"flood {number}"] = "x"
        assert len(cache) <= ROOM
    assert cache.misses == 5
    held, there = queues_of(cache)
    assert held == there == room_for(ROOM)


def test_values_of_more_than_half_the_bound(shared, label):
    cache = shared.cache(label, max_bytes="100K")
    cache["small"] = "x"
    for key in (1, 2):
        cache[key] = "x" * 60_000
        assert len(cache[key]) == 60_000
    assert 1 not in cache
    cache["too large"] = "x" * 110_000
    assert "too large" not in cache
    assert len(cache.get_or_load(3, lambda _: "x" * 110_000)) == 110_000
    assert 3 not in cache
    assert 2 in cache
    assert queues_of(cache)[0] == queues_of(cache)[1]


def test_what_the_storage_does_not_have_stays(shared, label):
    storage = Slow(shared, label)
    cache = shared.cache(
        label, max_bytes=room_for(ROOM), store=storage, write="back", flush_delay=60
    )
    for number in range(3 * ROOM):
        cache[number] = "x"
    assert len(cache) == 3 * ROOM
    assert cache.flush() == {}
    cache["one more"] = "x"
    assert len(cache) <= ROOM
    assert cache[0] == "x"


@pytest.mark.parametrize("inherited", [False, True])
def test_others_know_what_a_process_reads(shared, label, inherited):
    cache = shared.cache(label, max_bytes=room_for(ROOM))
    cache["read elsewhere"] = "x"

    def read(say):
        mine = cache if inherited else shared.cache(label, max_bytes=room_for(ROOM))
        for _ in range(5):
            mine["read elsewhere"]
        say("read")
        time.sleep(60)

    with Child(read) as child:
        assert child.hears() == "read"
        eventually(lambda: _reads(cache, "read elsewhere"), "it is told")
    for number in range(3 * ROOM):
        cache[number] = "x"
    assert "read elsewhere" in cache


def _reads(cache, key):
    return cache.bound.books[(key,)][-1]


def test_everybody_killed_and_the_queues_still_tell_what_is_there(shared, label):
    cache = shared.cache(label, max_bytes=room_for(ROOM, 20))

    def work(seed, end):
        draw = random.Random(seed)
        while time.monotonic() < end:
            key = draw.randrange(200)
            draw.choice([cache.get, cache.get, cache.invalidate])(key)
            cache[key] = "x" * draw.randrange(40)

    assert kill_in_turn(work, 4, SEED) > 2
    cache["last"] = "x"
    held, there = queues_of(cache)
    assert held == there <= cache.bound.limit, f"DSM_KILL_SEED={SEED}"


def test_what_has_expired_is_deleted_though_nobody_asks(shared, label):
    cache = shared.cache(label, ttl=0.05)
    cache.put_many({number: number for number in range(300)})
    eventually(lambda: cache.stored_count() == 0, "it is deleted")


@pytest.mark.parametrize("size", [0, -1, "much", 1.5, True, "5T"])
def test_bounds_that_are_none(shared, label, size):
    with pytest.raises(dsm.UsageError, match="max_bytes"):
        shared.cache(label, max_bytes=size)


def test_deleted_keys_cost_nothing_later():
    class Counting(Books):
        def get(self, *asked):
            self.looks += 1
            return super().get(*asked)

    books, draw, there = Counting(), random.Random(SEED), ["oldest"]
    books.looks = 0
    queues = Queues(books, ROOM, {})
    queues.insert("oldest", 1)
    for key in range(5000):
        queues.insert(key, 1)
        there.append(key)
        if len(there) > 10:
            queues.remove(there.pop(draw.randrange(1, len(there))))
    assert len(books) <= 4 * len(there)
    books.looks = 0
    queues.insert("large", ROOM)
    assert queues.evict(lambda key: False) == there
    assert books.looks < 10 * len(there)
