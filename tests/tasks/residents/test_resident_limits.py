"""Detached tasks and actors in a full store, with a disturbed keeper, and in large numbers."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from concurrent import futures

import numpy as np
import pytest
from processes import eventually, run

import dsm_native as dsm
from dsm_native._base import background
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.residents import finished, messages, registry, storage
from dsm_native._tasks.residents.ledger import Call, Ledger, new_id, open_ledger, program_of
from dsm_native._tasks.residents.shared_parts import PARTS, Part, SharedParts, split_body

TIMEOUT_S = 60


@pytest.fixture(scope="module")
def one():
    with dsm.Cluster(nodes=1, stripes=64) as cluster:
        yield cluster


@pytest.fixture
def small(name):
    with dsm.Cluster(nodes=1, name=name, stripes=64, segment_bytes="8M") as cluster:
        yield cluster


class Servant:
    def run(self, function, *args):
        return function(*args)


def open_submit(cluster, kind, **settings):
    if kind == "actor":
        return cluster.actor(Servant, restart=True).run
    return cluster.executor(detach=True, **settings).submit


def hold(path):
    path.touch()
    while not path.with_name("released").exists():
        time.sleep(0.01)


@contextlib.contextmanager
def blocked(submit, folder):
    """Occupy the only worker during the block."""
    future = submit(hold, folder / "held")
    eventually((folder / "held").exists, "the worker is busy")
    try:
        yield future
    finally:
        (folder / "released").touch()


def fill(cluster):
    """Fill the store, including the gaps in its slabs."""
    for size in (100_000, 5000, 300, 30, 0):
        refused = number = 0
        while refused < 1000:
            try:
                cluster[size << 32 | (number := number + 1)] = bytes(size)
            except dsm.StoreFullError:
                refused += 1


def find_keeper(cluster, future):
    """Each program that has submitted to the cluster has a keeper of its own."""
    return registry.read(cluster._handle, registry.KEEPER + program_of(future.id))[0].process[0]


def count_part_bytes(cluster):
    parts = cached_region(cluster._handle, PARTS)
    return sum(len(parts.get(key, b"")) for key in parts)


# ---- a full store --------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["detached", "actor"])
def test_result_that_does_not_fit_becomes_an_error(small, tmp_path, kind):
    submit = open_submit(small, kind)
    with blocked(submit, tmp_path):
        large, tiny = [submit(bytes, 1 << 20) for _ in range(20)], submit(abs, -1)
        fill(small)
    assert {type(future.exception(TIMEOUT_S)) for future in large} == {dsm.StoreFullError}
    assert tiny.result(TIMEOUT_S) == 1


@pytest.mark.parametrize("kind", ["detached", "actor"])
def test_calls_that_fill_the_store_all_run_after_a_kill(small, tmp_path, kind):
    submit, accepted = open_submit(small, kind, retries=1), []
    with blocked(submit, tmp_path):
        with contextlib.suppress(dsm.StoreFullError):
            while True:
                accepted.append(submit(len, os.urandom(20_000)))
        fill(small)
        (resident,) = registry.read_all(small._handle).values()
        os.kill(resident.process[0], signal.SIGKILL)
    assert {future.result(TIMEOUT_S) for future in accepted} == {20_000}


def test_outcome_needs_no_memory_and_expires(small, monkeypatch):
    ledger, ids = open_ledger(small._handle), [new_id("none") for _ in range(20)]
    for task_id in ids:
        ledger.accept(task_id, 0.01, Call("f", 0, None, {}, False, b""), Part(b""), (b"", ()))
    storage.release_headroom(small._handle)
    fill(small)
    monkeypatch.setattr(ledger, "retire", lambda task_id: None)  # as after a kill
    assert all(ledger.finish(task_id, 0, bytes(150)) for task_id in ids)
    assert any(task_id not in ledger.states for task_id in ids)
    assert not any(ledger.finish(task_id, 0) for task_id in ids)
    for task_id in set(ids) - set(ledger.states):
        assert isinstance(small.task(task_id).exception(0), dsm.StoreFullError)
    monkeypatch.undo()
    small.default.clear()
    regions = ledger.states, ledger.receipts, ledger.calls
    eventually(lambda: ledger.sweep() or not any(map(len, regions)), "the outcomes expire")


# ---- the keeper ----------------------------------------------------------------------------------


def train(path):
    if path.exists():
        return "complete"
    with contextlib.suppress(KeyboardInterrupt):
        hold(path)
    return "half done"


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_attempt_that_lost_its_keeper_yields_no_result(one, tmp_path, number):
    jobs = one.executor(detach=True, retries=1)
    dependent = jobs.submit(str.upper, jobs.submit(train, tmp_path / "started"))
    eventually((tmp_path / "started").exists, "the task runs")
    os.kill(find_keeper(one, dependent), number)
    assert dependent.result(TIMEOUT_S) == "COMPLETE"


def test_suspended_keeper_is_resumed_and_costs_no_retry(one, tmp_path):
    submit = open_submit(one, "detached", retries=0)
    with blocked(submit, tmp_path) as first:
        dependent = submit(str, first)
        os.kill(find_keeper(one, first), signal.SIGSTOP)
    assert dependent.result(TIMEOUT_S) == "None"


def test_task_waits_for_the_task_of_another_program(one, tmp_path):
    source = """
