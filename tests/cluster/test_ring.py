"""HashRing against golden values and a naive twin, and stripe placement by the ring."""

from __future__ import annotations

import bisect
import copy
import datetime
import hashlib
import pickle
import random
import uuid
from collections import Counter

import numpy as np
import pytest
from xxhash import xxh3_64_intdigest

import dsm_native as dsm
from dsm_native._native.cluster.nodes import locate_key, plan_placement

KEYS = [f"user:{number}" for number in range(2000)]
KINDS = [
    "",
    "user:7",
    "é" * 100,
    b"user:7",
    0,
    -1,
    1 << 70,
    2.5,
    None,
    ("a", 1, (b"b",)),
    datetime.date(2024, 2, 29),
    uuid.UUID(int=7),
]


def position(key: str | int) -> int:
    if isinstance(key, str):
        return xxh3_64_intdigest(key.encode(), 1)
    return xxh3_64_intdigest(key.to_bytes(8, "little", signed=True), 3)


def digest(answers: object) -> str:
    return hashlib.sha256(repr(answers).encode()).hexdigest()[:16]


def test_golden_answers():
    """Users store data by these answers. Never change the expected values."""
    ring = dsm.HashRing(["a", "b", "c"])
    assert "".join(ring.node_for_many(KEYS[:24])) == "bbacbbaababccbabbcaacbba"
    assert digest(ring.node_for_many(KEYS)) == "9a8c47467b5ab628"
    owners = [608, 900, 732, 842, 451, 718, 993, 19, 281, 83, 172, 697]
    assert dsm.HashRing(range(1000), 3).node_for_many(KINDS) == owners
    weighted = dsm.HashRing({"a": 2, 7: 0.5, "é": 0.001, 1 << 70: 1.2345}, virtual_nodes=37)
    assert digest([weighted.nodes_for(key, 3) for key in KEYS]) == "eb6e025db2b0057f"
    stored = b"cdsm_native\nHashRing\n((dVa\nI1\nsVb\nI1\nsVc\nI1\nsI160\ntR."
    assert pickle.loads(stored) == ring
    assert b"cdsm_native\nHashRing\n" in pickle.dumps(ring, 0)


@pytest.mark.parametrize("virtual_nodes", [1, 7, 160])
@pytest.mark.parametrize("weights", [{"only": 1}, {"a": 2, "b": 1, 1: 3, "1": 1, -5: 1}])
def test_against_a_sorted_list(weights, virtual_nodes):
    points = sorted(
        (xxh3_64_intdigest(number.to_bytes(8, "little"), position(node)), node)
        for node, weight in weights.items()
        for number in range(weight * virtual_nodes)
    )
    ring = dsm.HashRing(weights, virtual_nodes)
    for key in [*KEYS[:200], *range(-50, 50)]:
        first = bisect.bisect_left(points, (position(key),))
        order = list(dict.fromkeys(node for _, node in points[first:] + points[:first]))
        assert ring.node_for(key) == order[0]
        assert ring.nodes_for(key, 2) == order[:2]
        assert ring.nodes_for(key) == ring.nodes_for(key, 10**30) == order
    arcs = Counter()
    for (start, _), (end, node) in zip(points[-1:] + points, points, strict=False):
        arcs[node] += (end - start) % 2**64 / 2**64 or 1
    assert ring.shares() == pytest.approx(dict(arcs))


def test_only_the_keys_of_a_changed_node_move():
    ring = dsm.HashRing(["c", "a", "b"])
    before = ring.node_for_many(KEYS)
    ring.add_node("d")
    after = ring.node_for_many(iter(KEYS))
    assert after == dsm.HashRing(["d", "c", "b", "a"]).node_for_many(KEYS)
    assert {new for old, new in zip(before, after, strict=True) if new != old} == {"d"}
    ring.remove_node("d")
    assert ring.node_for_many(KEYS) == before


def test_equal_keys_have_one_owner():
    ring = dsm.HashRing(range(500))
    assert len({ring.node_for(key) for key in (1, 1.0, True, np.int64(1))}) == 1
    with pytest.raises(dsm.KeyTypeError):
        ring.node_for([1])


def test_copies_are_equal_and_independent():
    ring = dsm.HashRing({"b": 2, 3: 1, "a": 0.5}, 9)
    assert (list(ring), len(ring), 3 in ring, "3" in ring) == ([3, "a", "b"], 3, True, False)
    for other in (ring.copy(), copy.copy(ring), pickle.loads(pickle.dumps(ring))):
        assert other == ring
        assert other.node_for_many(KEYS) == ring.node_for_many(KEYS)
        other.remove_node("a")
        assert other != ring


