"""Consistent hashing, as a class of its own and as the placement of a cluster's data."""

import dsm_native as dsm

KEYS = [f"user:{number}" for number in range(1000)]


def test_keys_move_only_to_a_new_node_of_the_ring():
    ring = dsm.HashRing(["a", "b", "c"])
    before = ring.node_for_many(KEYS)
    ring.add_node("d")
    moved = [new for old, new in zip(before, ring.node_for_many(KEYS), strict=True) if new != old]
    assert set(moved) == {"d"}
    assert 150 < len(moved) < 350


def test_added_node_takes_a_share_of_the_keys(dsm_cluster):
    users = dsm_cluster.region("users")
    users.update(dict.fromkeys(KEYS, "active"))
    node = dsm_cluster.add_node()
    dsm_cluster.rebalance()
    assert 150 < sum(users.nodes_for(key)[0] == node for key in KEYS) < 350
    assert dict(users) == dict.fromkeys(KEYS, "active")