import dsm_native as dsm, sys
cluster = dsm.attach(sys.argv[1])
print(cluster.executor(detach=True).submit(str, cluster.task(sys.argv[2])).id)
"""
    with blocked(open_submit(one, "detached"), tmp_path) as first:
        dependent = one.task(run(source, one.name, first.id).stdout.strip())
    assert dependent.result(TIMEOUT_S) == "None"


# ---- cost ----------------------------------------------------------------------------------------


def test_outcome_makes_no_process_read_other_waiting_tasks(one, tmp_path, monkeypatch):
    submit, reads, read_outcome = open_submit(one, "detached"), [], Ledger.read_outcome
    with blocked(submit, tmp_path) as first, monkeypatch.context() as patch:
        waiting = [submit(str, first) for _ in range(200)]
        patch.setattr(finished, "_RECHECK_S_PER_TASK", 1000)
        patch.setattr(Ledger, "read_outcome", lambda *args: reads.append(1) or read_outcome(*args))
        for future in waiting[:20]:
            assert open_ledger(one._handle).cancel(future.id)
            eventually(lambda future=future: future._state != "PENDING", "the watcher reads it")
        assert len(reads) < 3 * len(waiting)
    assert not futures.wait(waiting, TIMEOUT_S).not_done


def use_and_change(label, array, text, table):
    array += 1
    return label, int(array.max()), len(text), len(table)


@pytest.mark.parametrize("kind", ["detached", "actor"])
def test_data_of_many_calls_is_stored_once_and_freed(small, tmp_path, kind):
    array, text, table = np.zeros(100_000), "t" * 500_000, dict.fromkeys(range(100_000))
    submit = open_submit(small, kind, initializer=len, initargs=(os.urandom(500_000),))
    with blocked(submit, tmp_path):
        calls = [submit(use_and_change, "x" * size, array, text, table) for size in range(30)]
        array[-1] = 5
        changed = submit(use_and_change, "", array, text, table)
        assert calls.pop().cancel()
    assert [call.result(TIMEOUT_S) for call in calls] == [
        ("x" * size, 1, 500_000, 100_000) for size in range(29)
    ]
    assert changed.result(TIMEOUT_S)[1] == 6
    eventually(lambda: count_part_bytes(small) == 0, "the parts are freed")


def test_parts_of_any_pickle_join_to_the_original(one):
    rng, parts = random.Random(1), SharedParts(one._handle)
    kinds = (rng.randbytes, bytearray, "é".__mul__, lambda size: [*range(size // 9)], np.arange)
    for _ in range(20):
        value = [rng.choice(kinds)(rng.choice((0, 9000, 65_536, 200_000))) for _ in range(4)]
        body = messages.encode(one._handle, value)
        data, buffers = parts.read_body(parts.retain(1, split_body(body)), len(body[1]))
        parts.release(1)
        assert data == body[0]
        assert [*map(bytes, buffers)] == [*map(bytes, body[1])]
    assert count_part_bytes(one) == 0


def test_equal_digests_mix_up_no_parts_and_a_sweep_spares_used_ones(one):
    parts, values = SharedParts(one._handle), (b"first", b"other", b"first")
    stored = [parts.retain(at, [Part(data, bytes(16))])[0] for at, data in enumerate(values)]
    assert tuple(bytes(parts.read(reference)) for reference in stored) == values
    del parts.holders[0], parts.holders[1]  # as if the processes were killed in `release`
    parts.sweep()
    assert (parts.read(stored[2]), count_part_bytes(one)) == (b"first", 5)
    parts.release(2)
    parts.sweep()
    assert count_part_bytes(one) == 0


# ---- causes --------------------------------------------------------------------------------------


def test_each_lost_call_of_an_actor_names_its_own_cause(one):
    submit = open_submit(one, "actor")
    lost = [submit(os._exit, status) for status in (3, 4)]
    assert submit(abs, -1).result(TIMEOUT_S) == 1
    assert [call.exception().ending[-8:] for call in lost] == ["status 3", "status 4"]


def test_persistent_failure_is_logged_once_and_listed_until_it_ends(one, monkeypatch, caplog):
    def list_on_node():
        return one.submit(lambda: dsm.current().stats()["background_failures"]).result(TIMEOUT_S)

    monkeypatch.setattr(background, "PERSISTS_S", 0)
    for text in "x1x1x1":
        assert background.run_step(one._handle, "count", int, text) == (text == "1")
    assert "cannot count" not in caplog.text
    for _ in range(10):
        background.run_step(one._handle, "count", int, "x")
    assert caplog.text.count("cannot count, and keeps trying: ValueError") == 1
    assert [(entry["step"], entry["pid"]) for entry in list_on_node()] == [("count", os.getpid())]
    background.run_step(one._handle, "count", int, "1")
    assert list_on_node() == []
