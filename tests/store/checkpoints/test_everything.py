"""Checkpoints of a cluster with `data_dir` also hold its counters, queues and detached tasks."""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import random
import signal
import time
from collections import deque
from functools import partial
from types import SimpleNamespace

import pytest
from children import Child
from processes import eventually, stop

import dsm_native as dsm
from dsm_native._native.checkpoints.checkpoint import is_paused
from dsm_native._store.checkpoints import directory
from dsm_native._store.checkpoints.everything import LARGE_ITEMS
from dsm_native._store.regions.hidden import hidden_region
from dsm_native._tasks.residents.ledger import open_ledger


@pytest.fixture
def start(name, tmp_path):
    return partial(dsm.open, name, stripes=16, data_dir=tmp_path, checkpoint_interval=3600)


@pytest.fixture
def path(name, tmp_path):
    return str(tmp_path / name)


def drain(queue):
    return [queue.get_nowait() for _ in range(queue.qsize())]


def is_current(cluster, path):
    with directory.writing(cluster._handle, path, None) as cut:
        return directory.is_current(cluster._handle, cut, path)


def test_counters_and_atomics_return_with_long_names_and_without_deleted_ones(start):
    for count in range(1, 4):
        with start() as cluster:
            assert cluster.counter("n" * 200).add(-1) == -count
            assert cluster.atomic("grid", "int32", (90, 100)).fetch_add(1, (89, 99)) == count - 1
            deleted = cluster.counter("deleted")
            assert deleted.add() == 1
            deleted.delete()
            assert not cluster.event("not saved").is_set()
            cluster.event("not saved").set()


def test_unacknowledged_items_return_first_with_their_delivery_counts(start):
    items = [(number, bytes(number * 5)) for number in range(150)]
    with start() as cluster:
        for number in range(5):  # so that the restored queue has another record
            cluster.event(str(number)).set()
        jobs = cluster.queue("jobs", 100, acknowledge=True)
        for item in items[:70]:
            jobs.put(item)
            jobs.get()
        jobs.task_done()
        for item in items[70:]:
            jobs.put(item)
    with start() as cluster:
        jobs = cluster.queue("jobs")
        assert (jobs.maxsize, jobs.acknowledge, jobs.qsize()) == (100, True, 149)
        for item in items[1:]:
            delivery = jobs.take(False)
            delivery.ack()
            assert (delivery.item, delivery.delivery_count) == (item, 1 + (item[0] < 70))
        assert jobs.join(0)
        assert len(hidden_region(cluster._handle, LARGE_ITEMS)) == 0


def test_queue_with_the_saved_record_number_leaves_restored_large_items_alone(start):
    def produce(send):
        with start() as cluster:
            for number in range(9):
                cluster.event(str(number)).set()
            cluster.queue("jobs").put(bytes(50_000))

    with Child(produce) as child:
        child.wait()
    with start() as cluster:
        assert all(queue.empty() for queue in [cluster.queue(str(n)) for n in range(20)])
        assert drain(cluster.queue("jobs")) == [bytes(50_000)]


def test_item_that_carries_a_session_is_delivered_after_a_restart(start):
    with start() as cluster:
        cluster.region("near", consistency="causal")["key"] = 1
        cluster.queue("jobs").put("key")
    with start() as cluster:
        assert cluster.region("near")[cluster.queue("jobs").get_nowait()] == 1


def test_recreated_queue_does_not_get_the_items_of_its_predecessor(start, path):
    with start() as cluster:
        cluster["ballast"] = bytes(100_000)
        for item in ("old", "new"):
            cluster.queue("jobs").delete()
            cluster.queue("jobs").put(item)
            assert cluster.checkpoint(path).incremental == (item == "new")
    with start() as cluster:
        assert drain(cluster.queue("jobs")) == ["new"]


