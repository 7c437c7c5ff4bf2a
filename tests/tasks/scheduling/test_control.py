"""`interrupt`, `memory_limit`, `node_id` and the error of a timeout."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import pickle
import resource
import sys
import time
from concurrent import futures

import pytest
from processes import eventually

import dsm_native as dsm
from dsm_native._base.workers import process_size
from dsm_native._tasks.scheduling import cancellation, interrupts

WAIT_S = 60
MIB = 1 << 20


def start_sleeper(cluster, key, stubborn=False):
    """Return the future of a running task that counts its starts and interrupts, and its pid."""

    def sleep():
        here = dsm.current()
        here.counter(f"{key} starts").add(1)
        while True:
            try:
                here[key] = os.getpid()
                time.sleep(600)
            except KeyboardInterrupt:
                with contextlib.suppress(KeyboardInterrupt):
                    here[f"{key} interrupted"] = True
                if not stubborn:
                    return "handled"

    future = cluster.submit(sleep, node=0, retries=3)
    eventually(lambda: key in cluster, "the task starts")
    return future, cluster[key]


def test_interrupt_stops_one_task_and_keeps_its_worker(shared, label):
    running, pid = start_sleeper(shared, label)
    queued, other = shared.submit(int, node=0), shared.submit(os.getpid, node=0)
    dependent, called = shared.submit(abs, running), []
    running.add_done_callback(called.append)
    assert queued.interrupt()
    assert queued.cancelled()
    assert not running.cancel()
    assert running.interrupt()
    for future in (running, dependent):
        with pytest.raises(futures.CancelledError):
            future.result(WAIT_S)
    assert other.result(WAIT_S) == pid
    assert not other.interrupt()
    assert not other.cancelled()
    assert futures.wait([running], WAIT_S).done
    eventually(lambda: called == [running], "the callback runs")


@pytest.mark.parametrize("gently_first", [False, True])
def test_only_force_kills_a_worker_that_does_not_stop(shared, label, gently_first):
    running, pid = start_sleeper(shared, label, stubborn=True)
    other = shared.submit(os.getpid, node=0, retries=0)
    if gently_first:
        assert running.interrupt()
        eventually(lambda: f"{label} interrupted" in shared, "the task gets the interrupt")
        assert not futures.wait([running], 1).done
    assert running.interrupt(force=True)
    with pytest.raises(futures.CancelledError):
        running.result(WAIT_S)
    assert other.result(WAIT_S) != pid
    assert shared.counter(f"{label} starts").add(0) == 1


def test_interrupt_reaches_a_task_whose_signal_did_not_wake_it(shared, label, monkeypatch):
    """A signal that arrives just before a blocking system call does not end that call."""
    running, pid = start_sleeper(shared, label)
    monkeypatch.setattr(cancellation, "signal_node", lambda *_: None)
    assert running.interrupt()
    assert futures.wait([running], WAIT_S).done
    assert f"{label} interrupted" in shared
    assert shared.submit(os.getpid, node=0).result(WAIT_S) == pid


def test_interrupt_is_not_repeated_while_the_task_cleans_up(cluster, label):
    def clean_up():
        here = dsm.current()
        try:
            here[label] = "running"
            time.sleep(600)
        except KeyboardInterrupt:
            interrupts.REPEAT_AFTER_S = 0
            for _ in range(3):
                here._subtasks.interrupts.repeat_if_missed()
            here[label] = "cleaned up"

    future = cluster.submit(clean_up)
    eventually(lambda: label in cluster, "the task starts")
    assert future.interrupt()
    assert futures.wait([future], WAIT_S).done
    assert cluster[label] == "cleaned up"


def test_interrupt_while_the_worker_replies_still_ends_the_task(shared, label):
    def break_the_reply():
        runner = dsm.current()._subtasks._endpoint.slow

        def answer(*_):
            del runner.answer
            dsm.current()[label] = True
            time.sleep(600)

        runner.answer = answer
        return []

    future = shared.submit(break_the_reply)
    eventually(lambda: label in shared, "the worker starts to reply")
    assert future.interrupt()
    assert futures.wait([future], WAIT_S).done
    assert future.cancelled()


def test_result_of_interrupt_matches_the_future_in_a_race(shared):
    for number in range(300):
        future = shared.submit(sum, range(number * 20))
        stopped = future.interrupt()
        assert futures.wait([future], WAIT_S).done
        assert future.cancelled() == stopped
    assert shared.map(abs, [-1, -2]) == [1, 2]


def test_interrupt_cancels_an_awaited_future(shared, label):
    running, _ = start_sleeper(shared, label)

    async def main():
        waiting = asyncio.wrap_future(running)
        running.interrupt()
        await asyncio.wait([waiting], timeout=WAIT_S)
        return waiting.cancelled()

    assert asyncio.run(main())


def allocator():
    return lambda size: len(mmap.mmap(-1, size * MIB, flags=mmap.MAP_PRIVATE))


def test_memory_limit_applies_to_each_call_of_its_executor_only(shared):
    allocate, before = allocator(), resource.getrlimit(resource.RLIMIT_DATA)

    def grow(size):
        return len(bytes(size * MIB))

    def runaway():  # no list, because a failed `append` can crash Python 3.15 (gh-151818)
        chain = ()
        while True:
            chain = (chain, None)

    with shared.executor(max_workers=1, memory_limit="32M") as limited:
        pid = limited.submit(os.getpid).result(WAIT_S)
        for executor in (limited, pickle.loads(pickle.dumps(limited))):
            with pytest.raises(MemoryError, match="memory_limit=33554432"):
                executor.submit(grow, 200).result(WAIT_S)
        for chunksize in (1, 2):
            with pytest.raises(MemoryError):
                list(limited.map(grow, [1, 200], chunksize=chunksize))
        assert isinstance(limited.submit(runaway).exception(WAIT_S), MemoryError)
        assert shared.submit(allocate, 200, node=0).result(WAIT_S) == 200 * MIB
        assert shared.submit(resource.getrlimit, resource.RLIMIT_DATA, node=0).result() == before
        assert limited.submit(grow, 8).result(WAIT_S) == 8 * MIB
        assert limited.submit(os.getpid).result(WAIT_S) == pid


def test_memory_that_tasks_have_freed_does_not_reduce_the_limit(cluster):
    def fill():
        chain = ()
        while True:
            chain = (chain,) * 16

    def mapped():
        return process_size.read_sizes()[0]

    sizes = []
    with cluster.executor(max_workers=1, memory_limit="64M") as limited:
        for _ in range(8):
            assert isinstance(limited.submit(fill).exception(WAIT_S), MemoryError)
            assert limited.submit(lambda: len(bytes(32 * MIB))).result(WAIT_S) == 32 * MIB
            sizes.append(cluster.submit(mapped, node=0).result(WAIT_S))
    assert sizes[-1] - sizes[3] < 100 * MIB


def test_memory_limit_counts_what_its_own_tasks_retain(cluster):
    def retain(size):
        vars(sys).setdefault("retained", []).append(bytes(size * MIB))

    with cluster.executor(max_workers=1, memory_limit="100M") as limited:
        limited.submit(retain, 40).result(WAIT_S)
        cluster.submit(retain, 300, node=0).result(WAIT_S)
        limited.submit(retain, 40).result(WAIT_S)
        assert isinstance(limited.submit(retain, 40).exception(WAIT_S), MemoryError)


def test_nested_task_of_another_executor_has_no_limit(shared):
    allocate = allocator()

    def outer():
        return dsm.current().submit(allocate, 300, node=dsm.current().node_id).result()

    with shared.executor(memory_limit="100M") as limited:
        assert limited.submit(outer).result(WAIT_S) == 300 * MIB


def test_detached_task_has_the_limit_of_its_executor(cluster):
    future = cluster.executor(detach=True, memory_limit="32M").submit(bytes, 200 * MIB)
    assert isinstance(future.exception(WAIT_S), MemoryError)


def test_measurement_waits_for_blocks_that_a_purge_hides(monkeypatch):
    found = iter([28, 0, 0, 28])
    monkeypatch.setattr(process_size, "_free_blocks", 0)
    monkeypatch.setattr(
        process_size, "_allocate_all", lambda blocks, _size: blocks.extend([b""] * next(found))
    )
    for blocks in ([], []):
        process_size._allocate_blocks(blocks)
        assert len(blocks) == 28


def test_pool_limits_the_memory_of_each_call(shared):
    with dsm.Pool(cluster=shared, memory_limit="64M") as pool:
        assert pool.map(lambda size: len(bytes(size * MIB)), [40] * 3) == [40 * MIB] * 3
        with pytest.raises(MemoryError):
            pool.apply(bytes, (100 * MIB,))
        with pytest.raises(MemoryError):
            list(pool.imap(bytes, [100 * MIB]))


@pytest.mark.parametrize("limit", [0, -1, 100, True, 1.5, "much"])
def test_invalid_settings_are_refused(shared, limit):
    for create in (shared.executor, dsm.Pool):
        with pytest.raises(dsm.UsageError, match="memory_limit"):
            create(memory_limit=limit)
    with pytest.raises(dsm.UsageError, match="force"):
        shared.submit(int).interrupt(force="yes")


def test_node_id_names_the_node_of_a_task(shared):
    assert shared.node_id is None
    for node in range(shared.node_count):
        assert shared.submit(lambda: dsm.current().node_id, node=node).result(WAIT_S) == node


def test_timeout_has_its_own_error_in_executor_maps_and_dependents(cluster):
    with cluster.executor(task_timeout=0.1, retries=0) as executor:
        results = executor.map(time.sleep, [600])
        error = cluster.submit(abs, executor.submit(time.sleep, 600)).exception(WAIT_S)
        with pytest.raises(dsm.TaskTimeoutError):
            next(results)
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is dsm.TaskTimeoutError
    assert (str(copy), copy.pid) == (str(error), error.pid)
