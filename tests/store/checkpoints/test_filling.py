"""Lost objects are refilled with older values from a checkpoint."""

from __future__ import annotations

import threading
import time

import pytest
from processes import eventually, started
from segments import KEYS, Segment, create_filled_cluster, needle, outcome, outcomes, value_of

import dsm_native as dsm


def flip(cluster: dsm.Cluster, indices) -> list[str]:
    """Corrupt the values of these keys on every node, and trigger the detection of the loss."""
    segments = [Segment(cluster.name, node) for node in (0, 1)]
    for index in indices:
        hits = [segment.flip_all(needle(index)) for segment in segments]
        assert any(hits)
    return [f"key {index}" for index in indices]


def test_lost_values_are_restored(tmp_path):
    with create_filled_cluster(2, 1) as cluster:
        before = {key: cluster.default.get_versioned(key)[1] for key in cluster.default}
        taken = cluster.checkpoint(tmp_path)
        cluster["later"] = "never saved"
        lost = flip(cluster, range(0, KEYS, 5))
        assert outcomes(cluster).count("lost") == len(lost)  # reading finds the corruption
        assert cluster.recover_from(tmp_path).objects == len(lost)
        assert outcomes(cluster) == [value_of(index) for index in range(KEYS)]
        assert cluster["later"] == "never saved"
        for key in lost:  # an older value is no version that was given before
            assert cluster.default.get_versioned(key)[1] > before[key]
        assert not cluster.lost()
        (event,) = [event for event in cluster.events() if event.kind == "filled"]
        assert (event.amount, event.checkpoint) == (len(lost), taken.number)
        assert 0 < event.stripes <= 32
        assert abs(event.checkpoint_at - time.time()) < 60
        failures = [failure for failure in cluster.failures() if failure.member == "objects"]
        assert sum(failure.lost for failure in failures) == len(lost)
        assert sum(failure.filled for failure in failures) == len(lost)
        assert {failure.checkpoint for failure in failures} == {taken.number}
        assert all(failure.recovery_ms > 0 for failure in failures)
        assert cluster.stats()["recovery"]["objects_filled"] == len(lost)
        cluster.check(repair=True)
        assert cluster.check().clean


class Unreadable:
    def __reduce__(self):
        return int, ("no number",)


def test_a_value_that_cannot_be_unpickled_here_is_no_loss():
    with create_filled_cluster(2, 1) as cluster:
        cluster["odd"] = Unreadable()
        flip(cluster, [1])
        assert outcome(cluster, "key 1") == "lost"
        assert cluster.accept_loss().keys == [("default", "key 1")]
        assert "odd" in cluster


def test_subscriber_can_restore_values_when_a_loss_is_found(tmp_path):
    with create_filled_cluster(2, 1, scrub_bytes_per_s=0) as cluster:
        cluster.checkpoint(tmp_path)
        seen_lost = threading.Event()  # otherwise that read may get the filled value

        def fill(event):
            if event.kind == "damage_found" and seen_lost.wait(20):
                cluster.recover_from(tmp_path)

        with cluster.subscribe(fill):
            flip(cluster, [1, 2])
            assert outcome(cluster, "key 1") == "lost"
            seen_lost.set()
            eventually(lambda: outcome(cluster, "key 1") == value_of(1), "it is back")


def test_a_zeroed_segment_is_replaced_and_filled(tmp_path):
    with create_filled_cluster(2, 1, checkpoint_path=tmp_path, checkpoint_interval=3600) as cluster:
        del cluster["key 7"]
        cluster.checkpoint(tmp_path)
        Segment(cluster.name, 0).zero()
        assert "lost" in outcomes(cluster)
        eventually(lambda: cluster.stats()["nodes"][0]["rebuilds"] == 1, "the segment is replaced")
        cluster.recover_from(tmp_path)
        assert not cluster.lost()
        expected = [value_of(index) if index != 7 else None for index in range(KEYS)]
        assert outcomes(cluster) == expected
        assert len(cluster.default) == KEYS - 1
        assert cluster.check(repair=True) is not None
        assert cluster.check().clean
    with dsm.restore(tmp_path) as again:  # close() has taken one more, of the filled cluster
        assert outcomes(again) == expected


def test_by_default_lost_values_stay_lost_and_are_named(tmp_path):
    with create_filled_cluster(2, 1) as cluster:
        cluster.checkpoint(tmp_path)
        lost = flip(cluster, [1, 2, 3])
        assert outcomes(cluster).count("lost") == 3
        time.sleep(0.5)
        assert sorted(key for _, key in cluster.lost().keys) == lost
        cluster["key 2"] = "put since"
        with pytest.raises(dsm.NoReplicasAvailableError, match="'key 1'"):
            cluster["key 1"]
        report = cluster.recover_from(tmp_path)
        assert (report.objects, report.unfilled, report.checkpoints) == (2, 0, (1,))
        assert report.value_bytes == len(value_of(1)) + len(value_of(3))
        assert cluster["key 2"] == "put since"
        assert (cluster["key 1"], cluster["key 3"]) == (value_of(1), value_of(3))
        assert cluster.recover_from(tmp_path).stripes == 0
        assert not cluster.lost()


