"""Events reach every subscriber, in order, each exactly once, whatever the callbacks do."""

from __future__ import annotations

import os
import sys
import threading
import time

import pytest
from members import kinds, serving, without_exit
from processes import await_idle, eventually, expect_line, started

import dsm_native as dsm
from dsm_native._native.cluster.members import report_exit

DEATH = ["dead", "repaired", "replaced"]


def test_every_subscriber_gets_every_event_once_and_in_order(monitored):
    heard = [[] for _ in range(12)]
    subscriptions = [monitored.subscribe(mine.append) for mine in heard]
    for incarnation in (2, 3, 4):
        for node in range(3):
            monitored.faults.kill(node)
        for node in range(3):
            eventually(lambda n=node, i=incarnation: serving(monitored, n, i), f"{node} serves")
    eventually(lambda: heard[0], "the first has begun to hear")
    told = [event for event in monitored.events() if event.sequence >= heard[0][0].sequence]
    eventually(lambda: all(len(mine) >= len(told) for mine in heard), "all have heard all")
    for subscription in subscriptions:
        subscription.close()
    numbers = [event.sequence for event in heard[0]]
    assert numbers == list(range(numbers[0], numbers[0] + len(numbers)))
    assert all(mine == heard[0] for mine in heard)
    deaths = [(event.node, event.incarnation) for event in heard[0] if event.kind == "dead"]
    assert sorted(deaths) == [(node, number) for node in range(3) for number in (1, 2, 3)]
    assert all(event.when <= after.when for event, after in zip(told, told[1:], strict=False))


def test_subscribers_in_several_processes(monitored):
    source = """
import sys, dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
done = []
cluster.subscribe(lambda event: print(event.sequence, event.kind, event.node, flush=True))
print("ready", flush=True)
sys.stdin.readline()
"""
    heard = []
    with started(source, monitored.name) as one, started(source, monitored.name) as other:
        expect_line(one, "ready")
        expect_line(other, "ready")
        with monitored.subscribe(heard.append):
            monitored.faults.kill(1)
            eventually(lambda: "replaced" in kinds(heard), "the node serves again")
            for event in heard:
                for process in (one, other):
                    expect_line(process, f"{event.sequence} {event.kind} {event.node}")
    assert without_exit(kinds(heard)) == DEATH


def test_subscribers_on_the_nodes(monitored):
    def listen(region):
        heard = region.cluster_events = []
        dsm.current().subscribe(lambda event: heard.append(event.kind))
        dsm.current().default.add("listening")
        deadline = time.monotonic() + 20
        while "replaced" not in heard and time.monotonic() < deadline:
            time.sleep(0.001)
        return heard

    class Box:
        pass

    others = [monitored.submit(listen, Box(), node=node) for node in (0, 2)]
    eventually(lambda: monitored.default.get("listening") == 2, "they listen")
    monitored.faults.kill(1)
    for other in others:
        assert without_exit(other.result(30)) == DEATH


def test_an_exception_of_a_callback_ends_nothing(monitored, monkeypatch):
    heard, noted = [], []
    monkeypatch.setattr(sys, "unraisablehook", noted.append)

    def fail(event):
        heard.append(event.kind)
        raise KeyError(event.kind)

    with monitored.subscribe(fail) as subscription:
        monitored.faults.kill(0)
        eventually(lambda: "replaced" in heard, "delivery goes on")
        assert subscription.active
    assert without_exit(heard) == DEATH
    assert [note.exc_value.args for note in noted] == [(kind,) for kind in heard]
    assert "callback" in noted[0].err_msg


def test_callback_exceptions_reach_pythons_hook(shared, monkeypatch, capsys):
    monkeypatch.setattr(sys, "unraisablehook", sys.__unraisablehook__)
    heard = []

    def fail(event):
        heard.append(event)
        raise KeyError("of an event")

    with shared.subscribe(fail, since=1):
        eventually(lambda: len(heard) > 1, "delivery goes on")
    added = shared.event("the callback is added")
    with shared.executor() as pool:
        pool.submit(lambda: added.wait()).add_done_callback(lambda _: {}["of a task"])
        added.set()
    told = capsys.readouterr().err
    assert "KeyError: 'of an event'" in told
    assert "KeyError: 'of a task'" in told


