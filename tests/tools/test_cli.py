"""The `dsm` command: its output, exit statuses and side effects."""

from __future__ import annotations

import datetime
import enum
import json
import os
import signal
import subprocess
import sys
import threading
import uuid

import numpy as np
import pytest
from processes import (
    await_exit,
    await_removal,
    environment,
    eventually,
    node_pids,
    run,
    segments_of,
    started,
    stop,
)

import dsm_native as dsm
from dsm_native import cli
from dsm_native.prometheus import generate_latest


def dsm_command(*arguments, timeout=100):
    return subprocess.run(
        [sys.executable, "-m", "dsm_native", *arguments],
        env=environment(), capture_output=True, text=True, timeout=timeout, check=False,
    )  # fmt: skip


def json_output(*arguments):
    """Return the parsed output of a command with --json."""
    result = dsm_command(*arguments, "--json")
    assert (result.returncode, result.stderr) == (0, "")
    return [json.loads(line) for line in result.stdout.splitlines()]


def kill_whole_cluster(name):
    """Create a cluster and kill all its processes at once, so that none cleans up."""
    source = f"""
import dsm_native as dsm
cluster = dsm.Cluster(nodes=2, name={name!r}, stripes=64)
print(*(node.pid for node in cluster.nodes), flush=True)
input()
"""
    with started(source) as owner:
        victims = [*map(int, owner.stdout.readline().split()), owner.pid]
        stop(*reversed(victims))  # the owner too, or it would replace a node
        for pid in victims:
            os.kill(pid, signal.SIGKILL)
        await_exit(*victims)


def output_for_dead_cluster(name, command, expected):
    """Return the command's output for a dead cluster. Another test may have just removed it."""
    for _ in range(20):
        kill_whole_cluster(name)
        result = dsm_command(command)
        assert (result.returncode, result.stderr) == (0, "")
        if expected in result.stdout:
            return result.stdout
    raise AssertionError(result.stdout)


@pytest.mark.sweep
def test_ls_lists_running_clusters_and_counts_dead_ones(cluster):
    cluster["k"] = 1
    dead = f"{cluster.name}.dead"
    lines = output_for_dead_cluster(dead, "ls", "`dsm clean` removes them").splitlines()
    mine = [line for line in lines if line.startswith(cluster.name + " ")]
    assert len(mine) == 1
    assert "nodes 3/3 alive" in mine[0]
    assert not any(line.startswith(dead) for line in lines)
    assert cluster.name in [entry["name"] for entry in json_output("ls")[0]["clusters"]]
    dsm.clean()


def test_stat_reports_nodes_regions_and_participants(cluster):
    cluster.region("the prices").update({number: number for number in range(50)})
    killed = cluster.nodes[2].pid
    os.kill(killed, signal.SIGKILL)
    eventually(
        lambda: (cluster.nodes[2].incarnation, cluster.nodes[2].state) == (2, "alive"),
        "its process is replaced",
    )
    result = dsm_command("stat", cluster.name)
    assert (result.returncode, result.stderr) == (0, "")
    assert f"cluster {cluster.name}: 64 stripes, replication factor 2" in result.stdout
    assert f"node 0: alive, pid {cluster.nodes[0].pid}" in result.stdout
    assert result.stdout.count(" ms ago, ") == 3
    assert f"node 2: alive, pid {cluster.nodes[2].pid}" in result.stdout
    assert "region 'the prices': 50 objects" in result.stdout
    assert f"node 2, pid {killed}, detected by kernel" in result.stdout
    assert f"owner: pid {os.getpid()}" in result.stdout


@pytest.fixture
def unscrubbed(name):
    """A cluster in which only the command checks for corruption."""
    with dsm.Cluster(3, 2, name=name, stripes=64, scrub_bytes_per_s=0) as cluster:
        yield cluster


def test_check_reports_by_output_and_exit_status(unscrubbed):
    cluster = unscrubbed
    cluster.default.update(dict.fromkeys(range(100), b"x" * 100))
    result = dsm_command("check", cluster.name)
    assert (result.returncode, result.stderr) == (0, "")
    assert "64 stripes, 100 objects" in result.stdout
    assert "0 problems" in result.stdout

    damage_one_object(cluster.name)
    result = dsm_command("check", cluster.name)
    assert result.returncode == 1
    assert "problem: " in result.stdout
    assert dsm_command("check", cluster.name, "--repair").returncode in (0, 1)
    result = dsm_command("check", cluster.name)
    assert result.returncode == 0, result.stdout
    assert cluster.default.get_many(range(100)) == [b"x" * 100] * 100


