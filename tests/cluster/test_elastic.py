"""Adding and removing nodes preserves data and attachments. Impossible changes are refused."""

from __future__ import annotations

import os
import signal
import time

import pytest
from processes import eventually, expect_line, run, segments_of, started
from stopped_holder import stopped_holder

import dsm_native as dsm

VALUES = (b"", b"small", bytes(3000), bytes(range(256)) * 40, 7, "text", [1, 2])


def filled(cluster, keys=600):
    """Fill two regions, one of them with a single replica, and return their contents."""
    region, single = cluster.region("all"), cluster.region("single", replication_factor=1)
    held = {number: VALUES[number % len(VALUES)] for number in range(keys)}
    region.update(held)
    single.update(held)
    return [(region, held), (single, held)]


def holds(cluster, regions):
    for region, held in regions:
        assert dict(region.items()) == held
        assert sorted(region) == sorted(held)
        assert len(region) == len(held)
    report = cluster.check()
    assert report.clean, report.messages


def ids(cluster):
    return [node.id for node in cluster.nodes]


def test_node_is_added_and_removed(cluster):
    regions = filled(cluster)
    assert cluster.add_node() == 3
    assert ids(cluster) == [0, 1, 2, 3]
    moved = cluster.rebalance(timeout=60)
    assert moved.done
    assert moved.moved_objects > 0
    assert cluster.node_count == 4
    holds(cluster, regions)
    objects = {node.id: node.objects for node in cluster.nodes}
    assert min(objects.values()) > 0.6 * max(objects.values())
    cluster.remove_node(1)
    assert ids(cluster) == [0, 2, 3]
    assert [name for name in segments_of(cluster.name) if name.endswith("-n1")] == []
    holds(cluster, regions)
    assert cluster.add_node(weight=2) == 1
    cluster.rebalance(timeout=60)
    assert cluster.nodes[1].weight == 2
    assert cluster.nodes[1].incarnation == 2
    holds(cluster, regions)
    kinds = [event.kind for event in cluster.events()]
    assert kinds.count("draining") == kinds.count("left") == 1
    assert "dead" not in kinds
    assert cluster.failures() == []


def test_process_attached_after_a_node_removal_can_create_regions(cluster):
    """It never had that node's segment, where a copy of each region's record would go."""
    cluster.remove_node(1)
    source = f"""
import dsm_native as dsm
region = dsm.attach({cluster.name!r}).region("new")
region["key"] = 1
print(region["key"])
"""
    assert run(source).stdout == "1\n"
    assert cluster.check().clean


@pytest.mark.parametrize("replicas", [1, 2])
def test_only_the_share_of_a_new_node_is_moved(name, replicas):
    with dsm.Cluster(nodes=4, replication_factor=replicas, name=name) as cluster:
        cluster.default.update(dict.fromkeys(range(20000), b"x"))
        copies = 20_000 * replicas
        cluster.add_node()
        moved = cluster.rebalance(timeout=60).moved_objects
        assert copies / 5 * 0.85 < moved < copies / 5 * 1.15
        cluster.add_node(weight=2)
        moved = cluster.rebalance(timeout=60).moved_objects
        assert copies * 2 / 7 * 0.85 < moved < copies * 2 / 7 * 1.15
        held = cluster.nodes[0].objects
        cluster.remove_node(0)
        assert held * 0.99 < cluster.rebalancing.moved_objects < held * 1.15 + 50
        assert cluster.check().clean


def test_invalid_node_changes_are_refused(name):
    with dsm.Cluster(nodes=2, replication_factor=2, name=name, stripes=64) as cluster:
        with pytest.raises(dsm.UsageError, match="replication_factor=2"):
            cluster.remove_node(1)
        for unknown in (2, 63, -1, True, "1", None):
            with pytest.raises(dsm.UsageError, match=r"one of \[0, 1\]"):
                cluster.remove_node(unknown)
        for weight in (0, -1, 1e-9, 66, float("nan"), True, "1", None):
            with pytest.raises(dsm.UsageError, match="weight"):
                cluster.add_node(weight)
        with pytest.raises(dsm.UsageError, match="timeout"):
            cluster.remove_node(1, timeout=0)
        with pytest.raises(dsm.UsageError, match="bytes_per_s"):
            cluster.rebalance(bytes_per_s=-1)
        with pytest.raises(dsm.UsageError, match="no node 5"):
            cluster.set_weight(5, 1.0)
        assert ids(cluster) == [0, 1]
        assert cluster.rebalance().done
    with pytest.raises(dsm.ClosedError):
        cluster.add_node()


