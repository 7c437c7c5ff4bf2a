"""The caches that have no bound share a quarter of /dev/shm, which is 16 MiB here."""

from __future__ import annotations

import textwrap

import pytest
from small_shm import run_in_small_shm

PRELUDE = """
import os, shutil, pytest, dsm_native as dsm
MIB = 1 << 20
def fill(cache, size=20_000, total=60 * MIB):
    for number in range(total // size):
        cache[number] = bytes(size)
def mebibytes(cache):
    return sum(map(len, cache.values())) / MIB
def used():
    return shutil.disk_usage("/dev/shm").used / MIB
with dsm.Cluster({nodes}, stripes=64) as cluster:
"""


def run(source, nodes=1):
    body = textwrap.indent(textwrap.dedent(source), "    ")
    assert run_in_small_shm(PRELUDE.format(nodes=nodes) + body) == ""


def test_a_new_cache_gets_its_share_from_a_full_one():
    run("""
        old, new = cluster.cache("old"), cluster.cache("new")
        bounded = cluster.cache("bounded", maxsize=9)
        fill(bounded, MIB)
        fill(old)
        assert 15 < mebibytes(old) <= 16
        fill(new)
        assert 7 < mebibytes(old) < 9 and 7 < mebibytes(new) < 9 and len(bounded) == 9
        assert used() < 32
    """)


def test_rare_large_values_and_growing_values_count():
    run("""
        cache = cluster.cache("pages")
        for number in range(100_000):
            cache[number] = bytes(10 if number % 2000 else MIB)
        assert mebibytes(cache) <= 16 and used() < 30
        for key in list(cache)[:2000]:
            cache[key] = bytes(50_000)
        assert mebibytes(cache) < 16.2 and used() < 30
    """)


def test_concurrent_writers_share_the_bound_and_replicas_count():
    source = """
        cache, children = cluster.cache("pages", replication_factor=2), []
        for writer in range(4):
            if not (child := os.fork()):
                for number in range(2000):
                    cache[writer, number] = bytes(10_000)
                os._exit(0)
            children.append(child)
        assert [os.waitpid(child, 0)[1] for child in children] == [0] * 4
        assert 6 < mebibytes(cache) < 8.5
    """
    run(source, nodes=2)


def test_a_value_above_the_bound_is_not_stored_and_evicts_nothing():
    run("""
        cache = cluster.cache("pages")
        cache.update(small=1, large="old")
        with pytest.warns(RuntimeWarning, match="exceeds a quarter.*max_bytes"):
            assert cache.put("large", bytes(17 * MIB)) == 0
        assert dict(cache) == {"small": 1}
        assert cluster.cache("pages", max_bytes="20M").put("large", bytes(17 * MIB))
    """)


def test_unsaved_entries_stay_until_they_are_saved():
    run("""
        rows = {}
        cache = cluster.cache("back", store=rows, write="back", flush_delay=600)
        fill(cache, total=24 * MIB)
        fill(cluster.cache("pages"))
        assert mebibytes(cache) > 23.9 and not rows
        assert cache.flush() == {} and len(rows) == 24 * MIB // 20_000
        assert mebibytes(cache) + mebibytes(cluster.cache("pages")) <= 16
    """)


def test_sessions_and_regions_with_a_ttl_are_exempt():
    pytest.importorskip("cachelib")
    run("""
        from dsm_native.cachelib import Cache
        sessions, logins = Cache(cluster.name, evict=False), cluster.region("l", ttl=600)
        assert sessions.set("ada", bytes(17 * MIB))
        fill(logins, total=17 * MIB)
        fill(cluster.cache("pages"))
        assert sessions.has("ada") and len(logins) == 17 * MIB // 20_000
    """)


def test_a_later_maxsize_counts_entries(shared, label):
    shared.cache(label).put_many(dict.fromkeys(range(20), bytes(5000)))
    assert len(shared.cache(label, maxsize=10)) == 10
