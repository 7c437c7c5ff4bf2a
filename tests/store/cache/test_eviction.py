"""A full cache or store: which entries are evicted, and that the bound holds for every process."""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections import OrderedDict, deque

import pytest
from campaigns import choose_seed
from children import Child
from killer import kill_in_turn
from processes import eventually
from storages import Slow

import dsm_native as dsm

SEED = choose_seed()
ROOM = 50
ENTRY_BYTES = 256


def bytes_for(count, size=1):
    return count * (ENTRY_BYTES + size)


def assert_accounted(cache):
    """The tickets are consistent and describe exactly the entries that exist."""
    cache._sweep(True)
    assert cache._check_tickets() == (True, cache._stored_count())
    assert cache._weight() == sum(ENTRY_BYTES + len(value) for value in cache.values())


def hits_of_lru(keys, room):
    there, hits = OrderedDict(), 0
    for key in keys:
        hits += key in there
        there[key] = None
        there.move_to_end(key)
        if len(there) > room:
            there.popitem(last=False)
    return hits


def hits_of_s3_fifo(keys, room):
    """The naive twin of the native queues, with exact ghost queues. Index 0 is SMALL."""
    queues, ghosts = (deque(), deque()), (OrderedDict(), OrderedDict())
    reads, hits, share = {}, 0, room / 10
    for key in keys:
        if key in reads:
            hits += 1
            reads[key] = min(3, reads[key] + 1)
            continue
        while len(reads) == room:
            side = int(len(queues[0]) < share)
            victim = queues[side].popleft()
            if reads[victim]:
                reads[victim] = side * (reads[victim] - 1)
                queues[1].append(victim)
                continue
            del reads[victim]
            ghosts[side][victim] = True
            if len(ghosts[side]) > room:
                ghosts[side].popitem(last=False)
        returned = [side for side in (0, 1) if ghosts[side].pop(key, False)]
        for side in returned:
            step = max(1, len(ghosts[1 - side]) / (len(ghosts[side]) + 1))
            share = min(room, max(room / 10, share + (-step if side else step)))
        queues[bool(returned)].append(key)
        reads[key] = 0
    return hits


