"""A long `put_many` sizes the hash tables in advance, which leaves no trace."""

from __future__ import annotations

import pytest

import dsm_native as dsm

COUNT = 60_000


def used_bytes(cluster):
    return sum(node["used_bytes"] for node in cluster.stats()["nodes"].values())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", [dict, list, iter])
def test_load_retains_other_keys_and_takes_the_memory_of_single_puts(form):
    used = []
    for convert in form, lambda pairs: (pair for pair in pairs):
        with dsm.Cluster(2, stripes=64) as cluster:
            cluster.default.put_many({-1: "kept", 5: "replaced"})
            cluster.default.put_many(convert(enumerate(range(COUNT))))
            assert dict(cluster.default.items()) == {-1: "kept", **{n: n for n in range(COUNT)}}
            assert cluster.check().clean
            used.append(used_bytes(cluster))
    assert used[0] < 1.05 * used[1]


def test_keys_that_never_come_leave_no_large_tables():
    with dsm.Cluster(2, stripes=64) as cluster:
        limit = used_bytes(cluster) + 8 * COUNT
        cluster.default.put_many([("same", 1)] * COUNT)
        assert used_bytes(cluster) < limit
        with pytest.raises(dsm.KeyTypeError):
            cluster.default.put_many([("first", 2), (object(), 0)] * COUNT)
        assert used_bytes(cluster) < limit
        assert dict(cluster.default.items()) == {"same": 1, "first": 2}
        assert cluster.check().clean
