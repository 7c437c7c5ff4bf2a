"""Unread results of a pool are held back, and no way of waiting for them is."""

import asyncio
import operator
import os
import queue
import threading
import time
import types
import weakref
from concurrent import futures

import numpy as np
import pytest
from processes import TIMEOUT_S, eventually

from dsm_native import mp

FORK = mp.get_context("fork")
SIZE, COUNT = 4 << 20, 24
PACED_S = 0.25  # less than the 64 MiB beyond the allowance take


@pytest.fixture
def pool():
    with FORK.Pool(2) as opened:
        yield opened


@pytest.fixture
def executor():
    with FORK.ProcessPoolExecutor(2) as opened:
        yield opened


def load(number):
    return np.full(SIZE, number, "u1")


def submit_all(executor):
    return [executor.submit(load, number) for number in range(COUNT)]


def apply_all(pool, function=load, **options):
    return [pool.apply_async(function, [number], **options) for number in range(COUNT)]


def load_in_a_row(number):
    return number, {"text": "x" * SIZE}, None


def store_parts(pool):
    parts = []
    apply_all(pool, load_in_a_row, callback=lambda row: parts.append(row[1]["text"]))
    return parts


def load_instance(number):
    return types.SimpleNamespace(number=number, text="x" * SIZE)


def store_instances(pool):
    instances = []
    apply_all(pool, load_instance, callback=instances.append)
    return instances


def store_from_futures(executor):
    arrays = []
    for number in range(COUNT):
        executor.submit(load, number).add_done_callback(lambda done: arrays.append(done.result()))
    return arrays


HOLDERS = {
    "submit": (FORK.ProcessPoolExecutor, submit_all),
    "add_done_callback": (FORK.ProcessPoolExecutor, store_from_futures),
    "apply_async": (FORK.Pool, apply_all),
    "callback": (FORK.Pool, store_parts),
    "callback with instances": (FORK.Pool, store_instances),
    "map_async": (FORK.Pool, lambda pool: [pool.map_async(load, [n]) for n in range(COUNT)]),
}


@pytest.mark.parametrize("style", HOLDERS)
def test_unread_results_arrive_slowly_but_completely(style):
    create, start_calls = HOLDERS[style]
    gate = FORK.Event()
    with create(2, initializer=gate.wait) as pool:
        held = start_calls(pool)
        start = time.monotonic()
        gate.set()
        eventually(lambda: pool.report().chunks == len(held) == COUNT, "all results arrive")
        assert time.monotonic() - start > PACED_S


def test_results_that_replace_freed_ones_do_not_lift_the_pace():
    arrays, held, gate = queue.SimpleQueue(), [], FORK.Event()
    with FORK.Pool(2, gate.wait) as pool:
        for number in range(COUNT + 4):
            pool.apply_async(load, [number], callback=arrays.put)
        start = time.monotonic()
        gate.set()
        for number in range(COUNT + 4):
            held.append(arrays.get(timeout=TIMEOUT_S))
            if 10 <= number < 14:
                del held[0]
        assert time.monotonic() - start > PACED_S


def apply_between_small_calls(pool):
    results = []
    for number in range(COUNT):
        pool.apply_async(bytes, [2000])  # its result is freed on arrival
        results.append(pool.apply_async(load, [number]))
    return results


@pytest.mark.parametrize(
    "start_calls", [apply_between_small_calls, lambda pool: [pool.map_async(load, range(COUNT), 1)]]
)
def test_result_that_adds_to_the_backlog_does_not_pass_as_a_replacement(start_calls):
    reader, writer = FORK.Pipe(False)
    with reader, writer, FORK.Pool(1) as pool:
        pool.apply_async(os.read, [reader.fileno(), 1])  # the count restarts in an idle pool
        first = [pool.apply_async(load, [number]) for number in range(10)]
        pool.apply_async(os.read, [reader.fileno(), 1])
        later = start_calls(pool)
        os.write(writer.fileno(), b"1")
        eventually(first[-1].ready, "the first results arrive")
        start = time.monotonic()
        first[0].get()  # the program now counts as a reader for a second
        os.write(writer.fileno(), b"2")
        eventually(later[-1].ready, "all results arrive")
        assert time.monotonic() - start > 0.9


def test_futures_can_be_read_in_any_order(executor):
    pending = submit_all(executor)
    assert {type(future) for future in pending} == {futures.Future}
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