def test_value_that_is_in_no_checkpoint_stays_lost(tmp_path):
    with create_filled_cluster(2, 1) as cluster:
        cluster.checkpoint(tmp_path)
        cluster["key new"] = b"saved900000"
        segments = [Segment(cluster.name, node) for node in (0, 1)]
        assert any(segment.flip(b"saved900000") for segment in segments)
        flip(cluster, [4])
        assert outcome(cluster, "key new") == outcome(cluster, "key 4") == "lost"
        assert cluster.recover_from(tmp_path).unfilled == 1
        assert outcome(cluster, "key 4") == value_of(4)
        assert [key for _, key in cluster.lost().keys] == ["key new"]
        with pytest.raises(dsm.NoReplicasAvailableError, match="'key new'"):
            cluster["key new"]


def test_checkpoint_taken_after_the_loss_falls_back_to_the_previous_one(tmp_path):
    with create_filled_cluster(2, 1) as cluster:
        cluster.checkpoint(tmp_path)
        cluster["key 3"] = "changed since"
        lost = flip(cluster, [1])
        assert outcome(cluster, "key 1") == "lost"
        cluster.checkpoint(tmp_path)  # which knows of the loss
        cluster.default.put("key 3", value_of(3))
        flip(cluster, [3])
        assert outcome(cluster, "key 3") == "lost"
        report = cluster.recover_from(tmp_path)
        assert report.checkpoints == (2, 1)
        assert cluster[lost[0]] == value_of(1)
        assert cluster["key 3"] == "changed since"  # the newest that there is


def damage_file(path, name: str) -> None:
    (file,) = path.glob(name)
    data = bytearray(file.read_bytes())
    for at in range(0, len(data), 50):
        data[at] ^= 1
    file.write_bytes(data)


def test_corrupt_checkpoint_is_reported_and_the_previous_one_is_used(tmp_path):
    with create_filled_cluster(2, 1) as cluster:
        cluster.checkpoint(tmp_path, full=True)
        cluster["key 1"] = "as of the second"
        cluster.checkpoint(tmp_path, full=True)
        cluster["key 1"] = value_of(1)
        flip(cluster, [1])
        assert outcome(cluster, "key 1") == "lost"
        damage_file(tmp_path, "*2.full")
        assert cluster.recover_from(tmp_path).checkpoints == (1,)
        assert cluster["key 1"] == value_of(1)
        flip(cluster, [2])
        assert outcome(cluster, "key 2") == "lost"
        damage_file(tmp_path, "*1.full")
        with pytest.raises(dsm.CorruptError, match="2.full"):
            cluster.recover_from(tmp_path)
        assert outcome(cluster, "key 2") == "lost"


def test_checkpoints_of_other_clusters_are_refused(tmp_path):
    with create_filled_cluster(2, 1) as cluster, dsm.Cluster(1, stripes=32) as stranger:
        stranger.checkpoint(tmp_path)
        flip(cluster, [1])
        assert outcome(cluster, "key 1") == "lost"
        with pytest.raises(dsm.UsageError, match="neither the saved cluster"):
            cluster.recover_from(tmp_path)


FILL = """
import signal, sys, dsm_native as dsm
put_back = dsm.SavedCheckpoint.put_back
def up_to_an_end(saved, reloader, stripe):  # so that something is left for the next
    signal.pause() if stripe >= int(sys.argv[3]) else put_back(saved, reloader, stripe)
dsm.SavedCheckpoint.put_back = up_to_an_end
with dsm.attach(sys.argv[1]) as cluster:
    cluster.recover_from(sys.argv[2])
"""


def test_another_process_continues_a_killed_recovery(tmp_path):
    with create_filled_cluster(2, 1, stripes=256) as cluster:
        cluster.default.put_many({f"more {index}": b"x" * 3000 for index in range(2000)})
        cluster.checkpoint(tmp_path)
        cluster["key 1"] = "put before"
        Segment(cluster.name, 0).zero()
        outcomes(cluster)
        eventually(lambda: cluster.stats()["nodes"][0]["rebuilds"] == 1, "the segment is replaced")
        cluster["key 2"] = "put since"

        def count():
            return cluster.stats()["recovery"]["objects_filled"]

        for end in ("64", "128", "192"):
            before = count()
            with started(FILL, cluster.name, str(tmp_path), end):  # which kills it in the end
                eventually(lambda n=before: count() > n, "it fills")
        cluster.recover_from(tmp_path)
        assert outcomes(cluster)[3:] == [value_of(index) for index in range(3, KEYS)]
        assert cluster["key 2"] == "put since"
        assert all(cluster[f"more {index}"] == b"x" * 3000 for index in range(2000))
        left = cluster.lost()
        # Each key that was put since then may replace a lost key of unknown name.
        assert sum(left.unknown.values()) <= 2
        cluster.accept_loss()
        told = sum(event.amount for event in cluster.events() if event.kind == "filled")
        assert told == cluster.stats()["recovery"]["objects_filled"]
        cluster.check(repair=True)
        assert cluster.check().clean
