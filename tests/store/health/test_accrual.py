"""With `accrual`, a cluster suspects a node by the history of its heartbeats."""

import dataclasses

import pytest
from processes import eventually

import dsm_native as dsm


def node_events(cluster):
    return [(event.node, event.kind) for event in cluster.events()]


def test_accrual_suspects_a_stopped_node_before_the_fixed_timeout(name):
    detection = dsm.Detection(20, 3_000_000, 3_600_000, True, 3.0, 8.0, 100)
    settings = {"detection": detection, "recovery": "none", "faults": True}
    with dsm.Cluster(2, name=name, stripes=16, **settings) as cluster:
        assert dataclasses.astuple(cluster.detection) == dataclasses.astuple(detection)
        cluster.faults.pause(1)
        eventually(lambda: (1, "suspected") in node_events(cluster), "accrual suspects the node")
        cluster.faults.resume(1)
        eventually(lambda: (1, "cleared") in node_events(cluster), "the suspicion is cleared")


@pytest.mark.parametrize(
    "wrong", [{"accrual": 1}, {"phi_dead": 3.0}, {"phi_suspect": float("nan")}, {"pause_ms": -1}]
)
def test_accrual_settings_are_checked(wrong):
    with pytest.raises(dsm.UsageError, match=next(iter(wrong))):
        dsm.Detection(**wrong)
