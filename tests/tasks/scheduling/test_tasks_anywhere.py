"""Tasks from any process of a cluster: attached, forked, killed; and tasks that wait for tasks."""

from __future__ import annotations

import ctypes
import fcntl
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent import futures

import pytest
from members import await_idle_nodes
from processes import eventually, expect_line, started

import dsm_native as dsm
from dsm_native._cluster.tasks import _creation_lock

lock = threading.RLock()


def double(number):
    return 2 * number


def answers(numbers):
    """Return the results that do not match the submitted numbers."""
    asked = {number: dsm.current().submit(double, number) for number in numbers}
    return {n: future.result(20) for n, future in asked.items() if future.result(20) != 2 * n}


def in_forked_child(work):
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.write(writer, repr(work()).encode())
        except BaseException as error:
            os.write(writer, repr(error).encode())
        finally:
            os._exit(0)
    os.close(writer)
    return pid, reader


def read_child_result(child):
    pid, reader = child
    with os.fdopen(reader) as pipe:
        text = pipe.read()
    os.waitpid(pid, 0)
    return text


def by_fork(numbers):
    child = in_forked_child(lambda: answers(range(100, 120)))
    return answers(numbers), read_child_result(child)


def by_process(numbers):
    context = multiprocessing.get_context("fork")
    queue = context.SimpleQueue()
    process = context.Process(target=lambda: queue.put(answers(range(100, 120))))
    process.start()
    mine = answers(numbers)
    theirs = queue.get()
    process.join()
    return mine, repr(theirs)


def by_pool(numbers):
    with multiprocessing.get_context("fork").Pool(2) as pool:
        waiting = pool.map_async(answers, [range(100, 110), range(110, 120)])
        mine = answers(numbers)
        return mine, repr(waiting.get(20)).replace("[{}, {}]", "{}")


def by_grandchild(numbers):
    child = in_forked_child(
        lambda: read_child_result(in_forked_child(lambda: answers(range(100, 120))))
    )
    return answers(numbers), read_child_result(child).strip("'")


@pytest.mark.parametrize("way", [by_fork, by_process, by_pool, by_grandchild])
def test_a_task_and_its_children_get_their_own_answers(shared, way):
    for _ in range(3):
        assert shared.submit(way, range(20)).result(60) == ({}, "{}")
    assert shared.map(way, [range(20)] * 4) == [({}, "{}")] * 4


def test_child_that_returns_from_the_task_sends_no_result(shared):
    assert shared.map(lambda n: (os.fork(), n)[1], range(10)) == list(range(10))
    assert shared.map(abs, range(-9, 0)) == list(range(9, 0, -1))


def test_attached_processes_submit(shared):
    script = f"""
import os, dsm_native as dsm
cluster = dsm.attach({shared.name!r})
print(cluster.map(lambda n: n * n, range(5)), cluster.submit(len, bytes(100_000)).result(20))
with cluster.executor(initializer=os.putenv, initargs=("A", "b")) as pool:
    print(sum(pool.map(abs, range(-1000, 0))))
"""
    asked = [
        subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True)
        for _ in range(3)
    ]
    mine = shared.map(double, range(5000))
    assert mine == [2 * number for number in range(5000)]
    for process in asked:
        assert process.communicate(timeout=60)[0] == "[0, 1, 4, 9, 16] 100000\n500500\n"


def test_queued_tasks_of_a_killed_process_do_not_start(shared):
    begun = shared.region("begun")
    script = f"""
import time, dsm_native as dsm
cluster = dsm.attach({shared.name!r})
def note(number):
    dsm.current().region("begun").add("n")
    time.sleep(0.2)
asked = [cluster.submit(note, number) for number in range(600)]
while not cluster.region("begun").get("n", 0):
    time.sleep(0.01)
print("sent", flush=True)
time.sleep(60)
"""
    process = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE)
    assert process.stdout.readline() == b"sent\n"
    process.send_signal(signal.SIGKILL)
    process.wait()
    eventually(
        lambda: process.pid not in {entry["pid"] for entry in shared.stats()["participants"]},
        "its end is dealt with",
    )
    with dsm.attach(shared.name) as successor:  # in its place
        assert successor.map(double, range(20)) == [2 * number for number in range(20)]
        await_idle_nodes(successor)  # a slow node may still be loading a task that it had claimed
        before = begun["n"]
        assert shared.map(double, range(20)) == [2 * number for number in range(20)]
        assert begun["n"] == before < 100


def test_no_task_waits_for_a_node_that_another_process_keeps_busy(shared, tmp_path):
    flag = str(tmp_path / "go on")

    def wait_for_flag():
        while not os.path.exists(flag):
            time.sleep(0.01)

    long = [shared.submit(wait_for_flag, node=number) for number in (0, 1)]
    try:
        with dsm.attach(shared.name) as other:
            assert [other.submit(double, n).result(20) for n in range(30)] == [*range(0, 60, 2)]
    finally:
        open(flag, "w").close()
    assert [future.result(20) for future in long] == [None, None]


