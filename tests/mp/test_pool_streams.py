"""The streams of `dsm_native.mp` stay within memory, and support the common progress recipes."""

import itertools
import multiprocessing
import time
from concurrent import futures
from multiprocessing import pool as standard

import pool_calls as calls
import pytest
from processes import TIMEOUT_S, eventually

from dsm_native import mp

FORK = mp.get_context("fork")


@pytest.fixture(params=["imap", "imap_unordered", "map"])
def stream(request):
    with (FORK.ProcessPoolExecutor if request.param == "map" else FORK.Pool)(2) as opened:
        yield getattr(opened, request.param)


@pytest.mark.parametrize("chunksize", [1, 4])
def test_buffersize_bounds_the_input_that_is_taken(stream, chunksize):
    taken, seen = [], []
    items = (taken.append(number) or number for number in range(200))
    results = stream(abs, items, chunksize=chunksize, buffersize=3)
    eventually(lambda: len(taken) == 3 * chunksize, "the buffer fills")
    for result in results:
        assert len(taken) <= (len(seen) // chunksize + 4) * chunksize
        seen.append(result)
    assert sorted(seen) == list(range(200))


def test_invalid_buffersize_is_refused(stream):
    for value, error in (0, ValueError), (2.0, TypeError):
        with pytest.raises(error, match="buffersize"):
            stream(abs, [1], buffersize=value)


@pytest.mark.parametrize("outer", [None, 1, 1000])
def test_bounded_stream_can_feed_another_one(stream, outer):
    results = stream(abs, stream(abs, range(700), buffersize=2), buffersize=outer)
    assert sorted(results) == list(range(700))


def test_full_buffer_holds_up_neither_other_calls_nor_join(pool):
    unread = pool.imap(abs, range(50), buffersize=2)
    assert next(pool.imap(abs, itertools.count(), buffersize=2)) == 0
    assert pool.apply_async(abs, [-1]).get(TIMEOUT_S) == 1
    pool.close()
    pool.join()
    assert list(unread) == list(range(50))


def test_unread_results_arrive_slowly_but_completely(stream):
    start, results = time.monotonic(), stream(bytes, [4 << 20] * 30)
    eventually(lambda: stream.__self__.report().chunks == 30, "all results arrive")
    assert time.monotonic() - start > 0.4  # for the 88 MiB beyond the allowance
    assert sum(map(len, results)) == 120 << 20


def test_idle_replacement_returns_the_memory_of_its_predecessor():
    before = calls.measure_memory_files()
    with FORK.Pool(1, maxtasksperchild=1) as pool:
        pool.apply(bytes, [20 << 20])
        eventually(lambda: calls.measure_memory_files() < before + (1 << 20), "memory is returned")


def test_small_calls_do_not_retain_the_memory_of_an_earlier_large_one(pool):
    limit = calls.measure_memory_files() + (2 << 20)
    pool.apply(bytes, [bytes(20 << 20)])
    eventually(lambda: calls.measure_memory_files() < pool.apply(int, [limit]), "it is returned")


def test_lazy_starmap_recipe_yields_results_and_errors(pool):
    chunks = standard.IMapIterator(pool)
    rows = pool._get_tasks(divmod, [(7, 2), (9, 4), (1, 0)], 2)
    tasks = pool._guarded_task_generation(chunks._job, standard.starmapstar, rows)
    pool._taskqueue.put((tasks, chunks._set_length))
    assert pool._map_async(abs, [-1, -2], standard.mapstar).get(TIMEOUT_S) == [1, 2]
    pool.close()
    pool.join()
    assert next(chunks) == [(3, 1), (2, 1)]
    with pytest.raises(ZeroDivisionError):
        next(chunks)
    assert list(chunks) == []


def test_private_counters_show_the_progress(tmp_path):
    with FORK.Pool(1) as pool:
        results = pool.imap(calls.block_if_path, [0, 1, tmp_path / "gate", *range(1000)])
        pool.apply_async(int)
        eventually(lambda: results._index == 2, "two results wait")
        assert (pool._taskqueue.qsize(), len(pool._cache), results._length) == (1, 2, None)


def test_each_absent_private_member_says_so(pool):
    def create_objects(pool):
        return pool, pool.apply_async(int), pool.map_async(abs, [1]), pool.imap(abs, [1])

    with (
        multiprocessing.get_context("fork").Pool(1) as peer,
        futures.ProcessPoolExecutor(1, FORK) as peer_executor,
        FORK.ProcessPoolExecutor(1) as executor,
    ):
        pairs = zip(create_objects(pool), create_objects(peer), strict=True)
        for ours, theirs in *pairs, (executor, peer_executor):
            for name in list(vars(theirs)):
                if not hasattr(ours, name):
                    with pytest.raises(AttributeError, match="private member"):
                        getattr(ours, name)
