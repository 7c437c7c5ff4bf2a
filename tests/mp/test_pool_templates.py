"""A map pickles its callable and its repeated objects once, and chooses the size of its chunks."""

import dataclasses
import gc
import itertools
import operator
import os
import time
import tracemalloc
import weakref
from functools import cached_property, partial
from pathlib import Path

import numpy as np
import pool_calls as calls
import pytest
import troubled_calls as troubled
from processes import TIMEOUT_S, eventually

from dsm_native import mp

FORK = mp.get_context("fork")
SIZE = 1 << 20
RETAINED, OPTIONS = [], []


class Model:
    pickles = 0

    def __init__(self, size):
        self.weights = np.zeros(size, "u1")

    def __getstate__(self):
        Model.pickles += 1
        return vars(self)

    def spoil(self, _):
        self.weights += 1
        return int(self.weights[-1])


STYLES = {
    "method": lambda pool, model: pool.map(model.spoil, range(12), chunksize=3),
    "lambda": lambda pool, model: pool.map(lambda x: model.spoil(x), range(12), chunksize=3),
    "imap": lambda pool, model: pool.imap(partial(Model.spoil, model), range(12), 3),
    "starmap": lambda pool, model: pool.starmap(Model.spoil, [(model, n) for n in range(12)], 3),
}


