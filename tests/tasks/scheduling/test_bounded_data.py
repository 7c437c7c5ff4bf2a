"""Task data stays bounded: read-ahead, temporary files, and results with their own memory."""

from __future__ import annotations

import os
import sys
import threading
import time
from functools import partial

import joblib
import numpy as np
import psutil
import pytest
from members import await_idle_nodes
from processes import TIMEOUT_S, eventually

import dsm_native as dsm
from dsm_native._cluster.pools.results import AsyncResult
from dsm_native._native.tasks.worker_channel import AHEAD_BYTES
from dsm_native._tasks.scheduling import dispatcher, task_payloads
from dsm_native._tasks.scheduling.spill import SpillFile
from dsm_native.joblib_backend import ClusterBackend

MIB = 1 << 20


def render(number):
    return np.full(4 * MIB, number, "u1")


def increment(array):
    array += 1
    return array


def wait_for(flag, _data=None):
    deadline = time.monotonic() + TIMEOUT_S
    while not os.path.exists(flag) and time.monotonic() < deadline:
        time.sleep(0.005)
    return os.getpid()


def spilled_bytes(cluster):
    return os.fstat(cluster._get_scheduler().payloads.spill.address[1]).st_blocks * 512


def test_data_that_does_not_fit_goes_through_a_file_without_a_name(tmp_path, monkeypatch):
    folder, flag = tmp_path / "spill", tmp_path / "go"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    with dsm.Cluster(nodes=1, segment_bytes=32 * MIB) as cluster, cluster.executor() as executor:
        blocked = executor.submit(wait_for, flag)
        results = executor.map(increment, map(render, range(16)))
        assert spilled_bytes(cluster) >= 32 * MIB
        assert not os.listdir(folder)
        flag.touch()
        assert [(one.min(), one.max()) for one in results] == [(n, n) for n in range(1, 17)]
        assert executor.submit(increment, np.zeros(40 * MIB, "u1")).result().all()
        del blocked
        eventually(lambda: spilled_bytes(cluster) < MIB, "the file's space is released")
    assert not any(str(folder) in file.path for file in psutil.Process().open_files())


def test_a_freed_record_is_an_error_and_not_zeros():
    file = SpillFile.create()
    first, second = file.write([b"a" * 5000, b"b"]), file.write([b"c"])
    assert file.read(first) == b"a" * 5000 + b"b"
    file.free(first)
    file.free(first)
    with pytest.raises(dsm.CorruptError):
        file.read(first)
    assert file.read(second) == b"c"
    file.close()


def test_kept_results_map_no_segment():
    with dsm.Cluster(nodes=1) as cluster:
        name, read = cluster.name, cluster.submit(np.ones, MIB).result()
        unread = cluster.submit(np.ones, MIB)
        eventually(unread.done, "the result has arrived")
    with open("/proc/self/maps") as maps:
        assert name not in maps.read()
    assert read.sum() == unread.result().sum() == MIB


@pytest.mark.parametrize("large", ["arguments", "results"])
@pytest.mark.parametrize("kind", ["imap", "imap_unordered", "buffersize"])
def test_maps_limit_their_read_ahead_by_bytes(shared, kind, large):
    taken = 0

    def items():
        nonlocal taken
        for taken in range(1, 61):  # all differ, because equal arrays may share one stored copy
            yield render(taken) if large == "arguments" else 0

    await_idle_nodes(shared, partial(render, 0))  # a map reads ahead while nodes import this module
    function = len if large == "arguments" else render
    with dsm.Pool(cluster=shared) as pool, shared.executor() as executor:
        if kind == "buffersize":
            results = executor.map(function, items(), buffersize=20 if function is render else 50)
        else:
            results = getattr(pool, kind)(function, items())
        ahead = []
        for count, _ in enumerate(results, 1):
            unfinished = sum(
                one.missing for one in [*executor._submitter.maps, *pool._submitter.maps]
            )
            ahead.append(unfinished if large == "arguments" else taken - count)
    assert count == 60
    # Until the first result arrives, its size is unknown.
    assert max(ahead[30:] if large == "results" else ahead) <= AHEAD_BYTES // (4 * MIB) + 2


@pytest.fixture
def small_limit(monkeypatch):
    for module in (dispatcher, task_payloads):
        monkeypatch.setattr(module, "STORED_BYTES_MAX", MIB)


def sum_after(flag, data):
    wait_for(flag)
    return int(np.sum(np.frombuffer(data, "u1") if type(data) is bytes else data))


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize("kind", ["map", "chunks", "lane", "read-only", "submit", "map_async"])
def test_eager_maps_bound_the_stored_bytes(shared, tmp_path, kind):
    flag, size, buffer = tmp_path / "go", MIB // 8, np.zeros(MIB // 8, "u1")
    options = {"lane": {"max_workers": 1}, "read-only": {"read_only_args": True}}.get(kind, {})
    function, payloads = partial(sum_after, flag), shared._get_scheduler().payloads

    def refilled():
        for number in range(80):
            buffer[:] = number
            yield buffer if kind in ("map", "lane", "read-only", "submit") else buffer.tobytes()

    with dsm.Pool(cluster=shared) as pool, shared.executor(**options) as executor:
        if kind == "submit":
            results = (
                one.result() for one in [*map(partial(executor.submit, function), refilled())]
            )
        elif kind == "map_async":
            results = map(AsyncResult.get, [pool.map_async(function, refilled(), 2)])
        else:
            results = executor.map(function, refilled(), chunksize=2 if kind == "chunks" else 1)
        stored = len(payloads._keys())
        flag.touch()
        found = np.ravel([*results]).tolist()
    assert found == [number * size for number in range(80)]
    assert stored <= 8 + 2 * 2 * 3  # the limit, and two tasks of two items for each node
    eventually(lambda: not payloads.stored.bytes + payloads._copied.bytes, "all data is freed")


