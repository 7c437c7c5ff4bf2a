"""Detached tasks outlive their submitter, and any process can fetch their outcome."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import signal
import sys
import time
from concurrent import futures

import numpy as np
import pytest
from processes import eventually, run

import dsm_native as dsm
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._tasks.residents import registry
from dsm_native._tasks.residents.ledger import Ledger
from dsm_native._tools.cli.service import stop as stop_cluster
from dsm_native._tools.cli.top import resident_lines
from dsm_native.scale import HostsExecutor

TIMEOUT_S = 60

LEAVES = """
import dsm_native as dsm, os, signal, sys, time
name, folder, how = sys.argv[1:]

def report(day):
    while not os.path.exists(f"{folder}/go"):
        time.sleep(0.01)
    open(f"{folder}/report-{day}", "w").close()

cluster = dsm.Cluster(nodes=1, name=name) if how.startswith("owner") else dsm.open(name, nodes=1)
jobs = cluster.executor(detach=True)
for day in range(3):
    jobs.submit(report, day)
os.close(1), os.close(2)
if how.endswith("killed"):
    os.kill(os.getpid(), signal.SIGKILL)
cluster.close()
"""


def test_a_buffered_map_reads_only_as_far_as_its_buffer(one):
    jobs, numbers = one.executor(detach=True), iter(range(6))
    results = jobs.map(pow, numbers, [2] * 9, buffersize=2)
    assert (next(results), next(numbers)) == (0, 3)
    assert list(results) == [1, 4, 16, 25]
    with pytest.raises(ValueError, match="buffersize"):
        jobs.map(abs, [1], buffersize=0)


def test_map_refuses_chunks_only_if_they_would_matter(one):
    jobs = one.executor(detach=True)
    assert list(jobs.map(len, [[1], [2]], chunksize=2)) == [1, 1]
    with pytest.raises(dsm.UsageError, match="chunksize"):
        jobs.map(list.pop, [[1, 2]] * 2, chunksize=2)


def hold(label):
    cluster = dsm.current()
    cluster.default.add(f"{label} starts")
    while label not in cluster:
        time.sleep(0.01)
    return label


def held(cluster, label, **settings):
    future = cluster.executor(detach=True, **settings).submit(hold, label)
    eventually(lambda: f"{label} starts" in cluster, "the task has started")
    return future


@pytest.mark.parametrize("how", ["client killed", "owner closes"])
def test_tasks_keep_the_cluster_alive_until_they_end(name, tmp_path, how):
    script = tmp_path / "leaves.py"
    script.write_text(LEAVES)
    pid = os.spawnv(os.P_NOWAIT, sys.executable, [sys.executable, script, name, tmp_path, how])
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == (-9 if "killed" in how else 0)
    (tmp_path / "go").touch()
    eventually(lambda: len([*tmp_path.glob("report-*")]) == 3, "the tasks have run")
    stop_cluster(name)  # the unread results hold it
    assert sorted(path.name for path in tmp_path.glob("report-*")) == [
        f"report-{day}" for day in range(3)
    ]


def test_another_process_fetches_results_and_exceptions_by_id(one):
    jobs = one.executor(detach=True)
    array, failed = jobs.submit(np.arange, 100_000), jobs.submit(lambda: 1 / 0)
    source = """
