"""Killed and stopped nodes are detected, reported, recorded and replaced."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import time

import pytest
from members import (
    FAST_DETECTION,
    SUSPECT_ONLY,
    failures_of_pid,
    kinds,
    node_of,
    serving,
    without_exit,
)
from processes import environment, eventually, expect_line, started, stop
from stopped_holder import stop_inside

import dsm_native as dsm
from dsm_native._store.health.failures import failures_of

# For tests that fail if a node is fenced only because the machine is slow.
LENIENT = dsm.Detection(heartbeat_ms=20, suspect_ms=200, timeout_ms=2000)


def test_a_killed_node_is_reported_and_replaced(monitored):
    before = node_of(monitored, 1)
    os.kill(before.pid, signal.SIGKILL)
    eventually(lambda: serving(monitored, 1, 2), "the node serves again")
    eventually(lambda: monitored.failures()[0].signal, "its parent has told how it ended")
    (failure,) = monitored.failures()
    assert (failure.member, failure.node, failure.pid) == ("node", 1, before.pid)
    assert (failure.incarnation, failure.successor) == (1, 2)
    assert (failure.detected_by, failure.signal, failure.exitcode) == ("kernel", "SIGKILL", -9)
    assert abs(failure.when - time.time()) < 60
    assert 0 <= failure.detection_ms < 20_000
    assert 0 < failure.recovery_ms < 20_000
    eventually(lambda: node_of(monitored, 1).state == "alive", "it is ready, after its event")
    after = node_of(monitored, 1)
    assert (after.state, after.incarnation) == ("alive", 2)
    assert after.pid != before.pid
    assert without_exit(kinds(monitored.events(), 1)) == ["joined", "dead", "repaired", "replaced"]


@pytest.mark.parametrize("detection", [SUSPECT_ONLY])
def test_a_paused_node_is_suspected_and_cleared(monitored):
    pid = monitored.faults.pause(2)
    eventually(lambda: node_of(monitored, 2).state == "suspected", "it is suspected")
    assert monitored.faults.resume(2) == pid
    eventually(lambda: node_of(monitored, 2).state == "alive", "it is cleared")
    told = ["joined", "suspected", "cleared"]
    eventually(lambda: kinds(monitored.events(), 2)[:3] == told, "both are told")


@pytest.mark.parametrize("detection", [FAST_DETECTION])
def test_a_hung_node_is_fenced_and_replaced(monitored):
    before = node_of(monitored, 2)
    monitored.faults.pause(2)
    eventually(lambda: serving(monitored, 2, before.incarnation + 1), "the node serves again")
    (failure,) = failures_of_pid(monitored, before.pid)
    assert (failure.node, failure.detected_by) == (2, "heartbeat")
    assert failure.detection_ms >= FAST_DETECTION.timeout_ms
    told = kinds((event for event in monitored.events() if event.pid == before.pid), 2)
    assert without_exit(told)[-4:] == ["suspected", "fenced", "dead", "repaired"]
    assert "replaced" in kinds(monitored.events(), 2)
    with pytest.raises(ProcessLookupError):
        os.kill(before.pid, 0)
    assert monitored.map(abs, [-1, -2, -3]) == [1, 2, 3]


def test_a_node_in_a_long_call_is_not_hung(monitored, tmp_path):
    """The GIL is held until the test releases it. The service thread still sends heartbeats."""

    def hold(path):
        import ctypes

        with open(path) as gate:
            open(f"{path} reached", "w").close()
            ctypes.PyDLL(None).flock(gate.fileno(), fcntl.LOCK_EX)  # the GIL is not released

    with open(tmp_path / "gate", "w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        held = monitored.submit(hold, gate.name, node=1)
        eventually((tmp_path / "gate reached").exists, "the task has begun")
        hung_at = time.monotonic() + FAST_DETECTION.timeout_ms / 1000
        eventually(
            lambda: time.monotonic() - node_of(monitored, 1).heartbeat_age_s > hung_at,
            "it beats on",
        )
        assert not held.done()
    assert held.result(20) is None


@pytest.mark.parametrize("detection", [LENIENT])
def test_a_task_on_a_hung_node_runs_elsewhere(monitored):
    def stop_once(marker):
        if not os.path.exists(marker):
            with open(marker, "w"):
                os.kill(os.getpid(), signal.SIGSTOP)
        return "done"

    marker = f"/tmp/{monitored.name}.marker"
    try:
        assert monitored.map(stop_once, [marker], retries=1) == ["done"]
    finally:
        os.unlink(marker)
    assert {failure.detected_by for failure in monitored.failures()} == {"heartbeat"}


@pytest.mark.parametrize("detection", [LENIENT])
def test_writers_continue_once_a_hung_holder_is_fenced(monitored):
    def overwrite(_):
        region, value = dsm.current().default, bytes(32 << 20)
        while True:
            region.put("held", value)

    monitored["held"] = b"first"
    pool = monitored.executor(retries=0)
    future = pool.at(node=0).submit(overwrite, 0)
    eventually(lambda: len(monitored["held"]) > 5, "the node writes")
    pid = node_of(monitored, 0).pid
    stop_inside(pid, lambda: monitored.default.put("held", b"probe", timeout=0.02))
    monitored.default.put("held", b"mine", timeout=20)
    assert monitored["held"] == b"mine"
    with pytest.raises(dsm.WorkerLostError):
        future.result(20)
    eventually(lambda: serving(monitored, 0, 2), "the node serves again")
    assert failures_of_pid(monitored, pid)[0].repaired >= 1
    eventually(lambda: monitored.check().clean, "everything is in order")
    pool.shutdown()


def test_several_deaths_at_once(monitored):
    monitored.default.update({number: number for number in range(300)})
    for node in range(3):
        monitored.faults.kill(node)
    assert monitored.default.get_many(range(300)) == list(range(300))
    monitored.faults.wait_for_recovery()
    found = monitored.failures()
    assert sorted((failure.node, failure.detected_by) for failure in found) == (
        [(node, "injected") for node in range(3)]
    )
    assert monitored.map(abs, [-1, -2, -3]) == [1, 2, 3]
    assert monitored.check().clean


def test_a_node_that_dies_again_and_again(monitored):
    for _ in range(4):
        monitored.faults.kill(1)
        monitored.faults.wait_for_recovery()
    assert [failure.incarnation for failure in monitored.failures()] == [1, 2, 3, 4]
    assert [failure.successor for failure in monitored.failures()] == [2, 3, 4, 5]


def test_stopped_owner_suspects_no_node_after_it_resumes(name):
    """The pause exceeds every timeout.

    A process that was stopped cannot evaluate missed heartbeats.
    """
    source = """