def test_only_a_change_of_saved_data_needs_a_checkpoint(start, path):
    with start() as cluster:
        jobs, grid = cluster.queue("jobs", acknowledge=True), cluster.array("grid", 4)
        for change in (
            partial(cluster.default.put, "key", 1),
            partial(cluster.default.put, "key", 2),
            partial(cluster.default.delete, "key"),
            partial(cluster.region, "empty"),
            partial(cluster.cache("pages").put, "key", 1),
            partial(grid.__setitem__, 0, 1),
            partial(cluster.atomic("flag").store, 1),
            cluster.counter("number").add,
            cluster.counter("number").reset,
            partial(jobs.put, 1),
            jobs.get,
            jobs.task_done,
        ):
            change()
            assert not is_current(cluster, path), change
            cluster.checkpoint(path)
            for key in range(50):
                hidden_region(cluster._handle, "\0unsaved")[key] = cluster.cache("pages").get("key")
            assert is_current(cluster, path), change


def test_closing_an_unchanged_cluster_writes_no_checkpoint(start, path):
    with start() as cluster:
        cluster.queue("jobs").put(cluster.counter("number").add())
        number = cluster.checkpoint(path).number
    assert directory.manifests(path)[0][0] == number


def test_long_series_of_small_changes_needs_no_full_checkpoint_and_few_files(start, path):
    with start() as cluster:
        cluster.default.put_many(dict.fromkeys(range(20_000), 0))
        backlog, grid = cluster.queue("backlog"), cluster.atomic("grid", shape=100_000)
        for number in range(10_000):
            backlog.put(number)
        cluster.checkpoint(path)
        for number in range(40):
            del cluster[number]
            cluster.default.put_many(dict.fromkeys(range(100, 150), number))
            backlog.put(backlog.get())
            grid.store(1, number)
            assert cluster.checkpoint(path).bytes < 40_000
            assert len(next(directory.valid_manifests(path)).files) <= 8


@pytest.mark.parametrize("size", [1, 300])
def test_saver_without_a_history_writes_only_the_changes(start, path, size):
    with start() as cluster:
        values = dict.fromkeys(range(40_000), bytes(size)) | {"large": bytes(100_000)}
        cluster.default.put_many(values)
        cluster.checkpoint(path)
        for number in range(20):
            directory._histories.pop(cluster._handle)  # as in a new process
            del cluster[number], values[number]
            changes = dict.fromkeys([*range(100, 140), "large", f"new {number}"], number)
            cluster.default.put_many(changes)
            values |= changes
            assert cluster.checkpoint(path).bytes < 20_000
    with start() as cluster:
        assert dict(cluster.default.items()) == values


def test_random_changes_and_savers_restore_what_a_model_holds(name, start, path):
    print("seed", seed := random.randrange(1 << 32))
    choose, keys, items = random.Random(seed), {}, deque()
    with start() as cluster:
        cluster.region("ballast")[0] = bytes(3_000_000)
        jobs = cluster.queue("jobs")
        for step in range(60):
            with cluster.transaction() as transaction:
                for key in choose.sample(range(200), choose.randrange(20)):
                    transaction[key] = keys[key] = step
            for key in choose.sample(sorted(keys), min(len(keys), choose.randrange(12))):
                del cluster[key], keys[key]
            for _ in range(choose.randrange(40)):
                items.append(choose.randbytes(choose.choice([0, 9, 240, 241, 900] * 5 + [9000])))
                jobs.put(items[-1])
            for _ in range(min(len(items), choose.randrange(38))):
                assert jobs.get() == items.popleft()
            history = directory._histories.peek(cluster._handle)
            if is_other_process := choose.random() < 0.2:
                directory._histories.pop(cluster._handle)
            cluster.checkpoint(path)
            if is_other_process and history and choose.random() < 0.7:
                directory._histories.set(cluster._handle, history)
            with dsm.SavedCheckpoint(path) as saved:
                objects = itertools.chain(*map(saved.objects, range(16)))
                assert {one.key: one.value for one in objects if one.region != "ballast"} == keys
            if step % 20 == 19:
                with dsm.restore(path, nodes=1) as copy:
                    assert dict(copy.default.items()) == keys
                    assert drain(copy.queue("jobs")) == list(items)
        assert dsm.verify(path).ok


def advance_in_order(name, send):
    """Each step precedes the next, so a consistent checkpoint has a prefix of one round."""
    with dsm.attach(name) as cluster:
        counter, atomic = cluster.counter("number"), cluster.atomic("number")
        jobs = cluster.queue("jobs", acknowledge=True)
        while True:
            cluster["ordered"] = number = counter.add()
            atomic.store(number)
            jobs.put((number, bytes(number % 2 * 500)))
            with jobs.take():
                cluster["done"] = number