@pytest.mark.parametrize(
    "call",
    [
        *(lambda _, bad=bad: dsm.HashRing(bad) for bad in ("abc", 3, None, ["a", "a"], [1.5])),
        *(lambda _, bad=bad: dsm.HashRing([1], bad) for bad in (0, 1.0, True, 10**30)),
        *(lambda ring, bad=bad: ring.add_node(bad) for bad in ("a", True, None, [1], b"a")),
        *(
            lambda ring, bad=bad: ring.add_node("c", bad)
            for bad in (0, -1, "1", True, float("nan"), float("inf"), 10**6, 10**400)
        ),
        *(lambda ring, bad=bad: ring.remove_node(bad) for bad in ("c", [])),
        *(lambda ring, bad=bad: ring.nodes_for("k", bad) for bad in (0, -1, 1.0, True)),
        *(lambda ring, bad=bad: ring.node_for_many(bad) for bad in ("key", 5)),
        lambda _: dsm.HashRing().node_for("k"),
        lambda _: dsm.HashRing([]).nodes_for("k", 1),
        lambda _: dsm.HashRing({}).node_for_many(["k"]),
    ],
)
def test_invalid_arguments_change_nothing(call):
    ring = dsm.HashRing(["a", "b"])
    with pytest.raises(dsm.UsageError):
        call(ring)
    assert ring == dsm.HashRing(["a", "b"])


@pytest.mark.parametrize("copies", [1, 2, 3])
def test_a_change_of_nodes_moves_about_the_ideal_share(copies):
    def replicas(lists: bytes) -> set[tuple[int, int]]:
        return {(at // 5, node) for at, node in enumerate(lists) if node != 255}

    chance = random.Random(copies)
    weights = dict.fromkeys(range(6), 1000)
    lists = plan_placement(weights, 1024, copies, 160)
    for _ in range(40):
        node, before = chance.randrange(16), replicas(lists)
        if node not in weights:
            weights[node] = chance.choice([1000, 2000])
            ideal = 1024 * copies * weights[node] / sum(weights.values())
        elif len(weights) > 6:
            del weights[node]
            ideal = sum(holder == node for _, holder in before)
        else:
            continue
        lists = plan_placement(weights, 1024, copies, 160, lists)
        assert len(replicas(lists) - before) <= 1.15 * ideal


def test_a_cluster_places_its_stripes_by_its_ring(name):
    with dsm.open(name, replication_factor=1, nodes=4, stripes=64, virtual_nodes=5) as cluster:
        ring, region = cluster.ring, cluster.region("placed")
        assert ring == dsm.HashRing(range(4), virtual_nodes=5)
        loads, expected = Counter(), []
        for stripe in range(64):
            expected.append(next(node for node in ring.nodes_for(stripe) if loads[node] < 16))
            loads[expected[-1]] += 1
        for key in KEYS[:500]:
            stripe, _ = locate_key(region._handle, region._index, key)
            assert region.nodes_for(key) == [expected[stripe]]
        with pytest.raises(dsm.UsageError, match="read-only"):
            ring.add_node(9)
        with pytest.raises(dsm.UsageError, match="virtual_nodes=5"):
            dsm.open(name, virtual_nodes=6)


def test_nodes_for_names_the_nodes_that_store_the_key(cluster):
    single, double = cluster.region("single", replication_factor=1), cluster.region("double")
    cluster.set_weight(cluster.add_node(), 2.5)
    cluster.remove_node(0)
    cluster.rebalance()
    assert cluster.ring == dsm.HashRing({1: 1, 2: 1, 3: 2.5})
    expected = Counter()
    for region in (single, double):
        region.put_many(dict.fromkeys(KEYS[:200], 1))
        expected.update(node for key in KEYS[:200] for node in region.nodes_for(key))
    assert expected.total() == 600
    assert {node.id: node.objects for node in cluster.nodes} == expected
    likes = cluster.region("likes", consistency="eventual")
    assert likes.at(2).nodes_for("k") == [2, 1, 3]
    assert len(cluster.cache("cached").nodes_for("k")) >= 1


@pytest.mark.parametrize("bad", [0, 4097, 1.5, True])
def test_invalid_virtual_nodes_create_no_cluster(name, bad):
    for create in (dsm.Cluster, dsm.open):
        with pytest.raises(dsm.UsageError, match="virtual_nodes"):
            create(name=name, virtual_nodes=bad)


def test_restore_keeps_virtual_nodes(tmp_path):
    with dsm.Cluster(nodes=2, virtual_nodes=7) as cluster:
        cluster.checkpoint(tmp_path)
        ring = cluster.ring
    with dsm.restore(tmp_path) as restored:
        assert restored.ring == ring
    with dsm.restore(tmp_path, nodes=1, virtual_nodes=9) as restored:
        assert restored.ring.virtual_nodes == 9
