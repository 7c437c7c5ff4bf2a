"""The task layer releases its references, objects and stored bytes."""

from __future__ import annotations

import gc
import itertools
import os
import signal
import threading
import time
import weakref
from collections.abc import Iterator
from functools import partial

import numpy as np
import pandas as pd
import psutil
import pytest
from members import await_idle_nodes
from processes import TIMEOUT_S, eventually, started

import dsm_native as dsm
from dsm_native._native.tasks.worker_channel import Task
from dsm_native._tasks.scheduling.payloads import Payloads


class NumberedError(Exception):  # noqa: N818 - a task raises it
    """An exception of a task."""


def raise_numbered(number):
    raise NumberedError(number)


def make(number):
    return np.full(100, number)


def is_freed_soon(reference, timeout_s=20):
    """Return whether the referent is freed soon.

    A thread that just delivered it may still hold it.
    """
    deadline = time.monotonic() + timeout_s
    while reference() is not None and time.monotonic() < deadline:
        time.sleep(0.001)
    return reference() is None


@pytest.fixture
def _uncollected() -> Iterator[None]:
    """Disable the cycle collector, so that a test sees whether objects are freed immediately."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("_uncollected")
@pytest.mark.parametrize("settings", [{}, {"chunksize": 4}, {"buffersize": 3}])
def test_a_map_keeps_no_result_that_it_has_passed_on(shared, settings):
    with shared.executor() as pool:
        for result in pool.map(make, range(10), **settings):
            passed = weakref.ref(result)
            del result
            assert is_freed_soon(passed)


def test_a_map_keeps_no_task_that_is_done(shared):
    def tasks():
        return sum(type(one) is Task for one in gc.get_objects())

    with shared.executor() as pool:
        before, results = tasks(), pool.map(make, range(100))
        eventually(lambda: tasks() <= before, "all tasks are let go of")
        assert len(list(results)) == 100


@pytest.mark.usefixtures("_uncollected")
def test_results_live_as_long_as_the_caller_wants(shared):
    with shared.executor() as pool:
        future = pool.submit(make, 1)
        seen = weakref.ref(future.result())
        assert seen() is not None
        del future
        assert is_freed_soon(seen)
        (seen,) = [weakref.ref(result) for result in shared.map(make, [1])]
        assert is_freed_soon(seen)


def raises_by_result(cluster):
    cluster.submit(raise_numbered, 1).result()


def raises_by_map(cluster):
    cluster.map(raise_numbered, range(3))


def raises_by_executor_map(cluster):
    with cluster.executor() as pool:
        list(pool.map(raise_numbered, range(3)))


def raises_by_buffered_map(cluster):
    with cluster.executor() as pool:
        list(pool.map(raise_numbered, range(3), buffersize=2))


@pytest.mark.usefixtures("_uncollected")
@pytest.mark.parametrize(
    "call",
    [
        raises_by_result,
        raises_by_map,
        raises_by_executor_map,
        raises_by_buffered_map,
    ],
)
def test_an_exception_is_part_of_no_cycle(shared, call):
    try:
        call(shared)
    except NumberedError as error:
        seen = weakref.ref(error)
    assert is_freed_soon(seen)


# ---- arguments ---------------------------------------------------------------------------------

LENGTH = 1_000_000  # bytes of each large value


def used(cluster):
    """Bytes of all objects."""
    return sum(node["used_bytes"] for node in cluster.stats()["nodes"].values())


def usage_falls_to(cluster, limit):
    """Return whether the stored data falls to that limit, now or soon."""
    deadline = time.monotonic() + TIMEOUT_S
    while used(cluster) > limit and time.monotonic() < deadline:
        time.sleep(0.005)
    return used(cluster) <= limit


def when(flag, *_args, **_kwargs):
    """Waits for the file."""
    deadline = time.monotonic() + TIMEOUT_S
    while not os.path.exists(flag):
        assert time.monotonic() < deadline
        time.sleep(0.005)


def fifty_calls(pool, flag, how):
    array, data = np.zeros(LENGTH // 8), bytes(LENGTH)
    frame = pd.DataFrame({"a": array, "b": array})
    for number in range(50):
        match how:
            case "array":
                yield pool.submit(when, flag, array, number)
            case "array alone":
                yield pool.submit(partial(when, flag), array)
            case "keyword":
                yield pool.submit(when, flag, number, array=array)
            case "in a list":
                yield pool.submit(when, flag, [number, array])
            case "slices":
                yield pool.submit(when, flag, array[10:], array.reshape(-1, 5), number)
            case "bytes":
                yield pool.submit(when, flag, data, number)
            case "bytes in a tuple":
                yield pool.submit(when, flag, (data, number))
            case "bytes in a dict":
                yield pool.submit(partial(when, flag), {"data": data, "number": number})
            case "frame":
                yield pool.submit(when, flag, frame, number)
            case "closure":
                yield pool.submit(lambda n=number: (when(flag), array[n]))
            case "partial":
                yield pool.submit(partial(when, flag, array, number))


HOWS = [
    "array",
    "array alone",
    "keyword",
    "in a list",
    "slices",
    "bytes",
    "bytes in a tuple",
    "bytes in a dict",
    "frame",
    "closure",
    "partial",
]


@pytest.mark.sampled(4)
@pytest.mark.parametrize("how", HOWS)
def test_argument_of_many_tasks_is_stored_once(shared, tmp_path, how):
    flag, before = str(tmp_path / "go"), used(shared)
    with shared.executor() as pool:
        waiting = list(fifty_calls(pool, flag, how))
        assert used(shared) < before + 4 * LENGTH
        open(flag, "w").close()
        for future in waiting:
            future.result()
    assert usage_falls_to(shared, before + LENGTH // 2)


def sample_elements(array):
    return float(array[0]), float(array[len(array) // 2]), float(array[-1])


def refilled(buffer, count):
    for number in range(count):
        buffer[number % 3 * (len(buffer) // 2) - (number % 3 == 2)] += number
        yield buffer


def test_a_buffer_that_is_changed_arrives_as_it_was(shared):
    wanted = [sample_elements(buffer) for buffer in refilled(np.zeros(50_000), 30)]
    assert shared.map(sample_elements, refilled(np.zeros(50_000), 30)) == wanted
    with shared.executor() as pool:
        assert list(pool.map(sample_elements, refilled(np.zeros(50_000), 30))) == wanted
        assert (
            list(pool.map(sample_elements, refilled(np.zeros(50_000), 30), buffersize=9)) == wanted
        )
        calls = [
            pool.submit(partial(sample_elements, buffer))
            for buffer in refilled(np.zeros(50_000), 30)
        ]
        assert [call.result() for call in calls] == wanted


def report_and_clear(array):
    received = array.copy(order="K")
    if array.flags.writeable:
        array[...] = 0
    return received, array.flags.writeable


@pytest.mark.parametrize("read_only", [False, True])
def test_arrays_that_are_sent_one_by_one_arrive_intact_and_are_deleted(shared, read_only):
    base, before = np.arange(120_000.0).reshape(400, 300), used(shared)
    arrays = [base, base.T, base[1:], base[:, ::2], base.view("u1"), base.view(">f8")]
    with shared.executor(read_only_args=read_only) as pool:
        for number, array in enumerate(2 * arrays):  # the first one takes the general path
            base[200, 150] = number
            expected = array.tobytes()
            received, writable = pool.submit(report_and_clear, array).result()
            assert (received.dtype, received.shape) == (array.dtype, array.shape)
            assert received.tobytes() == array.tobytes() == expected
            if array.flags.forc and array.dtype.isnative:
                assert writable is not read_only
    assert usage_falls_to(shared, before + LENGTH // 2)


# ---- maps --------------------------------------------------------------------------------------


def test_a_map_stores_a_bounded_number_of_items_ahead(shared):
    before, most = used(shared), 0

    def arrays():
        nonlocal most
        for number in range(150):
            yield np.full(LENGTH // 8, 1.0 * number)
            most = max(most, used(shared))

    assert shared.map(sample_elements, arrays())[-1] == (149, 149, 149)
    assert most < before + 50 * LENGTH


def note(number):
    dsm.current().default[f"noted {number}"] = number
    return number


def awaited(region, numbers):
    """Yield each item only after the previous item's task has run."""
    for number in numbers:
        yield number
        region.wait(f"noted {number}", newer_than=0, timeout=TIMEOUT_S)
        del region[f"noted {number}"]