import sys, time
import dsm_native as dsm
from dsm_native._store.health.detection import packed, unpacked
from dsm_native._store.health.failures import failures_of
watch = dsm.Detection(heartbeat_ms=20, suspect_ms=100, timeout_ms=1400)
with dsm.Cluster(nodes=3, name=sys.argv[1], stripes=64, detection=watch) as cluster:
    print("ready", flush=True)
    sys.stdin.readline()
    time.sleep(1)
    kinds = {event.kind for event in cluster.events()}  # on a busy machine nodes are late, too
    print(len(cluster.failures()), kinds <= {"joined", "suspected", "cleared"}, flush=True)
    sys.stdin.readline()
"""
    with started(source, name) as owner:
        expect_line(owner, "ready")
        stop(owner.pid)
        time.sleep(1.5)
        os.kill(owner.pid, signal.SIGCONT)
        owner.stdin.write("\n")
        owner.stdin.flush()
        expect_line(owner, "0 True")
        owner.stdin.write("\n")
        owner.stdin.flush()
        assert owner.wait(20) == 0


def test_cluster_continues_after_all_its_processes_were_stopped(name):
    """All processes were stopped together, as during a suspend."""
    with dsm.Cluster(nodes=3, name=name, stripes=64) as cluster:
        source = """
import os, signal, sys, time
for pid in map(int, sys.argv[1:]):
    os.kill(pid, signal.SIGSTOP)
time.sleep(4)  # longer than the timeout of 3 s
for pid in map(int, sys.argv[1:]):
    os.kill(pid, signal.SIGCONT)
