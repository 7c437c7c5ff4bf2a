"""Repairs and rebuilds take the memory that they need from caches."""

from __future__ import annotations

import os

import pytest
from processes import eventually
from segments import Segment, needle
from small_shm import MIB

import dsm_native as dsm


def open_small(name, **options):
    settings = {"segment_bytes": 4 * MIB, "stripes": 32, "detection": "relaxed", "faults": True}
    return dsm.Cluster(3, name=name, **settings, **options)


def fill_with_cache(cluster):
    pages = cluster.cache("pages")
    pages.put_many(dict.fromkeys(range(8000), bytes(2000)))
    assert len(pages) < 8000
    return pages


@pytest.mark.sampled(1)
@pytest.mark.parametrize("consistency", ["sequential", "causal", "eventual"])
def test_replica_that_was_cut_off_is_repaired_beside_a_full_cache(name, consistency):
    with open_small(name) as cluster:
        region = cluster.region("data", consistency=consistency).at(0)
        cluster.links.partition([0, 1], [2])
        values = {number: b"%600d" % number for number in range(1500)}
        region.put_many(values)
        pages = fill_with_cache(cluster)
        cluster.links.heal()
        eventually(lambda: not any(lag.lost or lag.records for lag in region.lag()), "the repair")
        assert dict(region.at(2)) == values
        assert len(pages) > 0


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["unlink", "empty", "kill"])
def test_lost_node_is_rebuilt_beside_a_full_cache(name, how):
    with open_small(name, **{"recovery": "rebuild"} if how == "kill" else {}) as cluster:
        values = {number: os.urandom(50_000 if number < 10 else 1000) for number in range(1200)}
        cluster.default.put_many(values)
        fill_with_cache(cluster)
        if how == "unlink":
            os.unlink(Segment(name, 2).path)
        elif how == "empty":
            Segment(name, 2).empty()
        else:
            cluster.faults.kill(2)
        eventually(lambda: cluster.stats()["nodes"][2]["rebuilds"], "the node is rebuilt")
        assert dict(cluster.default) == values
        eventually(lambda: cluster.check().clean, "every object has its replicas")


def test_corrupt_value_is_restored_beside_a_full_cache(name):
    """A reader pins the corrupt replica, so the new one needs other memory."""
    with open_small(name, scrub_bytes_per_s=0) as cluster:
        cluster["report"] = value = needle(1) + os.urandom(1 * MIB)
        assert cluster.check().clean
        view = cluster.default.view("report")
        fill_with_cache(cluster)
        for node in range(3):  # flip each replica in turn, until the view shows it
            Segment(name, node).flip(needle(1), 100)
            if view != value:
                break
            Segment(name, node).flip(needle(1), 100)
        assert cluster["report"] == value != view
        eventually(lambda: cluster.check().clean, "the replica is restored")