def test_the_first_task_of_a_map_runs_while_items_are_still_to_come(shared):
    numbers = [*range(20)]
    assert shared.map(note, awaited(shared.default, numbers)) == numbers
    with shared.executor() as pool:
        assert list(pool.map(note, awaited(shared.default, numbers))) == numbers


def test_a_map_ends_with_the_first_failure_however_many_items_there_are(shared):
    def broken():
        yield from range(5)
        raise NumberedError("by the items")

    with pytest.raises(ZeroDivisionError):
        shared.map(lambda number: 1 // (number - 1000), itertools.count())
    with pytest.raises(NumberedError, match="by the items"):
        shared.map(abs, broken())
    with shared.executor() as pool, pytest.raises(NumberedError, match="by the items"):
        pool.map(abs, broken())
    with pytest.raises(TypeError, match="pickle"):
        shared.map(id, [1, 2, gc, threading.Lock()])
    assert shared.map(abs, [-1]) == [1]


# ---- what becomes of tasks -----------------------------------------------------------------------


def fail(_array):
    raise LookupError


def die(_array):
    os.kill(os.getpid(), signal.SIGKILL)


def test_arguments_are_freed_with_their_task_whatever_its_outcome(shared, tmp_path):
    flag, before = str(tmp_path / "go"), used(shared)
    with shared.executor() as pool:
        running = [pool.submit(when, flag) for _ in range(3)]
        eventually(lambda: all(future.running() for future in running), "no node is free")
        queued = [
            pool.submit(sample_elements, np.full(LENGTH // 8, 1.0 * number)) for number in range(9)
        ]
        assert all(future.cancel() for future in queued)
        assert usage_falls_to(shared, before + LENGTH // 2)
        open(flag, "w").close()
        for future in running:
            future.result()
    for call, error in ((fail, LookupError), (die, dsm.WorkerLostError)):
        with pytest.raises(error):
            shared.submit(call, np.ones(LENGTH // 8)).result()
        assert usage_falls_to(shared, before + LENGTH // 2)


LEAVES = """
import dsm_native as dsm, numpy as np, os, signal, sys, time

def work(array, flag):
    while not os.path.exists(flag):
        time.sleep(0.01)
    return array + 1

cluster = dsm.attach(sys.argv[1])
asked = [cluster.submit(work, np.full(125_000, 1.0 * number), sys.argv[2]) for number in range(9)]
while sum(future.running() for future in asked) < 3:  # nodes of another program join later
    time.sleep(0.01)
if sys.argv[3] == "closes":
    cluster._close(waits=False)
else:
    os.kill(os.getpid(), signal.SIGSTOP)
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["closes", "is killed", "is killed with results"])
def test_arguments_and_results_of_a_client_are_freed_when_it_exits(shared, tmp_path, how):
    flag, stored = tmp_path / "go", Payloads(shared._handle)._keys
    await_idle_nodes(shared)
    eventually(lambda: not stored(), "nothing is left of others")
    with started(LEAVES, shared.name, str(flag), how) as client:
        if how != "closes":
            eventually(lambda: psutil.Process(client.pid).status() == "stopped", "all is sent")
            assert len(stored()) >= 9
            if how == "is killed with results":
                flag.touch()
                eventually(lambda: len(stored()) >= 12, "results wait for it")
            client.kill()
        client.wait()
    eventually(lambda: not stored(), "all of that is gone")


# ---- functions ---------------------------------------------------------------------------------


class Weight:
    """Something that functions refer to."""

    def __init__(self, size):
        self.data = os.urandom(size)


def weigh(weight):
    return len(weight.data)


def alive(size):
    """Return how many objects of that size a process has."""
    return sum(type(one) is Weight and len(one.data) == size for one in gc.get_objects())


@pytest.mark.parametrize(("size", "calls", "most"), [(10, 1500, 600), (50_000, 100, 4)])
@pytest.mark.sampled(1)
def test_functions_that_differ_per_call_do_not_pile_up(shared, size, calls, most):
    before = used(shared)
    with shared.executor() as pool:
        for _ in range(calls):
            assert pool.submit(partial(weigh, Weight(size))).result() == size
        assert usage_falls_to(shared, before + 2 * size)
        assert max(pool.at(node=node).submit(alive, size).result() for node in range(3)) <= most
        assert alive(size) <= most


def begin(weight):
    dsm.current().default.add("begun", len(weight.data) // 50_000)


def test_initializers_are_freed_with_their_executors(shared):
    before = used(shared)
    for _ in range(30):
        with shared.executor(initializer=begin, initargs=(Weight(50_000),)) as pool:
            pool.submit(abs, 1).result()
    del pool
    assert usage_falls_to(shared, before + 200_000)
    assert shared.submit(alive, 50_000).result() <= 4


def test_an_initializer_runs_once_however_many_functions_follow(shared):
    shared["begun"] = 0
    with shared.executor(initializer=begin, initargs=(Weight(50_000),)) as pool:
        for number in range(700):
            assert pool.at(node=0).submit(eval(f"lambda: {number}")).result() == number
        assert shared["begun"] == 1
