"""A chunk is split only if the program cannot tell."""

from __future__ import annotations

import dataclasses
import datetime
import itertools
import os
import pathlib
import random
import signal
import threading
import time
from collections import Counter
from functools import partial
from types import SimpleNamespace

import joblib
import numpy as np
import pytest
from bundle_items import TIMEOUT_S
from processes import started

import dsm_native as dsm
import dsm_native.joblib_backend
from dsm_native._tasks.shipping.sharing import is_mutable, share_mutable_object

KINDS = ["map", "imap", "executor", "joblib"]


@dataclasses.dataclass(frozen=True)
class Frozen:
    content: object


def map_chunks(kind, cluster, function, items, size):
    if kind == "executor":
        with cluster.executor() as executor:
            return list(executor.map(function, items, chunksize=size))
    if kind == "joblib":
        with joblib.parallel_config("dsm_native", cluster=cluster):
            parallel = joblib.Parallel(-1, batch_size=size, pre_dispatch="all")
            return parallel(map(joblib.delayed(function), items))
    with dsm.Pool(cluster=cluster) as pool:
        return list(getattr(pool, kind)(function, items, size))


def make_counter():
    count = 0

    def advance(_):
        nonlocal count
        time.sleep(0.005)
        count += 1
        return count

    return advance


@pytest.mark.parametrize("size", [4, 20])
@pytest.mark.parametrize("kind", KINDS)
def test_items_that_share_a_generator_draw_from_one_copy(shared, kind, size):
    generators = map(random.Random, range(3))
    items = [{"deep": [(one,)]} for one in generators for _ in range(size)]

    def draw(item):
        time.sleep(0.003 + 0.005 * (item["deep"][0][0].random() > 0.5))
        return item["deep"][0][0].random()

    assert map_chunks(kind, shared, draw, items, size) == list(map(draw, items))


@pytest.mark.parametrize("kind", KINDS)
def test_a_callable_with_state_runs_each_chunk_in_order(shared, kind):
    bound = partial(lambda seen, _: time.sleep(0.005) or seen.append(0) or len(seen), [])
    for function in (bound, make_counter()):
        counts = map_chunks(kind, shared, function, range(60), 20)
        for first in (0, 20, 40):
            assert counts[first : first + 20] == list(range(counts[first], counts[first] + 20))


def test_scalars_and_unpicklable_items_do_not_split_their_chunk(shared):
    seen = []
    with dsm.Pool(cluster=shared) as pool:
        items = [0] * 6 + [seen, 0, threading.Lock(), seen]
        results = pool.imap(lambda one: one != 0 and (one.append(0) or len(one)), items, 5)
        assert list(itertools.islice(results, 8)) == [0] * 6 + [1, 0]
        with pytest.raises(TypeError, match="lock"):
            next(results)
        assert list(results) == [2]


