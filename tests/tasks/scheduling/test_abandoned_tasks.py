"""Abandoned tasks end promptly, and other tasks continue."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import importlib
import itertools
import os
import signal
import sys
import time
import weakref
from unittest import mock

import pytest
from processes import eventually, run

import dsm_native as dsm
from dsm_native._tasks.scheduling.cancellation import Cancellation
from dsm_native._tasks.scheduling.executor import submitter_of
from dsm_native._tasks.scheduling.maps import start_map

LONG_S = 60
QUICK_S = 20  # a kill and a new process, on a busy machine

INTERRUPTED = """
import dsm_native as dsm, os, signal, sys, threading, time

signal.signal(signal.SIGINT, signal.default_int_handler)
where = sys.argv[1]
import dsm_native._tasks.scheduling.cancellation
dsm._tasks.scheduling.cancellation.GRACE_S = 10  # a busy machine may write the file late

def work(number):
    try:
        open(f"{where}/{number}-began", "w").close()
        time.sleep(60)
    except KeyboardInterrupt:
        open(f"{where}/{number}-ended", "w").close()
        raise

def interrupt():
    while not (os.listdir(where) and cluster._scheduler._result_pump._listening):  # the call waits
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGINT)

def in_a_block(cluster):
    with cluster.executor() as pool:
        asked = [pool.submit(work, number) for number in range(6)]
        asked[0].result()

with dsm.Cluster(nodes=1) as cluster:
    pool = cluster.executor()
    for ask in [
        lambda: cluster.map(work, range(4)),
        lambda: cluster.submit(work, 1).result(),
        lambda: list(pool.map(work, range(4))),
        lambda: list(pool.map(work, range(4), chunksize=2)),
        lambda: list(pool.map(work, range(4), buffersize=2)),
        lambda: in_a_block(cluster),
    ]:
        threading.Thread(target=interrupt).start()
        try:
            ask()
        except KeyboardInterrupt:
            pass
        start = time.monotonic()
        assert cluster.map(abs, [-1]) == [1]
        assert time.monotonic() - start < 20
        began, ended = ({name[0] for name in os.listdir(where) if name.endswith(how)}
                        for how in ("began", "ended"))
        print(began <= ended and len(ended) < 4, end=" ")
        for name in os.listdir(where):
            os.unlink(f"{where}/{name}")