def test_a_node_inside_a_long_task_is_not_sent_the_same_again_and_again(shared, tmp_path):
    flag = str(tmp_path / "go on")

    def wait_for_flag():
        while not os.path.exists(flag):
            time.sleep(0.01)
        return len(dsm.current()._subtasks._endpoint.deferred_tasks)

    long = shared.submit(wait_for_flag, node=1)
    try:
        eventually(long.running, "the node is inside the task")
        with dsm.attach(shared.name) as other:
            for _ in range(100):
                assert other.map(double, range(200)) == [*range(0, 400, 2)]
    finally:
        open(flag, "w").close()
    assert long.result(20) < 50


def part(number):
    time.sleep(0.01)
    return number


def under_a_named_lock(_):
    with dsm.current().lock("db"):
        return dsm.current().submit(part, 1).result()


def under_a_key_lock(_):
    with dsm.current().default.lock("db"):
        return sum(dsm.current().map(part, [1, 0]))


inside = 0


def under_a_reentrant_lock(_):
    global inside
    with lock:
        inside += 1
        alone = inside == 1
        dsm.current().submit(part, 1).result()
        inside -= 1
        return int(alone)


@pytest.mark.parametrize("work", [under_a_named_lock, under_a_key_lock, under_a_reentrant_lock])
def test_a_task_that_waits_keeps_its_locks_to_itself(name, work):
    def day(count):
        return dsm.current().map(work, range(count))

    with dsm.Cluster(nodes=1, name=name, stripes=64) as cluster:
        assert cluster.submit(day, 4).result(60) == [1] * 4
        assert cluster.map(work, range(4)) == [1] * 4


def test_task_that_another_task_waits_for_is_started(name):
    """The first task does not wait for a future, but for a side effect of its subtask."""

    def wait_for_subtask():
        queue = dsm.current().queue("news")
        dsm.current().submit(queue.put, "done")
        return queue.get(timeout=50)

    with dsm.Cluster(nodes=1, name=name, stripes=64) as cluster:
        assert cluster.submit(wait_for_subtask).result(60) == "done"


def test_node_with_unread_messages_recognizes_a_successor(name, tmp_path):
    """Both call their first function number 1; the node's mailbox is full as the second comes."""
    gate = open(tmp_path / "gate", "w")  # noqa: SIM115 - closing it opens the gate
    fcntl.flock(gate, fcntl.LOCK_EX)
    first = f"""
import ctypes, os, time, dsm_native as dsm
cluster = dsm.attach({name!r})
def work(_):
    return "the first one's"
def stay(path):  # with the interpreter's lock, so that no thread of the node reads
    with open(path) as gate:
        open(path + " reached", "w").close()
        ctypes.PyDLL(None).flock(gate.fileno(), 2)
cluster.submit(work, 0).result(20)
cluster.map(abs, range(20000))
asked = [cluster.submit(stay, {gate.name!r})]
while not os.path.exists({gate.name!r} + " reached"):
    time.sleep(0.01)
asked += [cluster.submit(work, size * "a") for size in 145 * [400] + 200 * [80]]
print("sent", flush=True)
input()
"""
    second = f"""
import dsm_native as dsm
cluster = dsm.attach({name!r})
def work(_):
    return "the second one's"
asked = cluster.submit(work, 0)
print("sent", flush=True)
print(asked.result(20), cluster.submit(work, 0).result(20))
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with dsm.Cluster(nodes=1, name=name, stripes=64) as cluster:
        with subprocess.Popen([sys.executable, "-c", first], **pipes) as process:
            assert process.stdout.readline() == "sent\n"
            process.kill()
        eventually(lambda: len(cluster.stats()["participants"]) == 2, "its end is dealt with")
        with subprocess.Popen([sys.executable, "-c", second], **pipes) as process:
            assert process.stdout.readline() == "sent\n"
            gate.close()
            assert process.stdout.read() == "the second one's the second one's\n"


def test_a_child_submits_though_a_thread_of_its_parent_was_just_beginning_to(shared):
    with dsm.attach(shared.name) as attached, _creation_lock.get():
        child = in_forked_child(lambda: attached.submit(double, 4).result(20))
    assert read_child_result(child) == "8"


def test_a_child_submits_though_a_thread_of_its_parent_was_importing_for_that(shared):
    script = f"""
import os, signal, sys, threading, dsm_native as dsm
cluster = dsm.attach({shared.name!r})
threading.Thread(target=cluster.submit, args=(abs, -1)).start()
while "dsm_native._tasks.scheduling.scheduler" not in sys.modules:
    pass
if os.fork() == 0:
    signal.alarm(20)
    print(cluster.submit(abs, -7).result(20), flush=True)
    os._exit(0)
os.wait()
"""
    assert subprocess.check_output([sys.executable, "-c", script], timeout=60) == b"7\n"


def test_a_fork_waits_for_every_import_that_the_first_tasks_need(shared):
    script = f"""
