"""The operations that a forked child may perform with inherited handles."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
import time
import traceback
from pathlib import Path

import pytest
from processes import eventually, run

import dsm_native as dsm


def in_child(work):
    """Runs work() in a forked child; fails with its traceback."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            os.close(reader)
            work()
            status = 0
        except BaseException:
            os.write(writer, traceback.format_exc().encode()[-4000:])
        finally:
            os._exit(status)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        told = pipe.read().decode()
    assert os.waitpid(pid, 0)[1] == 0, told


def test_a_child_joins_at_first_use_under_its_own_identity(cluster):
    cluster["k"] = 1

    def work():
        assert cluster["k"] == 1
        cluster["k"] = 2
        mine = [entry for entry in cluster.stats()["participants"] if entry["pid"] == os.getpid()]
        assert [entry["kind"] for entry in mine] == ["client"]
        assert cluster.default.add("hits", 5) == 5

    in_child(work)
    assert cluster["k"] == 2
    assert cluster["hits"] == 5
    eventually(lambda: len(cluster.stats()["participants"]) == 4, "the child's slot is freed")


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_children_of_multiprocessing_exit_cleanly(cluster, method):
    context, barrier = multiprocessing.get_context(method), cluster.barrier("all", 2)
    for _ in range(2):
        child = context.Process(target=barrier.wait)
        child.start()
        barrier.wait(60)
        child.join()
    child = context.Process(target=wait_and_pause, args=(barrier,))
    child.start()
    barrier.wait(60)
    assert not barrier.broken
    child.kill()
    child.join()
    eventually(lambda: barrier.broken, "a killed party breaks the barrier")
    assert [failure.pid for failure in cluster.failures()] == [child.pid]


@pytest.mark.parametrize("held", ["view", "array"])
@pytest.mark.parametrize("inherited", [False, True])
def test_a_child_that_exits_with_mapped_data_breaks_no_barrier(cluster, held, inherited):
    cluster["large"] = bytes(100_000)
    barrier, kept = cluster.barrier("all", 2), []

    def hold():
        kept.append(cluster.default.view("large") if held == "view" else cluster.array("a", 8))

    def work():
        if not inherited:
            hold()
        barrier.wait(60)

    if inherited:
        hold()
    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    barrier.wait(60)
    child.join()
    eventually(lambda: len(cluster.stats()["participants"]) == 4, "the child's slot is freed")
    assert (child.exitcode, barrier.broken, cluster.failures()) == (0, False, [])


def test_an_owner_that_exits_with_a_view_is_no_failure(name):
    context, kept = multiprocessing.get_context("fork"), []
    created = context.Event()

    def own():
        cluster = dsm.Cluster(nodes=1, name=name, stripes=64)
        cluster["large"] = bytes(100_000)
        kept.extend([cluster, cluster.default.view("large")])
        created.set()
        cluster.barrier("all", 2).wait(60)

    owner = context.Process(target=own)
    owner.start()
    assert created.wait(60)
    with dsm.attach(name) as cluster:
        barrier = cluster.barrier("all", 2)
        assert cluster.stats()["participants"][0]["pins"]
        barrier.wait(60)
        owner.join()
        eventually(lambda: not cluster.stats()["participants"][0]["pins"], "the owner is retired")
        assert (owner.exitcode, barrier.broken, cluster.failures()) == (0, False, [])


def wait_and_pause(barrier):
    barrier.wait()
    signal.pause()


def test_children_that_do_nothing_leave_no_trace(cluster):
    for _ in range(20):
        in_child(lambda: None)
    assert len(cluster.stats()["participants"]) == 4


def test_parent_continues_after_its_child_closes(cluster):
    def work():
        cluster.close()
        with pytest.raises(dsm.ClosedError):
            cluster["k"]

    def use_and_close():
        cluster["k"] = 1
        cluster.close()
        cluster.close()

    in_child(work)
    in_child(use_and_close)
    assert cluster["k"] == 1
    assert cluster.map(lambda x: x + 1, [1]) == [2]


def test_tasks_submitted_before_a_fork_belong_to_the_parent(cluster):
    go = cluster.event("go")
    pool, asked = cluster.executor(), cluster.submit(go.wait)

    def work():
        with pytest.raises(dsm.ForkedError, match="before the fork"):
            asked.result()
        with pool:  # with --preload, a web server forks after the module has created it
            assert pool.submit(abs, -1).result(10) == 1
        assert issubclass(dsm.ForkedError, dsm.UsageError)
        assert cluster.map(str, [1]) == ["1"]

    in_child(work)
    go.set()
    assert pool.submit(abs, -2).result(10) == 2


def test_grandchildren(cluster):
    def work():
        in_child(lambda: cluster.default.add("n"))
        cluster.default.add("n")
        in_child(lambda: cluster.default.add("n"))

    in_child(work)
    assert cluster["n"] == 3


def test_an_attached_handle_is_inherited_as_well(cluster):
    other = dsm.attach(cluster.name)
    in_child(lambda: other.default.add("n"))
    other.default.add("n")
    assert cluster["n"] == 2
    other.close()


def test_handles_that_were_closed_stay_closed(cluster):
    other = dsm.attach(cluster.name)
    other.close()

    def work():
        with pytest.raises(dsm.ClosedError):
            other["k"]

    in_child(work)


def test_views_stay_valid_in_a_child(cluster):
    cluster["k"] = b"x" * 100_000
    view = cluster.default.view("k")

    def work():
        assert view == b"x" * 100_000
        cluster["k"] = b"y" * 100_000
        assert view == b"x" * 100_000
        assert cluster.default.view("k") == b"y" * 100_000

    in_child(work)
    assert view == b"x" * 100_000
    assert cluster["k"] == b"y" * 100_000