"""
        # The observer is stopped first, because the machine may be slow between two signals.
        pids = [str(os.getpid()), *(str(info.pid) for info in cluster.nodes)]
        subprocess.run([sys.executable, "-c", source, *pids], check=True, env=environment())
        time.sleep(1)
        assert cluster.failures() == []


@pytest.mark.sweep  # its load would starve the tests of other workers
def test_no_false_alarm_on_a_loaded_machine(name):
    burners = [
        subprocess.Popen([sys.executable, "-c", "while True: pass"])
        for _ in range(6 * (os.cpu_count() or 1))
    ]
    try:
        with dsm.Cluster(nodes=4, name=name, stripes=64) as cluster:
            time.sleep(5)
            assert cluster.failures() == []
    finally:
        for burner in burners:
            burner.kill()
            burner.wait()


@pytest.mark.parametrize("detection", [FAST_DETECTION])
def test_client_death_is_reported_and_clients_are_never_killed(monitored):
    source = """
import sys, dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
print("ready", flush=True)
sys.stdin.readline()
"""
    with started(source, monitored.name) as client:
        expect_line(client, "ready")
        os.kill(client.pid, signal.SIGSTOP)
        time.sleep(3 * FAST_DETECTION.timeout_ms / 1000)
        assert client.poll() is None
        client.kill()
        eventually(lambda: failures_of_pid(monitored, client.pid), "its end is told")
    (failure,) = failures_of_pid(monitored, client.pid)
    assert (failure.member, failure.node, failure.detected_by) == ("client", None, "kernel")


def test_recovery_none_reports_a_death_and_replaces_no_node(name):
    with dsm.Cluster(nodes=2, name=name, stripes=64, recovery="none", faults=True) as cluster:
        assert cluster.recovery == "none"
        cluster["k"] = 1
        pid = node_of(cluster, 1).pid
        future = cluster.submit(time.sleep, 60, node=1, retries=3)
        eventually(future.running, "the task has begun")
        cluster.faults.kill(1)
        with pytest.raises(dsm.WorkerLostError, match=f"node 1 .pid {pid}.*recovery='none'"):
            future.result(20)
        with pytest.raises(dsm.WorkerLostError, match="recovery='none'"):
            cluster.submit(abs, -1, node=1).result(20)
        eventually(
            lambda: [info.state for info in cluster.nodes] == ["alive", "dead"], "one is dead"
        )
        assert cluster.map(abs, [-1, -2]) == [1, 2]  # by the other one
        assert cluster["k"] == 1
        cluster.faults.kill(0)
        with pytest.raises(dsm.WorkerLostError, match="recovery='none'"):
            cluster.map(abs, [-1, -2])
        assert [failure.successor for failure in cluster.failures()] == [None, None]
        assert cluster["k"] == 1


def test_recovery_none_suspects_but_does_not_kill_an_unresponsive_node(name):
    with dsm.Cluster(
        nodes=2, name=name, stripes=64, recovery="none", detection="fast", faults=True
    ) as cluster:
        cluster.faults.pause(1)
        eventually(lambda: node_of(cluster, 1).state == "suspected", "it is suspected")
        time.sleep(1.2)
        assert node_of(cluster, 1).state == "suspected"
        cluster.faults.resume(1)
        eventually(lambda: node_of(cluster, 1).state == "alive", "it is cleared")
        assert cluster.failures() == []


def test_exit_that_the_parent_detects_first_is_reported():
    """With several deaths at once, the record of the exit can come before that of the death."""
    common = {"node": 3, "incarnation": 2, "pid": 77}
    exited = dsm.NodeEvent(1, 5.0, "exited", exitcode=-9, **common)
    dead = dsm.NodeEvent(2, 5.1, "dead", detected_by="kernel", **common)
    (failure,) = failures_of([exited, dead])
    assert (failure.exitcode, failure.signal, failure.pid) == (-9, "SIGKILL", 77)
    assert failures_of([exited]) == []


def test_a_callback_that_exits_gets_the_next_event_too(monitored, monkeypatch):
    told = []
    monkeypatch.setattr(sys, "unraisablehook", lambda found: told.append(found.exc_type))
    seen = []

    def exits(event):
        seen.append(event.kind)
        sys.exit(3)

    with monitored.subscribe(exits) as subscription:
        monitored.faults.kill(0)
        eventually(lambda: "replaced" in seen, "all events come")
        assert subscription.active
    assert set(told) == {SystemExit}
    with pytest.raises(dsm.UsageError, match="since"):
        monitored.subscribe(exits, since=1 << 63)
