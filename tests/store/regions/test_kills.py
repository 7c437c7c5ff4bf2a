"""SIGKILL under load, at random instants, of clients, nodes, the owner and everything at once.

DSM_KILL_SECONDS lengthens the load (default 6 s in all); DSM_KILL_SEED repeats a run.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time

import pytest
from campaigns import choose_seed, length
from kill_clients import check_results
from processes import (
    REPEAT_DROPPED_INTERRUPTS,
    TESTS,
    await_removal,
    environment,
    eventually,
    expect_line,
    node_pids,
    run,
    segments_of,
    started,
    stop,
)

import dsm_native as dsm

SECONDS = length(6.0, 60.0, "DSM_KILL_SECONDS")
SEED = choose_seed()
CLIENTS = TESTS / "kill_clients.py"
SHARES = 6  # tests that divide the seconds among themselves


@pytest.mark.parametrize("keys", [4, 400])
@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.long
@pytest.mark.sampled(2)
def test_histories_under_kills_are_linearizable(name, tmp_path, replicas, keys):
    seed = SEED + 10 * replicas + keys
    print(f"DSM_KILL_SEED={SEED}")
    with dsm.Cluster(nodes=3, replication_factor=replicas, name=name, stripes=16) as cluster:
        result = subprocess.run(
            [sys.executable, CLIENTS, name, tmp_path, str(keys), str(SECONDS / SHARES), str(seed)],
            env=environment(), capture_output=True, text=True, timeout=SECONDS + 60, check=False,
        )  # fmt: skip
        assert (result.returncode, result.stderr) == (0, "")
        kills = int(result.stdout)
        assert kills >= SECONDS / SHARES * 4
        assert check_results(cluster, tmp_path, SEED) > 20 * kills
        eventually(lambda: len(cluster.stats()["participants"]) == 4, "the dead are retired")
        eventually(  # a node pins what it is hashing
            lambda: not any(entry["pins"] for entry in cluster.stats()["participants"]), "no pins"
        )


def test_nodes_killed_under_load_lose_nothing(name):
    with dsm.Cluster(nodes=3, replication_factor=2, name=name, stripes=64) as cluster:
        region, draw = cluster.default, random.Random(SEED)
        expected: dict[int, bytes] = {}
        for pid in [node.pid for node in cluster.nodes]:
            for _ in range(1500):
                key = draw.randrange(200)
                expected[key] = draw.randbytes(draw.choice([10, 500, 9000]))
                region[key] = expected[key]
            os.kill(pid, signal.SIGKILL)
        assert dict(region.items()) == expected
        region["after"] = expected["after"] = b"all nodes are dead"
        assert dict(region.items()) == expected
        report = cluster.check()
        assert report.clean, report.messages


OWNER = """
import dsm_native as dsm, sys, os
cluster = dsm.Cluster(nodes=3, name=sys.argv[1], stripes=64)
cluster.default.update({number: bytes(5000) for number in range(100)})
print("ready", flush=True)
while True:
    for number in range(100):
        cluster[number] = bytes(5000 + number)
    if not os.path.exists(sys.argv[2]):
        os.abort()
"""
CLIENT = """
import dsm_native as dsm, sys
cluster = dsm.attach(sys.argv[1])
print("ready", flush=True)
try:
    while True:
        cluster.default.add("n")
        cluster[5] = bytes(70000)
except dsm.ClosedError:
    print("closed", flush=True)
"""


def test_program_can_restart_after_all_processes_are_killed(name, tmp_path):
    def kill_whole_cluster():
        """Return the leftover segments.

        There are none if another test's cluster has just swept them.
        """
        with started(OWNER, name, str(tmp_path)) as owner:
            expect_line(owner, "ready")
            with started(CLIENT, name) as client:
                expect_line(client, "ready")
                # The owner is last, because the kernel ends the stopped children of a dead process.
                victims = [*node_pids(name), client.pid, owner.pid]
                assert len(victims) == 5
                stop(*victims)  # first, so that none survives to clean up
                for pid in victims:
                    os.kill(pid, signal.SIGKILL)
        eventually(lambda: not node_pids(name), "the killed are gone")
        return segments_of(name)

    for _ in range(3):
        eventually(kill_whole_cluster, "segments are left behind")
    with dsm.Cluster(nodes=2, name=name, stripes=64) as cluster:
        assert len(cluster.default) == 0
        cluster["k"] = 1
        assert len(segments_of(name)) == 3


@pytest.mark.parametrize("end", ["killed", "aborted"])
def test_nodes_and_names_end_with_the_owner(name, tmp_path, end):
    flag = tmp_path / "go on"
    flag.touch()
    with started(OWNER, name, str(flag)) as owner:
        expect_line(owner, "ready")
        if end == "killed":
            owner.kill()
        else:
            flag.unlink()
        owner.wait()
        await_removal(name)
    assert owner.returncode == (-signal.SIGKILL if end == "killed" else -signal.SIGABRT)


WORKER = """
import dsm_native as dsm, sys
try:
    cluster = dsm.Cluster(nodes=2, name=sys.argv[1], stripes=64)
