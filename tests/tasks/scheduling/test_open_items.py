"""A task that ends between `get` and `task_done` loses no item of an acknowledged queue."""

from __future__ import annotations

import sys
import time
from concurrent import futures

import pytest
from etcd_members import etcd
from processes import TIMEOUT_S, eventually

import dsm_native as dsm


@pytest.fixture
def shop(name):
    with dsm.open(name, nodes=1) as cluster:
        jobs = cluster.queue("jobs", acknowledge=True)
        for job in "a", "b" * 1000, "c":
            jobs.put(job)
        cluster.submit(setattr, sys, "jobs", jobs).result()  # all tasks use one handle
        yield cluster


def hold(count, swallows=False):
    try:
        dsm.current()["held"] = [sys.jobs.get() for _ in range(count)]
        time.sleep(10 * TIMEOUT_S)
    except KeyboardInterrupt:
        if not swallows:
            raise


def process_one(_=None):
    job = sys.jobs.get(timeout=TIMEOUT_S)
    sys.jobs.task_done()
    return job[0]


def interrupt(shop, future):
    eventually(lambda: "held" in shop, "the task has its items")
    future.interrupt()
    futures.wait([future], TIMEOUT_S)


@pytest.mark.parametrize(("detach", "swallows"), [(False, False), (False, True), (True, False)])
def test_interrupted_task_requeues_its_items(shop, detach, swallows):
    interrupt(shop, shop.executor(detach=detach).submit(hold, 2, swallows))
    assert shop.map(process_one, range(3)) == ["a", "b", "c"]
    assert shop.queue("jobs").unfinished_tasks == 0


def test_interrupted_task_requeues_its_items_in_etcd(shop):
    with etcd(1) as members, dsm.open(f"{members.address}/items", lock_timeout=60) as application:
        (jobs := application.queue("jobs", acknowledge=True)).put("x")
        shop.submit(setattr, sys, "jobs", jobs).result()
        interrupt(shop, shop.submit(hold, 1))
        assert shop.submit(process_one).result() == "x"
        assert jobs.unfinished_tasks == 0
        shop.close()


def test_item_of_an_abandoned_map_requeues_its_items(shop):
    results = shop.executor().map(hold, [2, 1], timeout=0)
    eventually(lambda: "held" in shop, "the task has its items")
    with pytest.raises(TimeoutError):
        next(results)
    jobs = shop.queue("jobs")
    assert sorted(jobs.get(timeout=TIMEOUT_S)[0] for _ in range(3)) == ["a", "b", "c"]


def test_interrupt_spares_the_items_of_the_initializer_and_of_earlier_tasks(shop):
    shop.submit(lambda: sys.jobs.get()).result()
    interrupt(shop, shop.executor(initializer=lambda: sys.jobs.get()).submit(hold, 1))
    shop.map(lambda _: sys.jobs.task_done(), range(2))
    assert shop.submit(process_one).result() == "c"
    assert shop.queue("jobs").unfinished_tasks == 0


@pytest.mark.parametrize("detach", [False, True])
def test_failed_task_requeues_its_item(shop, detach):
    with pytest.raises(ValueError, match="invalid literal"):
        shop.executor(detach=detach).submit(lambda: int(sys.jobs.get())).result()
    assert shop.map(process_one, range(3)) == ["a", "b", "c"]
    assert shop.queue("jobs").unfinished_tasks == 0


def test_interrupted_task_requeues_the_item_of_its_exited_thread(shop):
    def get_in_thread():
        with futures.ThreadPoolExecutor(1) as threads:
            threads.submit(sys.jobs.get)
        hold(0)

    interrupt(shop, shop.submit(get_in_thread))
    assert shop.map(process_one, range(3)) == ["a", "b", "c"]


def test_acknowledgement_during_an_interrupt_requeues_the_item(shop):
    def acknowledge_finally():
        try:
            hold(1)
        finally:
            sys.jobs.task_done()

    interrupt(shop, shop.submit(acknowledge_finally))
    assert shop.map(process_one, range(3)) == ["a", "b", "c"]


def test_item_of_a_thread_that_outlives_an_interrupted_task_is_requeued(shop):
    def get_in_lasting_thread():
        sys.threads = futures.ThreadPoolExecutor(1)
        sys.threads.submit(sys.jobs.get).result()
        hold(0)

    interrupt(shop, shop.submit(get_in_lasting_thread))
    jobs = shop.queue("jobs")
    assert sorted(jobs.get(timeout=TIMEOUT_S)[0] for _ in range(3)) == ["a", "b", "c"]