@pytest.mark.usefixtures("small_limit")
def test_deferred_tasks_share_buffers_and_can_be_cancelled_or_fail(shared, tmp_path, monkeypatch):
    flag, payloads, common = tmp_path / "go", shared._get_scheduler().payloads, np.ones(MIB, "u1")
    with shared.executor(1) as executor:
        first = [executor.submit(sum_after, flag, np.ones(MIB, "u1")) for _ in range(6)]
        later = [executor.submit(sum_after, flag, common) for _ in range(9)]
        assert payloads._copied.bytes == MIB
        many = executor.submit(sum_after, flag, [np.ones(40_000, "u1") for _ in range(70)])
        refused = executor.submit(sum_after, flag, np.ones(MIB + 1, "u1"))
        original = task_payloads.TaskPayloads.store

        def store(self, key, parts):
            if len(parts[0]) == MIB + 1:
                raise dsm.StoreFullError("no space")
            return original(self, key, parts)

        monkeypatch.setattr(task_payloads.TaskPayloads, "store", store)
        last = executor.submit(sum_after, flag, common)
        assert later.pop(0).cancel()
        flag.touch()
        assert {future.result() for future in [*first, *later, last]} == {MIB}
        assert many.result() == 70 * 40_000
        assert isinstance(refused.exception(), dsm.StoreFullError)


def test_joblib_limits_its_batches_by_bytes(shared):
    backend = ClusterBackend(shared)
    backend.configure(2)
    common, sizes = np.ones(MIB), []
    for arguments in ([common], [common], [np.ones(2 * MIB, "u1")]):
        done = threading.Event()
        backend.submit(partial(len, arguments), lambda _, done=done: done.set())
        assert done.wait(TIMEOUT_S)
        backend._effective_batch_size = 100
        sizes.append(backend.compute_batch_size())
    backend.terminate()
    assert sizes == [1, 100, 3]  # an array that all batches share does not count


def use_large(array, action):
    """Return the sum that the task finds, and whether an earlier task still has this memory."""
    kept = sys.__dict__.setdefault("kept_by_test", [])
    found = int(array.sum()), any(np.shares_memory(array, one) for one in kept)
    if action == "write":
        array[-1] = 9
    elif action == "keep":
        kept.append(array[5:])
    elif action == "release":
        kept.clear()
    return found


def test_a_reused_mapping_shows_nothing_of_earlier_tasks(shared, tmp_path):
    array, flag = np.ones(5 * MIB, "u1"), tmp_path / "go"
    actions = ["read", "read", "read", "write", "read", "keep", "write", "release", "read"]
    blocked = shared.submit(wait_for, flag, node=0)  # so that all tasks share one stored array
    futures = [shared.submit(use_large, array, action, node=0) for action in actions]
    flag.touch()
    assert [future.result() for future in futures] == [(5 * MIB, False)] * len(actions)
    blocked.result()

    def count_mappings():
        source = "len(__import__('dsm_native')._tasks.scheduling.reuse._mappings)"
        return shared.submit(eval, source, node=0)

    eventually(lambda: not count_mappings().result(), "the node has released the mapping")


def test_joblib_sees_changes_between_calls_and_new_arrays_at_old_addresses(shared):
    array = np.zeros(2 * MIB, "u1")
    with joblib.parallel_config("dsm_native", cluster=shared), joblib.Parallel(-1) as parallel:
        for number in (1, 2):
            array[MIB] = number
            assert parallel(joblib.delayed(np.sum)(array) for _ in range(4)) == [number] * 4
        arrays = (np.full(2 * MIB, number, "u1") for number in range(20))
        assert parallel(map(joblib.delayed(np.max), arrays)) == list(range(20))


def test_threads_per_node_limits_polars():
    polars = pytest.importorskip("polars")
    with dsm.Cluster(nodes=1, stripes=64, threads_per_node=3) as cluster:
        assert cluster.submit(polars.thread_pool_size).result() == 3


def test_max_workers_limits_the_processes(shared, tmp_path):
    with shared.executor(2) as executor:
        futures = [executor.submit(wait_for, tmp_path / "go") for _ in range(9)]
        eventually(lambda: sum(future.running() for future in futures) == 2, "two tasks run")
        assert futures.pop(4).cancel()
        (tmp_path / "go").touch()
        pids = {future.result() for future in futures}
        assert pids >= set(executor.map(wait_for, [tmp_path / "go"] * 50))
        assert len(pids) == executor._max_workers == 2
    with pytest.raises(ValueError, match="max_workers"):
        shared.executor(max_workers=0)


def test_max_tasks_per_child_replaces_the_process():
    with dsm.Cluster(nodes=1) as cluster, cluster.executor(max_tasks_per_child=2) as executor:
        pids = [executor.submit(os.getpid).result() for _ in range(2)]
        pids += executor.map(lambda _: os.getpid(), range(3))
    assert [pids.count(pid) for pid in pids] == [2, 2, 2, 2, 1]


def test_arguments_are_read_only_on_request_only(shared):
    array = np.zeros(MIB // 8)
    with shared.executor(read_only_args=True) as executor, shared.executor() as usual:
        assert executor.submit(np.sum, a=array + 1).result() == len(array)
        with pytest.raises(ValueError, match="read-only"):
            executor.submit(increment, array).result()
        assert usual.submit(increment, array).result().all()
    assert not array.any()


def test_dask_accepts_the_executor_as_its_pool(shared):
    dask = pytest.importorskip("dask")
    total = dask.delayed(sum)([dask.delayed(abs)(-number) for number in range(4)])
    with shared.executor() as executor:
        assert total.compute(scheduler="processes", pool=executor) == 6