def test_a_kill_in_a_whole_chunk_repeats_only_the_running_item(shared, tmp_path):
    def record(_state, number):
        with open(tmp_path / "log", "a") as log:
            print(number, file=log)
        if number == 7 and not (tmp_path / "killed").exists():
            (tmp_path / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return number

    with dsm.Pool(cluster=shared, retries=1) as pool:
        assert pool.map(partial(record, []), range(20), 20) == list(range(20))
    assert Counter(map(int, (tmp_path / "log").read_text().split())) == Counter([*range(20), 7])


STOPS_IN_A_CHUNK = """
import os, signal, sys, dsm_native as dsm
def count(seen, caller=os.getpid()):
    seen.append(0)
    if len(seen) == 5:
        os.kill(caller, signal.SIGSTOP)
    return len(seen), "x" * 900, range(len(seen))
with dsm.attach(sys.argv[1]).executor() as executor:
    counts = [one[0] for one in executor.map(count, [[]] * 1000, chunksize=1000)]
sys.exit(counts != list(range(1, 1001)))
"""


def test_a_stopped_caller_neither_splits_a_chunk_nor_blocks_its_node(cluster):
    with started(STOPS_IN_A_CHUNK, cluster.name) as client:
        os.waitpid(client.pid, os.WUNTRACED)
        assert all(cluster.submit(os.getpid, node=node).result(TIMEOUT_S) for node in range(3))
        client.send_signal(signal.SIGCONT)
        assert client.wait(TIMEOUT_S) == 0


def test_a_map_that_receives_results_interrupts_the_listening_thread(cluster, monkeypatch):
    cluster.map(abs, range(4))
    scheduler, caller = cluster._get_scheduler(), threading.get_ident()
    pump, before = scheduler.pump, scheduler._wakeup.changes()
    monkeypatch.setattr(scheduler, "pump", lambda: pump() or True)
    monkeypatch.setattr(
        scheduler._result_pump, "is_listening", lambda: threading.get_ident() == caller
    )
    assert cluster.map(abs, [-1]) == [1]
    assert scheduler._wakeup.changes() > before


def test_only_mutable_objects_count_as_shared():
    constants = ["a", (1, ("b",)), Frozen(2), datetime.date.max, pathlib.Path("a"), np.float32(1)]
    constants += [abs, np.sum, str.upper, partial(pow, exp=2), Frozen, signal.SIGINT, lambda: 0]
    mutables = [[], (1, ({},)), Frozen([]), np.zeros(1), bytearray(1), [].append, make_counter()]
    wrappers = [
        lambda one: one,
        lambda one: SimpleNamespace(deep={"a": [one]}),
        lambda one: np.array([{"a": one}]),
        lambda one: lambda: one,
    ]
    for values, expected in ((constants, False), (mutables, True)):
        for value, wrap in itertools.product(values, wrappers):
            assert is_mutable(value) is expected, value
            assert share_mutable_object([wrap(value), 0, wrap(value)]) is expected, value
            assert not share_mutable_object([[wrap(value), wrap(value)], []]), value
    cycles = [[] for _ in range(1000)]
    for one in cycles:
        one.append(one)
    assert not share_mutable_object(cycles)
    assert share_mutable_object([*cycles, [cycles[0]]])


def test_imap_counts_equal_frames_toward_its_read_ahead(shared):
    frame, read = np.zeros(3 << 20, "u1"), itertools.count()
    with dsm.Pool(cluster=shared) as pool:
        results = pool.imap(lambda _: time.sleep(0.1), (frame for _ in read))
        for _ in range(9):
            next(results)
        assert results._map.missing <= 25


@pytest.mark.parametrize("state", [(), []])
@pytest.mark.parametrize("buffer", [[0], bytearray(1), np.zeros(3)], ids=type)
def test_an_executor_sends_each_value_of_a_refilled_object(shared, buffer, state):
    def refill(wrap):
        for buffer[0] in range(10):
            yield Frozen(wrap(buffer))
        buffer[0] = 99

    read = partial(lambda _, item: item.content[0], state)
    for wrap in (lambda whole: whole, lambda whole: whole[:1]):
        assert map_chunks("executor", shared, read, refill(wrap), 4) == list(range(10))


@dataclasses.dataclass
class Wrapper:
    row: object

    def __getitem__(self, _index):
        return self.row


@pytest.mark.parametrize(
    "wrap", [Wrapper, lambda row: (row,), lambda row: {0: row}, lambda row: [row]]
)
def test_an_executor_sends_each_value_of_a_refilled_part_of_new_items(shared, wrap):
    def refill(row=([0],)):
        for row[0][0] in range(20):
            yield wrap(row)

    results = shared.executor().map(lambda item: item[0][0][0], refill(), chunksize=10)
    assert list(results) == [*range(20)]


def count_visits(item):
    item.content.append(None)
    return len(item.content)


def test_items_of_a_generator_share_an_object_that_it_does_not_change(shared):
    visits = []
    items = (Frozen(visits) for _ in range(8))
    assert map_chunks("executor", shared, count_visits, items, 4) == [1, 2, 3, 4] * 2


@pytest.mark.parametrize("buffersize", [1, 3, 100])
def test_a_buffered_map_does_not_split_a_chunk_with_state(shared, buffersize):
    with shared.executor() as executor:
        run = partial(executor.map, chunksize=4, buffersize=buffersize, timeout=TIMEOUT_S)
        counts = list(run(make_counter(), range(12)))  # a worker retains the closure
        assert counts == [first + step for first in counts[::4] for step in range(4)]
        assert list(run(count_visits, itertools.repeat(Frozen([]), 8))) == [1, 2, 3, 4] * 2
        items = [Frozen([]) for _ in range(4)] + [Frozen([])] * 4
        assert list(run(count_visits, items)) == [1, 1, 1, 1, 1, 2, 3, 4]


def test_a_buffered_map_reads_no_chunk_of_an_iterator(shared):
    numbers = itertools.count()
    with shared.executor() as executor:
        executor.map(abs, numbers, chunksize=50, buffersize=2).close()
        with pytest.raises(dsm.UsageError, match="both chunksize and buffersize"):
            executor.map([].append, numbers, chunksize=50, buffersize=2)
    assert next(numbers) <= 2