except dsm.ClusterExistsError:
    cluster = dsm.attach(sys.argv[1])
print("ready", flush=True)
while sys.stdin.readline() == "\\n":
    print(cluster.default.add("hits"), cluster.submit(abs, -5).result(50), flush=True)
"""


@pytest.mark.parametrize("end", ["killed", "by exit"])
def test_owner_that_exits_without_closing_leaves_the_cluster_to_attached_processes(name, end):
    """The first worker of a server created the cluster, and any worker may be restarted."""

    def leave(worker):
        worker.stdin.write("end\n")
        worker.stdin.flush()
        worker.wait()

    def hits(*workers):
        for worker in workers:
            worker.stdin.write("\n")
            worker.stdin.flush()
        return [worker.stdout.readline().split() for worker in workers]

    with started(WORKER, name) as owner, started(WORKER, name) as other:
        expect_line(owner, "ready")
        expect_line(other, "ready")
        assert sorted(hits(owner, other)) == [["1", "5"], ["2", "5"]]
        if end == "killed":
            owner.kill()
            owner.wait()
        else:
            leave(owner)
        assert hits(other) == [["3", "5"]]
        with started(WORKER, name) as successor:
            expect_line(successor, "ready")
            assert sorted(hits(other, successor)) == [["4", "5"], ["5", "5"]]
            leave(successor)
        leave(other)
    await_removal(name)


CTRL_C = """
import dsm_native as dsm, sys, time
print("begun", flush=True)
while True:
    with dsm.Cluster(nodes=2, name=sys.argv[1], stripes=64) as cluster:
        cluster.default.update({number: bytes(5000) for number in range(50)})
        cluster.map(abs, range(10))
"""


def on_terminal(*arguments: str) -> tuple[subprocess.Popen[bytes], int]:
    """Start a script in the foreground of a new terminal. Return the process and our end."""
    ours, theirs = os.openpty()
    process = subprocess.Popen(
        [sys.executable, "-c", REPEAT_DROPPED_INTERRUPTS + CTRL_C, *arguments],
        env=environment(),
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
        preexec_fn=_take_terminal,
    )
    os.close(theirs)
    return process, ours


def _take_terminal() -> None:
    import fcntl
    import termios

    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


def read_all(descriptor: int) -> str:
    text = b""
    while True:
        try:
            part = os.read(descriptor, 65_536)
        except OSError:  # the last process of the terminal has closed it
            part = b""
        if not part:
            return text.decode()
        text += part


@pytest.mark.sampled(3)
@pytest.mark.parametrize("turn", range(8))
def test_ctrl_c_at_any_moment_exits_cleanly(name, turn):
    """Start-up, work and close take turns of about a third of a second in the script."""
    draw = random.Random(SEED * 100 + turn)
    process, terminal = on_terminal(name)
    try:
        assert os.read(terminal, 5) == b"begun"
        time.sleep(draw.uniform(0, 0.9))
        os.write(terminal, b"\x03")
        status = process.wait(10)
        told = read_all(terminal)
    finally:
        process.kill()
        process.wait()
        os.close(terminal)
    assert status == -signal.SIGINT, told
    assert told.count("KeyboardInterrupt") == 1, told
    assert "node.py" not in told
    await_removal(name)


BACKGROUND_EXEC = """
import logging, sys, threading
import dsm_native as dsm

def audit(event, arguments):
    if event == "exec" and threading.current_thread() is not threading.main_thread():
        print(threading.current_thread().name, arguments[0].co_filename, flush=True)

if sys.argv[2] == "handler":
    logging.basicConfig()
sys.addaudithook(audit)
with dsm.Cluster(nodes=2, name=sys.argv[1], stripes=64) as cluster:
    cluster.map(abs, range(10))
"""


@pytest.mark.parametrize("logs", ["handler", "none"])
def test_no_background_thread_imports_or_evaluates_code(name, logs):
    """CPython exits with 1 instead of SIGINT if a thread evaluates a string after Ctrl-C."""
    command = [sys.executable, "-c", BACKGROUND_EXEC, name, logs]
    result = subprocess.run(command, env=environment(), capture_output=True, text=True, check=True)
    assert result.stdout == ""


def test_a_second_ctrl_c_leaves_nothing_either(name):
    for delay in (0.0, 0.01, 0.05):
        process, terminal = on_terminal(name)
        try:
            assert os.read(terminal, 5) == b"begun"
            time.sleep(0.4)
            os.write(terminal, b"\x03")
            time.sleep(delay)
            os.write(terminal, b"\x03")
            process.wait(10)
            read_all(terminal)
        finally:
            process.kill()
            process.wait()
            os.close(terminal)
        await_removal(name)


@pytest.mark.sweep
def test_sweep_does_not_touch_live_clusters(cluster):
    cluster["k"] = 1
    assert not [found for found in dsm.clean() if cluster.name in found]
    source = f"import dsm_native as dsm; print(dsm.attach({cluster.name!r})['k'])"
    assert run(source).stdout == "1\n"
