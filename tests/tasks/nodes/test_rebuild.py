"""A segment is rebuilt after it is unlinked, zeroed, or discarded with its dead node."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time

import pytest
from members import kinds
from processes import eventually
from segments import KEYS, Segment, create_filled_cluster, is_intact, needle, value_of

import dsm_native as dsm


def lose(cluster: dsm.Cluster, node: int, how: str) -> None:
    segment = Segment(cluster.name, node)
    if how == "unlink":
        os.unlink(segment.path)
    else:
        segment.zero()


def await_rebuilds(cluster: dsm.Cluster, nodes: list[int], times: int = 1) -> None:
    def rebuilt() -> bool:
        return all(cluster.stats()["nodes"][node]["rebuilds"] >= times for node in nodes)

    eventually(rebuilt, f"nodes {nodes} are rebuilt")


def await_alone(cluster: dsm.Cluster, nodes: int) -> None:
    """Wait until the node that was added for the rebuild has been removed."""
    eventually(lambda: len(cluster.nodes) == nodes, f"{nodes} nodes are left")


class Load:
    """Threads that write and read their own keys and must always see what they wrote last."""

    def __init__(self, cluster: dsm.Cluster) -> None:
        self.errors: list[BaseException] = []
        self.stop = False
        self.rounds = 0
        self.threads = [
            threading.Thread(target=self.run, args=(cluster, number)) for number in range(2)
        ]
        for thread in self.threads:
            thread.start()

    def run(self, cluster: dsm.Cluster, number: int) -> None:
        counter = 0
        try:
            while not self.stop:
                for index in range(40):
                    key = f"load {number} {index}"
                    cluster[key] = (counter, index)
                    assert cluster[key] == (counter, index)
                    probe = counter * 7 % KEYS
                    assert cluster[f"key {probe}"] == value_of(probe)
                    counter += 1
                self.rounds += 1
        except BaseException as error:
            self.errors.append(error)

    def end(self) -> None:
        self.stop = True
        for thread in self.threads:
            thread.join()
        assert not self.errors, self.errors
        assert self.rounds


@pytest.mark.sampled(2)
@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize("how", ["unlink", "zero"])
def test_lost_segment_is_replaced_while_clients_continue(how, copies):
    with create_filled_cluster(4, copies) as cluster:
        load = Load(cluster)
        for node in (1, 2):
            lose(cluster, node, how)
            await_rebuilds(cluster, [node])
        rounds = load.rounds
        eventually(lambda: load.rounds > rounds + 10 or load.errors, "the new segments are used")
        load.end()
        assert is_intact(cluster)
        with dsm.attach(cluster.name) as other:  # which opens the new segments by their names
            assert all(other[f"key {index}"] == value_of(index) for index in range(KEYS))
        assert not cluster.lost()
        cluster.check(repair=True)
        assert cluster.check().clean
        eventually(lambda: kinds(cluster.events()).count("rebuild_done") == 2, "both are told")
        assert kinds(cluster.events()).count("segment_lost") == 2
        assert {one.exitcode for one in cluster.events() if one.kind == "segment_lost"} == {None}


def test_unlinked_segment_loses_nothing_with_one_replica():
    with create_filled_cluster(2, 1) as cluster:
        lose(cluster, 0, "unlink")
        await_rebuilds(cluster, [0])
        assert is_intact(cluster)
        assert not cluster.lost()
        assert cluster.check().clean


def lost_keys(cluster: dsm.Cluster) -> list[int]:
    lost = []
    for index in range(KEYS):
        try:
            found = cluster[f"key {index}"]
        except dsm.NoReplicasAvailableError:
            lost.append(index)
        else:
            assert found == value_of(index)
    return lost


def test_lost_keys_are_reported_until_the_loss_is_accepted():
    with create_filled_cluster(2, 1) as cluster:
        lose(cluster, 0, "zero")
        lost = lost_keys(cluster)
        assert 0 < len(lost) < KEYS
        await_rebuilds(cluster, [0])
        for index in lost:
            with pytest.raises(dsm.NoReplicasAvailableError, match=f"'key {index}'"):
                cluster.default.get(f"key {index}")
            with pytest.raises(dsm.NoReplicasAvailableError):
                cluster.default.put(f"key {index}", 1, if_version=0)
        assert sum(cluster.lost().unknown.values()) == len(lost)
        cluster[f"key {lost[0]}"] = "again"
        assert cluster[f"key {lost[0]}"] == "again"
        assert sum(cluster.accept_loss().unknown.values()) == len(lost)
        assert not cluster.lost()
        assert [cluster.default.get(f"key {index}") for index in lost[1:]] == [None] * (
            len(lost) - 1
        )
        assert cluster.check().clean


def test_two_segments_at_once():
    with create_filled_cluster(4, 3) as cluster:
        load = Load(cluster)
        lose(cluster, 1, "zero")
        lose(cluster, 2, "unlink")
        await_rebuilds(cluster, [1, 2])
        load.end()
        assert is_intact(cluster)
        assert not cluster.lost()


def test_rebuild_as_a_strategy_replaces_the_segment_of_a_killed_node():
    with create_filled_cluster(3, 2, recovery="rebuild") as cluster:
        load = Load(cluster)
        os.kill(cluster.nodes[1].pid, signal.SIGKILL)
        await_rebuilds(cluster, [1])
        load.end()
        assert is_intact(cluster)
        assert cluster.check().clean


def test_with_recovery_none_a_loss_is_reported_only():
    with create_filled_cluster(3, 2, recovery="none") as cluster:
        lose(cluster, 1, "zero")
        assert is_intact(cluster)
        time.sleep(0.6)
        assert cluster.stats()["nodes"][1]["rebuilds"] == 0
        assert cluster.check().problems


def test_scrubber_finds_corruption_in_unread_objects():
    with create_filled_cluster(2, 2, scrub_bytes_per_s=1 << 30) as cluster:
        segment = Segment(cluster.name, 0)
        hits = sum(segment.flip(needle(index)) for index in range(0, KEYS, 7))
        assert hits
        eventually(
            lambda: cluster.stats()["recovery"]["objects_copied"] >= hits, "all is repaired", 40
        )
        assert cluster.stats()["recovery"]["objects_copied"] == hits
        assert cluster.stats()["nodes"][0]["damaged_stripes"]
        assert cluster.check().clean
        eventually(lambda: "damage_repaired" in kinds(cluster.events()), "it is told")


@pytest.mark.parametrize("how", ["zero", "unlink"])
def test_the_only_node_gets_another_segment(how):
    with create_filled_cluster(1, 1) as cluster:
        lose(cluster, 0, how)
        lost = lost_keys(cluster)
        assert len(lost) == (KEYS if how == "zero" else 0)
        await_rebuilds(cluster, [0])
        assert sorted(lost_keys(cluster)) == lost
        await_alone(cluster, 1)
        if how == "zero":
            with pytest.raises(dsm.NoReplicasAvailableError, match="'key 7'"):
                cluster["key 7"]
            assert sum(cluster.lost().unknown.values()) == KEYS
        cluster.accept_loss()
        assert cluster.default.get("key 7") == (None if how == "zero" else value_of(7))
        cluster.default.put_many({index: value_of(index) for index in range(KEYS)})
        assert all(cluster[index] == value_of(index) for index in range(KEYS))
        assert cluster.map(abs, [-1, -2]) == [1, 2]
        with dsm.attach(cluster.name) as other:
            assert other[KEYS - 1] == value_of(KEYS - 1)
        assert cluster.check().clean
        assert cluster.node_count == 1


def test_the_only_node_is_filled_from_a_checkpoint(tmp_path):
    with create_filled_cluster(1, 1) as cluster:
        cluster.checkpoint(tmp_path)
        lose(cluster, 0, "zero")
        assert lost_keys(cluster)
        await_rebuilds(cluster, [0])
        cluster.recover_from(tmp_path)
        assert lost_keys(cluster) == []
        assert not cluster.lost()
        await_alone(cluster, 1)
        assert cluster.check().clean


def test_all_nodes_at_once_are_replaced_and_usable():
    with create_filled_cluster(2, 2) as cluster:
        cluster["key 0"] = value_of(0)
        for segment in [Segment(cluster.name, node) for node in (0, 1)]:
            segment.empty()
        lost = lost_keys(cluster)
        assert lost
        await_rebuilds(cluster, [0, 1])
        await_alone(cluster, 2)
        assert lost_keys(cluster) == lost
        cluster.accept_loss()
        cluster.default.put_many({index: value_of(index) for index in range(KEYS)})
        assert all(cluster[index] == value_of(index) for index in range(KEYS))
        cluster.check(repair=True)
        assert cluster.check().clean


def backed_bytes_of_old_segments(name: str) -> list[int]:
    """Of the unlinked segments of nodes that this process still maps."""
    sizes = []
    for descriptor in os.listdir("/proc/self/fd"):
        path = f"/proc/self/fd/{descriptor}"
        with contextlib.suppress(OSError):
            target = os.readlink(path)
            if f"-{name}-n" in target and target.endswith("(deleted)"):
                sizes.append(os.stat(path).st_blocks * 512)
    return sizes


@pytest.mark.parametrize("how", ["unlink", "zero"])
def test_replaced_segment_is_freed_except_for_viewed_objects(how):
    large = [bytes([index]) * 1_000_000 for index in range(5)]
    with create_filled_cluster(3, 2) as cluster:
        for index, value in enumerate(large):
            cluster[index] = value
        views = [cluster.default.view(0)] if how == "unlink" else []
        lose(cluster, 1, how)
        await_rebuilds(cluster, [1])
        assert [bytes(view) for view in views] == large[: len(views)]
        assert [cluster[index] for index in range(5)] == large
        limit = (1 + len(views)) * 1_200_000
        eventually(
            lambda: (
                [size < limit for size in backed_bytes_of_old_segments(cluster.name)]
                in ([], [True] * len(views))
            ),
            "the rest of the old segment goes back",
        )
