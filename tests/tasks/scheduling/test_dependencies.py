"""A future that is a direct argument of a task is replaced by its result."""

from __future__ import annotations

import asyncio
import operator
import os
import random
import signal
from concurrent import futures

import numpy as np
import pytest
from processes import eventually

import dsm_native as dsm

WAIT_S = 60


def stored(cluster):
    payloads = cluster._get_scheduler().payloads
    payloads.sweep()
    return payloads._keys()


def after_gate(executor, function, *args):
    """Return a gate, and a task that starts only once the gate has a result."""
    gate = futures.Future()
    return gate, executor.submit(lambda _: function(*args), gate)


@pytest.mark.parametrize("state", ["pending", "done", "read"])
@pytest.mark.parametrize("size", [0, 10, 100_000])
def test_results_replace_futures_in_any_position(shared, state, size):
    values = [size, "x" * size, [b"y" * size], [0.5] * (size // 10), np.arange(size)]
    for value in values:
        gate, source = after_gate(shared, lambda value: value, value)
        if state != "pending":
            gate.set_result(None)
            futures.wait([source], WAIT_S)
        if state == "read":
            source.result()
        alone = shared.submit(lambda one: one, source)
        among = shared.submit(lambda a, b, c, d: (a, b is d, c, d), value, source, c=3, d=source)
        if state == "pending":
            gate.set_result(None)
        np.testing.assert_equal(alone.result(WAIT_S), value)
        first, is_same, third, last = among.result(WAIT_S)
        assert is_same or type(value) is int  # pickle does not preserve the identity of integers
        assert third == 3
        for found in (first, last, source.result()):
            assert type(found) is type(value)
            assert np.array_equal(found, value)


def test_blocked_tasks_occupy_no_worker_and_get_their_arguments_as_submitted(shared):
    gate, items = futures.Future(), [1]
    with shared.executor(max_workers=1) as executor:
        blocked = [executor.submit(operator.add, gate, items) for _ in range(50)]
        items.append(2)
        assert executor.submit(abs, -1).result(WAIT_S) == 1
        assert not any(future.running() or future.done() for future in blocked)
        gate.set_result([0])
    assert [future.result(0) for future in blocked] == [[0, 1]] * 50


def test_long_chain_and_wide_join_finish(shared):
    last = shared.submit(int)
    links = [last := shared.submit(operator.add, last, 1) for _ in range(2000)]
    assert shared.submit(lambda *all_: sum(all_), *links).result(WAIT_S) == sum(range(2001))


def test_failure_reaches_the_end_of_a_long_chain_as_the_same_exception(shared):
    gate, first = after_gate(shared, divmod, 1, 0)
    last = first
    for _ in range(2000):
        last = shared.submit(operator.add, last, futures.Future())
    gate.set_result(None)
    assert isinstance(last.exception(WAIT_S), ZeroDivisionError)
    assert last.exception() is first.exception() is shared.submit(abs, first).exception(WAIT_S)


def test_cancelling_a_task_cancels_its_dependents_but_not_its_inputs(shared):
    gate, first = after_gate(shared, int)
    middle = shared.submit(abs, first)
    last = shared.submit(abs, shared.submit(abs, middle))
    assert middle.cancel()
    assert futures.wait([last], WAIT_S).done
    assert last.cancelled()
    gate.set_result(None)
    assert first.result(WAIT_S) == 0
    assert not shared._get_scheduler()._backlog.blocked


def test_failed_initializer_of_an_input_does_not_break_the_dependent_executor(shared):
    gate, source = after_gate(shared.executor(initializer=lambda: 1 / 0), int)
    with shared.executor() as executor:
        dependent = executor.submit(abs, source)
        gate.set_result(None)
        assert isinstance(dependent.exception(WAIT_S), dsm.InitializerError)
        assert executor.submit(abs, -1).result(WAIT_S) == 1


def test_large_result_stays_in_shared_memory_until_it_is_read_or_dropped(cluster):
    def overwrite(values):
        values[:] = 0
        return len(values)

    gate, source = after_gate(cluster, np.ones, 1 << 20)
    dropped = cluster.submit(lambda _: np.ones(1 << 20), gate)
    changed, total = cluster.submit(overwrite, source), cluster.submit(np.sum, dropped)
    with cluster.executor(read_only_args=True) as executor:
        writable = executor.submit(lambda values: values.flags.writeable, source)
        gate.set_result(None)
    assert changed.result(WAIT_S) == total.result(WAIT_S) == 1 << 20
    assert not writable.result()
    assert cluster.submit(np.sum, source).result(WAIT_S) == 1 << 20
    assert cluster._get_scheduler().payloads.new_bytes == 0
    assert len(stored(cluster)) == 2
    del dropped
    assert source.result().all()
    eventually(lambda: not stored(cluster), "the results are deleted")


def test_shared_result_survives_its_producer_and_the_cluster(cluster):
    gate, hold = futures.Future(), futures.Future()
    source = cluster.submit(lambda _: np.full(100_000, os.getpid()), gate)
    producer = cluster.submit(lambda values: int(values[0]), source)
    later = cluster.submit(lambda values, _: len(values), source, hold)
    never = cluster.submit(abs, futures.Future())
    gate.set_result(None)
    os.kill(producer.result(WAIT_S), signal.SIGKILL)
    channels = cluster._get_scheduler().channels
    eventually(lambda: producer.result() not in [one.pid for one in channels], "a new process")
    hold.set_result(None)
    assert later.result(WAIT_S) == 100_000
    with pytest.raises(LookupError), cluster:
        raise LookupError
    assert (source.result(0) == producer.result()).all()
    assert isinstance(never.exception(0), dsm.ClosedError)


def test_every_future_of_a_graph_ends_under_kills_and_interrupts(cluster):
    seed = random.randrange(1 << 32)
    print("seed", seed)
    draw = random.Random(seed)

    def step(left, right, marker):
        if marker and dsm.current().counter(marker).add(1) == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return (left + right) % 1009

    graph = [(cluster.submit(np.ones, 10_000), 1)]
    for number in range(100):
        (left, one), (right, other) = draw.choices(graph[-20:], k=2)
        marker = f"kill {number}" if number % 50 == 5 else ""
        graph.append((cluster.submit(step, left, right, marker, retries=5), (one + other) % 1009))
    for future, _ in draw.sample(graph[-30:], 5):
        future.interrupt(force=True)
    assert not futures.wait([future for future, _ in graph], WAIT_S).not_done
    assert not any(future.cancelled() for future, _ in graph[:-30])
    assert all(future.cancelled() or (future.result() == value).all() for future, value in graph)
    eventually(lambda: not stored(cluster), "the results are deleted")


def test_dependencies_work_in_tasks_and_from_asyncio(shared):
    def nested():
        cluster = dsm.current()
        return cluster.submit(operator.neg, cluster.submit(abs, -4)).result()

    async def main():
        return await asyncio.wrap_future(shared.submit(operator.mul, shared.submit(nested), 2))

    assert asyncio.run(main()) == -8


def test_future_inside_another_argument_is_refused(shared):
    future = shared.submit(int)
    with pytest.raises(dsm.UsageError, match="direct argument"):
        shared.submit(sum, [future])
    with pytest.raises(TypeError, match="direct argument"):
        shared.map(abs, [future])