def damage_one_object(name):
    """Flip a bit of a value in the first node's segment."""
    path = next(f"/dev/shm/{found}" for found in segments_of(name) if found.endswith("-n0"))
    with open(path, "r+b") as segment:
        offset = 0
        while b"x" * 100 not in (part := segment.read(1 << 20)):
            assert part, "no object lies in this segment"
            offset = segment.tell()
        segment.seek(offset + part.index(b"x" * 100) + 50)
        segment.write(b"y")


@pytest.mark.sweep
def test_clean_removes_only_dead_clusters(cluster):
    dead = f"{cluster.name}.dead"
    output_for_dead_cluster(dead, "clean", f"removed dsm-{os.geteuid()}-{dead}-n1")
    assert not segments_of(dead)
    cluster["k"] = 1
    assert len(segments_of(cluster.name)) == 4


@pytest.mark.sweep
def test_dry_run_lists_what_clean_removes_and_removes_nothing(cluster):
    dead = f"{cluster.name}.dead"
    kill_whole_cluster(dead)
    before = set(segments_of(dead))
    (preview,) = json_output("clean", "--dry-run")
    assert len(before) == 3
    assert set(segments_of(dead)) == before <= set(preview["would_remove"])
    assert sorted(json_output("clean")[0]["removed"]) == sorted(preview["would_remove"])


def test_stop_ends_a_detached_cluster(name):
    run(f"import dsm_native as dsm; dsm.Cluster(nodes=2, name={name!r}, stripes=64, detach=True)")
    assert len(node_pids(name)) == 2
    result = dsm_command("stop", name)
    assert (result.returncode, result.stdout, result.stderr) == (0, f"{name} stopped\n", "")
    await_removal(name)
    with dsm.Cluster(nodes=1, name=name, stripes=64) as cluster:
        cluster["k"] = 1


def test_stop_ends_a_cluster_under_its_owner(name):
    cluster = dsm.Cluster(nodes=2, name=name, stripes=64)

    def reap():  # the nodes are the owner's children until it waits for them
        eventually(lambda: cluster.closed, "the command stops the cluster", 60)
        cluster.close()

    reaper = threading.Thread(target=reap)
    reaper.start()
    result = dsm_command("stop", name)
    assert result.returncode in (0, 1)
    with pytest.raises(dsm.ClosedError):
        cluster["k"]
    reaper.join()


def test_stop_that_was_overtaken_spares_the_next_cluster_of_the_name(name):
    first = dsm.Cluster(nodes=2, name=name, stripes=64)
    late = dsm.attach(name)
    first.close()
    with dsm.Cluster(nodes=2, name=name, stripes=64) as second:
        late._handle.stop()
        late._handle.unlink()
        late.close()
        second["k"] = 1
        assert second["k"] == 1
        assert len(segments_of(name)) == 3


@pytest.mark.parametrize("command", ["stat", "check", "stop"])
def test_unknown_clusters_are_a_short_error(command, name):
    result = dsm_command(command, name)
    assert result.returncode == 1
    assert result.stdout == ""
    assert result.stderr.startswith(f"dsm {command}: no cluster named '{name}'")
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize("arguments", [[], ["frobnicate"], ["stat"], ["demo", "--nodes", "x"]])
def test_wrong_usage_has_status_two(arguments):
    result = dsm_command(*arguments)
    assert result.returncode == 2
    assert "usage: dsm" in result.stderr


def test_the_demo_does_real_work_and_cleans_up():
    result = dsm_command("demo", "--nodes", "3", "--height", "80")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "all matched" in result.stdout
    assert "One of them is killed midway" in result.stdout
    assert "@@@@@@@@" in result.stdout  # the picture


def test_bench_prints_measurements():
    result = dsm_command("bench", "--nodes", "2")
    assert result.returncode == 0, result.stderr
    assert "get" in result.stdout
    assert "ns" in result.stdout


