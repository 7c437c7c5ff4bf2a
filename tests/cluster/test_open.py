"""Concurrent calls of `open` share one cluster, despite kills, until the last process leaves."""

from __future__ import annotations

import contextlib
import os
import pickle
import random
import signal
import subprocess
import sys
import threading

import psutil
import pytest
from children import Child
from processes import await_removal, environment, eventually, node_pids, run, segments_of, started

import dsm_native as dsm
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import sizes
from dsm_native._tools.cli import service


def small(name, **settings):
    return dsm.open(name, stripes=64, **settings)


def start_together(works):
    """Start children that all continue at once, when the test closes a pipe."""
    reader, writer = os.pipe()

    def waiting(work):
        def begin(send):
            os.close(writer)
            os.read(reader, 1)
            work(send)

        return begin

    children = [Child(waiting(work)) for work in works]
    os.close(reader)
    os.close(writer)
    return children


def identity(cluster):
    return sizes(cluster._handle)["identity"]


def test_forty_concurrent_opens_get_one_cluster(name):
    def work(send):
        cluster = small(name)
        cluster.default.add("n")
        send(identity(cluster))
        signal.pause()

    children = start_together([work] * 40)
    assert len({child.receive() for child in children}) == 1
    with small(name) as cluster:
        for child in children:
            child.kill()
            child.wait()
        assert cluster["n"] == 40
    await_removal(name)


def test_killed_creators_block_no_other_process(name):
    draw = random.Random(7)
    for _ in range(10):

        def work(send):
            small(name).default.add("n")
            send("in")
            signal.pause()

        children = start_together([work] * 4)
        for child in children[:2]:
            child.is_silent(draw.random() * 0.01)
            child.kill()
            assert child.wait() == signal.SIGKILL
        for child in children[2:]:
            while child.receive() != "in":
                pass
        with small(name) as cluster:
            assert 2 <= cluster["n"] <= 4
            for child in children[2:]:
                child.kill()
                child.wait()
        await_removal(name)


def test_data_of_killed_processes_lingers_for_the_next_one(name):
    with Child(
        lambda send: (small(name, linger=600).default.put("k", 1), send("put"), signal.pause())
    ) as child:
        child.receive()
    with dsm.Cluster(nodes=1, stripes=64):
        pass  # the start of another one removes nothing of it
    with small(name, linger=0) as cluster:
        assert cluster["k"] == 1
        assert cluster.check().clean
    await_removal(name)


def test_cluster_stops_when_its_last_user_leaves(name):
    def work(send):
        with small(name) as cluster:
            cluster["k"] = 1
            send("put")
            os.read(reader, 1)
            send(cluster["k"])

    reader, writer = os.pipe()
    with Child(work) as child:
        child.receive()
        with dsm.open(name) as cluster:
            assert cluster["k"] == 1
        os.write(writer, b"x")
        assert child.receive() == 1
        assert child.wait() == 0
    await_removal(name)


def test_cluster_opened_twice_needs_two_closes(name):
    cluster = small(name)
    again = dsm.open(name)
    assert again is cluster
    again.close()
    cluster["k"] = 1
    cluster.close()
    cluster.close()
    with pytest.raises(dsm.ClosedError):
        cluster["k"]
    await_removal(name)


def test_child_keeps_the_cluster_alive_after_its_parent_leaves(name):
    cluster = small(name)
    cluster["k"] = 1
    reader, writer = os.pipe()
    with Child(lambda send: (os.read(reader, 1), send(cluster["k"]), cluster.close())) as child:
        cluster.close()
        os.write(writer, b"x")
        assert child.receive() == 1
        assert child.wait() == 0
    await_removal(name)


def test_settings_that_were_given_and_differ_are_refused(name):
    with small(name, replication_factor=1, linger=0):
        with pytest.raises(dsm.UsageError, match=r"stripes=64.*128"):
            dsm.open(name, stripes=128)
        with dsm.open(name, stripes=64, replication_factor=1) as cluster:
            cluster["k"] = 1
    with pytest.raises(dsm.UsageError, match="colour"):
        dsm.open(name, colour="red")