def moving_keys(pattern, room):
    draw, steps = random.Random(SEED), range(40 * room)
    if pattern == "shifting":
        return [step // (3 * room) * room + draw.randrange(room * 4 // 5) for step in steps]
    if pattern == "sliding":
        return [step // 4 + draw.randrange(room // 2) for step in steps]
    return 3 * [*range(-room, 0)] + [step // 2 - step % 2 * room // 4 for step in steps]


@pytest.mark.parametrize("pattern", ["shifting", "sliding", "read once"])
def test_a_moving_working_set_gets_about_the_hits_of_lru(shared, label, pattern):
    keys = moving_keys(pattern, 500)
    cache = shared.cache(label, maxsize=500, load=str)
    for key in keys:
        cache[key]
    assert cache.cache_info().hits > hits_of_lru(keys, 500) - len(keys) * 0.03


@pytest.mark.parametrize("handles", [1, 30])
def test_the_hit_ratio_is_that_of_s3_fifo_and_above_lru(shared, label, handles):
    """A few keys are read often and most only once. Now and then a scan reads 500 others."""
    draw = random.Random(SEED)
    keys = []
    for number in range(20_000):
        keys.append(int(draw.paretovariate(0.3)))
        if number % 2000 == 0:
            keys += range(10**6, 10**6 + 500)
    caches = [shared.cache(label, maxsize=200, load=str) for _ in range(handles)]
    assert [draw.choice(caches)[key] for key in keys] == [*map(str, keys)]
    hits = sum(cache.cache_info().hits for cache in caches)
    assert hits == pytest.approx(hits_of_s3_fifo(keys, 200), abs=len(keys) / 100)
    assert hits > hits_of_lru(keys, 200) + len(keys) / 50


def test_frequently_read_entries_survive_a_flood(shared, label):
    cache = shared.cache(label, max_bytes=bytes_for(ROOM))
    for number in range(1000):
        for hot in range(5):
            assert cache.get_or_load(hot, lambda _: "x") == "x"
        cache[f"flood {number}"] = "x"
        assert cache.cache_info().currsize <= ROOM
    assert cache.cache_info().misses == 5
    assert len(cache) == ROOM
    assert_accounted(cache)


def test_values_of_more_than_half_the_bound(shared, label):
    cache = shared.cache(label, max_bytes="100K")
    cache["small"] = "x"
    for key in (1, 2):
        cache[key] = "x" * 60_000
        assert len(cache[key]) == 60_000
    assert 1 not in cache
    cache["too large"] = "old"
    assert cache.put("too large", "x" * 110_000) == 0
    assert "too large" not in cache
    assert len(cache.get_or_load(3, lambda _: "x" * 110_000)) == 110_000
    assert 3 not in cache
    assert 2 in cache
    assert_accounted(cache)


def test_a_value_that_grows_evicts_others_and_not_itself(shared, label):
    cache = shared.cache(label, max_bytes=bytes_for(ROOM))
    cache.put_many(dict.fromkeys(range(ROOM), "x"))
    version = cache.get_versioned(0)[1]
    cache.put(0, "x" * (bytes_for(ROOM) - ENTRY_BYTES), if_version=version)
    assert list(cache) == [0]
    cache[0] = "x"
    assert_accounted(cache)


@pytest.mark.parametrize("maxsize", [0, 1, 2])
def test_tiny_bounds(shared, label, maxsize):
    cache = shared.cache(label, maxsize=maxsize)
    for key in range(10):
        cache[key] = cache.get_or_load(-key, str)
    assert len(cache) == cache.cache_info().currsize == maxsize


def test_dirty_entries_stay_and_the_bound_holds_after_a_flush(shared, label):
    storage = Slow(shared, label)
    cache = shared.cache(
        label, max_bytes=bytes_for(ROOM), store=storage, write="back", flush_delay=600
    )
    for number in range(3 * ROOM):
        cache[number] = "x"
    assert len(cache) == 3 * ROOM
    assert cache.flush() == {}
    assert len(cache) == ROOM
    assert cache[0] == "x"
    assert_accounted(cache)


@pytest.mark.parametrize("bound", [{"maxsize": 10}, {"max_bytes": bytes_for(10)}])
def test_a_new_bound_applies_to_older_entries_and_handles(shared, label, bound):
    older = shared.cache(label)
    older.put_many(dict.fromkeys(range(1000), "x"))
    shared.cache(label, **bound)
    assert len(older) == 10
    older.put_many(dict.fromkeys(range(1000, 1100), "x"))
    assert len(older) == 10
    assert older.cache_info().maxsize == next(iter(bound.values()))


def test_reads_of_other_processes_count_at_once(shared, label):
    cache = shared.cache(label, max_bytes=bytes_for(ROOM))
    cache["read elsewhere"] = cache["not read"] = "x"
    with Child(lambda send: send(cache["read elsewhere"])) as child:
        assert child.receive() == "x"
    for number in range(3 * ROOM):
        cache[number] = "x"
    assert "read elsewhere" in cache
    assert "not read" not in cache


def test_the_tickets_match_the_entries_after_random_kills(shared, label):
    cache = shared.cache(label, max_bytes=bytes_for(ROOM, 20))

    def work(seed, end):
        draw = random.Random(seed)
        while time.monotonic() < end:
            key = draw.randrange(200)
            draw.choice([cache.get, cache.get, cache.invalidate])(key)
            cache[key] = "x" * draw.randrange(40)

    assert kill_in_turn(work, 2, SEED) > 1
    assert shared.check().clean  # finishes the changes of the dead
    assert_accounted(cache)
    assert 0 < cache._weight() <= bytes_for(ROOM, 20), f"DSM_KILL_SEED={SEED}"


def test_expired_entries_are_deleted_without_a_read(shared, label):
    cache = shared.cache(label, ttl=0.05)
    cache.put_many({number: number for number in range(300)})
    eventually(lambda: cache.cache_info().currsize == 0, "they are deleted")


def test_writers_reclaim_expired_entries_without_the_background_thread(shared, label):
    cache = shared.cache(label)
    cache.put_many(dict.fromkeys(range(1000)), ttl=1e-6)
    cache._maintenance.stop()
    keys = itertools.count(1000)

    def reclaimed():
        cache.put_many((key, None) for key in itertools.islice(keys, 100))
        return cache.cache_info().currsize == len(cache)

    eventually(reclaimed, "only the new entries are left")


def test_idle_caches_share_one_thread(shared, label):
    shared.cache(label)[1] = 1
    shared.cache(f"{label} back", store={}, write="back").get(1)  # starts the thread for SIGTERM
    before = threading.active_count()
    for number in range(20):
        shared.cache(f"{label} {number}", ttl=600, maxsize=5)[1] = 1
        shared.cache(f"{label} back {number}", store={}, write="back").get(1)
    assert threading.active_count() <= before


def test_process_local_copies_stay_within_the_bound(shared, label):
    cache = shared.cache(label, maxsize=5, live=True)
    for number in range(100):
        cache[number] = [number]
        assert cache[number] is cache[number]
    assert sum(map(cache._has_copy, range(100))) == 5
    cache.clear()
    assert not any(map(cache._has_copy, range(100)))


@pytest.mark.parametrize("size", [0, -1, "much", 1.5, True, "5X"])
def test_invalid_bounds_are_refused(shared, label, size):
    with pytest.raises(dsm.UsageError, match="max_bytes"):
        shared.cache(label, max_bytes=size)


# ---- a full store -------------------------------------------------------------------------------


@pytest.fixture
def small(name):
    with dsm.Cluster(1, name=name, stripes=16, segment_bytes=4 << 20) as cluster:
        yield cluster


@pytest.mark.parametrize("size", [300, 30_000])
def test_a_full_store_evicts_from_the_largest_cache(small, size):
    large, other = small.cache("large"), small.cache("other")
    count = (8 << 20) // size
    for number in range(count):
        assert large.put(number, bytes(size))
    other.put_many(dict.fromkeys(range(20), bytes(20_000)))
    assert len(other) == 20
    assert count - 1 in large
    kept = len(large)
    with pytest.warns(RuntimeWarning, match="did not store"):
        assert other.put(0, bytes(8 << 20)) == 0
    assert (0 in other, len(large)) == (False, kept)


def test_full_store_saves_dirty_entries_to_free_space(small):
    rows = {}
    cache = small.cache("back", store=rows, write="back", flush_delay=600)
    cache.put_many(dict.fromkeys(range(300), bytes(30_000)))
    assert cache.flush() == {}
    assert len(rows) == 300


def test_a_region_with_only_a_ttl_never_evicts(small):
    region = small.region("logins", ttl=600)
    with pytest.raises(dsm.StoreFullError):
        region.put_many(dict.fromkeys(range(300), bytes(30_000)))
    kept = len(region)
    with pytest.warns(RuntimeWarning, match="did not store"):
        assert small.cache("pages").get_or_load(1, lambda _: bytes(100_000))
    assert len(region) == kept
