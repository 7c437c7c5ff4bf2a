"""Barriers: the same tests on `threading.Barrier` and ours, and cases that need processes."""

from __future__ import annotations

import itertools
import threading
import time
from multiprocessing import Process

import pytest
from children import Child
from processes import eventually
from test_sync_kills import forever
from test_sync_semantics import in_thread

import dsm_native as dsm

serial = itertools.count()


@pytest.fixture(params=["threading", "dsm_native"])
def make(request, shared):
    """A function that creates a barrier of either kind."""
    if request.param == "threading":
        return threading.Barrier
    return lambda *settings: shared.barrier(f"barrier {next(serial)}", *settings)


def test_barrier(make):
    barrier = make(3)
    assert (barrier.parties, barrier.n_waiting, barrier.broken) == (3, 0, False)
    for _ in range(30):
        waiting = [in_thread(barrier.wait) for _ in range(3)]
        for thread, _ in waiting:
            thread.join(20)
        assert sorted(told[0] for _, told in waiting) == [0, 1, 2]
    assert barrier.n_waiting == 0


def test_barrier_breaks_by_abort_and_by_timeout(make):
    barrier = make(2)
    thread, told = in_thread(barrier.wait)
    eventually(lambda: barrier.n_waiting == 1, "one waits")
    barrier.abort()
    thread.join(20)
    assert issubclass(told[0], threading.BrokenBarrierError)
    assert barrier.broken
    with pytest.raises(threading.BrokenBarrierError):
        barrier.wait()
    barrier.reset()
    assert not barrier.broken
    with pytest.raises(threading.BrokenBarrierError):
        barrier.wait(0.01)
    assert barrier.broken


def test_resetting_a_barrier_ends_waits(make):
    barrier = make(2)
    thread, told = in_thread(barrier.wait)
    eventually(lambda: barrier.n_waiting == 1, "one waits")
    barrier.reset()
    thread.join(20)
    assert issubclass(told[0], threading.BrokenBarrierError)
    assert not barrier.broken
    waiting = [in_thread(barrier.wait) for _ in range(2)]
    for thread, _ in waiting:
        thread.join(20)
    assert sorted(told[0] for _, told in waiting) == [0, 1]


def test_action_runs_before_the_parties_continue(make):
    acts, slow = [], threading.Event()

    def act():
        acts.append(barrier.n_waiting > 0)
        slow.wait(0.05)
        acts.append("done")

    barrier = make(3, act)

    def cross(_):
        seen = []
        for _round in range(20):
            barrier.wait()
            seen.append(acts.count("done"))
            barrier.wait()
        return seen

    crossing = [in_thread(lambda: cross(None)) for _ in range(3)]
    for thread, _ in crossing:
        thread.join(60)
    assert [told[0] for _, told in crossing] == [list(range(1, 41, 2))] * 3
    assert acts == [True, "done"] * 40
    assert not barrier.broken


def test_party_arriving_during_the_action_joins_the_next_round(make):
    begun, go_on = threading.Event(), threading.Event()

    def act():
        begun.set()
        go_on.wait(20)

    barrier = make(2, act)
    first = [in_thread(barrier.wait) for _ in range(2)]
    assert begun.wait(20)
    late = [in_thread(barrier.wait) for _ in range(2)]
    time.sleep(0.1)
    assert not any(told for _, told in late)
    go_on.set()
    for thread, _ in first + late:
        thread.join(20)
    assert sorted(told[0] for _, told in first) == [0, 1]
    assert sorted(told[0] for _, told in late) == [0, 1]


def test_an_action_that_raises_breaks_the_barrier(make):
    barrier = make(2, lambda: {}["nothing"])
    waiting = [in_thread(barrier.wait) for _ in range(2)]
    for thread, _ in waiting:
        thread.join(20)
    ends = sorted((told[0] for _, told in waiting), key=lambda kind: kind.__name__)
    assert issubclass(ends[0], threading.BrokenBarrierError)
    assert ends[1] is KeyError
    assert barrier.broken
    barrier.reset()
    assert not barrier.broken


def test_an_action_that_meets_another_broken_barrier_breaks_its_own(make):
    other = make(2)
    other.abort()
    barrier = make(1, other.wait)
    with pytest.raises(threading.BrokenBarrierError):
        barrier.wait()
    assert barrier.broken


def test_barrier_may_have_its_own_timeout(make):
    barrier = make(2, None, 0.05)
    with pytest.raises(threading.BrokenBarrierError):
        barrier.wait()
    assert barrier.broken


def test_a_barrier_breaks_whether_its_party_waits_or_works(shared):
    for waits in (True, False):
        barrier = shared.barrier(f"breaks {waits}", 2)

        def party(send, barrier=barrier, waits=waits):
            barrier.wait()
            send("passed")
            if waits:
                barrier.wait()
            forever(send)

        with Child(party) as child:
            barrier.wait(20)
            assert child.receive() == "passed"
            if waits:
                eventually(lambda barrier=barrier: barrier.n_waiting == 1, "it waits again")
                child.kill()
                eventually(lambda barrier=barrier: barrier.broken, "it breaks")
            else:
                threading.Timer(0.1, child.kill).start()
            with pytest.raises(dsm.BrokenBarrierError):
                barrier.wait(20)
            child.wait()
        barrier.reset()
        assert not barrier.broken


def test_party_that_left_cleanly_is_not_missed_once_it_is_replaced(shared):
    barrier = shared.barrier("left", 2)
    first = Process(target=barrier.wait)
    first.start()
    barrier.wait(60)
    first.join()
    second = Process(target=arrive_last, args=(barrier,))
    second.start()
    assert barrier.wait(60) == 0
    second.join()


def arrive_last(barrier):
    assert not barrier.broken  # it has joined
    while not barrier.n_waiting:
        time.sleep(0.01)
    time.sleep(0.2)  # a waiter checks for dead parties every 50 ms
    barrier.wait()


def test_barrier_breaks_when_its_action_is_killed(shared):
    barrier = shared.barrier("breaks in its action", 2)

    def act(send):
        send("acting")
        forever(send)

    def party(send):
        # The other one waits by now, so this is the last, and its action counts.
        eventually(lambda: barrier.n_waiting == 1, "the other one waits")
        shared.barrier("breaks in its action", 2, lambda: act(send)).wait()

    told = []

    def wait():
        with pytest.raises(dsm.BrokenBarrierError):
            barrier.wait(20)
        told.append("broken")

    with Child(party) as child:
        thread = threading.Thread(target=wait)
        thread.start()
        assert child.receive() == "acting"
        with pytest.raises(dsm.BrokenBarrierError):
            barrier.wait(0.05)  # a third one, which does not come in between
        barrier.reset()
        thread.join(20)
        child.kill()
        child.wait()
    assert told == ["broken"]
    eventually(lambda: barrier.broken, "the dead child was a party of the round before")
    barrier.reset()

    with Child(party) as child:
        thread = threading.Thread(target=wait)
        thread.start()
        assert child.receive() == "acting"
        child.kill()
        thread.join(20)
        child.wait()
    assert told == ["broken", "broken"]
    assert barrier.broken