def test_attach_waits_for_the_creator(name):
    made = Handle.create(name, 1, 1, 64, 0, (100, 1000, 3000, 0, 3000, 8000, 500, 1, 0), 7)
    found = []
    thread = threading.Thread(target=lambda: found.append(dsm.attach(name)))
    thread.start()
    thread.join(0.1)
    assert thread.is_alive()
    made.reveal()
    thread.join(20)
    found[0]["k"] = 1
    found[0].close()
    made.stop()
    made.unlink()
    made.close()


def test_opened_cluster_can_be_pickled(name):
    with small(name) as cluster:
        assert pickle.loads(pickle.dumps(cluster)) is cluster
        cluster["k"] = 1
        text = pickle.dumps(cluster)
        ran = run(f"import pickle; print(pickle.loads({text!r})['k'])")
        assert (ran.stdout, ran.stderr) == ("1\n", "")


def test_cluster_can_be_reopened_after_all_nodes_were_killed(name):
    run(f"import dsm_native as d; d.Cluster(1, name={name!r}, stripes=64, detach=True)['k'] = 1")
    old = dsm.attach(name)  # a web worker that lives on
    while node_pids(name):
        for pid in node_pids(name):
            with contextlib.suppress(ProcessLookupError):  # the previous round has killed it
                os.kill(pid, signal.SIGKILL)
    ran = run(f"import dsm_native as d; print(d.attach({name!r})['k'])")
    assert (ran.stdout, ran.stderr) == ("1\n", "")
    eventually(lambda: [info.state for info in old.nodes] == ["alive"], "the node is back")
    assert (
        run(f"import sys; from dsm_native.cli import main; main(['stop', {name!r}])").returncode
        == 0
    )
    old.close()
    await_removal(name)


def test_script_that_never_closes_leaks_nothing(name):
    assert run(f"import dsm_native as d; c = d.open({name!r}, stripes=64); c['k'] = 1").stderr == ""
    assert segments_of(name) == []


def test_tasks_of_any_participant_start_the_nodes(name):
    with small(name) as cluster:
        assert node_pids(name) == []
        assert {node.pid for node in cluster.nodes} == {None}  # 0 would be our group to os.kill()
        with Child(lambda send: send(dsm.open(name).map(abs, [-1, -2]))) as child:
            assert child.receive() == [1, 2]
            child.wait()
        assert node_pids(name)
        assert cluster.submit(lambda: dsm.open(name) is dsm.current()).result(60)
    await_removal(name)


def test_unused_cluster_lingers_for_the_requested_time(name):
    with small(name, linger=3) as cluster:
        cluster["k"] = 1
    assert segments_of(name)
    with dsm.open(name) as cluster:
        assert cluster["k"] == 1
    await_removal(name)


