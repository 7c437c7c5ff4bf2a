"""Node changes: how soon they take effect, which are refused, and their error messages."""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
import threading

import pytest
from members import kinds
from processes import eventually, expect_line, started, stop

import dsm_native as dsm
from dsm_native._native.tasks.worker_channel import Wakeup

HEAVY = ("asyncio", "numpy", "ssl", "subprocess", "multiprocessing", "psutil")
HEAVY += ("sqlite3", "_hashlib", "html", "dsm_native._store.checkpoints.frames")


def test_wakeup_reaches_a_sleeping_thread_and_is_never_lost(shared):
    wakeup = Wakeup(shared._handle)
    changes = wakeup.changes()
    wakeup.wait(changes, 1)  # calls from before
    wakeup.wake_second()
    assert wakeup.wait(changes, 1_000_000)  # a call in between is not lost
    waiting = threading.Thread(target=wakeup.wait, args=(changes, 1_000_000), daemon=True)
    waiting.start()
    wakeup.wake_second()
    waiting.join(20)
    ended = not waiting.is_alive()
    wakeup.over = True
    waiting.join()
    wakeup.release()
    assert ended


def test_node_starts_without_optional_imports():
    script = "import sys, dsm_native.node; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-P", "-c", script], capture_output=True, text=True, check=True
    )
    assert [name for name in HEAVY if name in done.stdout.split()] == []


def test_start_and_end_events_come_in_pairs(name):
    with dsm.Cluster(nodes=3, name=name, stripes=64, recovery="none", faults=True) as cluster:
        cluster.default.update({number: number for number in range(100)})
        cluster.faults.kill(2)
        eventually(lambda: "exited" in kinds(cluster.events(), 2), "its end is told")
        cluster.remove_node(2)
        for _ in range(2):
            node = cluster.add_node()
            cluster.rebalance(timeout=60)
            cluster.remove_node(node)
        told = kinds(cluster.events())
        assert kinds(cluster.events(), 2).count("left") == 3  # the id is used again
        assert told.count("left") == told.count("draining") == 3
        balances = [kind for kind in told if kind.startswith("rebalance")]
        assert balances == ["rebalance_started", "rebalance_done"] * (len(balances) // 2)
        assert len(balances) >= 8


def test_a_node_that_is_being_removed_is_named_as_that(cluster):
    pool, go = cluster.executor(), cluster.event("go")
    busy = pool.at(node=2).submit(go.wait)
    eventually(lambda: busy.running(), "the task has begun")
    with pytest.raises(dsm.WaitTimeoutError, match="its tasks are still running"):
        cluster.remove_node(2, timeout=0.2)
    with pytest.raises(dsm.UsageError, match=r"one of \[0, 1\], not 2, which is being removed"):
        cluster.submit(abs, 1, node=2)
    go.set()
    assert busy.result(30) is True


@pytest.mark.parametrize("progress", [1, "yes", 0])
def test_progress_argument_is_checked_before_the_change(shared, progress):
    with pytest.raises(dsm.UsageError, match="progress"):
        shared.rebalance(progress=progress)


OWNER = """
import sys
import dsm_native as dsm
with dsm.Cluster(nodes=2, name=sys.argv[1], stripes=64, replication_factor=1) as cluster:
    print("ready", flush=True)
    sys.stdin.readline()
"""


def test_a_stopped_owner_is_named(name, monkeypatch):
    monkeypatch.setattr("dsm_native._cluster.elastic.START_TIMEOUT_S", 0.3)
    with started(OWNER, name) as owner:
        expect_line(owner, "ready")
        with dsm.attach(name) as cluster:
            stop(owner.pid)
            stopped = rf"owner, pid {owner.pid}, is stopped \(state T\)"
            with pytest.raises(dsm.NodeLostError, match=stopped):
                cluster.add_node()
            with pytest.raises(dsm.WaitTimeoutError, match=stopped):
                cluster.remove_node(1, timeout=0.3)
            with pytest.raises(dsm.WaitTimeoutError, match=stopped):
                cluster.rebalance(timeout=0.3)
            os.kill(owner.pid, signal.SIGCONT)
            eventually(lambda: [node.id for node in cluster.nodes] == [0], "it goes on")


def test_handles_describe_themselves(shared):
    with shared.subscribe(print) as subscription:
        assert repr(subscription) == f"<Subscription to events of {shared.name}, active>"
    assert repr(subscription).endswith("ended>")
    assert repr(shared.faults) == f"<Faults of cluster {shared.name!r}>"


def test_nodes_are_listed_while_they_are_added_and_removed(cluster):
    over = threading.Event()
    wrong = []

    def poll_states():
        while not over.is_set():
            try:
                states = {node.id: node.state for node in cluster.nodes}
                assert set(cluster.stats()["nodes"]) <= {0, 1, 2, 3}
                assert states.get(3, "joining") != "dead", states
            except Exception as error:
                wrong.append(repr(error))

    lookers = [threading.Thread(target=poll_states) for _ in range(2)]
    for looker in lookers:
        looker.start()
    try:
        for _ in range(6):
            assert cluster.add_node() == 3
            cluster.remove_node(3)
    finally:
        over.set()
        for looker in lookers:
            looker.join()
    assert wrong == []


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_removed_node_ends_by_itself_though_a_forked_child_has_its_socket(cluster):
    process = cluster._supervisor.workers[2].process
    child = multiprocessing.get_context("fork").Process(target=signal.pause)
    child.start()
    try:
        cluster.remove_node(2)
        assert process.wait() == 0
    finally:
        child.kill()
        child.join()