def test_top_shows_tasks_and_nodes(cluster):
    assert cluster.map(abs, range(-40, 0)) == list(range(40, 0, -1))
    counted = "dsm_node_tasks_total"  # a node counts a task after it has answered

    def count_tasks():
        lines = generate_latest(cluster).decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(counted))

    eventually(lambda: count_tasks() == 40, "the tasks are counted")
    result = dsm_command("top", "--once", cluster.name)
    assert (result.returncode, result.stderr) == (0, "")
    rows = [line.split() for line in result.stdout.splitlines()]
    nodes = [row for row in rows if row[0] in ("0", "1", "2")]
    assert [int(row[1]) for row in nodes] == [node.pid for node in cluster.nodes]
    assert sum(int(row[8]) for row in nodes) == 40


def test_top_shows_waiters_and_holders(cluster):
    lock, jobs, locks = cluster.lock("printer"), cluster.queue("jobs"), cluster.region("shop")
    array = cluster.array("grid", 4)

    def quiet():
        return dsm_command("top", "--once", cluster.name).stdout

    assert "waited for by" not in quiet()
    over = threading.Event()

    def take():
        jobs.get()
        over.set()

    with lock, locks.lock(("till", 1)), array.writing(), cluster.lock("nobody wants it"):
        waiting = [
            threading.Thread(target=lambda: lock.acquire() and lock.release()),
            threading.Thread(target=take),
        ]
        for thread in waiting:
            thread.start()
        shown: list[str] = []

        def all_wait():
            shown[:] = quiet().splitlines()
            return sum("waited for by" in line for line in shown) == 2

        eventually(all_wait, "both are shown")
        mine = f"held by pid {os.getpid()} (state "
        waits = f", waited for by pid {os.getpid()}"
        assert any(
            line.startswith(f"lock 'printer', {mine}") and line.endswith(waits) for line in shown
        )
        assert f"queue 'jobs': 0 items{waits}" in shown
        assert "array 'grid': open blocks: 1 writing, 0 reading" in shown
        assert any(f"lock of key ('till', 1) of region 'shop', {mine}" in line for line in shown)
        assert not lock.acquire(False)
        jobs.put(1)
        assert over.wait(20)
    for thread in waiting:
        thread.join(20)
    eventually(lambda: "waited for by" not in quiet(), "nobody waits any more")


def test_objects_are_put_listed_and_read_as_python_literals(cluster):
    def output_of(*arguments, status=0):
        result = dsm_command(*arguments)
        assert result.returncode == status, result.stderr
        return result.stdout

    for key, value in (("acme", "41.5"), ("42", "[1, 2]"), ("('till', 1)", "hello"), ("'42'", "x")):
        assert output_of("put", cluster.name, key, value) == ""
    assert dict(cluster.default) == {"acme": 41.5, 42: [1, 2], ("till", 1): "hello", "42": "x"}
    keys = output_of("keys", cluster.name).splitlines()
    assert sorted(keys) == ["'42'", "('till', 1)", "42", "acme"]
    assert [output_of("get", cluster.name, key) for key in sorted(keys)] == [
        "x\n", "hello\n", "[1, 2]\n", "41.5\n"
    ]  # fmt: skip
    assert output_of("keys", cluster.name, "a*") == "acme\n"
    assert json_output("get", cluster.name, "42") == [[1, 2]]
    output_of("delete", cluster.name, "42", "acme")
    assert "there is no key 'acme'" in dsm_command("delete", cluster.name, "acme").stderr
    assert "has no key 'acme'" in dsm_command("get", cluster.name, "acme").stderr
    output_of("get", cluster.name, "acme", "--region", "nowhere", status=2)


def test_json_for_programs_and_several_names(cluster, name):
    cluster.queue("jobs").put(1)
    with cluster.lock("printer"):
        (stat,) = json_output("stat", cluster.name)
    assert stat["queues"]["jobs"]["length"] == 1
    assert [(lock["name"], lock["holder"]) for lock in stat["locks"]] == [("printer", os.getpid())]
    assert json_output("metrics", cluster.name)[0]['dsm_queue_items{queue="jobs"}'] == 1
    assert json_output("top", "--once", cluster.name)[0]["name"] == cluster.name
    both = dsm_command("check", "nowhere", cluster.name)  # one failure does not stop the others
    assert both.returncode == 1
    assert "no cluster named 'nowhere'" in both.stderr
    assert "0 problems" in both.stdout


