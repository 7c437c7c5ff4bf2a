"""A pool delays the results that pile up, and every way of waiting still gets them."""

import asyncio
import operator
import os
import queue
import signal
import threading
import time
import weakref
from concurrent import futures
from functools import partial

import numpy as np
import pytest
from processes import TIMEOUT_S, eventually

from dsm_native import mp

FORK = mp.get_context("fork")
SIZE, COUNT = 4 << 20, 24
GATES = []  # forked workers inherit them


@pytest.fixture
def executor():
    with FORK.ProcessPoolExecutor(2) as opened:
        yield opened


def load(number):
    return np.full(SIZE, number, "u1")


def submit_all(executor):
    return [executor.submit(load, number) for number in range(COUNT)]


def apply_all(pool, **options):
    return [pool.apply_async(load, [number], **options) for number in range(COUNT)]


@pytest.fixture
def gates():
    GATES[:] = FORK.Event(), FORK.Event()
    yield GATES
    GATES.clear()


def wait_at_gate(number):
    GATES[number].wait()
    return bytes(20_000)


def test_unread_results_of_an_iterator_arrive_no_faster_than_through_a_pipe():
    size = 40 << 20
    with FORK.Pool(1) as pool:
        start, stream = time.monotonic(), pool.imap(bytes, [size] * 3)
        eventually(lambda: stream._index == 3, "all results arrive")
        assert time.monotonic() - start > 2 * size / 250e6


def test_executors_map_is_paced_like_an_iterator():
    size = 40 << 20
    with FORK.ProcessPoolExecutor(1) as executor:
        start, results = time.monotonic(), executor.map(bytes, [size] * 3)
        eventually(lambda: not executor._pending_work_items, "all results arrive")
        assert time.monotonic() - start > 2 * size / 250e6
        assert [*map(len, results)] == [size] * 3


def load_and_open_gate(number):
    if number == 12:
        GATES[0].set()
    return load(number)


def test_small_result_overtakes_a_delayed_one(gates):
    def overtakes():  # a pause of the machine can end the delay first
        gates[0].clear()
        counts = queue.SimpleQueue()
        with FORK.Pool(2) as pool:
            pool.apply_async(wait_at_gate, [0], callback=lambda _: counts.put(pool.report().chunks))
            stream = pool.imap(load_and_open_gate, range(16))
            earlier = counts.get(timeout=TIMEOUT_S) - 1
            assert [array[-1] for array in stream] == [*range(16)]
        assert counts.empty()
        return earlier < 12

    eventually(overtakes, "the small result arrives before one that was ready earlier")


@pytest.mark.parametrize(("workers", "arrange"), [(1, list), (3, sorted)])
def test_mixed_sizes_arrive_once_and_in_the_order_of_a_single_worker(workers, arrange):
    sizes, numbers = [SIZE, 10, 20_000] * COUNT, []
    with FORK.Pool(workers, maxtasksperchild=10) as pool:
        apply = partial(pool.apply_async, np.full, callback=lambda array: numbers.append(array[-1]))
        results = [apply([size, number, "u1"]) for number, size in enumerate(sizes)]
        eventually(lambda: all(result.ready() for result in results), "all results arrive")
    assert arrange(numbers) == [*range(len(sizes))]
    assert [len(result.get()) for result in results] == sizes


def load_after_one_death(size, number, folder):
    marker = folder / str(number)
    if number % 7 == 0 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return np.full(size, number, "u1")


def test_mixed_sizes_arrive_once_and_intact_beside_killed_workers(tmp_path):
    expected, arrays = [*enumerate([SIZE, 10, 100_000] * COUNT)], []
    with FORK.Pool(3, maxtasksperchild=5, retries=1) as pool:
        for number, size in expected:
            pool.apply_async(load_after_one_death, [size, number, tmp_path], callback=arrays.append)
        eventually(lambda: len(arrays) >= len(expected), "all results arrive")
    assert sorted((array[0], (array == array[0]).sum()) for array in arrays) == expected


def test_futures_can_be_read_in_any_order(executor):
    pending = submit_all(executor)
    assert all(isinstance(future, futures.Future) for future in pending)
    order = [COUNT // 2, *reversed(range(COUNT))]
    assert [pending[number].result(TIMEOUT_S)[-1] for number in order] == order


def test_wait_and_as_completed_get_results_that_the_program_retains(executor):
    first, second = submit_all(executor), submit_all(executor)
    assert not futures.wait(second[::2], TIMEOUT_S).not_done
    arrived = [done.result()[0] for done in futures.as_completed(first + second, TIMEOUT_S)]
    assert sorted(arrived) == sorted([*range(COUNT)] * 2)


def test_shutdown_and_join_complete_unread_results(pool, executor):
    pending, results = submit_all(executor), apply_all(pool)
    executor.shutdown()
    pool.close()
    pool.join()
    assert [future.result(0)[0] for future in pending] == [*range(COUNT)]
    assert [result.get(0)[0] for result in results] == [*range(COUNT)]


def test_thread_reads_from_callbacks_while_another_one_joins(pool):
    arrays, seen = queue.SimpleQueue(), []
    apply_all(pool, callback=arrays.put)
    reader = threading.Thread(target=lambda: seen.extend(arrays.get()[0] for _ in range(COUNT)))
    reader.start()
    pool.close()
    pool.join()
    reader.join()
    assert sorted(seen) == [*range(COUNT)]


def test_event_loop_gathers_all_results(executor):
    async def gather():
        return await asyncio.gather(*map(asyncio.wrap_future, submit_all(executor)))

    assert list(map(operator.itemgetter(0), asyncio.run(gather()))) == [*range(COUNT)]


def test_results_that_a_stream_has_yielded_are_freed(pool):
    stream = pool.imap(load, range(4))
    eventually(lambda: pool.report().chunks == 4, "the collector has received all results")
    references = [*map(weakref.ref, stream)]
    eventually(lambda: all(ref() is None for ref in references), "the arrays are freed")


def test_pacing_does_not_keep_a_result_alive(pool):
    references = []
    pool.apply_async(time.sleep, [1000])
    apply_all(pool, callback=lambda array: references.append(weakref.ref(array)))
    eventually(lambda: len(references) == COUNT, "all callbacks have run")
    eventually(lambda: not any(ref() is not None for ref in references), "the arrays are freed")