def guards(name):
    """Processes that see to the end of the cluster."""
    lines = [process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"])]
    return [line for line in lines if line[-2:] == ["dsm_native._guard_actions", name]]


@pytest.mark.sweep
def test_abandoned_cluster_is_removed_completely(name):
    with Child(lambda send: (small(name), send("in"), signal.pause())) as child:
        child.receive()
        eventually(lambda: guards(name), "somebody sees to it")
    await_removal(name)
    eventually(lambda: not guards(name), "and ends")


def test_non_blocking_acquire_gets_the_lock_of_a_killed_process(name):
    """This also holds if no node and no owner releases the lock."""

    def work(send):
        cluster = small(name)
        cluster.lock("l").acquire()
        cluster.semaphore("s", 1).acquire()
        send("held")
        signal.pause()

    with Child(work) as child, small(name) as cluster:
        child.receive()
        assert not cluster.lock("l").acquire(blocking=False)
        child.kill()
        child.wait()
        assert cluster.lock("l").acquire(blocking=False)
        assert cluster.semaphore("s", 1).acquire(blocking=False)


def test_checkpoints_continue_when_their_writer_is_killed(name, tmp_path):
    saving = {"checkpoint_interval": 0.1, "checkpoint_path": tmp_path / "saved"}

    def saved(key):
        try:
            with dsm.SavedCheckpoint(saving["checkpoint_path"]) as checkpoint:
                return checkpoint.find("default", key)
        except (dsm.DSMError, OSError):  # not yet
            return None

    def work(send):
        small(name, **saving)["first"] = 1
        send("in")
        signal.pause()

    with Child(work) as child:
        child.receive()
        with dsm.open(name, **saving) as cluster:
            eventually(
                lambda: os.path.exists(saving["checkpoint_path"]) and saved("first"), "it is saved"
            )
            child.kill()
            child.wait()
            cluster["second"] = 2
            eventually(lambda: saved("second"), "this process goes on")


def test_a_forked_child_that_asks_for_checkpoints_takes_them(name, tmp_path):
    def work(send):
        with small(name, checkpoint_interval=0.02, checkpoint_path=tmp_path):
            eventually(lambda: list(tmp_path.glob("*.json")), "it takes one")
            send("saved")
            signal.pause()

    with (
        small(name, checkpoint_interval=3600, checkpoint_path=tmp_path),
        Child(work) as child,
    ):
        assert child.receive() == "saved"


def test_handle_joins_the_recreated_cluster(name):
    with small(name) as cluster:
        cluster["k"] = 1
        region = cluster.region("r")
        assert service.stop(name) == []
        with pytest.raises(dsm.ClosedError):
            cluster["k"]
        source = f"import dsm_native as d; c = d.open({name!r}, stripes=64); c['k'] = 2; input()"
        with started(source + "\n") as other:
            eventually(lambda: not broken(lambda: cluster["k"]), "it has joined the new one")
            assert cluster["k"] == 2
            with pytest.raises(dsm.ClosedError):
                region.get("k")
            other.communicate("\n")
    await_removal(name)


def broken(call):
    try:
        call()
    except (dsm.ClosedError, KeyError):
        return True
    return False


def test_start_in_the_foreground_is_ready_and_ends_in_order(name):
    command = [sys.executable, "-m", "dsm_native", "start", name, "--nodes", "1", "--foreground"]
    with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE, text=True) as served:
        assert served.stdout.readline() == f"READY {name}\n"
        with dsm.open(name) as cluster:
            assert cluster.map(abs, [-1]) == [1]
        served.terminate()
        assert served.wait(30) == 0
    await_removal(name)


def test_regions_and_caches_belong_to_the_current_cluster(name):
    """This also holds if they are requested first, or through a framework's adapter."""
    from dsm_native.cachelib import Cache

    with small(name) as cluster:
        adapter = Cache(name, stripes=64, linger=0)
        adapter.set("k", 1)
        cluster.region("r")["k"] = cluster.cache("c")["k"] = 1
        assert service.stop(name) == []
        source = f"import dsm_native as d; c = d.open({name!r}, stripes=64); input()\n"
        with started(source) as other:
            eventually(lambda: not broken(lambda: cluster.cache("c").get("k")), "the cache is new")
            assert cluster.region("r").get("k") is None
            assert adapter.get("k") is None
            assert adapter.set("k", 2)
            other.communicate("\n")
        service.stop(name)  # the adapter keeps it
    await_removal(name)


def test_closing_a_second_attachment_does_not_affect_the_first():
    """The second attachment is dropped, as a temporary one would be.

    The first remains the default.
    """
    source = """
import gc, dsm_native as dsm
@dsm.memoize("results")
def double(number): return 2 * number
class Order: pass
def look(name):
    with dsm.attach(name) as other: return len(other.nodes)
with dsm.Cluster(nodes=1, stripes=64) as cluster:
    looked = look(cluster.name)
    gc.collect()
    cluster["order"] = Order()
    print(looked, double(1), cluster.submit(lambda: type(dsm.current()["order"]).__name__).result())
"""
    assert run(source).stdout == "1 2 Order\n"