def test_a_closed_pipe_is_no_error(cluster):
    cluster.default.update(dict.fromkeys(range(50_000), 0))
    command = f"{sys.executable} -m dsm_native keys {cluster.name}"
    script = f"set -o pipefail; {command} | head -1; echo ${{PIPESTATUS[0]}}"
    ran = subprocess.run(
        ["bash", "-c", script], env=environment(), capture_output=True, text=True, check=False
    )
    assert ran.stderr == ""
    assert ran.stdout.splitlines()[1:] == ["141"]


def test_version_and_completion_script(cluster):
    assert dsm_command("--version").stdout == f"dsm {dsm.__version__}\n"
    script = dsm_command("completion", "bash").stdout
    words = f"COMP_WORDS=(dsm stat {cluster.name[:2]}); COMP_CWORD=2"
    ran = subprocess.run(
        ["bash", "-c", f'{script}\n{words}\n_shtab_dsm\necho "${{COMPREPLY[@]}}"'],
        capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert cluster.name in ran.stdout.split()


def test_json_output_is_valid_and_has_the_complete_array(cluster):
    cluster["found"] = [np.arange(2000), np.float32(0.5), float("nan")]
    assert json_output("get", cluster.name, "found") == [[[*range(2000)], 0.5, "nan"]]


def test_the_foreground_is_for_one_cluster(name):
    assert dsm_command("start", "--foreground", name, name).returncode == 2


def test_stat_does_not_say_that_an_opened_cluster_stays(name):
    with dsm.open(name):
        assert "ends when the last process has left" in dsm_command("stat", name).stdout


def test_stat_shows_no_heartbeat_for_an_unstarted_node(name):
    with dsm.open(name):
        assert "node 0: unstarted, pid -, heartbeat -," in dsm_command("stat", name).stdout


class Colour(enum.Enum):
    RED = 1


def first(siblings):
    return siblings[0].value


def test_regions_are_inspected_without_the_code_of_their_program(cluster, monkeypatch):
    monkeypatch.setitem(sys.modules, "elsewhere", sys.modules[__name__])
    monkeypatch.setattr(Colour, "__module__", "elsewhere")
    cluster.region("carts", consistency="eventual", conflict="elsewhere:first")
    cluster[Colour.RED] = 1
    assert "carts" in json_output("stat", cluster.name)[0]["regions"]
    result = dsm_command("keys", cluster.name)
    assert result.stderr.startswith("dsm keys: cannot decode the stored key elsewhere.Colour.RED")


def test_listed_keys_are_accepted_as_arguments(cluster, capsys):
    noon = datetime.datetime(2026, 1, 2, 12, tzinfo=datetime.UTC)
    keys = [uuid.uuid4(), (noon, noon.date(), 1), datetime.timedelta(1), " 1", "1if", "\udc80"]
    cluster.default.update(dict.fromkeys(keys, 0))
    assert cli.main(["keys", cluster.name]) == 0
    assert cli.main(["delete", cluster.name, *capsys.readouterr().out.splitlines()]) == 0
    assert len(cluster.default) == 0


def test_json_may_come_first_and_is_all_that_the_demo_prints(capsys):
    assert cli.main(["--json", "demo", "--nodes", "2", "--height", "16"]) == 0
    assert json.loads(capsys.readouterr().out)["good"]
    assert cli.main(["demo", "--nodes", "0"]) == cli.main(["demo", "--height", "5"]) == 2


def test_output_that_cannot_be_written_is_no_traceback(shared):
    reader, closed = os.pipe()
    os.close(reader)
    with open(closed, "w") as pipe, open("/dev/full", "w") as full:
        for out, words, status in ((pipe, ["--version"], 141), (full, ["stat", shared.name], 1)):
            ran = subprocess.run(
                [sys.executable, "-m", "dsm_native", *words],
                env={**environment(), "PYTHONUNBUFFERED": ""},
                stdout=out, stderr=subprocess.PIPE, text=True, check=False,
            )  # fmt: skip
            assert (ran.returncode, "Traceback" in ran.stderr) == (status, False), ran.stderr
