"""Threads share executors, futures, maps and actors."""

import dataclasses
import operator
import queue
from concurrent import futures

import numpy as np
import pytest
from cluster_pools import cluster_pool
from processes import run
from racing import THREADS, campaign, in_threads, race

import dsm_native as dsm

pytestmark = pytest.mark.long


@dataclasses.dataclass
class Point:
    x: int


class Tally:
    def __init__(self):
        self.total = 0

    def add(self, amount):
        self.total += amount
        return amount, self.total


def mirror(point):
    return Point(-point.x)


def sum_in_subtasks(depth):
    if depth == 0:
        return 1
    return sum(dsm.current().map(sum_in_subtasks, [depth - 1] * 2))


def square_in_threads(count):
    cluster = dsm.current()
    with futures.ThreadPoolExecutor(3) as threads:
        return list(threads.map(lambda n: cluster.submit(pow, n, 2).result(), range(count)))


def test_threads_submit_cancel_and_chain_tasks_of_one_executor(shared):
    array = np.ones(20_000)  # stored once for all tasks that use it

    def step(thread, number):
        first = executor.submit(operator.add, thread, number)
        second = executor.submit(operator.neg, first)
        large = executor.submit(np.multiply, array, number)
        closures = [executor.submit(lambda n=n: n + number) for n in range(4)]
        cancelled = closures[-1].cancel()
        futures.wait(closures)
        assert [one.result() for one in closures[: 4 - cancelled]] == [
            n + number for n in range(4 - cancelled)
        ]
        assert second.result() == -thread - number
        assert large.result()[-1] == number

    with shared.executor() as executor:
        race(step)


@pytest.mark.parametrize("limit", [None, 2])
def test_the_maps_of_threads_return_their_own_results(shared, limit):
    def numbers(thread, _):
        assert list(executor.map(operator.neg, range(thread, 3000))) == [*range(-thread, -3000, -1)]

    def instances(thread, _):
        points = (Point(thread + n) for n in range(200))
        assert shared.map(mirror, points) == [Point(-thread - n) for n in range(200)]

    def failing(*_):
        with pytest.raises(ZeroDivisionError):
            shared.map(operator.truediv, [1] * 500, range(-250, 250))

    def single(thread, number):
        assert executor.submit(max, thread, number).result() == max(thread, number)

    with shared.executor(max_workers=limit) as executor:
        race(numbers, instances, failing, single, numbers)


def test_the_callbacks_of_a_shared_pool_run_once():
    def step(thread, number):
        results = queue.SimpleQueue()
        pool.map_async(abs, range(-number % 50, -50, -1), callback=results.put)
        pool.apply_async(abs, (-thread,), callback=results.put)
        expected = [thread, [abs(n) for n in range(-number % 50, -50, -1)]]
        assert sorted([results.get(), results.get()], key=str) == expected
        assert list(pool.imap(abs, range(30))) == [*range(30)]
        assert results.empty()

    with cluster_pool(2) as pool:
        race(step)


def test_threads_that_wait_for_one_future_get_the_same_object(shared):
    for number in campaign():
        results = in_threads(*[shared.submit(mirror, Point(number)).result] * THREADS)
        assert results[0] == Point(-number)
        assert all(result is results[0] for result in results)


def test_the_threads_of_a_node_run_and_submit_nested_tasks(shared):
    def nested(*_):
        assert shared.submit(sum_in_subtasks, 3).result() == 8

    def threaded(*_):
        assert shared.submit(square_in_threads, 9).result() == [n * n for n in range(9)]

    race(nested, threaded)


def test_each_call_of_a_shared_actor_gets_its_own_reply(shared):
    tally, totals = shared.actor(Tally), []

    def step(thread, _):
        for future in [tally.add(thread + 1) for _ in range(5)]:
            amount, total = future.result()
            assert amount == thread + 1
            totals.append(total)

    rounds = race(step)
    shared.stop_actor(tally)
    assert len(set(totals)) == len(totals)
    assert max(totals) == sum(5 * (thread + 1) * count for thread, count in enumerate(rounds))


def test_thread_submits_while_another_stores_instances_of_new_classes(name):
    script = """if True:
        import sys, threading, dsm_native as dsm

        for number in range(300):
            exec(f"class Kind{number}: pass")

        def store(region):
            for number in range(300):
                region[number] = globals()[f"Kind{number}"]()

        with dsm.Cluster(nodes=1, name=sys.argv[1], stripes=64) as cluster:
            cluster.submit(abs, 1).result()
            sys.setswitchinterval(1e-5)
            writer = threading.Thread(target=store, args=[cluster.region("all")])
            writer.start()
            while writer.is_alive():
                assert cluster.submit(lambda: 1).result() == 1
            print(len(cluster.region("all")))
    """
    ran = run(script, name)
    assert (ran.stdout, ran.stderr) == ("300\n", "")


def test_threads_that_submit_their_first_tasks_at_once_share_one_thread_for_logs():
    script = """if True:
        import logging, sys, threading
        from dsm_native._base.workers import log_channel, worker_defaults

        def submit(defaults, barrier):
            barrier.wait()
            addresses.add(defaults.describe_for_nodes()[1][0])

        logging.basicConfig()
        sys.setswitchinterval(1e-6)
        for _ in range(30):
            addresses, arguments = set(), (worker_defaults.Defaults(), threading.Barrier(4))
            threads = [threading.Thread(target=submit, args=arguments) for _ in range(4)]
            for step in threading.Thread.start, threading.Thread.join:
                list(map(step, threads))
            serving = [one for one in threading.enumerate() if one.name == "dsm-logs"]
            assert (len(addresses), len(log_channel._servers), len(serving)) == (1, 1, 1)
            arguments[0].close()
            serving[0].join()
    """
    ran = run(script)
    assert (ran.stderr, ran.returncode) == ("", 0)
