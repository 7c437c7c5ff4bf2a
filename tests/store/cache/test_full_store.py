"""A store that caches have filled: other calls succeed, puts evict little, and bounds hold."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest
from campaigns import choose_seed, length
from processes import eventually
from small_shm import MIB, run_in_small_shm

import dsm_native as dsm

SEED = choose_seed()


@pytest.fixture
def small(name):
    with dsm.Cluster(1, name=name, stripes=64, segment_bytes=8 * MIB) as cluster:
        yield cluster


def fill_interleaved(cluster, cache, count=60_000):
    """Every twentieth object belongs to a region, so no long run holds only cache entries."""
    orders = cluster.region("orders")
    for number in range(count):
        cache[number] = bytes(100)
        if number % 20 == 0:
            orders[number] = b"%100d" % number
    return orders


def assert_intact(cluster, orders):
    assert dict(orders) == {number: b"%100d" % number for number in range(0, 20 * len(orders), 20)}
    assert cluster.check().clean


def memory_of(cluster):
    return (
        sum(os.stat(Path("/dev/shm", Path(name).name)).st_blocks for name in cluster.segments())
        * 512
    )


def test_one_put_evicts_in_proportion_to_its_size(small):
    pages = small.cache("pages")
    orders = fill_interleaved(small, pages)
    for size in (20_000, 400_000):
        before = len(pages)
        assert pages.put(f"report {size}", bytes(size))
        assert before - len(pages) < (4 * size + 200_000) / 150
    assert_intact(small, orders)


def test_a_large_put_moves_region_objects_out_of_its_way(small):
    pages = small.cache("pages")
    orders = fill_interleaved(small, pages)
    versions = [orders.get_versioned(key) for key in sorted(orders)]
    small.default["large"] = value = os.urandom(4 * MIB)
    assert small.default["large"] == value
    assert [orders.get_versioned(key) for key in sorted(orders)] == versions
    assert len(pages) > 1000
    assert_intact(small, orders)


def test_a_region_can_take_nearly_all_memory_from_a_cache(small):
    fill_interleaved(small, small.cache("pages"))
    small.default.put_many(dict.fromkeys(range(170), bytes(30_000)))
    assert len(small.default) == 170


def test_a_few_large_entries_among_many_small_ones_count_as_evictable(small):
    pages = small.cache("pages")
    pages.put_many(dict.fromkeys(range(6400), b""))
    for number in range(5):
        assert pages.put(f"large {number}", bytes(MIB))
    small.default["large"] = value = os.urandom(4 * MIB)
    assert small.default["large"] == value


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 2])
def test_large_allocations_succeed_while_many_processes_fill_the_cache(nodes):
    """The writers take the freed memory and hold the arenas' locks, and most tickets are free."""
    source = f"""if True:
        import multiprocessing, random, warnings, dsm_native as dsm
        def write(seed):
            warnings.simplefilter("ignore", RuntimeWarning)
            draw = random.Random(seed)
            while True:
                pages.put(draw.random(), bytes(draw.choice([100, 3000, 20_000, 200_000])))
        with dsm.Cluster({nodes}) as cluster:
            pages = cluster.cache("pages", maxsize=10**9)
            for number in range(60_000):
                pages[number] = bytes(1000)
            fork = multiprocessing.get_context("fork")
            writers = [fork.Process(target=write, args=(seed,), daemon=True) for seed in range(8)]
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                for writer in writers:
                    writer.start()
            for number in range({length(12, 600)}):
                array = cluster.array(str(number), 4 << 20, "u1")
                array.fill(7)
                array.delete()
                cluster["large"] = bytes(3_000_000)
                del cluster["large"]
            for writer in writers:
                assert writer.is_alive()
                writer.kill()
                writer.join()
    """
    assert run_in_small_shm(source, timeout=length(100, 900)) == ""


def test_a_hopeless_request_evicts_nothing(small):
    small.default["kept"] = bytes(4 * MIB)
    pages = small.cache("pages")
    pages.put_many(dict.fromkeys(range(3000), bytes(2000)))
    before = len(pages)
    with pytest.raises(dsm.StoreFullError):
        small.default["too large"] = bytes(6 * MIB)
    with pytest.warns(RuntimeWarning, match="did not store"):
        assert pages.put("too large", bytes(6 * MIB)) == 0
    assert len(pages) == before > 1000


def test_a_value_whose_replicas_exceed_shared_memory_evicts_nothing():
    source = """if True:
        import pytest, dsm_native as dsm
        with dsm.Cluster(2) as cluster:
            pages = cluster.cache("pages", maxsize=10**9)
            pages.put_many(dict.fromkeys(range(15_000), bytes(3000)))
            before = len(pages)
            with pytest.raises(dsm.StoreFullError, match="size of /dev/shm"):
                cluster.default["too large"] = bytes(36 << 20)
            assert len(pages) == before > 10_000
            cluster.default["large"] = bytes(20 << 20)
    """
    assert run_in_small_shm(source) == ""


