"""Benchmarks. Each records a fixed unit of work under a stable name, so runs can be compared."""

import pytest

import dsm_native as dsm

KINDS = {
    **{level: {"consistency": level} for level in ("strong", "sequential", "causal", "eventual")},
    **{protocol: {"protocol": protocol} for protocol in ("raft", "paxos", "two_phase_commit")},
}
VALUE = bytes(64)


@pytest.fixture(scope="module")
def cluster():
    with dsm.Cluster(nodes=3, replication_factor=3) as cluster:
        yield cluster


@pytest.fixture(params=KINDS)
def region(cluster, request):
    region = cluster.region(request.param, **KINDS[request.param])
    region["key"] = VALUE  # a consensus region elects its leader now
    return region


@pytest.mark.benchmark(group="read", min_time=0.001, max_time=0.2)
def test_read(benchmark, region):
    assert benchmark(region.get, "key") == VALUE


@pytest.mark.benchmark(group="write", min_time=0.001, max_time=0.2)
def test_write(benchmark, region):
    benchmark(region.put, "key", VALUE)


@pytest.mark.benchmark(group="map")
def test_map_of_1000_items(benchmark, cluster):
    assert benchmark(cluster.map, abs, range(1000))[-1] == 999


@pytest.mark.benchmark(group="recovery")
def test_kill_and_recovery_of_a_node(benchmark, dsm_cluster):
    def kill_and_recover():
        dsm_cluster.faults.kill(1)
        dsm_cluster.faults.wait_for_recovery()

    benchmark.pedantic(kill_and_recover, rounds=5)