import dsm_native as dsm, sys
cluster = dsm.attach(sys.argv[1])
print(cluster.task(sys.argv[2]).result().sum(), repr(cluster.task(sys.argv[3]).exception()))
"""
    assert run(source, one.name, array.id, failed.id).stdout.split(" ", 1) == [
        "4999950000",
        "ZeroDivisionError('division by zero')\n",
    ]
    assert "1 / 0" in str(failed.exception().__cause__)
    assert pickle.loads(pickle.dumps(array)).result().flags.writeable


def test_expired_result_is_unknown_and_its_memory_is_freed(one):
    future = one.executor(detach=True, result_ttl=0.01).submit(abs, -1)
    ledger = Ledger(one._handle)
    eventually(lambda: future.id not in ledger.calls, "the task has finished")
    eventually(lambda: future.id not in ledger.states, "a node has deleted the result")
    for unknown in (future.id, "", "é" * 70_000):
        with pytest.raises(dsm.KeyNotFoundError):
            one.task(unknown)


def test_futures_work_with_asyncio_and_as_arguments(one):
    async def main():
        return await asyncio.get_running_loop().run_in_executor(jobs, pow, 2, 5)

    with one.executor(detach=True) as jobs:
        first = held(one, "input")
        second = jobs.submit(str.upper, first)
        failed = jobs.submit(abs, jobs.submit(int, second))
        with pytest.raises(dsm.UsageError, match="would end with this process"):
            jobs.submit(abs, futures.Future())
        one["input"] = True
        assert asyncio.run(main()) == 32
        assert list(jobs.map(abs, range(-3, 0))) == [3, 2, 1]
    assert second.result(0) == "INPUT"
    assert one.submit(len, second).result() == 5
    assert isinstance(failed.exception(0), ValueError)


def test_cancel_and_interrupt_apply_to_all_processes(one):
    running = held(one, "stopped")
    queued = one.executor(detach=True).submit(hold, "never")
    stats = one.stats()
    assert stats["detached_tasks"]["queued"] == 1
    assert any(f"{running.id}: hold()" in line for line in resident_lines(stats))
    assert running.running()
    assert not running.cancel()
    assert one.task(queued.id).cancel()
    assert one.task(running.id).interrupt()
    for future in (running, queued):
        with pytest.raises(futures.CancelledError):
            future.result(TIMEOUT_S)
    assert one.executor(detach=True).submit(abs, -1).result(TIMEOUT_S) == 1
    assert "never starts" not in one


def test_settings_of_the_executor_apply(one):
    late = one.executor(detach=True, task_timeout=0.05, retries=0).submit(time.sleep, 60)
    assert isinstance(late.exception(TIMEOUT_S), dsm.TaskTimeoutError)
    assert "sleep()" in str(late.exception())
    limited = one.executor(detach=True, memory_limit="32M")
    assert isinstance(limited.submit(bytearray, 1 << 28).exception(TIMEOUT_S), MemoryError)
    assert len(limited.submit(bytearray, 24 << 20).result(TIMEOUT_S)) == 24 << 20
    jobs = one.executor(detach=True, initializer=os.umask, initargs=(0o27,))
    assert jobs.submit(os.umask, 0o22).result(TIMEOUT_S) == 0o27
    broken = one.executor(detach=True, initializer=int, initargs=("x",)).submit(abs, 1)
    assert isinstance(broken.exception(TIMEOUT_S), dsm.InitializerError)


def test_forced_interrupt_frees_the_worker_of_a_stubborn_task(one):
    def stubborn():
        while True:
            with contextlib.suppress(KeyboardInterrupt):
                hold("stubborn")

    jobs = one.executor(detach=True)
    future = jobs.submit(stubborn)
    eventually(lambda: "stubborn starts" in one, "the task has started")
    assert future.interrupt(force=True)
    assert jobs.submit(abs, -1).result(TIMEOUT_S) == 1


def test_executors_for_several_hosts_refuse_detached_tasks():
    with pytest.raises(dsm.UsageError, match="cannot detach"):
        HostsExecutor(None, detach=True)


@pytest.mark.parametrize("retries", [None, 1])
def test_killed_keeper_uses_one_retry(one, retries):
    label = f"keeper {retries}"
    future = held(one, label, retries=retries)
    (keeper,) = registry.read_all(one._handle).values()
    os.kill(keeper.process[0], signal.SIGKILL)
    eventually(lambda: future.done() or one[f"{label} starts"] == 2, "the task was taken over")
    one[label] = True
    if retries:
        assert future.result(TIMEOUT_S) == label
    else:
        assert isinstance(future.exception(), dsm.WorkerLostError)
    assert one[f"{label} starts"] == 1 + (retries or 0)


def test_next_keeper_counts_the_running_task_toward_max_workers(name):
    def ignore_interrupts():
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        sys.modules[
            "dsm_native._tasks.scheduling.nesting"
        ].ORPHAN_GRACE_S = 2  # until the next keeper runs
        dsm.current()["first"] = process_self()
        time.sleep(TIMEOUT_S)

    with dsm.open(name, nodes=2) as cluster:
        jobs = cluster.executor(detach=True, max_workers=1, retries=0)
        first = jobs.submit(ignore_interrupts)
        eventually(lambda: "first" in cluster, "the first task has started")
        overlaps = jobs.submit(process_alive, *cluster["first"])
        (keeper,) = registry.read_all(cluster._handle).values()
        os.kill(keeper.process[0], signal.SIGKILL)
        assert not overlaps.result(TIMEOUT_S)
        assert first.exception(TIMEOUT_S)


def test_record_of_a_killed_idle_keeper_is_deleted(one):
    registry.write(one._handle, "keeper:gone", 0, registry.Resident("gone", process=(1, 1 << 60)))
    one.executor(detach=True).submit(abs, 1).result(TIMEOUT_S)
    eventually(lambda: registry.read(one._handle, "keeper:gone") == (None, 0), "a node deletes it")


@pytest.mark.parametrize(
    "settings",
    [
        {"result_ttl": 5},
        {"detach": "yes"},
        {"detach": True, "result_ttl": 0},
        {"detach": True, "retries": -1},
        {"detach": True, "read_only_args": True},
    ],
)
def test_invalid_settings_are_refused(one, settings):
    with pytest.raises(dsm.UsageError):
        one.executor(**settings)
