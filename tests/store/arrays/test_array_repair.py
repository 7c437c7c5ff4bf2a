"""Array files that are unlinked, truncated or zeroed, while open and while closed."""

from __future__ import annotations

import os

import numpy as np
import pytest
from processes import eventually, expect_line, started
from test_array_damage import SHAPE, overwrite, segments_of_array

import dsm_native as dsm

HOLDER = """
import dsm_native as dsm, numpy as np, sys
cluster = dsm.attach(sys.argv[1])
grid = cluster.array("grid")
raw = np.asarray(grid) if sys.argv[2] == "raw" else None
with grid.writing(slice(0, 8)) as block:
    block[:4] = 70
    print("inside", flush=True)
    sys.stdin.readline()
    block[4:] = 70
print("published", flush=True)
for line in sys.stdin:
    raw[9] = 71
    print("stored", flush=True)
"""
HURTS = ["unlinked", "cut to nothing", "cut in half", "zeroed", "header zeroed", "words zeroed"]


def corrupt_file(path: str, how: str) -> None:
    size = os.path.getsize(path)
    if how == "unlinked":
        os.unlink(path)
    elif how == "cut to nothing":
        os.truncate(path, 0)
    elif how == "cut in half":
        os.truncate(path, size // 2 // 4096 * 4096)
    elif how == "zeroed":
        overwrite(path, 0, bytes(size))
    elif how == "header zeroed":
        overwrite(path, 0, bytes(4096))
    else:
        overwrite(path, 4096, bytes(size - 4096))


def filled(cluster: dsm.Cluster, copies: int) -> np.ndarray:
    grid = cluster.array("grid", SHAPE, "i4", replication_factor=copies)
    expected = np.arange(grid.size, dtype="i4").reshape(SHAPE) + 1
    with grid.writing() as block:
        block[:] = expected
    return expected


def assert_intact(cluster: dsm.Cluster, expected: np.ndarray, copies: int) -> None:
    """Check that the array is readable, writable, fully replicated and free of corruption."""
    grid = cluster.array("grid")
    assert np.array_equal(grid.snapshot(), expected)
    with grid.writing(slice(3, 40)) as block:
        block += 1
    expected[3:40] += 1
    assert np.array_equal(cluster.array("grid").snapshot(), expected)
    paths = segments_of_array(cluster.name)
    assert len(paths) == max(copies, 2)
    assert len({os.path.getsize(path) for path in paths}) == 1
    report = cluster.check()
    assert report.clean, report.messages


@pytest.mark.parametrize("copy", [0, 1])
def test_coordinator_recreates_a_lost_file(name, copy):
    """Only `check` touches the array. It finds a loss that the kernel does not report."""
    with dsm.Cluster(nodes=2, replication_factor=2, name=name) as cluster:
        for how in HURTS:
            expected = filled(cluster, 2)
            corrupt_file(segments_of_array(name)[copy], how)
            if "zeroed" in how:
                cluster.check(repair=True)  # unless another process repaired it first
            eventually(lambda: files_match(name), f"{how}: the coordinator makes the file anew")
            assert_intact(cluster, expected, 2)
            cluster.array("grid").delete()


@pytest.mark.parametrize("copy", [0, 1])
def test_process_that_finds_a_file_lost_recreates_it(name, copy):
    with dsm.Cluster(nodes=2, replication_factor=2, name=name, recovery="none") as cluster:
        for how in HURTS:
            if (how, copy) == ("words zeroed", 1):
                continue  # elements of a backup alone are compared by check
            expected = filled(cluster, 2)
            corrupt_file(segments_of_array(name)[copy], how)
            assert_intact(cluster, expected, 2)
            cluster.array("grid").delete()


def files_match(name: str) -> bool:
    """Two files of one size and of one making: a new one beside an old one is half a repair."""
    paths = segments_of_array(name)
    try:
        kinds = {(path.rpartition("-")[0], os.path.getsize(path)) for path in paths}
    except FileNotFoundError:
        return False
    return len(paths) == 2 and len(kinds) == 1


@pytest.mark.parametrize("copy", [0, 1])
def test_open_block_survives_the_loss_of_its_file(name, copy):
    with dsm.Cluster(nodes=2, replication_factor=2, name=name) as cluster:
        expected = filled(cluster, 2)
        with started(HOLDER, name, "") as holder:
            expect_line(holder, "inside")
            os.unlink(segments_of_array(name)[copy])
            # A process that opens the array meanwhile uses the files that the holder has open.
            assert np.array_equal(cluster.array("grid").snapshot(), expected)
            holder.stdin.write("\n")
            holder.stdin.flush()
            expect_line(holder, "published")
            expected[:8] = 70
            eventually(lambda: files_match(name), "the coordinator makes the file anew")
            assert_intact(cluster, expected, 2)


@pytest.mark.parametrize("copy", [0, 1])
def test_recovery_after_the_holder_of_a_lost_file_is_killed(name, copy):
    with dsm.Cluster(nodes=2, replication_factor=2, name=name) as cluster:
        expected = filled(cluster, 2)
        with started(HOLDER, name, "") as holder:
            expect_line(holder, "inside")
            os.unlink(segments_of_array(name)[copy])
            holder.kill()
            holder.wait()
        eventually(lambda: files_match(name), "the coordinator makes the file anew")
        grid = cluster.array("grid")
        if copy == 0:
            assert_intact(cluster, expected, 2)  # the backup had the state before the block
            return
        # The undo image survives only if a repair had the file open at the kill. The block is then
        # rolled back. Otherwise it is reported as torn, and is never read as if it were complete.
        try:
            grid.snapshot()
        except dsm.TornWriteError:
            grid.accept()
            expected[:4] = 70
        assert_intact(cluster, expected, 2)


def test_views_of_an_intact_primary_stay_valid(name):
    with dsm.Cluster(nodes=2, replication_factor=2, name=name) as cluster:
        expected = filled(cluster, 2)
        with started(HOLDER, name, "raw") as holder:
            expect_line(holder, "inside")
            holder.stdin.write("\n")
            holder.stdin.flush()
            expect_line(holder, "published")
            os.unlink(segments_of_array(name)[1])
            eventually(lambda: files_match(name), "the coordinator makes the file anew")
            holder.stdin.write("\n")
            holder.stdin.flush()
            expect_line(holder, "stored")
        expected[:8], expected[9] = 70, 71
        assert np.array_equal(cluster.array("grid").snapshot(), expected)


def test_a_block_in_a_primary_that_is_zeroed_is_refused(name):
    with dsm.Cluster(nodes=2, replication_factor=2, name=name, recovery="none") as cluster:
        expected = filled(cluster, 2)
        grid = cluster.array("grid")
        block = grid.writing(slice(0, 8))
        block.__enter__()[:] = 5
        corrupt_file(segments_of_array(name)[0], "zeroed")
        assert np.array_equal(cluster.array("grid").snapshot(), expected)
        with pytest.raises(dsm.CorruptError, match="nothing of the block was published"):
            block.__exit__(None, None, None)
        assert_intact(cluster, expected, 2)


def test_array_without_replicas_is_reported_and_others_stay_available(name):
    with dsm.Cluster(nodes=2, replication_factor=1, name=name) as cluster:
        cluster["key"] = "value"
        filled(cluster, 1)
        corrupt_file(segments_of_array(name)[0], "cut to nothing")
        other = cluster.array("other", (10,), "f8")
        with pytest.raises(dsm.NoReplicasAvailableError, match="'grid'"):
            cluster.array("grid")
        with pytest.raises(dsm.NoReplicasAvailableError, match="'grid'"):
            cluster.array("grid", SHAPE, "i4")
        assert cluster.check(repair=True).problems == 1
        other.fill(2.0)
        assert (cluster["key"], other.snapshot().sum()) == ("value", 20.0)
        eventually(
            lambda: [e.amount for e in cluster.events() if e.kind == "array_lost"] == [1],
            "the loss is told once",
        )
        assert cluster.lost().arrays == ["grid"]
        assert cluster.accept_loss().arrays == ["grid"]
        assert not cluster.lost()
        assert cluster.arrays == ["other"]
        filled(cluster, 1)
        assert cluster.check().clean
        assert cluster.stats()["recovery"]["arrays_lost"] == 1


@pytest.mark.parametrize("undo", [True, False])
def test_unlinked_single_replica_is_recovered_from_a_process_that_maps_it(name, undo):
    with dsm.Cluster(nodes=2, name=name) as cluster:
        grid = cluster.array("grid", (100, 30), "f8", replication_factor=1, undo=undo)
        grid.fill(3.0)
        versions = grid.versions()
        for path in segments_of_array(name):
            os.unlink(path)
        eventually(lambda: len(segments_of_array(name)) == 1 + undo, "the files are made anew")
        assert cluster.array("grid").snapshot().sum() == 9000.0
        assert all(new > old for new, old in zip(grid.versions(), versions, strict=True))
        eventually(
            lambda: cluster.stats()["recovery"]["array_copies_repaired"] == 1 + undo,
            "it is counted",
        )
        eventually(
            lambda: (
                sum(e.amount for e in cluster.events() if e.kind == "array_repaired") == 1 + undo
            ),
            "the event follows the counter",
        )
