"""Processes release the descriptors and mappings of removed and replaced node segments."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import numpy as np
import psutil
from processes import eventually

import dsm_native as dsm

SEGMENT_BYTES = 64 << 30  # of address space, so that a leaked range stands out


def count_deleted(pid: int, name: str) -> tuple[int, int]:
    """The numbers of descriptors and mappings of the cluster's unlinked node segments."""
    targets = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            targets.append(os.readlink(descriptor))
    maps = Path(f"/proc/{pid}/maps").read_text().splitlines()
    return tuple(
        sum(f"-{name}-n" in line and line.endswith("(deleted)") for line in lines)
        for lines in (targets, maps)
    )


def test_adding_and_removing_nodes_leaks_nothing(name):
    with dsm.Cluster(nodes=2, name=name, stripes=16, segment_bytes=SEGMENT_BYTES) as cluster:
        pids = os.getpid(), cluster.nodes[0].pid
        cluster.remove_node(cluster.add_node())
        before = psutil.Process().memory_info().vms
        for _ in range(3):
            cluster.remove_node(cluster.add_node())
        for pid in pids:
            eventually(lambda pid=pid: count_deleted(pid, name) == (0, 0), "segments are released")
        assert psutil.Process().memory_info().vms - before < SEGMENT_BYTES


def test_a_view_keeps_only_its_own_segment(name):
    with dsm.Cluster(1, name=name, stripes=16, segment_bytes=SEGMENT_BYTES) as cluster:
        region = cluster.default

        def view_on_removed_node(value: int) -> np.ndarray:
            node = cluster.add_node(weight=10)
            cluster.rebalance()
            key = next(key for key in range(1000) if region.nodes_for(key) == [node])
            region[key] = np.full(50_000, value)
            view = region.view(key)
            cluster.remove_node(node)
            return view

        oldest = view_on_removed_node(1)
        assert (view_on_removed_node(2) == 2).all()
        before = psutil.Process().memory_info().vms
        newest = view_on_removed_node(3)
        # Each view has its own mapping, beside that of its segment.
        eventually(lambda: count_deleted(os.getpid(), name) == (2, 4), "two segments are left")
        assert psutil.Process().memory_info().vms - before < SEGMENT_BYTES
        assert (oldest == 1).all()
        assert (newest == 3).all()
        del oldest, newest
        cluster.set_weight(0, 2)  # the next change of the node table releases them
        eventually(lambda: count_deleted(os.getpid(), name) == (0, 0), "segments are released")


def test_a_rebuilt_segment_is_released(name):
    with dsm.Cluster(2, name=name, stripes=16, recovery="rebuild", faults=True) as cluster:
        cluster.default.put_many({key: key for key in range(100)})
        cluster.faults.kill(1)
        cluster.faults.wait_for_recovery()
        for pid in (os.getpid(), cluster.nodes[0].pid):
            eventually(lambda pid=pid: count_deleted(pid, name) == (0, 0), "segments are released")
        assert dict(cluster.default) == {key: key for key in range(100)}
