"""A pool delays the results that pile up, and every way of waiting still gets them."""

import asyncio
import operator
import os
import queue
import signal
import subprocess
import sys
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


def apply_all(pool, **options):
    return [pool.apply_async(load, [number], **options) for number in range(COUNT)]


UNREAD = """
import sys, time
from dsm_native import mp
fork, held, size = mp.get_context("fork"), [], 1 << 20
gate = fork.Event()
with fork.{kind}(2, initializer=gate.wait) as pool:
    for _ in range(50):
        {call}
    sys.setswitchinterval(0.005)
    start = time.thread_time()
    gate.set()
    while not ({is_complete}):
        pass
    print(time.thread_time() - start)
"""
HOLDERS = {
    "submit": ("held.append(pool.submit(bytes, size))", "held[-1].done()"),
    "add_done_callback": (
        "pool.submit(bytes, size).add_done_callback(lambda done: held.append(done.result()))",
        "len(held) == 50",
    ),
    "apply_async": ("held.append(pool.apply_async(bytes, [size]))", "held[-1].ready()"),
    "callback": ("pool.apply_async(bytes, [size], callback=held.append)", "len(held) == 50"),
    "map_async": ("held.append(pool.map_async(bytes, [size]))", "held[-1].ready()"),
}


@pytest.mark.skipif("t" in sys.abiflags, reason="without the GIL, computing does not slow a pipe")
@pytest.mark.parametrize("style", HOLDERS)
def test_unread_results_arrive_slowly_but_completely_while_the_program_computes(style):
    call, is_complete = HOLDERS[style]
    kind = "ProcessPoolExecutor" if "submit" in call else "Pool"
    source = UNREAD.format(kind=kind, call=call, is_complete=is_complete)
    run = partial(subprocess.check_output, [sys.executable, "-c", source], timeout=TIMEOUT_S)
    # The pace takes about seven switches for each MiB beyond the allowance, or 0.7 s in all. Load
    # can lower that CPU time. Without a pace it stays below 0.1 s, so repeating hides no fault.
    eventually(lambda: float(run()) > 0.2, "the program computes while the results are delayed")


# A busy thread makes the pace far slower than the copies.
AWAITED = """
import sys, threading, time
from concurrent.futures import as_completed, wait
from dsm_native import mp
def compute():
    while not finished: pass
    print(time.thread_time())
def retain_half(future): held.append(len(held) % 2 or future.result())
sys.setswitchinterval(0.005)
def retain_copy(future): held.append(future.result()[1:])
held, finished = [], False
with mp.get_context("fork").ProcessPoolExecutor(2) as executor:
    pending = [executor.submit(bytes, 16 << 20) for _ in range(16)]
    threading.Thread(target=compute).start()
    {}
finished = True
"""
WAITS = {
    "result": "[future.result() for future in pending]",
    "last result": "pending[-1].result()",
    "wait": "wait(pending)",
    "as_completed": "list(as_completed(pending))",
    "shutdown": "while pending: pending.pop(0).add_done_callback(retain_half)",
}


def check_unpaced(statements):
    command = [sys.executable, "-c", AWAITED.format("\n    ".join(statements))]
    run = partial(subprocess.check_output, command, timeout=TIMEOUT_S)
    eventually(lambda: float(run()) < 2, "the results arrive much sooner than the pace allows")


@pytest.mark.parametrize("style", WAITS)
def test_wait_for_futures_lifts_the_pace(style):
    check_unpaced([WAITS[style]])


def test_copies_that_callbacks_retain_are_not_paced():
    register = "while pending: pending.pop(0).add_done_callback(retain_copy)"
    check_unpaced([register, "while len(held) < 16: time.sleep(0.01)"])


PAGES = {
    "dict": "{'key': 1, 'body': 'x' * size}",
    "object": "types.SimpleNamespace(body='\\u4e16' * (size // 3))",
    "rows": "[(row, bytes(size // 200)) for row in range(200)]",
}


@pytest.mark.parametrize("page", PAGES)
def test_long_strings_within_the_allowance_are_not_paced(page):
    source = f"""
import time, types
from dsm_native import mp
def render(size): return {PAGES[page]}
with mp.get_context("fork").ProcessPoolExecutor(2) as executor:
    pending = [executor.submit(render, 2 << 20) for _ in range(14)]
    start = time.thread_time()
    while not pending[-1].done(): pass
    print(time.thread_time() - start)
"""
    run = partial(subprocess.check_output, [sys.executable, "-c", source], timeout=TIMEOUT_S)
    eventually(lambda: float(run()) < 0.5, "the results arrive sooner than the pace allows")


@pytest.fixture
def gates():
    GATES[:] = FORK.Event(), FORK.Event()
    yield GATES
    GATES.clear()


def wait_at_gate(number):
    GATES[number].wait()
    return bytes(20_000)


@pytest.mark.parametrize("chunks", [1, 32])
def test_backlog_does_not_grow_after_a_late_read(gates, chunks):
    size = 40 << 20
    with FORK.Pool(1) as pool:
        pool.apply_async(wait_at_gate, [0])  # the count restarts in an idle pool
        first = [pool.apply_async(bytes, [size]) for _ in range(2)]
        pool.apply_async(wait_at_gate, [1])
        later = [pool.map_async(bytes, [size // chunks] * chunks, 1) for _ in range(2)]
        gates[0].set()
        eventually(first[-1].ready, "the first results arrive")
        start = time.monotonic()
        first[0].get()
        gates[1].set()
        eventually(later[-1].ready, "all results arrive")
        assert time.monotonic() - start > size / 200e6


def load_record(size):
    return {"rows": [("x" * size, 1.5)], "name": "first"}


@pytest.mark.parametrize("create", [bytes, partial(np.ones, dtype="u1"), load_record])
def test_join_does_not_grow_the_backlog_after_a_stored_result_is_freed_late(gates, create):
    size, stored = 40 << 20, []
    with FORK.Pool(1) as pool:
        store = partial(pool.apply_async, create, [size], callback=stored.append)
        pool.apply_async(wait_at_gate, [0])
        store(), store()
        pool.apply_async(wait_at_gate, [1])
        store(), store(), store()
        gates[0].set()
        eventually(lambda: len(stored) == 2, "the first results arrive")
        start = time.monotonic()
        del stored[0]
        gates[1].set()
        pool.close()
        pool.join()
        assert time.monotonic() - start > size / 200e6
    assert len(stored) == 4


def load_after_gate(number):
    if number == 2:
        GATES[0].wait()
    return bytes(40 << 20)


def test_backlog_of_an_iterator_is_held_longer_after_a_late_read(gates):
    with FORK.Pool(1) as pool:
        stream = pool.imap(load_after_gate, range(4))
        eventually(lambda: stream._index == 2, "the first results arrive")
        start = time.monotonic()
        next(stream)
        gates[0].set()
        eventually(lambda: stream._index == 4, "all results arrive")
        assert time.monotonic() - start > 0.45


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
    with FORK.Pool(3, maxtasksperchild=5) as pool:
        for number, size in expected:
            pool.apply_async(load_after_one_death, [size, number, tmp_path], callback=arrays.append)
        eventually(lambda: len(arrays) >= len(expected), "all results arrive")
    assert sorted((array[0], (array == array[0]).sum()) for array in arrays) == expected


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
