"""Clusters and pools under an address space limit (`ulimit -v`)."""

from __future__ import annotations

import re

import pytest
from processes import FREE_THREADED, run

import dsm_native as dsm
from dsm_native._native import address_space

LIMITED = """
import resource, sys
import dsm_native as dsm
from dsm_native.multiprocessing import Pool
resource.setrlimit(resource.RLIMIT_AS, (int(sys.argv[1]) << 10,) * 2)
"""
FOUR_GIB = str(4 << 20)
RESERVE_KIB = 1 << 20 if FREE_THREADED else 0  # Python has mapped it for objects already


def stated_need(stderr: str) -> str:
    return re.search(r"ulimit -v (\d+)", stderr.splitlines()[-1])[1]


def test_pool_and_opened_cluster_work_under_four_gib(name, tmp_path):
    source = """
with Pool(2) as pool:
    assert pool.map(abs, [-1, -2]) == [1, 2]
with dsm.open(sys.argv[2], nodes=2, linger=0) as cluster:
    assert len(bytes(1 << 30)) == 1 << 30  # the program keeps a good part of its limit
    cluster["large"] = bytes(1 << 20)
    cluster.cache("pages", max_bytes="1m")["k"] = 1
    cluster.queue("jobs").put(1)
    with cluster.semaphore("permits", 2):
        assert cluster.submit(abs, -3).result() == 3
    cluster.checkpoint(sys.argv[3])
    assert cluster.check().clean
"""
    found = run(LIMITED + source, FOUR_GIB, name, str(tmp_path))
    assert found.returncode == 0, found.stderr


def test_limit_that_is_too_low_is_refused_with_a_need_that_suffices():
    source = LIMITED + "with Pool(2) as pool:\n    assert pool.map(abs, [-1]) == [1]"
    refused = run(source, str(RESERVE_KIB + (500 << 10)))
    assert "SystemCallError" in refused.stderr.splitlines()[-1]
    assert "fewer nodes or workers" in refused.stderr.splitlines()[-1]
    found = run(source, stated_need(refused.stderr))
    assert found.returncode == 0, found.stderr


def test_attaching_states_the_need_of_the_running_cluster(name):
    source = LIMITED + "assert dsm.attach(sys.argv[2])['k'] == 1"
    with dsm.Cluster(nodes=1, name=name, stripes=64) as cluster:
        cluster["k"] = 1
        refused = run(source, FOUR_GIB, name)
        found = run(source, stated_need(refused.stderr), name)
    assert found.returncode == 0, found.stderr


def test_refusal_without_a_limit_does_not_blame_one():
    assert address_space.explain_refusal("any", 1 << 30) == ""


def test_chosen_segment_size_is_not_reduced():
    found = run(LIMITED + "dsm.Cluster(nodes=2, segment_bytes='4g')", FOUR_GIB)
    assert int(stated_need(found.stderr)) > 8 << 20


@pytest.mark.parametrize(
    ("hard", "expected"),
    [
        ("resource.RLIM_INFINITY", "20 MemoryError"),
        (1 << 30, "20 RLIMIT_DATA" if RESERVE_KIB else "RLIMIT_DATA RLIMIT_DATA"),
    ],
)
def test_limit_set_by_an_initializer_counts_only_own_memory_or_is_explained(hard, expected):
    source = f"""
import resource
from dsm_native.multiprocessing import Pool
with Pool(1, resource.setrlimit, (resource.RLIMIT_AS, (1 << 30, {hard}))) as pool:
    for size in (20, 1500):
        try:
            print(pool.apply(lambda size: len(bytes(size << 22)) >> 22, (size,)))
        except MemoryError as error:
            print("RLIMIT_DATA" if "RLIMIT_DATA" in str(vars(error)) else "MemoryError")
"""
    found = run(source)
    assert found.stdout.split() == expected.split(), found.stderr


@pytest.mark.skipif(FREE_THREADED, reason="the heap's reserve of 1 GiB would have to be filled")
@pytest.mark.parametrize(
    ("hard", "expected"), [("resource.RLIM_INFINITY", "1 20"), (1 << 30, "1 RLIMIT_DATA")]
)
def test_worker_answers_although_its_heap_was_full_when_the_limit_was_set(hard, expected):
    source = f"""
import resource
from dsm_native.multiprocessing import Pool

def limit_and_fill():
    global blocks
    blocks, index = [None] * 1_000_000, 0
    sizes = [1 << 20, 1 << 16, 1 << 12, *range(1024, 1, -8)]
    resource.setrlimit(resource.RLIMIT_AS, (1 << 30, {hard}))
    for size in sizes:
        try:
            while True:
                blocks[index] = bytes(size)
                index += 1
        except MemoryError:
            pass

with Pool(1, limit_and_fill) as pool:
    print(pool.apply(abs, (-1,)))
    try:
        print(pool.apply(lambda: len(bytes(20 << 22)) >> 22))
    except MemoryError as error:
        print("RLIMIT_DATA" if "RLIMIT_DATA" in str(vars(error)) else "MemoryError")
"""
    found = run(source)
    assert (found.stdout.split(), found.stderr) == (expected.split(), "")


def test_larger_cluster_that_lingers_does_not_keep_a_limited_program_from_starting(name):
    with dsm.open(name, segment_bytes="8g", linger=3600) as cluster:
        cluster["kept"] = 1
    found = run(LIMITED + "Pool(1).terminate()", FOUR_GIB)
    with dsm.open(name, linger=0) as cluster:
        assert cluster["kept"] == 1
    assert found.returncode == 0, found.stderr