def test_no_callback_starts_after_close(monitored):
    heard = []
    subscription = monitored.subscribe(heard.append)
    subscription.close()
    subscription.close()
    assert not subscription.active
    monitored.faults.kill(0)
    monitored.faults.wait_for_recovery()
    assert heard == []


def test_a_subscription_may_be_closed_by_its_callback(monitored):
    heard, made = [], []

    def once(event):
        heard.append(event)
        made[0].close()

    made.append(monitored.subscribe(once))
    monitored.faults.kill(0)
    monitored.faults.wait_for_recovery()
    eventually(lambda: not made[0].active, "it has ended")
    assert kinds(heard) in (["dead"], ["exited"])


def test_since_replays_earlier_events(monitored):
    monitored.faults.kill(2)
    monitored.faults.wait_for_recovery()
    heard = []
    with monitored.subscribe(heard.append, since=1):
        eventually(lambda: len(heard) >= len(monitored.events()), "all is told")
    assert heard == monitored.events()
    assert without_exit(kinds(heard, 2)) == ["joined", *DEATH]


def test_a_slow_subscriber_learns_that_it_missed_some(monitored):
    """The ring holds 1,023 events. The second thread is kept busy while it is overwritten."""
    heard, go = [], threading.Event()

    def slow(event):
        heard.append(event)
        go.wait(60)

    with monitored.subscribe(slow):
        report_exit(monitored._handle, 0, 1, 0)  # of a process that never joined
        eventually(lambda: heard, "the first one is being told")
        for number in range(2999):
            report_exit(monitored._handle, 0, 2 + number, 0)
        go.set()
        latest = monitored.events()[-1].sequence
        eventually(lambda: heard[-1].sequence == latest, "it has caught up")
    first, gap, *rest = heard
    assert (first.kind, gap.kind) == ("exited", "missed")
    assert gap.amount + len(rest) + 1 == 3000
    assert rest[0].sequence == first.sequence + 1 + gap.amount
    numbers = [event.sequence for event in rest]
    assert numbers == list(range(numbers[0], latest + 1))
    assert len(monitored.events()) == 1023


def test_arguments(monitored):
    with pytest.raises(dsm.UsageError, match="callable"):
        monitored.subscribe(None)
    for since in (0, -1, 1.5, "a", True):
        with pytest.raises(dsm.UsageError, match="since"):
            monitored.subscribe(print, since=since)


def test_delivery_ends_with_the_cluster(name):
    heard = []
    with dsm.Cluster(nodes=1, name=name, stripes=1) as cluster:
        with dsm.attach(name) as other:
            left = other.subscribe(heard.append)
        assert not left.active
        mine = cluster.subscribe(heard.append)
        assert mine.active
    assert not mine.active
    with pytest.raises(dsm.ClosedError):
        cluster.subscribe(heard.append)
    with pytest.raises(dsm.ClosedError):
        cluster.failures()


def test_a_forked_child_subscribes_itself(monitored):
    heard = []
    subscription = monitored.subscribe(heard.append)
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        mine = []
        monitored.subscribe(mine.append)
        os.write(write, b"0" if subscription.active else b"1")
        deadline = time.monotonic() + 20
        while "replaced" not in kinds(mine) and time.monotonic() < deadline:
            time.sleep(0.01)
        subscription.close()
        os.write(write, f"{sorted(kinds(mine))} {kinds(heard)}".encode())
        os._exit(0)
    os.close(write)
    assert os.read(read, 1) == b"1"
    monitored.faults.kill(1)
    assert os.read(read, 1000).decode() == f"{sorted([*DEATH, 'exited'])} []"
    assert os.waitpid(child, 0)[1] == 0
    os.close(read)
    eventually(lambda: "replaced" in kinds(heard), "the parent has heard, too")
    subscription.close()


def test_program_with_a_subscription_exits_silently(name):
    source = """
import sys, dsm_native as dsm
cluster = dsm.Cluster(nodes=1, name=sys.argv[1], stripes=1)
cluster.subscribe(print)
print("ready", flush=True)
"""
    with started(source, name) as program:
        expect_line(program, "ready")
        assert program.wait(20) == 0


def test_idle_subscribers_do_not_poll_hot(monitored):
    for _ in range(8):
        monitored.subscribe(print)
    await_idle(os.getpid())