"""


def test_ctrl_c_ends_the_tasks_of_the_call_and_the_next_call_starts(tmp_path):
    result = run(INTERRUPTED, str(tmp_path))
    assert (result.stderr, result.returncode) == ("", 0)
    assert result.stdout == "True " * 6  # started tasks were interrupted, and most never started


ONCE = """
import sys, time
assert not hasattr(sys, __name__), "like numpy, it cannot be loaded twice in one process"
setattr(sys, __name__, True)
open(__file__ + ".began", "w").close()
time.sleep(0.2)
"""


def test_an_import_is_finished_before_its_task_is_interrupted(tmp_path):
    def load(module, seconds):
        sys.path.insert(0, str(module.parent))
        importlib.invalidate_caches()
        importlib.import_module(module.stem)
        time.sleep(seconds)
        return os.getpid()

    def node_survives():
        """On a busy machine the half second may be over first, and the node killed."""
        module = tmp_path / f"once_{time.monotonic_ns()}.py"
        module.write_text(ONCE)
        results = pool.map(
            lambda seconds: load(module, seconds) if seconds else os.getpid(), [0, LONG_S]
        )
        pid = next(results)
        eventually(module.with_suffix(".py.began").exists, "the import has begun")
        results.close()
        return pool.submit(load, module, 0).result(QUICK_S) == pid

    with dsm.Cluster(nodes=1) as cluster, cluster.executor() as pool:
        eventually(node_survives, "the task is interrupted, and its node lives on")


def first_quick_then_long(number):
    time.sleep(LONG_S if number else 0)


def fail_or_work(number):
    if number == 0:
        raise LookupError("the first")
    time.sleep(LONG_S)


def test_an_iterator_that_ends_early_ends_its_tasks(shared):
    pool = shared.executor()

    def closed():
        results = pool.map(first_quick_then_long, range(6))
        next(results)
        results.close()

    def dropped():
        next(pool.map(first_quick_then_long, range(6)))

    def timed_out():
        with pytest.raises(TimeoutError):
            list(pool.map(first_quick_then_long, range(6), timeout=0.2))

    def failed():
        with pytest.raises(LookupError):
            list(pool.map(fail_or_work, range(6)))

    def map_failed():
        with pytest.raises(LookupError):
            shared.map(fail_or_work, range(6))

    for end in (closed, dropped, timed_out, failed, map_failed):
        start = time.monotonic()
        end()
        assert shared.map(abs, range(-8, 0)) == list(range(8, 0, -1))
        assert time.monotonic() - start < QUICK_S, end.__name__
    pool.shutdown()


def ignore_interrupts(flag):
    end = time.monotonic() + LONG_S
    while flag and time.monotonic() < end:
        with contextlib.suppress(KeyboardInterrupt):
            open(flag, "w").close()  # the interrupt can follow at once
            time.sleep(LONG_S)
    return os.getpid()


def test_task_that_ignores_interrupts_is_killed_and_costs_others_no_retry(name, tmp_path):
    flag = tmp_path / "began"
    made = dsm.Cluster(nodes=1, name=name, stripes=64)
    with made as cluster, cluster.executor(retries=0) as pool:
        results = pool.map(ignore_interrupts, ["", str(flag)])
        before = next(results)
        eventually(flag.exists, "it runs")
        others = [pool.submit(os.getpid) for _ in range(3)]  # queued behind it
        results.close()
        assert before not in {future.result(QUICK_S) for future in others}


@pytest.mark.parametrize("direction", ["sent", "requeued"])
@pytest.mark.parametrize("moment", [1, 2, 3])
def test_a_task_that_moves_while_tasks_are_listed_is_found(direction, moment):
    task, reads = mock.Mock(receiver="future"), itertools.count(1)

    def read(is_channel):
        has_moved = next(reads) > moment
        return [task] if is_channel == (has_moved == (direction == "sent")) else []

    channel = mock.Mock(tasks_in_flight=lambda: read(True))
    cancellation = Cancellation(None, [channel], mock.Mock(queued=lambda: read(False)))
    assert cancellation._tasks_of({"future"}) == [task]


def test_no_abandoned_task_starts_because_the_one_before_it_is_interrupted():
    tasks = [mock.Mock(receiver="map", channel=0) for _ in range(3)]
    channel = mock.Mock(tasks_in_flight=lambda: tasks, has_started=lambda task: task is tasks[0])
    cancellation, ended = Cancellation(None, [channel], mock.Mock(queued=list)), []
    cancellation._end = lambda task, _grace_s: ended.append(task)
    cancellation.add("map")
    cancellation.cancel_abandoned()
    assert ended == [tasks[1], tasks[2], tasks[0]]


def test_reply_that_arrives_while_a_map_gives_up_its_task_leaves_no_item_missing(shared, name):
    scheduler, release = shared._get_scheduler(), shared.event(name)
    results = start_map(submitter_of(shared.executor()), release.wait, [None])
    # No task can be interrupted, as if each ran in a thread.
    channels = [mock.Mock(wraps=one, disown=lambda *_: False) for one in scheduler.channels]
    cancellation = Cancellation(None, channels, scheduler._backlog)
    eventually(lambda: any(map(scheduler.running, cancellation._tasks_of({results}))), "it runs")
    (task,) = cancellation._tasks_of({results})

    def reply_once_detached(*_):
        if task.receiver is None:
            release.set()
            eventually(lambda: not scheduler.running(task), "the reply is received")

    cancellation.add(results)
    sys.setprofile(reply_once_detached)
    try:
        cancellation.cancel_abandoned()
    finally:
        sys.setprofile(None)
        release.set()
    assert results.missing == 0


def test_ctrl_c_inside_submit_ends_the_task_that_has_started(shared, monkeypatch):
    scheduler = shared._get_scheduler()

    def interrupted(tasks, lane, submit=scheduler.submit):
        submit(tasks, lane)
        eventually(lambda: scheduler.running(*tasks), "the task runs")
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(scheduler, "submit", interrupted)
        with pytest.raises(KeyboardInterrupt):
            shared.submit(time.sleep, LONG_S, node=0)
    assert shared.submit(abs, -1, node=0).result(QUICK_S) == 1


@pytest.mark.parametrize("is_queued", [False, True])
def test_ctrl_c_while_a_map_queues_a_task_leaves_no_item_missing(shared, monkeypatch, is_queued):
    backlog, maps = shared._get_scheduler()._backlog, []

    def interrupted(lane, task, add=backlog.add_to_lane):
        maps.append(task.receiver)
        if is_queued:
            add(lane, task)
        raise KeyboardInterrupt

    monkeypatch.setattr(backlog, "add_to_lane", interrupted)
    with pytest.raises(KeyboardInterrupt):
        shared.executor(max_workers=1).map(abs, range(9), buffersize=4)
    eventually(lambda: maps[0].missing == 0, "the map has ended")


def test_ctrl_c_inside_cancel_leaves_no_withdrawn_task_pending(shared, name, monkeypatch):
    scheduler, release = shared._get_scheduler(), shared.event(name)

    def interrupted(task, withdraw=scheduler.withdraw):
        assert withdraw(task)
        raise KeyboardInterrupt

    shared.submit(release.wait, node=0)
    queued = shared.submit(abs, -1, node=0)
    monkeypatch.setattr(scheduler, "withdraw", interrupted)
    with pytest.raises(KeyboardInterrupt):
        queued.cancel()
    release.set()
    assert queued.cancelled()


def test_definitions_in_the_reply_to_a_completed_bundle_are_discarded(shared, name):
    scheduler, release = shared._get_scheduler(), shared.event(name)

    @dataclasses.dataclass
    class Local:
        was_set: bool

    submitter, items = submitter_of(shared.executor()), [[]] * 3  # they stay in one bundle
    results = start_map(submitter, lambda _: Local(release.wait()), items, chunksize=3)
    list_tasks = functools.partial(scheduler._cancellation._tasks_of, {results})
    eventually(lambda: any(map(scheduler.running, list_tasks())), "it runs")
    (task,) = list_tasks()
    results.give_up(task, dsm.ClosedError())
    task.completed()  # as when another thread closes the cluster
    release.set()
    assert shared.submit(abs, -1, node=task.channel).result(QUICK_S) == 1


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_bundle_may_finish_during_a_finalizer_of_the_previous_one(name):
    def finish_second():
        events[1].set()
        eventually(lambda: not scheduler.pump() and not maps[1].missing, "its reply is taken")

    with dsm.Cluster(nodes=1, name=name, stripes=64) as cluster:
        scheduler, submitter = cluster._get_scheduler(), submitter_of(cluster.executor())
        events = cluster.event("first"), cluster.event("second")
        maps = [start_map(submitter, event.wait, [None]) for event in events]
        eventually(lambda: len(scheduler.channels[0].bundles) == 2, "both are sent")
        first = scheduler.channels[0].bundles[0]
        first.siblings = collections.deque()
        weakref.finalize(first.siblings, finish_second)
        events[0].set()
        eventually(lambda: not maps[1].missing, "the second has finished")
        assert cluster.submit(abs, -1).result(QUICK_S) == 1


def test_timeout_of_a_wait_leaves_the_task_running(shared):
    with shared.executor() as pool:
        go = shared.event("the wait is over")
        future = pool.submit(go.wait)
        with pytest.raises(TimeoutError):
            future.result(0.01)
        go.set()
        assert future.result(QUICK_S) is True


GOES = """
import dsm_native as dsm, os, signal, sys, time

