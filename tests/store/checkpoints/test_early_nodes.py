"""The nodes of `restore` start while the data is loaded, and join the cluster only afterwards."""

from __future__ import annotations

import io
import os
import signal
import socket

import psutil
import pytest
from processes import await_exit, eventually, expect_line, node_pids, segments_of, started

import dsm_native as dsm


class WatchedStream(io.BytesIO):
    """A checkpoint that calls `action` with the pids of both nodes when it is half read."""

    def __init__(self, data, name, action):
        super().__init__(data)
        self.cluster, self.action, self.pids = name, action, []

    def read(self, size):
        if not self.pids and self.tell() > len(self.getbuffer()) // 2:
            eventually(lambda: len(node_pids(self.cluster)) == 2, "the nodes have started")
            self.pids = node_pids(self.cluster)
            self.action(self.pids)
        return super().read(size)


@pytest.fixture(scope="module")
def saved():
    with dsm.Cluster(2, stripes=16) as cluster:
        cluster.default.put_many(dict.fromkeys(range(1000), "value"))
        cluster.checkpoint(stream := io.BytesIO())
    return stream.getvalue()


def test_nodes_that_started_during_a_long_restore_run_tasks(name, saved, monkeypatch):
    def pass_an_hour(_pids):
        monotonic = dsm._native.steady_time.monotonic
        later = type("Clock", (), {"monotonic": lambda: monotonic() + 3600})
        monkeypatch.setattr("dsm_native._tasks.nodes.workers.time", later)

    with dsm.restore(stream := WatchedStream(saved, name, pass_an_hour), name=name) as cluster:
        assert {node.pid for node in cluster.nodes} == {*stream.pids}
        assert cluster.submit(os.getpid).result() in stream.pids
        assert len(cluster.default) == 1000


def test_nodes_wait_although_sockets_have_a_default_timeout(name, saved):
    def await_rest(pids):
        def is_resting(pid):
            return psutil.Process(pid).status() in (psutil.STATUS_SLEEPING, psutil.STATUS_ZOMBIE)

        eventually(lambda: all(map(is_resting, pids)), "the nodes have finished their imports")

    socket.setdefaulttimeout(60)
    try:
        with dsm.restore(stream := WatchedStream(saved, name, await_rest), name=name) as cluster:
            assert cluster.submit(os.getpid).result() in stream.pids
    finally:
        socket.setdefaulttimeout(None)


def test_interrupted_restore_ends_its_nodes(name, saved):
    def interrupt(_pids):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        dsm.restore(WatchedStream(saved, name, interrupt), name=name)
    assert (node_pids(name), segments_of(name)) == ([], [])


def test_nodes_exit_when_the_restoring_process_is_killed(name, saved, tmp_path):
    (path := tmp_path / "saved").write_bytes(saved)
    script = """
import io, signal, sys, dsm_native as dsm
class Stalling(io.FileIO):
    def read(self, size):
        if self.tell() > 10_000:
            print("loading", flush=True)
            signal.pause()
        return super().read(size)
dsm.restore(Stalling(sys.argv[1]), name=sys.argv[2])
"""
    with started(script, str(path), name) as owner:
        expect_line(owner, "loading")
        eventually(lambda: len(node_pids(name)) == 2, "the nodes have started")
        pids = node_pids(name)
        owner.send_signal(signal.SIGKILL)
        await_exit(*pids)
    with dsm.restore(path, name=name) as cluster:
        assert len(cluster.default) == 1000


@pytest.mark.parametrize("is_early", [True, False])
def test_late_node_of_a_killed_owner_leaves_the_next_cluster_alone(name, tmp_path, is_early):
    script = f"""
import os, signal, sys, dsm_native as dsm
from dsm_native._tasks.nodes import workers
gated = ["sh", "-c", 'read _ < "$0"; exec "$@" 2>&1', sys.argv[2]]
command, start = workers.command(), workers.Worker.start
workers.command = lambda: gated + command
def start_and_die(worker):
    start(worker, is_early={is_early})
    print(worker.pid, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
workers.Worker.start = start_and_die
dsm.Cluster(1, name=sys.argv[1], stripes=16)
"""
    os.mkfifo(gate := tmp_path / "gate")
    with started(script, name, str(gate)) as owner:
        pid = int(owner.stdout.readline())
        owner.wait()
        with dsm.Cluster(1, name=name, stripes=16):
            gate.write_text("\n")
            await_exit(pid)
        assert owner.stdout.read() == ""  # an attempt to join would have been refused aloud
