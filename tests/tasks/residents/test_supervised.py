"""An actor with `restart=True` is replaced, retried and bounded without losing its callers."""

from __future__ import annotations

import ctypes
import os
import pickle
import signal
import time
from concurrent import futures

import psutil
import pytest
from journal import Journal
from processes import await_exit, eventually, run, started

import dsm_native as dsm
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.residents import actor_records, exits, registry

TIMEOUT_S = 60


@pytest.fixture
def label(request):
    return request.node.name[-40:]


@pytest.fixture
def create(one, label):
    """Return a function that creates the test's actor. Afterwards, nothing of it may be left."""
    yield lambda *args, **options: one.actor(
        *args or (Journal, (label,)), **{"name": label, "restart": True, **options}
    )
    one.stop_actor(label)
    assert len(cached_region(one._handle, actor_records.CONSTRUCTORS)) == 0


def occupy(actor, label):
    call = actor.hold(label)
    eventually(call.running, "the call has started")
    return call


def await_constructors(one, label, count):
    eventually(lambda: one[f"{label} constructed"] >= count, "the constructor runs")


def read_record(one, label):
    return registry.read(one._handle, actor_records.NAMED + label)[0]


def has_exited(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


# ---- replacement ---------------------------------------------------------------------------------


@pytest.mark.parametrize("restart", [True, False])
def test_restart_ends_the_old_process_first_and_keeps_all_calls(one, create, label, restart):
    actor = create(restart=restart)
    old = actor.pid().result()
    running, queued = occupy(actor, f"{label} go"), actor.pid()
    one[f"{label} waits"] = True
    with futures.ThreadPoolExecutor() as threads:
        restarted = threads.submit(one.restart_actor, label)
        eventually(lambda: read_record(one, label).is_outdated, "the restart has begun")
        one[f"{label} go"] = True
        await_constructors(one, label, 2)
        later = actor.pid()
        assert (has_exited(old), later.done(), restarted.done()) == (True, False, False)
        del one[f"{label} waits"]
        restarted.result(TIMEOUT_S)
    assert running.exception(0) is None
    assert queued.result(TIMEOUT_S) == later.result(TIMEOUT_S) != old


@pytest.mark.parametrize("overlap", [False, True])
def test_restart_ends_a_call_that_hangs(one, create, monkeypatch, overlap):
    monkeypatch.setattr(exits, "LAST_CALL_S", 0.1)
    actor = create(overlap=overlap)
    running, queued = occupy(actor, "never"), actor.add(1)
    one.restart_actor(actor)
    assert type(running.exception(TIMEOUT_S)) is dsm.WorkerLostError
    assert queued.result(TIMEOUT_S) == 1


def test_with_overlap_the_old_process_serves_until_a_new_one_is_ready(one, create, label):
    actor = create(overlap=True)
    old = actor.pid().result()
    one[f"{label} fails"] = True
    with pytest.raises(OSError, match="no model file"):
        one.restart_actor(actor)
    del one[f"{label} fails"]
    one[f"{label} waits"] = True
    with futures.ThreadPoolExecutor() as threads:
        killed = threads.submit(one.restart_actor, actor)
        await_constructors(one, label, 3)
        os.kill(read_record(one, label).successor.process[0], signal.SIGKILL)
        with pytest.raises(dsm.WorkerLostError, match="SIGKILL"):
            killed.result(TIMEOUT_S)
        restarted = threads.submit(one.restart_actor, actor)
        await_constructors(one, label, 4)
        assert actor.pid().result(TIMEOUT_S) == create(overlap=True).pid().result() == old
        del one[f"{label} waits"]
        while not restarted.done():
            actor.echo().result(TIMEOUT_S)
    assert restarted.exception() is None
    assert has_exited(old)
    assert actor.pid().result(TIMEOUT_S) != old


def test_replacement_outlives_its_requester_and_yields_to_a_later_one(one, create, label):
    actor, source = create(overlap=True), "import dsm_native as dsm, sys\n"
    source += "dsm.attach(sys.argv[1]).restart_actor(sys.argv[2])"
    old, successors = actor.pid().result(), []
    one[f"{label} waits"] = True
    for count in (2, 3):
        with started(source, one.name, label) as requester:
            await_constructors(one, label, count)
            requester.kill()
        successors.append(read_record(one, label).successor.process[0])
    await_exit(successors[0])
    del one[f"{label} waits"]
    await_exit(old)
    assert actor.pid().result(TIMEOUT_S) == successors[1]


def test_stop_also_ends_a_successor(one, create, label):
    actor = create(overlap=True)
    one[f"{label} waits"] = True
    with futures.ThreadPoolExecutor() as threads:
        restarted = threads.submit(one.restart_actor, actor)
        await_constructors(one, label, 2)
        processes = read_record(one, label).processes
        one.stop_actor(actor)
        assert [has_exited(pid) for pid, _ in processes] == [True, True]
        assert isinstance(restarted.exception(TIMEOUT_S), dsm.ClosedError)
    del one[f"{label} waits"]
    create()


def test_handles_follow_a_new_actor_of_their_name_and_class(one, create):
    actor = create()
    copy, old = pickle.loads(pickle.dumps(actor)), actor.pid().result()
    one.stop_actor(actor)
    with pytest.raises(dsm.ClosedError):
        actor.pid()
    other = create(dict)
    with pytest.raises(dsm.ClosedError):
        actor.clear()
    one.stop_actor(other)
    assert create() == actor == copy
    assert actor.pid().result(TIMEOUT_S) == copy.pid().result(TIMEOUT_S) != old


def test_method_cannot_restart_its_own_actor(create, label):
    actor = create(lambda: lambda name: dsm.current().restart_actor(name))
    assert isinstance(actor(label).exception(TIMEOUT_S), dsm.UsageError)


@pytest.mark.parametrize("cause", ["kill", "restart_actor"])
def test_failed_constructor_is_tried_again_and_refused_calls_never_run(one, create, label, cause):
    actor = create()
    pid, one[f"{label} fails"] = actor.pid().result(), True
    if cause == "kill":
        running, queued = occupy(actor, "never"), actor.add("refused")
        os.kill(pid, signal.SIGKILL)
        assert isinstance(running.exception(TIMEOUT_S), dsm.WorkerLostError)
        assert isinstance(queued.exception(TIMEOUT_S), dsm.InitializerError)
    else:
        with pytest.raises(OSError, match="no model file"):
            one.restart_actor(actor)
    await_constructors(one, label, 4)
    with pytest.raises(dsm.InitializerError, match=r"(?s)tried again.*no model file"):
        actor.add("refused")
    del one[f"{label} fails"]
    eventually(lambda: one.stats()["actors"][0]["state"] == "ready", "an attempt succeeds")
    assert actor.take().result(TIMEOUT_S) == []


# ---- task_timeout --------------------------------------------------------------------------------


class Stuck:
    def pause(self, seconds):
        time.sleep(seconds)
        return os.getpid()

    @dsm.batched(4)
    def hold_gil(self, values):
        while True:
            ctypes.PyDLL(None).pause()


def test_timeout_fails_only_the_batch_that_holds_the_gil(create):
    actor = create(Stuck, task_timeout=1)
    first = [actor.pause(0.4) for _ in range(3)]  # longer than the limit together
    stuck, last = [actor.hold_gil(1), actor.hold_gil(2)], actor.pause(0)
    [pid] = {call.result(TIMEOUT_S) for call in first}
    for call in stuck:
        with pytest.raises(dsm.TaskTimeoutError, match=r"(?s)task_timeout=1 s.*PyDLL") as raised:
            call.result(TIMEOUT_S)
        assert raised.value.pid == pid
    new = last.result(TIMEOUT_S)
    killed = actor.pause(0.4)
    os.kill(new, signal.SIGKILL)
    assert not isinstance(killed.exception(TIMEOUT_S), dsm.TaskTimeoutError)


def test_timeout_ends_an_actor_without_restart_for_good(create):
    actor = create(restart=False, task_timeout=0.1)
    stuck, queued = actor.hold("never"), actor.pid()
    assert type(stuck.exception(TIMEOUT_S)) is dsm.TaskTimeoutError
    assert type(queued.exception(TIMEOUT_S)) is dsm.WorkerLostError


# ---- max_pending ---------------------------------------------------------------------------------

FLOOD = """
import contextlib, dsm_native as dsm, sys, time
cluster = dsm.attach(sys.argv[1])
actor, accepted = cluster.actor(name=sys.argv[2]), 0
cluster.barrier("flood", 3).wait()
for _ in range(200):
    with contextlib.suppress(dsm.QueueFullError):
        actor.echo()
        accepted += 1
cluster.queue("accepted").put(accepted)
time.sleep(3600)
"""


def fill(actor):
    """Call the actor until it refuses, and return the accepted calls."""
    calls = []
    with pytest.raises(dsm.QueueFullError, match="max_pending"):  # noqa: PT012
        for _ in range(1000):
            calls.append(actor.scale(1))
    return calls


def test_bound_counts_the_calls_of_all_processes(one, create, label):
    actor, flood = create(max_pending=150), (FLOOD, one.name, label)
    occupy(actor, f"{label} go")
    with started(*flood) as first, started(*flood) as second, started(*flood) as third:
        assert sum(one.queue("accepted").get(timeout=TIMEOUT_S) for _ in range(3)) == 150
        for child in (first, second, third):
            child.kill()
    assert fill(actor) == []
    one[f"{label} go"] = True
    eventually(lambda: one.stats()["actors"][0]["queued"] == 0, "the calls have run")
    occupy(actor, "never")
    assert len(fill(actor)) == 150


def test_cancelled_started_and_lost_calls_free_their_places(one, create, label):
    actor = create(max_pending=5)
    pid = actor.pid().result()
    occupy(actor, "never")
    calls = fill(actor)
    assert (len(calls), calls.pop(2).cancel()) == (5, True)
    calls += fill(actor)
    argument = futures.Future()
    held = actor.echo(argument)
    argument.set_result(1)
    assert isinstance(held.exception(TIMEOUT_S), dsm.QueueFullError)
    os.kill(pid, signal.SIGKILL)
    assert [call.result(TIMEOUT_S) for call in calls] == [2] * 5
    occupy(actor, "never")
    assert len(fill(actor)) == 5


def test_caller_that_dies_before_it_sends_its_call_leaves_no_place_taken(one, create, label):
    actor = create(max_pending=1)
    source = f"""
import dsm_native as dsm, os, types
actor = dsm.attach({one.name!r}).actor(name={label!r})
actor._link.get()._queue = types.SimpleNamespace(put=lambda item: os._exit(7))
actor.echo()
"""
    assert run(source).returncode == 7
    assert actor.add(1).result(TIMEOUT_S) == 1


def test_invalid_or_other_options_are_refused(one, create, label):
    create(max_pending=3)
    for options in (
        {"task_timeout": 0},
        {"max_pending": 0},
        {"max_pending": 1.5},
        {"overlap": "yes"},
        {"overlap": True, "restart": False},
    ):
        with pytest.raises(dsm.UsageError, match=next(iter(options))):
            create(name="other", **options)
    with pytest.raises(dsm.UsageError, match="running with max_pending=3"):
        create(max_pending=4)
    with pytest.raises(dsm.UsageError, match="without a class"):
        one.actor(name=label, max_pending=3)
    with pytest.raises(dsm.KeyNotFoundError):
        one.restart_actor("other")
