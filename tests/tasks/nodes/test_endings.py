"""Every way in which a cluster ends: by close, by exit, by collection, with its owner, without."""

from __future__ import annotations

import datetime
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from node_limits import set_limits
from processes import (
    TIMEOUT_S,
    await_collection,
    await_exit,
    await_removal,
    eventually,
    expect_line,
    run,
    segments_of,
    started,
)

import dsm_native as dsm

SMALL = "nodes=2, stripes=64"


ENDINGS = {
    "without close": "",
    "by exit": "raise SystemExit(0)",
    "dropped": "del cluster",
    "region only": "region = cluster.region('r'); del cluster; region['k'] = 1",
    "view only": "cluster['k'] = b'x' * 9000; view = cluster.default.view('k'); del cluster",
    "in a cycle": "cycle = [cluster]; cycle.append(cycle); del cluster, cycle",
    "kept by a module": "import builtins as b; b.kept = cluster; b.region = cluster.default",
    "at exit": "import atexit; atexit.register(lambda: cluster.region('r').put('k', 1))",
    "closed at exit": "import atexit; atexit.register(cluster.close)",
    "by a finaliser": "class C:\n    def __del__(self, c=cluster): c.close()\nkept = C()",
    "a daemon uses it": (
        "import threading\ndef work():\n    while True: cluster['k'] = bytes(9000); cluster['k']\n"
        "threading.Thread(target=work, daemon=True).start()"
    ),
    "with an attached handle": "other = dsm.attach(cluster.name); other['k'] = 1",
    "in a generator": "def g():\n    with cluster: yield\nkept = g(); next(kept)",
}


@pytest.mark.sampled(4)
@pytest.mark.parametrize("ending", ENDINGS)
def test_interpreter_exits_silently_in_any_order(name, ending):
    source = f"import dsm_native as dsm\ncluster = dsm.Cluster({SMALL}, name={name!r})\n"
    result = run(source + ENDINGS[ending])
    assert (result.stderr, result.returncode) == ("", 0)
    await_removal(name)


def test_thread_can_use_the_cluster_after_the_main_thread_exits(name):
    source = f"""
import threading, dsm_native as dsm
cluster = dsm.Cluster({SMALL}, name={name!r})
def work():
    threading.main_thread().join()
    cluster["k"] = "stored late"
    print(cluster["k"])
threading.Thread(target=work).start()
"""
    result = run(source)
    assert (result.stdout, result.stderr, result.returncode) == ("stored late\n", "", 0)
    await_removal(name)


def test_dropped_cluster_stops_while_the_program_continues(name):
    cluster = dsm.Cluster(nodes=2, name=name, stripes=64)
    cluster["k"] = 1
    pool = cluster.executor()
    assert list(pool.map(abs, [-1])) == [1]
    del cluster, pool
    await_collection(name)


def test_thread_may_close_a_cluster_that_others_are_using(name):
    for _ in range(5):
        cluster = dsm.Cluster(nodes=2, name=name, stripes=64)
        region = cluster.region("r")
        region["large"] = bytes(300_000)
        ends, working = [], set()

        def work(region=region, ends=ends, working=working):
            try:
                while True:
                    region.get_many(["large"] * 3)
                    region["large"] = bytes(300_000)
                    len(region), list(region), region.view("large")
                    working.add(threading.get_ident())
            except dsm.ClosedError:
                ends.append("closed")
            except BaseException as error:
                ends.append(repr(error))

        pool = [threading.Thread(target=work) for _ in range(4)]
        for thread in pool:
            thread.start()
        eventually(lambda done=working, ends=ends: len(done) == 4 or ends, "all threads work")
        cluster.close()
        for thread in pool:
            thread.join()
        assert ends == ["closed"] * 4


@pytest.mark.parametrize("opens", ["lock", "queue", "region"])
def test_a_handle_may_be_closed_while_threads_open_names(cluster, opens):
    def work(other, begun):
        with pytest.raises(dsm.ClosedError):  # noqa: PT012
            while True:
                if opens == "region":  # past the handle's cache of regions
                    other._handle.open_region("r", 1, True, False)
                else:
                    getattr(other, opens)("name")
                begun.set()

    with ThreadPoolExecutor(3) as pool:
        for _ in range(10):
            begun = threading.Event()
            with dsm.attach(cluster.name) as other:
                workers = [pool.submit(work, other, begun) for _ in range(3)]
                assert begun.wait(60)
            for worker in workers:
                worker.result()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("call", ["get", "put", "delete", "add", "get_many", "put_many"])
def test_a_handle_may_be_closed_while_a_key_is_encoded(cluster, call):
    class Closing(datetime.tzinfo):  # where another thread could come in
        def utcoffset(self, _moment):
            other.close()

    other = dsm.attach(cluster.name)
    key = datetime.datetime(2000, 1, 1, tzinfo=Closing())
    arguments = {"put": (key, 1), "get_many": ([key],), "put_many": ([(1, 1), (key, 1)],)}
    with pytest.raises(dsm.ClosedError):
        getattr(other.default, call)(*arguments.get(call, (key,)))