def test_an_array_that_exceeds_a_small_cache_leaves_it_alone():
    source = """if True:
        import pytest, dsm_native as dsm
        with dsm.Cluster(1) as cluster:
            pages = cluster.cache("pages")
            with pytest.raises(dsm.StoreFullError):
                for number in range(1000):
                    cluster[number] = bytes(100_000)
            del cluster[0], cluster[1]
            pages.put_many(dict.fromkeys(range(50), 1))
            with pytest.raises(dsm.StoreFullError):
                cluster.array("large", 1 << 20, "u1")
            assert len(pages) == 50
    """
    assert run_in_small_shm(source) == ""


def test_other_calls_take_expired_entries_but_no_live_or_dirty_ones(small):
    logins = small.region("logins", ttl=600)
    back = small.cache("back", store={}, write="back", flush_delay=600)
    logins[-1] = back[-1] = b""
    logins._maintenance.stop()
    for number in range(100):
        logins[number] = back[number] = bytes(5000)
        logins.put(1000 + number, bytes(50_000), ttl=600)
    for number in range(100):
        logins.touch(1000 + number, ttl=0.001)
    eventually(lambda: 1099 not in logins, "they have expired")
    small.default["large"] = bytes(4 * MIB)
    with pytest.raises(dsm.StoreFullError):
        small.default["another"] = bytes(3 * MIB)
    assert all(logins[number] == back[number] == bytes(5000) for number in range(100))
    assert back._dirty_count() == 101


def test_a_viewed_entry_stays_readable_while_a_region_takes_the_store(small):
    pages = small.cache("pages")
    pages["viewed"] = value = os.urandom(50_000)
    view = pages.view("viewed")
    pages.put_many(dict.fromkeys(range(4000), bytes(2000)))
    small.default.put_many(dict.fromkeys(range(150), b"x" * 30_000))
    assert view == value


def test_a_restore_drops_evictable_entries_that_do_not_fit(name, tmp_path):
    with dsm.Cluster(1, name=name, stripes=64) as cluster:
        orders = dict(fill_interleaved(cluster, cluster.cache("pages"), 80_000))
        logins = dict.fromkeys(range(1000), bytes(1000))
        cluster.region("logins", ttl=600).put_many(logins)
        cluster.checkpoint(tmp_path)
    with dsm.restore(tmp_path, name=name, segment_bytes=8 * MIB) as cluster:
        assert dict(cluster.region("orders")) == orders
        assert dict(cluster.region("logins")) == logins
        assert 10_000 < len(cluster.cache("pages")) < 80_000
        assert cluster.check().clean


@pytest.mark.parametrize("key_bytes", [300, 2000, 10_000])
def test_max_bytes_counts_long_keys(name, key_bytes):
    with dsm.Cluster(1, name=name) as cluster:
        cache = cluster.cache("long keys", max_bytes="4M")
        before = memory_of(cluster)
        for number in range(20 * MIB // key_bytes):
            cache[f"{number:{key_bytes}}"] = number
        assert memory_of(cluster) - before < 1.5 * 4 * MIB


def measure_drifting_cache(name):
    """A few entries of each size stay popular, so that their slabs never become empty."""
    draw, popular = random.Random(SEED), []
    with dsm.Cluster(1, name=name) as cluster:
        cache = cluster.cache("drift", max_bytes="16M")
        before = memory_of(cluster)
        for size in (100, 600, 3000, 20_000, 150_000):
            for number in range(24 * MIB // (size + 256)):
                cache[size, number] = bytes(draw.randint(size // 2, size))
                if size < 5000 and draw.random() < 0.03:
                    popular.append((size, number))
                for key in draw.choices(popular, k=min(size // 200, 20, len(popular))):
                    cache.get(key)
        return memory_of(cluster) - before


def test_max_bytes_holds_while_value_sizes_drift(name):
    """The size varies by a few percent between clusters, so this checks the median."""
    assert sorted(measure_drifting_cache(name) for _ in range(3))[1] < 1.5 * 16 * MIB


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", [SEED, SEED + 1], ids=["first", "second"])
def test_every_kind_of_call_succeeds_beside_a_full_cache(seed):
    """The seed's parity selects one or two nodes."""
    seconds = length(1, 480, "DSM_FULL_STORE_S")
    print(f"DSM_KILL_SEED={SEED}")
    source = f"""
import sys
sys.path.insert(0, {str(Path(__file__).parent)!r})
import full_store_campaign
full_store_campaign.run({seed}, {seconds})
"""
    assert run_in_small_shm(source, timeout=seconds + 100).endswith(" kills\n")