import sys, threading, dsm_native as dsm
from dsm_native._base.threads import importing
cluster = dsm.attach({shared.name!r})
guarded, unguarded = [], []
def probe(name):  # as a fork in another thread does
    if importing.acquire(blocking=False):
        importing.release()
        unguarded.append(name)
    else:
        guarded.append(name)
class Recorder:
    def find_spec(name, path, target=None):
        (thread := threading.Thread(target=probe, args=[name])).start()
        thread.join()
sys.meta_path.insert(0, Recorder)
assert cluster.submit(abs, -1).result(60) == 1
assert cluster.map(lambda size: len(bytes(size)), [1 << 20]) == [1 << 20]
assert cluster.executor().submit(bytes, 1 << 20).result(60) == bytes(1 << 20)
print("dsm_native._tasks.scheduling.scheduler" in guarded, unguarded)
"""
    assert subprocess.check_output([sys.executable, "-c", script], timeout=90) == b"True []\n"


def test_timely_result_is_not_a_timeout_if_its_submitter_is_late(shared):
    await_idle_nodes(shared)
    before = {node.pid for node in shared.nodes}
    assert shared.submit(double, 1, node=0).result(20) == 2  # imports this module
    answered = shared.submit(double, 4, node=0, task_timeout=0.3)
    ctypes.PyDLL(None).usleep(900_000)  # with the interpreter's lock
    assert answered.result(20) == 8
    assert shared.map(double, range(100)) == [*range(0, 200, 2)]
    assert {node.pid for node in shared.nodes} == before


def test_short_lived_clients_leak_nothing(shared, tmp_path):
    flag = str(tmp_path / "go on")

    def wait_for_flag(_data):
        while not os.path.exists(flag):
            time.sleep(0.01)

    try:
        for size in range(100_000, 100_010):
            attached = dsm.attach(shared.name)
            for _ in range(4):
                attached.submit(wait_for_flag, bytes(size))
            attached._close(waits=False)
    finally:
        open(flag, "w").close()
    lent = shared._scheduler.payloads._keys
    eventually(lambda: len(lent()) <= 2, "what they had lent is gone")


def test_client_that_receives_no_results_blocks_no_other(shared):
    script = f"""
import os, signal, dsm_native as dsm
cluster = dsm.attach({shared.name!r})
cluster.map(abs, range(20000))
asked = [cluster.submit(bytes, 8000, task_timeout=5) for _ in range(300)]
os.kill(os.getpid(), signal.SIGSTOP)
print({{len(future.result(20)) for future in asked}})
"""
    command = [sys.executable, "-c", script]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)
        try:
            for number in (0, 1):
                assert shared.submit(double, 4, node=number).result(20) == 8
        finally:
            process.send_signal(signal.SIGCONT)
        assert process.communicate(timeout=60)[0] == "{8000}\n"


def test_no_task_waits_for_a_node_that_is_not_replaced(name):
    with dsm.Cluster(nodes=2, name=name, stripes=64, recovery="none") as cluster:
        pids = {entry["node"]: entry["pid"] for entry in cluster.stats()["participants"]}
        with dsm.attach(name) as attached:
            for number, others in ((0, 8), (1, None)):
                assert attached.submit(double, 4, node=number).result(20) == 8
                os.kill(pids[number], signal.SIGKILL)
                with pytest.raises(dsm.WorkerLostError, match="recovery='none'"):
                    attached.submit(double, 4, node=number).result(20)
                if others:
                    assert attached.submit(double, 4).result(20) == others
            with pytest.raises(dsm.WorkerLostError, match="recovery='none'"):
                attached.submit(double, 4).result(20)


def test_future_shows_its_outcome_before_and_after_it_is_read(shared):
    good, bad = shared.submit(list, "ab"), shared.submit(divmod, 1, 0)
    futures.wait([good, bad], timeout=20)
    assert "a result not read yet" in repr(good)
    assert "an exception not read yet" in repr(bad)
    assert good.result() == ["a", "b"]
    assert isinstance(bad.exception(), ZeroDivisionError)
    assert "returned list" in repr(good)
    assert "raised ZeroDivisionError" in repr(bad)


OWNER = """
import dsm_native as dsm, sys
with dsm.Cluster(nodes=1, name=sys.argv[1]):
    print("ready", flush=True)
    sys.stdin.readline()
"""


def test_futures_end_with_a_cluster_that_another_process_stops(name):
    with started(OWNER, name) as owner:
        expect_line(owner, "ready")
        with dsm.attach(name) as cluster:
            waiting = [cluster.submit(time.sleep, 60) for _ in range(3)]
            called = threading.Event()
            waiting[0].add_done_callback(lambda _: called.set())
            owner.stdin.write("\n")
            owner.stdin.flush()
            assert called.wait(20)  # no caller asks for a result
            assert not futures.wait(waiting, timeout=20).not_done
            assert {type(future.exception()) for future in waiting} == {dsm.ClosedError}