def test_a_detached_cluster_outlives_its_owner(name):
    source = f"""
import dsm_native as dsm
cluster = dsm.Cluster({SMALL}, name={name!r}, detach=True)
cluster["k"] = "left behind"
print(cluster.map(lambda x: x + 1, [1]))
"""
    result = run(source)  # returns although the nodes inherited its output
    assert (result.stdout, result.stderr, result.returncode) == ("[2]\n", "", 0)
    cluster = dsm.attach(name)
    try:
        assert cluster["k"] == "left behind"
        assert [node.state for node in cluster.nodes] == ["alive"] * 2
        assert len(segments_of(name)) == 3
        with pytest.raises(dsm.ClusterExistsError):
            dsm.Cluster(nodes=1, name=name)
    finally:
        cluster._handle.stop()
    await_removal(name)
    with pytest.raises(dsm.ClosedError):
        cluster["k"]
    cluster.close()


def test_a_detached_cluster_outlives_its_owners_death(name):
    source = f"""
import dsm_native as dsm, sys
cluster = dsm.Cluster({SMALL}, name={name!r}, detach=True)
cluster["k"] = "left behind"
print("ready", flush=True)
sys.stdin.readline()
"""
    with started(source) as owner:
        expect_line(owner, "ready")
        owner.kill()
        owner.wait()
    time.sleep(0.3)
    cluster = dsm.attach(name)
    assert cluster["k"] == "left behind"
    cluster._handle.stop()
    cluster.close()
    await_removal(name)


@pytest.mark.sweep  # another test could remove the segments first
def test_attach_removes_a_cluster_whose_processes_were_all_killed(name):
    source = f"""
import dsm_native as dsm, os, signal
cluster = dsm.Cluster({SMALL}, name={name!r}, recovery="none")  # a replacement would survive
pids = [node.pid for node in cluster.nodes]
print(*pids)
for number in (signal.SIGSTOP, signal.SIGKILL):
    for pid in pids:
        os.kill(pid, number)
os.kill(os.getpid(), signal.SIGKILL)
"""
    pids = map(int, run(source).stdout.split())
    await_exit(*pids)  # a killed process holds its locks until the kernel has freed it
    assert segments_of(name)
    with pytest.raises(dsm.ClusterNotFoundError):
        dsm.attach(name)
    assert not segments_of(name)


@pytest.mark.sweep
def test_sweep_retains_a_segment_that_no_process_has_mapped_yet(name):
    """The process that adds a node may be killed before another one has opened the segment."""
    with dsm.Cluster(nodes=1, name=name, stripes=64) as cluster:
        fresh = f"dsm-{os.getuid()}-{cluster.name}-n7"
        with open(f"/dev/shm/{fresh}", "xb") as file:
            file.truncate(4096)
        assert fresh not in dsm.clean()
        assert fresh in segments_of(name)
    eventually(
        lambda: dsm.clean() is not None and not segments_of(name), "it goes with its cluster"
    )


def test_current_is_for_nodes():
    with pytest.raises(dsm.UsageError, match="node"):
        dsm.current()


def test_no_resource_tracker_learns_of_segments(name):
    source = f"""
import dsm_native as dsm
from multiprocessing import resource_tracker
with dsm.Cluster({SMALL}, name={name!r}) as cluster:
    cluster["k"] = 1
    assert resource_tracker._resource_tracker._fd is None
"""
    assert run(source).stderr == ""


def outlive_the_cluster():
    """A task that keeps its node's process and threads alive after the cluster has stopped."""
    set_limits(BUSY_S=TIMEOUT_S)
    dsm.current().counter("waiting").add(1)
    time.sleep(TIMEOUT_S)


def measure_cpu_s(processes, window_s):
    before = sum(sum(process.cpu_times()[:2]) for process in processes)
    time.sleep(window_s)
    return sum(sum(process.cpu_times()[:2]) for process in processes) - before


def test_threads_of_a_node_do_not_spin_after_the_cluster_has_stopped(name):
    # At this rate a round of scrubbing lasts for minutes, so the next step is always due soon.
    with dsm.Cluster(nodes=3, name=name, stripes=4096, scrub_bytes_per_s=1024) as cluster:
        cluster.region("eventual", consistency="eventual")["key"] = 1
        cluster.region("raft", protocol="raft")["key"] = 1
        waiting = cluster.counter("waiting")
        nodes = [psutil.Process(node.pid) for node in cluster.nodes]
        for node in range(3):
            cluster.submit(outlive_the_cluster, node=node)
        eventually(lambda: waiting.get() == 3, "all nodes run the task")
        cluster._handle.stop()
        try:  # work that began before the stop may fall into the first window
            eventually(lambda: measure_cpu_s(nodes, 2) < 0.2, "the nodes are idle", timeout_s=8)
        finally:
            for node in nodes:
                node.kill()
