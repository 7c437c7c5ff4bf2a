"""`Cluster(recover_from=)` and `SavedCheckpoint.recover` refill lost objects."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import warnings

import pytest
from processes import await_idle, environment, eventually
from segments import SMALL, Segment, outcome, outcomes

import dsm_native as dsm

KEYS = 120


def value_of(index: int) -> bytes:
    return b"saved%06d" % index * (1 if index % 10 else 9000)


def filled(**options) -> dsm.Cluster:
    """Two nodes, one copy, and values that are found in the segments."""
    options = {"stripes": 16, "segment_bytes": SMALL} | options
    cluster = dsm.Cluster(2, 1, **options)
    cluster.default.put_many({f"key {index}": value_of(index) for index in range(KEYS)})
    assert cluster.check().clean
    return cluster


def flip(cluster: dsm.Cluster, indices) -> list[str]:
    """Corrupt the values of these keys on every node, and trigger the detection of the loss."""
    segments = [Segment(cluster.name, node) for node in (0, 1)]
    for index in indices:
        hits = [segment.flip(b"saved%06d" % index) for segment in segments]
        assert any(hits)
    return [f"key {index}" for index in indices]


def zero(cluster: dsm.Cluster, node: int) -> None:
    Segment(cluster.name, node).zero()


def kinds(cluster: dsm.Cluster) -> list[str]:
    return [event.kind for event in cluster.events()]


def test_value_that_is_in_no_checkpoint_stays_lost(tmp_path):
    with filled(recover_from=tmp_path) as cluster:
        cluster.checkpoint(tmp_path)
        cluster["key new"] = b"saved900000"
        segments = [Segment(cluster.name, node) for node in (0, 1)]
        assert any(segment.flip(b"saved900000") for segment in segments)
        flip(cluster, [4])
        assert outcome(cluster, "key new") == "lost"
        eventually(lambda: outcome(cluster, "key 4") == value_of(4), "what is there comes back")
        eventually(lambda: "unfilled" in kinds(cluster), "the rest is told")
        assert [key for _, key in cluster.lost().keys] == ["key new"]
        with pytest.raises(dsm.NoReplicasAvailableError, match="'key new'"):
            cluster["key new"]


def test_absent_checkpoint_causes_a_warning_and_is_used_once_it_exists(tmp_path):
    place = tmp_path / "not yet"
    saved = tmp_path / "elsewhere"
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        with filled(recover_from=place) as cluster:
            cluster.checkpoint(saved)
            flip(cluster, [1])
            assert outcome(cluster, "key 1") == "lost"
            eventually(lambda: any("not yet" in str(entry.message) for entry in told), "warned")
            assert "unfilled" in kinds(cluster)
            assert outcome(cluster, "key 1") == "lost"
            with pytest.raises(FileNotFoundError):
                cluster.recover_from(place)
            shutil.copytree(saved, place)
            eventually(lambda: outcome(cluster, "key 1") == value_of(1), "filled")
    assert len([entry for entry in told if "not yet" in str(entry.message)]) == 1


@pytest.mark.parametrize(
    "options", [{"recover_from": 1}, {"recover_from": "checkpoint"},
                {"recover_from": "x", "recovery": "none"}],
)  # fmt: skip
def test_settings_are_checked(options):
    with pytest.raises(dsm.UsageError, match="recover_from"):
        dsm.Cluster(1, **options)


ORPHAN = """
import sys, dsm_native as dsm
name, path = sys.argv[1:]
cluster = dsm.Cluster(2, 1, name=name, detach=True, stripes=16, segment_bytes=%d, recover_from=path)
cluster.default.put_many({f"key {i}": b"saved%%06d" %% i * (1 if i %% 10 else 9000)
                          for i in range(%d)})
cluster.checkpoint(path)
"""


def test_without_the_owner_a_node_performs_the_recovery(name, tmp_path):
    script = ORPHAN % (SMALL, KEYS)
    subprocess.run(
        [sys.executable, "-c", script, name, str(tmp_path)], check=True, env=environment()
    )
    with dsm.attach(name) as cluster:
        try:
            os.kill(cluster.nodes[0].pid, signal.SIGKILL)  # its successor knows of it as well
            eventually(lambda: cluster.nodes[0].incarnation == 2, "the node is replaced")
            # Zeroing a segment during the repair would delay the recovery by a lock timeout.
            await_idle(*(node.pid for node in cluster.nodes))
            zero(cluster, 1)
            flip(cluster, [i for i in range(KEYS) if outcome(cluster, f"key {i}") != "lost"][:9])
            eventually(
                lambda: outcomes(cluster, KEYS).count("lost") == 0 and not cluster.lost(), "filled"
            )
            assert outcomes(cluster, KEYS) == [value_of(index) for index in range(KEYS)]
        finally:
            subprocess.run([sys.executable, "-m", "dsm_native", "stop", name], check=True)


def test_recover_puts_back_only_absent_keys(cluster, tmp_path):
    region = cluster.default
    region.update(small=1, large=bytes(300_000), changed=1)
    cluster.checkpoint(tmp_path)
    region["changed"] = 2
    del region["large"]
    deleted_at = region.delete("small")
    with dsm.SavedCheckpoint(tmp_path) as saved:
        assert saved.recover(cluster, []) == 0
        with pytest.raises(dsm.UsageError, match="stripe"):
            saved.recover(cluster, [saved.stripes])
        assert (saved.recover(cluster), saved.recover(cluster)) == (2, 0)
    assert dict(region) == {"small": 1, "large": bytes(300_000), "changed": 2}
    assert region.get_versioned("small")[1] > deleted_at
