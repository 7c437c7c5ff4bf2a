"""The nodes of a detached cluster are still monitored after its owner has exited."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from members import kinds, node_of
from processes import eventually, expect_line, kill_nodes, node_pids, segments_of, started

import dsm_native as dsm

OWNER = """
import sys, dsm_native as dsm
watch = dsm.Detection(heartbeat_ms=20, suspect_ms=200, timeout_ms=600_000)
cluster = dsm.Cluster(2, 2, name=sys.argv[1], stripes=64, detach=True, detection=watch)
print("ready", flush=True)
sys.stdin.readline()
"""


@pytest.fixture
def ownerless(name: str) -> Iterator[dsm.Cluster]:
    """A detached cluster whose owner was killed, to which this process is attached."""
    with started(OWNER, name) as owner:
        expect_line(owner, "ready")
        cluster = dsm.attach(name)
        owner.kill()
        owner.wait()
        try:
            yield cluster
        finally:
            kill_nodes(name)
            cluster.close()
            for segment in segments_of(name):
                Path("/dev/shm", segment).unlink(missing_ok=True)


def test_nodes_are_suspected_when_no_coordinator_is_left(name, ownerless):
    pids = sorted(node_pids(name))
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    eventually(
        lambda: [info.state for info in ownerless.nodes] == ["suspected"] * 2, "both are suspected"
    )
    assert sorted(node_pids(name)) == pids
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    eventually(lambda: [info.state for info in ownerless.nodes] == ["alive"] * 2, "both are alive")
    assert node_of(ownerless, 0).pid in pids


def test_the_lowest_node_is_cleared_by_others_when_it_is_coordinator_again(name, ownerless):
    pid = node_of(ownerless, 0).pid
    os.kill(pid, signal.SIGSTOP)
    # The state is also "suspected" while the other node is late and has not checked yet.
    eventually(lambda: kinds(ownerless.events(), 0)[-1] == "suspected", "the other node reports it")
    eventually(lambda: node_of(ownerless, 0).state == "suspected", "it is suspected")
    os.kill(pid, signal.SIGCONT)
    eventually(lambda: node_of(ownerless, 0).state == "alive", "it is cleared")
    told = ["suspected", "cleared"]
    eventually(lambda: kinds(ownerless.events(), 0)[-2:] == told, "both are told")