def test_fork_while_other_threads_write(cluster):
    stop = threading.Event()

    def churn(identity):
        while not stop.is_set():
            cluster[identity] = bytes(100_000)
            cluster.default.add("churn")

    pool = [threading.Thread(target=churn, args=(number,)) for number in range(3)]
    for thread in pool:
        thread.start()
    try:
        for _ in range(10):
            in_child(lambda: [cluster.default.add("children") for _ in range(20)])
    finally:
        stop.set()
        for thread in pool:
            thread.join()
    assert cluster["children"] == 200
    assert cluster.check().clean


def test_the_owners_exit_is_not_the_childs(name):
    """A child that goes through the interpreter's ordinary exit must not end the cluster."""
    source = f"""
import dsm_native as dsm, os, sys
cluster = dsm.Cluster(nodes=2, name={name!r}, stripes=64)
cluster["k"] = 1
for leave in (lambda: sys.exit(0), cluster.close, lambda: cluster.__exit__(None, None, None)):
    child = os.fork()
    if child == 0:
        cluster["k"]
        leave()
        sys.exit(0)
    status = os.waitpid(child, 0)[1]
    assert status == 0, status
print(cluster["k"], cluster.map(abs, [-1]))
"""
    result = run(source)
    assert (result.stdout, result.stderr) == ("1 [1]\n", ""), result.stderr


@pytest.mark.parametrize("first_use", ["cluster['k']", "attached = dsm.attach(cluster.name)"])
def test_a_childs_background_thread_runs_before_the_call_that_starts_it_returns(name, first_use):
    """Python 3.11.5 crashes if a thread first runs after the interpreter has finalized."""
    source = f"""
import _thread, dsm_native as dsm, os, sys
cluster = dsm.Cluster(nodes=1, name={name!r}, stripes=64)
cluster["k"] = 1
if os.fork() == 0:
    sys.setswitchinterval(100)  # the new thread runs only if this one waits
    before = _thread._count()
    {first_use}
    print(_thread._count() - before)
    sys.exit(0)
print(os.wait()[1])
"""
    result = run(source)
    assert (result.stdout, result.stderr) == ("1\n0\n", "")


def test_a_finalizing_interpreter_does_not_wait_for_a_thread_that_cannot_run():
    source = """
import os
from dsm_native._base import threads
threads._START_TIMEOUT_S = 1000
class Late:
    def __del__(self, start=threads.start_native, write=os.write, refusal=RuntimeError):
        try:
            start(int)
        except refusal:
            write(1, b"refused")
late = Late()
"""
    result = run(source)
    assert (result.stdout, result.stderr) == ("refused", "")


def test_a_child_survives_its_parent_for_a_while(name):
    source = f"""
import dsm_native as dsm, os, sys, time
cluster = dsm.Cluster(nodes=1, name={name!r}, stripes=64)
cluster["k"] = b"x" * 9000
view = cluster.default.view("k")
reader, writer = os.pipe()
child = os.fork()
if child == 0:
    os.close(writer)
    os.read(reader, 1)                 # until the parent has gone
    time.sleep(0.3)
    assert view == b"x" * 9000
    try:
        cluster["k"]
    except dsm.ClosedError:
        print("closed", flush=True)
    os._exit(0)
os.close(reader)
"""
    result = run(source)
    assert (result.stdout, result.stderr) == ("closed\n", "")


def test_fork_in_a_thread_while_the_parent_closes(name):
    for _ in range(3):
        cluster = dsm.Cluster(nodes=1, name=name, stripes=64)
        cluster["k"] = bytes(9000)
        view = cluster.default.view("k")
        closer = threading.Timer(0.002, cluster.close)
        closer.start()
        end = time.monotonic() + 0.02
        while time.monotonic() < end:
            in_child(lambda view=view: bytes(view))
        closer.join()
        assert view == bytes(9000)
        del view


def test_a_fork_leaves_a_file_alone_that_got_the_number_of_a_closed_segment(name, tmp_path):
    """A daemonizing program closes all descriptors, opens its log, and forks."""

    def become_a_daemon():
        log = os.open(tmp_path / "log", os.O_WRONLY | os.O_CREAT)
        links = {int(link.name): link.resolve() for link in Path("/proc/self/fd").iterdir()}
        taken = [os.dup2(log, n) for n, path in links.items() if path.parent == Path("/dev/shm")]
        os.write(log, b"first")
        in_child(lambda: [os.write(number, b".") for number in taken])

    with dsm.open(name):
        in_child(become_a_daemon)
    assert (tmp_path / "log").read_text().rstrip(".") == "first"


def test_child_of_a_daemon_thread_exits_after_its_cluster_has_stopped(name, tmp_path):
    source = """
import dsm_native as dsm, multiprocessing, signal, sys, threading
cluster = dsm.open(sys.argv[1], nodes=1, checkpoint_path=sys.argv[2], checkpoint_interval=600)
def stop_cluster():
    signal.alarm(20)
    cluster["used"] = True
    cluster._handle.stop()
child = multiprocessing.get_context("fork").Process(target=stop_cluster)
thread = threading.Thread(target=child.start, daemon=True)
thread.start()
thread.join()
child.join()
cluster._attachment.unlink()
print(child.exitcode)
"""
    result = run(source, name, str(tmp_path))
    assert result.stdout == "0\n", result.stderr


def test_only_a_child_that_uses_the_cluster_takes_a_final_checkpoint(name, tmp_path):
    with dsm.open(name, nodes=1, checkpoint_path=tmp_path, checkpoint_interval=600) as cluster:
        for count, work in enumerate([int, lambda: cluster.default.put("key", 1)]):
            child = multiprocessing.get_context("fork").Process(target=work)
            child.start()
            child.join()
            assert len(list(tmp_path.glob("*.json"))) == count
