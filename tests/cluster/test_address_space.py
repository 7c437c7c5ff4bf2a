"""Clusters and pools under an address space limit (`ulimit -v`)."""

from __future__ import annotations

import re

from processes import FREE_THREADED, run

import dsm_native as dsm
from dsm_native._native import address_space

LIMITED = """
import resource, sys
import dsm_native as dsm
resource.setrlimit(resource.RLIMIT_AS, (int(sys.argv[1]) << 10,) * 2)
"""
FOUR_GIB = str(4 << 20)
RESERVE_KIB = 1 << 20 if FREE_THREADED else 0  # Python has mapped it for objects already


def stated_need(stderr: str) -> str:
    return re.search(r"ulimit -v (\d+)", stderr.splitlines()[-1])[1]


def test_owned_and_opened_cluster_work_under_four_gib(name, tmp_path):
    source = """
with dsm.Cluster(2) as pool:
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
    source = LIMITED + "with dsm.Cluster(2) as pool:\n    assert pool.map(abs, [-1]) == [1]"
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


def test_larger_cluster_that_lingers_does_not_keep_a_limited_program_from_starting(name):
    with dsm.open(name, segment_bytes="8g", linger=3600) as cluster:
        cluster["kept"] = 1
    found = run(LIMITED + "dsm.Cluster(1).close()", FOUR_GIB)
    with dsm.open(name, linger=0) as cluster:
        assert cluster["kept"] == 1
    assert found.returncode == 0, found.stderr


def test_memory_error_under_an_address_space_limit_names_the_better_limit():
    source = """
import resource, dsm_native as dsm
def allocate():
    resource.setrlimit(resource.RLIMIT_AS, (1 << 40, resource.RLIM_INFINITY))
    return bytes(1 << 41)
with dsm.Cluster(1) as cluster:
    print(*cluster.submit(allocate).exception().__notes__)
"""
    assert "RLIMIT_DATA" in run(source).stdout