@pytest.mark.parametrize("size", [10, SIZE // 4, SIZE])
@pytest.mark.parametrize("style", STYLES)
def test_object_is_pickled_once_and_each_chunk_gets_a_fresh_copy(pool, style, size):
    Model.pickles, model = 0, Model(size)
    assert list(STYLES[style](pool, model)) == [1, 2, 3] * 4
    assert (Model.pickles, model.weights.any()) == (1, False)
    assert size < pool.report().bytes_sent < size + 20_000


def test_array_that_is_too_small_for_a_file_arrives_writable(pool):
    assert pool.map(Model(50_000).spoil, range(4), 2) == [1, 2] * 2


def test_executor_sends_a_repeated_argument_once():
    with FORK.ProcessPoolExecutor(2) as executor:
        results = executor.map(Model.spoil, itertools.repeat(Model(SIZE)), range(9))
        assert list(results) == [1] * 9
    assert executor.report().bytes_sent < 1.1 * SIZE


def test_waiting_lambdas_share_one_file_for_an_unchanged_array(pool, tmp_path):
    array, gates = np.zeros(SIZE, "u1"), pool.map_async(calls.block, [tmp_path / "a"])
    results = [pool.apply_async(lambda: (gates_open(tmp_path), array[-1])[1]) for _ in range(5)]
    array[-1] = 7
    results.append(pool.apply_async(lambda: array[-1]))
    assert pool.report().bytes_sent < 2.1 * SIZE
    eventually((tmp_path / "a").exists, "the gate closes")
    (tmp_path / "a").unlink()
    (tmp_path / "open").touch()
    assert ([result.get() for result in results], gates.get()) == ([0] * 5 + [7], [None])


@pytest.mark.parametrize("place", ["closure", "global", "partial"])
def test_waiting_calls_share_unchanged_data_although_another_variable_changes(
    pool, place, monkeypatch
):
    for _ in pool._pool:
        pool.apply_async(time.sleep, [TIMEOUT_S])
    data = {"text": "x" * SIZE, "trees": [np.zeros(100) for _ in range(1000)]}
    monkeypatch.setitem(globals(), "RETAINED", data)
    for number in range(20):
        monkeypatch.setitem(globals(), "OPTIONS", options := [str(n) for n in range(number)])
        function = {
            "closure": lambda _, chosen=options: (chosen, data),
            "global": lambda _: (OPTIONS, RETAINED),
            "partial": partial(ignore, options, data),
        }[place]
        pool.map_async(function, [0])
    assert pool.report().bytes_sent < 3 * SIZE


def test_waiting_calls_hold_few_descriptors(pool, tmp_path):
    gates = [pool.apply_async(gates_open, [tmp_path]) for _ in pool._pool]
    before = len(os.listdir("/proc/self/fd"))
    maps = [pool.map_async(partial(np.take, np.full(20_000, n)), [0, 1]) for n in range(200)]
    assert len(os.listdir("/proc/self/fd")) < before + 50
    (tmp_path / "open").touch()
    assert [one.get(TIMEOUT_S) for one in gates + maps] == [None] * 2 + [[n, n] for n in range(200)]


def gates_open(folder):
    eventually((folder / "open").exists, "the test opens the gate")


def test_object_of_both_the_callable_and_the_items_stays_one(pool):
    table = {"rows": np.zeros(SIZE)}
    assert pool.map(partial(operator.is_, table), [table, {}]) == [True, False]


SUBMISSIONS = {
    "map": lambda pool, function, items: pool.map(function, items),
    "imap": lambda pool, function, items: pool.imap(function, items),
    "iterator": lambda pool, function, items: pool.imap(function, iter(items)),
    "apply": lambda pool, function, items: [pool.apply(function, [one]) for one in items],
}


@pytest.mark.parametrize("is_closure", [False, True])
@pytest.mark.parametrize("style", SUBMISSIONS)
def test_item_is_found_among_the_objects_of_the_callable(pool, style, is_closure):
    models = [Model(SIZE) for _ in range(3)]
    find = (lambda model: models.index(model)) if is_closure else partial(list.index, models)
    assert list(SUBMISSIONS[style](pool, find, models)) == [0, 1, 2]


def test_waiting_calls_retain_no_index_of_their_callables_objects(pool):
    rows = [[number] for number in range(30_000)]
    find = lambda row: rows[row[0]] is row  # noqa: E731
    assert pool.apply(find, [rows[0]])
    refused = pool.apply_async(find, [memoryview(b"")])
    with pytest.raises(TypeError, match="pickle"):
        refused.get()
    for _ in pool._pool:
        pool.apply_async(time.sleep, [TIMEOUT_S])
    tracemalloc.start()
    try:
        results = [pool.apply_async(find, [row]) for row in rows[:10]]
        assert tracemalloc.get_traced_memory()[0] < len(results) * len(rows) * 8
    finally:
        tracemalloc.stop()


def test_generator_may_change_an_object_of_the_callable(pool):
    model = Model(SIZE)

    def refill():
        for model.number in range(3):
            yield model

    results = pool.imap(lambda item: (item is model, item.number), refill())
    assert list(results) == [(True, 0), (True, 1), (True, 2)]


def test_rows_of_a_frame_do_not_resend_that_frame(pool):
    frame = pytest.importorskip("pandas").DataFrame(np.ones((SIZE // 16, 2)), columns=["a", "b"])
    rows = itertools.islice(frame.iterrows(), 9)
    assert list(pool.imap(lambda row: len(frame), rows)) == [len(frame)] * 9
    assert pool.report().bytes_sent < 2 * SIZE


def test_generator_may_refill_an_array_of_the_callable(pool):
    array = np.zeros(SIZE, "u1")

    def refill():
        for number in range(5):
            array[:] = number
            yield array

    assert [one[0] for one in pool.imap(partial(np.maximum, array), refill())] == [*range(5)]


def retain(array, number):
    array[0] = number
    RETAINED.append(array)
    return len(os.listdir("/proc/self/fd"))


def read_retained():
    return [(array[0], array[-1]) for array in RETAINED]


def test_task_may_retain_its_copy_after_the_file_is_freed():
    gc.collect()
    before = calls.measure_memory_files()
    with FORK.Pool(1, memory_limit="20MB") as pool:
        assert len({*pool.map(partial(retain, np.ones(32 * SIZE, "u1")), range(3))}) == 1
        eventually(lambda: calls.measure_memory_files() < before + SIZE, "the file is closed")
        pool.map(partial(np.take, np.full(32 * SIZE, 9, "u1")), range(3))
        assert pool.apply(read_retained) == [(0, 1), (1, 1), (2, 1)]


def test_replacement_does_not_keep_the_file_open():
    with FORK.Pool(1, maxtasksperchild=1) as pool:
        pool.map(partial(np.take, np.ones(8 * SIZE, "u1")), range(3), 1)
        assert pool.apply(calls.measure_memory_files) < calls.measure_memory_files() + SIZE


@pytest.mark.parametrize("returns", [False, True])
def test_worker_that_cannot_open_the_file_gets_a_copy(returns):
    with FORK.Pool(1) as pool:
        pool.map(Model(1).spoil, range(6), 3, return_exceptions=returns)  # imports need descriptors
        pool.apply(troubled.leave_descriptors, [-(1 << 30)])
        results = pool.map(Model(SIZE).spoil, range(6), 3, return_exceptions=returns)
    assert results == [1, 2, 3] * 2
    assert pool.report().bytes_sent > 3 * SIZE


def send_number(connection, number):
    connection.send(number)


def test_callable_with_a_connection_is_pickled_for_each_chunk(pool):
    reader, writer = mp.Pipe(False)
    with reader, writer:
        pool.map(partial(send_number, writer), range(5), 1)
        assert sorted(reader.recv() for _ in range(5)) == [*range(5)]
    mp.resource_sharer.stop()


def ignore(*_):
    pass


@dataclasses.dataclass(frozen=True)
class Settings:
    path: str = "model.bin"


@dataclasses.dataclass(frozen=True)
class Scorer(Settings):
    model = cached_property(ignore)


@dataclasses.dataclass(frozen=True)
class Loader(Settings):
    def load(self):
        object.__setattr__(self, "model", self.path)


@pytest.mark.parametrize(
    ("shared", "chunks"),
    [
        (3, 125),
        (Path("out"), 125),
        (np.zeros(SIZE), 125),
        ((np.zeros(3), "text"), 125),
        (Settings(), 125),
        (Scorer(), 8),
        (Loader(), 8),
        ([], 8),
        (Model(3), 8),
        (bytes(SIZE), 8),
    ],
    ids=lambda value: type(value).__name__,
)
@pytest.mark.parametrize("place", ["partial", "closure", "items"])
def test_chunks_are_small_unless_they_share_state_or_a_large_pickle(pool, shared, chunks, place):
    if place == "items":
        pool.starmap(ignore, [(number, shared) for number in range(1000)])
    else:
        pool.map(
            partial(ignore, shared) if place == "partial" else lambda _: id(shared), range(1000)
        )
    assert pool.report().chunks == chunks


def test_map_gets_all_items_of_an_iterator_that_has_a_length(pool):
    assert pool.map(int, np.arange(200).reshape(20, 10).flat) == [*range(200)]


def test_recycling_pool_keeps_the_standard_chunks():
    with FORK.Pool(2, maxtasksperchild=100) as pool:
        pool.map(abs, range(1000))
    assert pool.report().chunks == 8


def test_report_names_freeze_if_unpickling_dominates(pool):
    assert "freeze" not in str(pool.report())
    table = {str(number): number for number in range(100_000)}
    pool.map(table.get, range(40), 1)
    assert "freeze" in str(pool.report())


@pytest.mark.parametrize("create", [FORK.Pool, FORK.ProcessPoolExecutor])
def test_ended_pool_frees_its_initializer(create):
    reference = weakref.ref(model := Model(1))
    with create(2, initializer=partial(ignore, model)) as pool:
        assert list(getattr(pool, "imap", pool.map)(abs, iter(range(9)))) == [*range(9)]
    del pool, model
    eventually(lambda: (gc.collect(), reference())[1] is None, "the model is freed")


def store_words(words):
    global RETAINED  # noqa: PLW0603
    RETAINED = words


def measure_private_bytes():
    return (
        int(Path("/proc/self/smaps_rollup").read_text().split("Private_Dirty:")[1].split()[0]) << 10
    )


@pytest.mark.parametrize("kind", [list, set, dict.fromkeys])
def test_initializer_that_names_a_large_global_copies_few_of_its_pages(kind, monkeypatch):
    monkeypatch.setitem(globals(), "RETAINED", kind(f"{n:300}" for n in range(200_000)))
    with FORK.Pool(1, store_words, [RETAINED]) as pool:
        assert pool.apply(measure_private_bytes) < 30 * SIZE


@pytest.mark.parametrize(("categories", "chunks"), [(3, 100), (10_000, 8)])
def test_groups_of_a_frame_get_small_chunks_unless_they_share_much_data(pool, categories, chunks):
    pd = pytest.importorskip("pandas")
    kinds = pd.Categorical([0] * 200, categories=np.arange(categories))
    frame = pd.DataFrame({"city": np.repeat(range(100), 2), "price": 1.0, "kind": kinds})
    assert pool.map(len, [rows for _, rows in frame.groupby("city")]) == [2] * 100
    assert pool.report().chunks == chunks
