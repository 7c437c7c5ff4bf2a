"""Indexing of named arrays, and blocks on different rows of one tile."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import random
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from processes import TIMEOUT_S, eventually, expect_line, started

import dsm_native as dsm

VALUES = np.arange(120.0).reshape(6, 5, 4)
PARTS = [1, -1, 9, np.int8(2), slice(1, 4), slice(None, None, -2), None, ..., True, 1.5, [], [3, 1]]
PARTS += [[-1, 0], [9], [[1], [2]], np.array(2), np.arange(6) > 3, np.arange(4) > 1, VALUES[0] > 7]
HOLDER = """
import signal, sys, dsm_native as dsm
with dsm.attach(sys.argv[1]).array(sys.argv[2]).writing(5) as row:
    row[:] = 99
    print("inside", flush=True)
    signal.pause()
"""


@pytest.mark.parametrize("order", "CF")
def test_any_index_means_what_it_does_in_numpy(shared, label, order):
    array, choices = shared.array(label, VALUES.shape, order=order), random.Random(1).choices
    for index in [*PARTS, VALUES > 50, *(tuple(choices(PARTS, k=n % 5)) for n in range(2000))]:
        array[...] = expected = VALUES.copy()
        try:
            part = VALUES[index]
        except IndexError:
            with pytest.raises(IndexError):
                array[index]
            with pytest.raises(IndexError):
                array[index] = 0
        else:
            assert type(array[index]) is type(part), index
            assert np.array_equal(array[index], part), index
            array[index] = expected[index] = -part
        assert np.array_equal(array.snapshot(), expected), index


@pytest.mark.parametrize("shape", [(3,), (3, 2)])
def test_block_of_one_row_takes_any_integer_as_numpy_does(shared, label, shape):
    array, expected = shared.array(label, shape), np.zeros(shape)
    for number, index in enumerate([0, 2, -1, -3, np.int16(1)], 1):
        with array.writing(index) as row:
            row[...] = expected[index] = number
        assert np.array_equal(array.snapshot(), expected)
    for index in 3, -4, -6, 2**70:
        with pytest.raises(IndexError), array.writing(index):
            pass


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_threads_end_their_blocks_in_any_order_and_may_then_open_another(shared, label, order):
    array = shared.array(label, (4, 2))

    def may_open():
        with contextlib.suppress(dsm.UsageError), array.writing(3):
            return True
        return False

    with contextlib.ExitStack() as stack:
        threads = [stack.enter_context(ThreadPoolExecutor(1)) for _ in order]
        blocks = [array.writing(row) for row in range(3)]
        for thread, block in zip(threads, blocks, strict=True):
            thread.submit(block.__enter__).result()
        for count, row in enumerate(order, 1):
            blocks[row].__exit__(None, None, None)
            found = [thread.submit(may_open).result() for thread in threads]
            assert found == [other in order[:count] for other in range(3)]


def test_scattered_rows_are_copied_alone_and_show_no_open_block(shared, label):
    array = shared.array(label, (1000, 500))
    array[[0, -1]] = [[1], [2]]
    tracemalloc.start()
    rows, peak = array[[-1, 0]], tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert rows[:, 0].tolist() == [2, 1]
    assert peak < array.nbytes / 4
    with array.writing(0) as row:
        row[:] = 9
        assert array[[-1, 0], 0].tolist() == [2, 1]


def test_indexed_elements_are_a_read_only_copy(shared, label):
    array = shared.array(label, 3, "i4,f8")
    before = array[:]
    array["f0"], array[1] = 4, (1, 2.5)
    assert [one.item() for one in array] == [(4, 0), (1, 2.5), (4, 0)]
    assert not before["f0"].any()
    for index in 0, slice(2), [0, 2]:
        with pytest.raises(ValueError, match="read-only"):
            array[index]["f0"] = 9


@pytest.mark.parametrize("replicas", [1, 2])
def test_open_block_holds_only_its_row_and_is_undone_alone(shared, label, replicas):
    array = shared.array(label, (8, 2), replication_factor=replicas)
    with ThreadPoolExecutor() as threads, started(HOLDER, shared.name, label) as holder:
        expect_line(holder, "inside")
        for block in array.writing, array.reading:
            for index in 5, slice(4, 6), ...:
                with pytest.raises(dsm.LockTimeoutError, match=str(holder.pid)):
                    block(index, timeout=0).__enter__()
        waiter = threads.submit(array.__setitem__, (5, 1), 7)
        eventually(lambda: array.stats()["writers"] == 2, "a second writer of that row waits")
        array[4], array[[7, 6]] = 1, 2
        with array.reading(6, timeout=0) as row:
            assert row.tolist() == [2, 2]
        assert array[4:, 0].tolist() == [1, 0, 2, 2]
        assert [(tile.index, tile.version) for tile in array.tiles()] == [((slice(0, 8),), 2)]
        holder.kill()
        waiter.result(TIMEOUT_S)
    assert array[4:7].tolist() == [[1, 1], [0, 7], [2, 2]]
    assert array.check() == (0, 0, [])


@pytest.mark.parametrize(("order", "step"), [("C", 1), ("F", -1)])
def test_block_on_one_element_holds_its_row(shared, label, order, step):
    def is_free(block, index):
        with contextlib.suppress(dsm.LockTimeoutError), block(index[::step], timeout=0):
            return True
        return False

    array = shared.array(label, (3, 5)[::step], order=order)
    read, write = array.reading, array.writing
    with ThreadPoolExecutor(1) as thread:
        for first, second in (write, write), (write, read), (read, write):
            with first((1, 2)[::step]):
                found = thread.map(is_free, [second] * 4, [(0, 4), (1, 0), (1, 4), (2, 0)])
                assert list(found) == [True, False, False, True]


def test_reader_without_an_undo_image_can_take_a_snapshot_of_its_tile(shared, label):
    array = shared.array(label, (4, 2), replication_factor=1, undo=False)

    def is_free(block):
        with contextlib.suppress(dsm.LockTimeoutError), block(3, timeout=0):
            return True
        return False

    with ThreadPoolExecutor(1) as thread:
        with array.reading(0):
            assert list(thread.map(is_free, [array.writing, array.reading])) == [False, True]
            assert not array.snapshot().any()
        with array.writing(0):
            assert list(thread.map(is_free, [array.writing, array.reading])) == [True, False]


def count_forever(array):
    while True:
        with array.writing((1, slice(2))) as pair:
            pair += 1


def test_snapshot_inside_a_block_is_not_overtaken_by_writers_of_other_rows(shared, label):
    array = shared.array(label, (100, 1000), tile_rows=100)
    writer = multiprocessing.get_context("fork").Process(target=count_forever, args=(array,))
    writer.start()
    try:
        while array.versions()[0] < 50_000:
            assert writer.is_alive()
            with array.writing(0) as row:
                row[0] += 1
                copy = array.snapshot()
                assert (copy[0, 0] + 1, copy[1, 0]) == (row[0], copy[1, 1])
    finally:
        writer.kill()
        writer.join()


def transfer_forever(array, seed):
    generator = random.Random(seed)
    while True:
        first, last = sorted(generator.sample(range(12), 2))
        with array.writing(slice(first, last + 1)) as rows:
            rows[0] += 1
            rows[-1] -= 1


@pytest.mark.parametrize("replicas", [1, 2])
def test_overlapping_blocks_stay_atomic_under_kills(shared, label, replicas):
    array = shared.array(label, (12, 64), "i8", tile_rows=6, replication_factor=replicas)
    writers, create = [], multiprocessing.get_context("fork").Process
    try:
        for seed in range(12):
            writers.append(create(target=transfer_forever, args=(array, seed)))
            writers[-1].start()
            goal = array.versions()[0] + 2000
            while array.versions()[0] < goal:
                assert writers[-1].is_alive()
                assert not any(array.snapshot().sum(0).any() for _ in range(20))
                with array.reading() as rows:
                    assert not rows.sum(0).any()
            if seed >= 2:
                writers[-3].kill()
    finally:
        for writer in writers:
            writer.kill()
            writer.join()
    with array.reading() as rows:
        assert not rows.sum(0).any()
    assert array.check() == (0, 0, [])
