"""A process that exits or closes in order finishes its work, and passes its roles to others."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import sys
import threading

import pytest
from processes import eventually, run, started

import dsm_native as dsm
from dsm_native.cli import main


def consume_in_thread(queue):
    def consume():
        with contextlib.suppress(dsm.ClosedError):
            queue.get()

    threading.Thread(target=consume).start()


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="newer versions join the threads first")
def test_a_childs_exit_ends_a_thread_that_waits_in_the_cluster(cluster):
    context = multiprocessing.get_context("fork")
    child = context.Process(target=consume_in_thread, args=(cluster.queue("empty"),))
    child.start()
    child.join(60)
    assert child.exitcode == 0


def count_slowly(region):
    threading.Event().wait(0.02)
    region.add("done", 1)


def test_a_child_finishes_the_tasks_of_its_open_executor(cluster):
    def submit():
        executor = cluster.executor()
        for _ in range(20):
            executor.submit(count_slowly, cluster.default)

    child = multiprocessing.get_context("fork").Process(target=submit)
    child.start()
    child.join()
    assert (child.exitcode, cluster.default.get("done")) == (0, 20)


LATE_IMPORTS = """
import sys, threading
import dsm_native as dsm
def work():
    threading.main_thread().join()
    print(cluster.submit(abs, -1).result())
    cluster.cache("a", save=print, write="back", flush_delay=1000)["saved"] = 2
cluster = dsm.attach(sys.argv[1])
threading.Thread(target=work).start()
"""


def test_a_thread_that_outlives_the_main_thread_can_use_tasks_and_caches(cluster):
    done = run(LATE_IMPORTS, cluster.name)
    assert (done.stdout, done.stderr) == ("1\nsaved 2\n", "")


WRITE_BACK = """
import asyncio, multiprocessing, sys
import dsm_native as dsm
async def save_in_thread(key, value):
    await asyncio.to_thread(print, key, value)
def write(cluster, name, save):
    cache = cluster.cache(name, save=save, write="back", flush_delay=1000)
    cache["saved"] = name
    return cache
cluster = dsm.open(sys.argv[1], stripes=64)
"""
WRITERS = {
    "thread pool": "write(cluster, 'a', save_in_thread)",
    "thread pool in a child": "fork = multiprocessing.get_context('fork')\n"
    "child = fork.Process(target=write, args=(cluster, 'a', save_in_thread))\n"
    "child.start(); child.join()",
    "second attachment": "cache = write(dsm.attach(cluster), 'a', print)",
}


@pytest.mark.parametrize("writer", WRITERS)
def test_the_exit_saves_a_write_back_cache(name, writer):
    done = run(WRITE_BACK + WRITERS[writer], name)
    assert done.stdout == "saved a\n", done.stderr


def test_nodes_are_replaced_after_their_owner_has_closed_with_an_array(name):
    with dsm.Cluster(nodes=2, name=name, stripes=64, detach=True) as owner:
        array = owner.array("a", 8)
    try:
        with dsm.attach(name) as cluster:
            os.kill(cluster.nodes[0].pid, signal.SIGKILL)
            eventually(lambda: cluster.nodes[0].incarnation == 2, "the node is replaced")
            assert [failure.member for failure in cluster.failures()] == ["node"]
    finally:
        main(["stop", name])
    del array


ATTACHED = """
import sys
import dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
print(flush=True)
input()
"""


def test_the_log_passes_on_from_a_process_that_has_closed_with_an_array(name, caplog):
    arrays = []
    with dsm.open(name, stripes=64):
        keeper = dsm.attach(name)
    with keeper:
        for _ in range(2):
            with dsm.open(name) as cluster, started(ATTACHED, name) as client:
                arrays.append(cluster.array("a", 8))
                client.stdout.readline()
                client.kill()
                eventually(lambda: f"(pid {client.pid}) died" in caplog.text, "the death is logged")


def test_checkpoints_pass_on_from_a_process_that_has_closed_with_an_array(name, tmp_path):
    arrays, schedule = [], {"checkpoint_path": tmp_path, "checkpoint_interval": 0.05}
    with dsm.open(name, stripes=64):
        keeper = dsm.attach(name)
    with keeper:
        for turn in range(2):
            before = set(tmp_path.iterdir())
            with dsm.open(name, **schedule) as cluster:
                arrays.append(cluster.array("a", 8))
                cluster["turn"] = turn
                eventually(lambda old=before: set(tmp_path.iterdir()) - old, "a checkpoint starts")
