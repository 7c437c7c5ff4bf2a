"""Node changes in an opened cluster that has run no task, and so has no node process."""

from __future__ import annotations

import pytest

import dsm_native as dsm


@pytest.fixture
def unstarted(name, monkeypatch):
    monkeypatch.setattr("dsm_native._cluster.settings.default_node_count", lambda: 3)
    with dsm.open(name, stripes=16) as cluster:
        cluster.default.update({number: number for number in range(100)})
        assert [node.pid for node in cluster.nodes] == [None] * 3
        yield cluster
        assert cluster.default.get_many(range(100)) == list(range(100))


def test_added_node_serves(unstarted):
    assert unstarted.add_node() == 3
    assert unstarted.nodes[3].state == "alive"


def test_lowest_node_is_removed(unstarted):
    unstarted.remove_node(0)
    assert [node.id for node in unstarted.nodes] == [1, 2]


def test_new_weight_moves_stripes(unstarted):
    unstarted.set_weight(0, 0.01)
    assert unstarted.rebalance(timeout=45).moved_stripes > 0