CLIENT = """
import dsm_native as dsm, sys
cluster = dsm.attach(sys.argv[1])
region = cluster.region("all")
view = region.view("viewed")
print("ready", flush=True)
for line in sys.stdin:
    word, key = line.split()
    if word == "put":
        region[int(key)] = int(key) * 3
        print("put", flush=True)
    elif word == "get":
        print("got", region[int(key)], flush=True)
    elif word == "all":
        print("all", len(list(region)), sum(value == 1 for value in region.values()), flush=True)
    elif word == "view":
        print("view", bytes(view[:3]).hex(), len(view), flush=True)
"""


def ask(client, line, answer):
    client.stdin.write(f"{line} 0\n" if " " not in line else f"{line}\n")
    client.stdin.flush()
    expect_line(client, answer)


def test_attached_process_continues_when_a_node_id_is_reused(cluster):
    region = cluster.region("all")
    region.update(dict.fromkeys(range(300), 1))
    region["viewed"] = b"abc" + bytes(20_000)
    with started(CLIENT, cluster.name) as client:
        expect_line(client, "ready")
        for turn in range(3):
            node = cluster.add_node()
            assert node == 3
            cluster.rebalance(timeout=60)
            if turn % 2:  # it learns of this segment after its removal
                ask(client, "get 5", "got 1")
            region[turn] = turn * 100
            cluster.remove_node(0 if turn == 2 else 3)
            ask(client, f"get {turn}", f"got {turn * 100}")
            region[turn] = 1
        region["viewed"] = b"other" + bytes(9)
        ask(client, "all", "all 301 300")
        ask(client, "put 7", "put")
        assert region[7] == 21
        # The viewed data is unchanged, although its node has been removed.
        ask(client, "view", "view 616263 20003")
        os.kill(client.pid, signal.SIGSTOP)
        cluster.add_node()
        cluster.rebalance(timeout=60)
        cluster.remove_node(1)
        region[8] = 888
        os.kill(client.pid, signal.SIGCONT)
        ask(client, "get 8", "got 888")
    report = cluster.check()
    assert report.clean, report.messages


@pytest.mark.parametrize("removed", ["home", "other"])
def test_stripe_locked_by_a_stopped_process_is_reported_and_moved_later(name, removed):
    with dsm.Cluster(nodes=2, replication_factor=1, name=name, stripes=16) as cluster:
        cluster.default.update({number: number for number in range(200)})
        with stopped_holder(cluster) as holder:
            cluster.add_node()
            # A node without a replica of the stripe also waits for its lock before it is removed.
            home = next(n for n in (0, 1) if _holds_key(cluster, n) == (removed == "home"))
            with pytest.raises(dsm.WaitTimeoutError) as caught:
                cluster.remove_node(home, timeout=2)
            message = str(caught.value)
            assert f"pid {holder.pid}" in message
            assert "stopped" in message
            # A stopped process may also block allocation on a node. Stripes that need no new memory
            # have moved, and reads continue.
            assert cluster.rebalancing.blocked >= 1
            assert [cluster[number] for number in range(200)] == list(range(200))
            print(file=holder.stdin, flush=True)  # otherwise the lock is rarely free
            os.kill(holder.pid, signal.SIGCONT)
            eventually(lambda: home not in ids(cluster), "the removal goes on by itself")
        assert [cluster[number] for number in range(200)] == list(range(200))
        eventually(lambda: cluster.check().clean, "everything is in order")


def _holds_key(cluster, node):
    return cluster.submit(where, near="held").result() == node


def where():
    return dsm.current()._subtasks.node


def workers(cluster):
    """Return the nodes that take part in a map. A late node finds the work done."""
    return set(cluster.map(lambda _: (time.sleep(0.01), where())[1], range(60)))


def test_tasks_follow_node_changes(cluster):
    regions = filled(cluster, 100)
    node = cluster.add_node()
    cluster.rebalance(timeout=60)
    assert cluster.submit(where, node=node).result(20) == node
    assert {cluster.submit(where, near=number, region=regions[0][0]).result(20)
            for number in range(100)} == {0, 1, 2, 3}  # fmt: skip
    eventually(lambda: workers(cluster) == {0, 1, 2, 3}, "each has a share of a map")
    slow = cluster.submit(lambda: (time.sleep(1.0), where())[1], node=node)
    eventually(lambda: slow.running() or slow.done(), "it has begun")
    queued = [cluster.submit(where, node=node) for _ in range(20)]
    cluster.remove_node(node)
    assert slow.result(20) == node  # it was let finish
    assert all(future.result(20) in (0, 1, 2, 3) for future in queued)
    with pytest.raises(dsm.UsageError, match="node must be one of"):
        cluster.submit(where, node=node)
    eventually(lambda: workers(cluster) == {0, 1, 2}, "each that is left has a share")
    assert cluster.map(nested, range(6)) == [6] * 6