cluster = dsm.attach(sys.argv[1])
asked = [cluster.submit(time.sleep, 60) for _ in range(12)]
while not any(future.running() for future in asked):
    time.sleep(0.01)
if sys.argv[2] == "killed":
    os.kill(os.getpid(), signal.SIGKILL)
with cluster:
    sys.exit(3)
"""


@pytest.mark.parametrize("how", ["killed", "failed"])
def test_tasks_of_an_exited_process_are_ended(shared, how):
    result = run(GOES, shared.name, how)
    assert (result.stderr, result.returncode) == ("", -signal.SIGKILL if how == "killed" else 3)
    start = time.monotonic()
    assert shared.map(abs, range(-8, 0)) == list(range(8, 0, -1))
    assert time.monotonic() - start < QUICK_S


def fails_at(number):
    if number == 5:
        raise LookupError("five")
    return number


def test_ending_a_large_map_early_ends_nothing_else(shared):
    """Its tasks are answered while they are being taken back."""
    for _ in range(5):
        with shared.executor() as pool, pytest.raises(LookupError, match="five"):
            for _result in pool.map(fails_at, range(20_000)):
                pass
        assert shared.map(abs, range(-9, 0)) == list(range(9, 0, -1))


def test_an_interrupt_ends_tasks_that_wait_for_their_node(shared):
    began = time.monotonic()
    with contextlib.suppress(KeyboardInterrupt), shared.executor() as pool:
        asked = [pool.at(node=1).submit(time.sleep, 0.5) for _ in range(400)]
        asked[0].result()
        raise KeyboardInterrupt
    assert time.monotonic() - began < LONG_S
    assert shared.submit(abs, -1, node=1).result(QUICK_S) == 1


def test_map_completes_although_its_executor_is_unreferenced(tmp_path):
    source = """
import dsm_native as dsm, pathlib, sys, time
def save(place):
    time.sleep(0.01)
    place.touch()
def main(cluster):
    cluster.executor().map(save, [pathlib.Path(sys.argv[1], str(n)) for n in range(200)])
cluster = dsm.Cluster(nodes=2, stripes=64)
main(cluster)
"""
    assert run(source, str(tmp_path)).stderr == ""
    assert len(os.listdir(tmp_path)) == 200
