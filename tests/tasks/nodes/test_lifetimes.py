"""In an ownerless cluster, any process starts the nodes on demand and none owns them."""

from __future__ import annotations

import contextlib
import os
import signal
from unittest import mock

import psutil
import pytest
from children import Child
from processes import eventually, kill_nodes, node_pids, run

import dsm_native as dsm
from dsm_native._tasks.nodes import lifetimes
from dsm_native._tasks.nodes.lifetimes import ensure_nodes

DETACHED = """
import sys, dsm_native as dsm
cluster = dsm.Cluster(2, name=sys.argv[1], stripes=64, detach=True)
cluster["k"] = "still there"
"""


@pytest.fixture
def nodeless(name):
    """A detached cluster without its owner and nodes, to which this process is attached."""
    assert run(DETACHED, name).returncode == 0
    cluster = dsm.attach(name)
    kill_nodes(name)
    yield cluster
    cluster._handle.stop()
    cluster._handle.unlink()
    cluster.close()


def serving(cluster):
    """Return the pids of the serving nodes. They are requested repeatedly, as a client would."""
    ensure_nodes(cluster._handle)
    return [info.pid for info in cluster.nodes if info.state == "alive"]


def test_concurrent_processes_start_each_node_once(name, nodeless):

    def work(send):
        send("here")
        os.kill(os.getpid(), signal.SIGSTOP)
        for _ in range(50):
            ensure_nodes(nodeless._handle)
        send([child.pid for child in psutil.Process().children()])

    signals = []
    before = signal.signal(signal.SIGCHLD, lambda *_: signals.append(1))
    try:
        children = [Child(work) for _ in range(8)]
        for child in children:
            assert child.receive() == "here"
        for child in children:
            eventually(lambda child=child: psutil.Process(child.pid).status() == "stopped", "stops")
        del signals[:]
        for child in children:
            child.signal(signal.SIGCONT)
        assert [child.receive() for child in children] == [[]] * 8
        eventually(lambda: len(serving(nodeless)) == 2, "both nodes serve")
        assert sorted(serving(nodeless)) == sorted(node_pids(name))
        for child in children:
            assert child.wait() == 0
    finally:
        signal.signal(signal.SIGCHLD, before)
    assert nodeless["k"] == "still there"


def test_client_does_not_fork_while_the_first_node_is_starting(name, tmp_path, monkeypatch):
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    delayed = ["/bin/sh", "-c", 'read line <"$0"; exec "$@"', str(gate), *lifetimes.command()]
    begin_nodes = mock.Mock(wraps=lifetimes.begin_nodes)
    monkeypatch.setattr(lifetimes, "command", lambda: delayed)
    monkeypatch.setattr(lifetimes, "begin_nodes", begin_nodes)
    monkeypatch.setattr(lifetimes, "POLL_S", 0)
    with dsm.open(name, nodes=1) as cluster:
        for _ in range(20):
            ensure_nodes(cluster._handle)
        gate.write_text("\n")
        eventually(lambda: serving(cluster), "the node serves")
    assert begin_nodes.call_count == 1


def test_process_that_starts_a_node_gets_no_child_and_no_signal(name, nodeless):
    heard = []  # other tests' children may end now, too

    def note(*_):
        with contextlib.suppress(ChildProcessError):
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            heard.append(ended and ended.si_pid)

    before = signal.signal(signal.SIGCHLD, note)
    try:
        eventually(
            lambda: (
                len(serving(nodeless)) == 2 and sorted(serving(nodeless)) == sorted(node_pids(name))
            ),
            "both nodes serve, and are no more those that were killed",
        )
        first = min(nodeless.nodes, key=lambda info: info.id).pid
        os.kill(first, signal.SIGKILL)
        eventually(lambda: first not in node_pids(name), "it ends")
        assert first not in heard
        with pytest.raises(ChildProcessError):
            os.waitpid(first, os.WNOHANG)
    finally:
        signal.signal(signal.SIGCHLD, before)


def test_server_that_waits_for_any_child_finds_no_node(nodeless):
    with Child(lambda send: (ensure_nodes(nodeless._handle), send(waited()))) as child:
        assert child.receive() == "no child"
    eventually(lambda: len(serving(nodeless)) == 2, "both nodes serve, though who began has gone")


def waited():
    try:
        return os.waitpid(-1, 0)
    except ChildProcessError:
        return "no child"