def check_one_instant(source):
    with dsm.restore(source, nodes=1) as copy:
        queued = [number for number, _ in drain(copy.queue("jobs"))]
        steps = [copy.counter("number").get(), copy["ordered"], copy.atomic("number").load()]
        steps += [*queued, copy["done"]]
    assert steps == sorted(steps, reverse=True)
    assert steps[0] - steps[-1] <= 1


@contextlib.contextmanager
def busy_cluster(name, start):
    with start() as cluster:
        for number in range(3000):  # they delay the copying of later records
            cluster.counter(str(number)).add()
        with Child(partial(advance_in_order, name)):
            eventually(lambda: "done" in cluster, "the first round")
            yield cluster


def test_regions_counters_and_queues_are_saved_at_one_instant(name, start):
    with busy_cluster(name, start) as cluster:
        for file in (files := [io.BytesIO() for _ in range(8)]):
            cluster.checkpoint(file)
    for file in files:
        check_one_instant(io.BytesIO(file.getvalue()))


@pytest.mark.parametrize("ending", [signal.SIGCONT, signal.SIGKILL])
def test_saver_that_is_stopped_in_the_pause_blocks_no_writer(name, start, path, ending):
    def save(send):
        with dsm.attach(name) as own:
            while True:
                own.checkpoint(path)
                if own.counter("enough").get():
                    send("saved")
                    signal.pause()

    def stop_in_pause():
        os.kill(saver.pid, signal.SIGCONT)
        deadline = time.monotonic() + 1
        while not is_paused(cluster._handle) and time.monotonic() < deadline:
            time.sleep(0.0001)
        stop(saver.pid)
        return is_paused(cluster._handle)

    with start() as cluster:
        for number in range(10_000):
            cluster.counter(str(number)).add()
        enough = cluster.counter("enough")
        with Child(save) as saver:
            eventually(stop_in_pause, "a stop within the pause")
            cluster["written"] = True
            enough.add()
            os.kill(saver.pid, ending)
            assert saver.receive() if ending == signal.SIGCONT else cluster.checkpoint(path)
        with dsm.restore(path, nodes=1) as copy:
            assert copy["written"] == copy.counter("enough").get() == 1


def await_file(file, data):
    while not os.path.exists(file):
        time.sleep(0.01)
    return len(data)


@pytest.mark.parametrize("is_final", [False, True])
def test_tasks_return_with_results_and_only_a_crash_costs_an_attempt(start, tmp_path, is_final):
    flag, backup = tmp_path / "flag", str(tmp_path / "backup")
    with start() as cluster:
        executor = cluster.executor(detach=True)
        finished = executor.submit(pow, 2, 5)
        finished.result()
        running = executor.submit(await_file, flag, bytes(200_000))
        waiting = executor.submit(str, running)
        eventually(lambda: running.id in open_ledger(cluster._handle).runs, "the start")
        with directory.writing(cluster._handle, backup, None) as cut:
            directory.write_generation(cluster._handle, cut, backup, True, is_final)
        flag.touch()
        waiting.result()
    flag.unlink()
    with dsm.restore(backup, nodes=1) as copy:
        eventually(copy.task(running.id).running, "the second start")
        assert open_ledger(copy._handle).read_pending(running.id).attempts == 2 - is_final
        flag.touch()
        assert copy.task(waiting.id).result() == "200000"
        assert copy.task(finished.id).result() == 32


def test_result_expires_by_the_wall_clock_across_a_restart(start, monkeypatch):
    with start() as cluster:
        brief, lasting = (
            cluster.executor(detach=True, result_ttl=ttl).submit(abs, -1) for ttl in (1000, 3000)
        )
        assert brief.result() == lasting.result() == 1
        cluster.checkpoint(file := io.BytesIO())
    later = SimpleNamespace(monotonic=time.monotonic, time=lambda: time.time() + 2000)
    monkeypatch.setitem(dsm.restore.__globals__, "time", later)
    with dsm.restore(io.BytesIO(file.getvalue()), nodes=1) as copy:
        assert copy.task(lasting.id).result() == 1
        with pytest.raises(KeyError):
            copy.task(brief.id)