def nested(_):
    return sum(dsm.current().map(lambda number: number, range(4)))


def test_a_task_and_a_client_may_add_and_remove(cluster):
    regions = filled(cluster, 200)
    assert cluster.submit(lambda: dsm.current().add_node()).result(60) == 3
    assert cluster.submit(where, node=3).result(20) == 3
    other = dsm.attach(cluster.name)
    other.remove_node(0)
    assert ids(cluster) == ids(other) == [1, 2, 3]
    assert other.add_node() == 0
    other.rebalance(timeout=60)
    assert cluster.submit(where, node=0).result(20) == 0
    other.close()
    holds(cluster, regions)


def test_view_outlives_the_node_that_stores_it(name):
    with dsm.Cluster(nodes=2, replication_factor=1, name=name, stripes=16) as cluster:
        region = cluster.default
        held = {number: bytes([number]) * 50_000 for number in range(12)}
        region.update(held)
        views = {number: region.view(number) for number in held}
        cluster.add_node()
        cluster.remove_node(0)
        cluster.remove_node(1)
        region.update(dict.fromkeys(range(12), b"other"))
        assert all(bytes(views[number]) == held[number] for number in held)
        cluster.add_node()
        cluster.rebalance(timeout=60)
        assert all(bytes(views[number]) == held[number] for number in held)
        assert dict(region.items()) == dict.fromkeys(range(12), b"other")
        del views
        assert cluster.check().clean


def test_transactions_and_waits_continue_across_node_changes(cluster):
    region = cluster.default
    region.update({"a": 50, "b": 50})
    with cluster.transaction() as kept:
        assert kept["a"] + kept["b"] == 100
        cluster.add_node()
        cluster.rebalance(timeout=60)
        assert kept["a"] + kept["b"] == 100
        kept["a"], kept["b"] = 10, 90
    assert (region["a"], region["b"]) == (10, 90)
    with pytest.raises(dsm.TransactionAbortedError), cluster.transaction() as late:  # noqa: PT012
        assert late["a"] == 10
        region["a"] = 11
        cluster.remove_node(0)
        late["b"] = 0
    version = region.get_versioned("a")[1]
    cluster.remove_node(1)
    cluster.add_node()
    cluster.rebalance(timeout=60)
    assert region.put("a", 12) > version  # no version comes twice, wherever the key is
    assert region.wait("a", newer_than=version, timeout=5)[0] == 12


def test_arrays_are_unaffected_by_node_changes(cluster):
    import numpy as np

    grid = cluster.array("grid", shape=(400, 100))
    with grid.writing() as block:
        block[...] = np.arange(40_000).reshape(400, 100)
    cluster.add_node()
    cluster.remove_node(0)
    assert {tile.node for tile in grid.tiles()} <= {1, 2, 3}
    with grid.writing(slice(0, 10)) as block:
        block[...] = 1
    assert grid.snapshot(slice(0, 10)).sum() == 1000
    assert grid.snapshot(slice(10, 400)).sum() == np.arange(1000, 40_000).sum()
    assert cluster.check().clean


def test_rebalance_reports_its_progress(cluster, capsys):
    regions = filled(cluster, 300)
    told = []
    cluster.rebalance(bytes_per_s=40_000)
    started_at = time.monotonic()
    cluster.add_node()
    assert not cluster.rebalancing.done
    with pytest.raises(dsm.WaitTimeoutError, match="still to be moved"):
        cluster.rebalance(timeout=0.05)
    moved = cluster.rebalance(progress=told.append, bytes_per_s=2_000_000)
    assert sum(told) > 0
    assert moved.moved_bytes / (time.monotonic() - started_at) < 3_000_000
    cluster.rebalance(bytes_per_s=0, progress=True)
    assert "stripes" in capsys.readouterr().err
    holds(cluster, regions)


def test_iteration_shows_each_key_once_while_stripes_move(cluster):
    region = cluster.default
    region.update(dict.fromkeys(range(2000), 0))
    cluster.rebalance(bytes_per_s=3_000_000)
    for change in (cluster.add_node, lambda: cluster.remove_node(0), cluster.add_node):
        change()
        while not cluster.rebalancing.done:
            assert sorted(region) == list(range(2000))
            assert len(region) == 2000
    assert cluster.check().clean
