"""An actor is one object in its own process. It serves all processes and survives kills."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from concurrent import futures

import numpy as np
import psutil
import pytest
from journal import Journal
from processes import await_exit, await_removal, eventually, run

import dsm_native as dsm
from dsm_native._cluster.dashboard.page import _actors
from dsm_native._tools.cli.top import resident_lines
from dsm_native.prometheus import Counter

TIMEOUT_S = 60


@pytest.fixture(scope="module")
def journal(one):
    return one.actor(Journal, name="journal")


def test_calls_of_each_thread_run_in_order(journal):
    def call(thread):
        calls = [journal.add((thread, number)) for number in range(300)]
        return [future.result(TIMEOUT_S) for future in calls]

    with futures.ThreadPoolExecutor(4) as threads:
        lengths = [length for part in threads.map(call, range(4)) for length in part]
    assert sorted(lengths) == list(range(1, 1201))
    entries = journal.take().result()
    for thread in range(4):
        assert [number for other, number in entries if other == thread] == list(range(300))


def test_handle_works_in_tasks_forks_and_asyncio(one, journal):
    async def main():
        return await asyncio.gather(*(asyncio.wrap_future(journal.later(n)) for n in range(50)))

    pid = journal.pid().result()
    assert pid not in {os.getpid(), *(node.pid for node in one.nodes)}
    assert one.submit(lambda actor: actor.pid().result(), journal).result() == pid
    assert one.actor(name="journal") == one.actor(Journal, name="journal") == journal
    assert asyncio.run(main()) == list(range(50))
    if (child := os.fork()) == 0:
        try:
            os._exit(journal.pid().result(TIMEOUT_S) != pid)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    stats = one.stats()
    assert f"actor 'journal': Journal, ready, pid {pid}" in resident_lines(stats)[0]
    assert f"<td>{pid}</td>" in _actors(stats)


def test_large_arrays_and_errors_pass(one, journal):
    result = journal(np.zeros((500, 500))).result()
    assert result.sum() == 250_000
    assert result.flags.writeable
    assert one.submit(np.sum, journal(one.submit(np.ones, 5))).result() == 10
    assert isinstance(journal.missing().exception(), AttributeError)
    with pytest.raises(TypeError) as raised:
        journal("text").result()
    assert "array += 1" in str(raised.value.__cause__)


def test_future_as_an_argument_holds_later_calls(journal):
    argument, failing = futures.Future(), futures.Future()
    calls = [journal.add(argument), journal.add(failing), journal.add("last")]
    failing.set_exception(KeyError("input"))
    argument.set_result("first")
    futures.wait(calls, TIMEOUT_S)
    assert isinstance(calls[1].exception(0), KeyError)
    assert journal.take().result() == ["first", "last"]


def test_held_call_has_the_arguments_of_its_submission(journal):
    argument, words, array = futures.Future(), ["first"], np.zeros(100_000)
    call = journal.echo(argument, words, array, again=argument)
    words.append("late")
    array += 1
    argument.set_result(7)
    (number, seen_words, seen_array), keywords = call.result(TIMEOUT_S)
    assert (number, seen_words, seen_array.sum(), keywords) == (7, ["first"], 0, {"again": 7})
    assert seen_array.flags.writeable


def test_held_call_fails_with_one_argument_while_another_is_unfinished(journal):
    failing = futures.Future()
    call, later = journal.echo(futures.Future(), failing), journal.echo(1)
    failing.set_exception(KeyError("input"))
    assert isinstance(call.exception(TIMEOUT_S), KeyError)
    assert later.result(TIMEOUT_S) == ((1,), {})


def test_unfinished_future_of_the_parent_is_refused_in_a_fork(one, journal):
    blocked = one.submit(abs, futures.Future())
    held = journal.echo(blocked)
    if (child := os.fork()) == 0:
        try:
            for inherited in (blocked, held):
                with pytest.raises(dsm.ForkedError):
                    journal.echo(inherited)
            os._exit(journal.echo(1).result(TIMEOUT_S) != ((1,), {}))
        finally:
            os._exit(2)
    status = os.waitpid(child, 0)[1]
    assert blocked.cancel()
    with pytest.raises(futures.CancelledError):
        held.result(TIMEOUT_S)
    assert status == 0


def test_stopping_an_actor_fails_its_held_calls(one):
    actor = one.actor(Journal, ("held",))
    calls = [actor.add(futures.Future()), actor.add("behind")]
    one.stop_actor(actor)
    for call in calls:
        assert isinstance(call.exception(TIMEOUT_S), dsm.ClosedError)


def test_only_a_queued_call_can_be_cancelled(one, journal):
    running, queued = journal.hold("cancelled"), journal.add("never")
    eventually(running.running, "the call has started")
    with pytest.raises(TimeoutError):
        running.result(0.01)
    assert (running.cancel(), queued.cancel()) == (False, True)
    one["cancelled"] = True
    assert journal.take().result() == []


def test_kill_fails_the_running_call_and_queued_calls_continue(one):
    actor = one.actor(Journal, ("killed",), restart=True)
    pid = actor.pid().result()
    actor.add("forgotten")
    running, queued = actor.hold("never"), [actor.add(number) for number in range(3)]
    eventually(running.running, "the call has started")
    os.kill(pid, signal.SIGKILL)
    with pytest.raises(dsm.WorkerLostError, match=r"Journal\.hold"):
        running.result(TIMEOUT_S)
    assert [future.result(TIMEOUT_S) for future in queued] == [1, 2, 3]
    assert one["killed constructed"] == 2

    pid, one["killed fails"] = actor.pid().result(), True
    os.kill(pid, signal.SIGKILL)
    await_exit(pid)
    with pytest.raises(dsm.InitializerError, match="no model file"):
        actor.pid().result(TIMEOUT_S)
    one.stop_actor(actor)


@pytest.mark.parametrize("is_busy", [False, True])
def test_killed_actor_stays_dead_until_it_is_created_again(one, is_busy):
    label = f"lost {is_busy}"
    actor = one.actor(Journal, (label,), name=label)
    pid, calls = actor.pid().result(), []
    if is_busy:
        calls = [actor.hold("never"), actor.add(1)]
        eventually(calls[0].running, "the call has started")
    os.kill(pid, signal.SIGKILL)
    await_exit(pid)
    for call in calls:
        assert call.exception(TIMEOUT_S).pid == pid
    for handle in (actor, actor, one.actor(name=label)):
        with pytest.raises(dsm.WorkerLostError, match=r"SIGKILL.*restart=True"):
            handle.add(2).result(TIMEOUT_S)
    assert one[f"{label} constructed"] == 1
    assert one.actor(Journal, (label,), name=label).add(3).result(TIMEOUT_S) == 1
    with pytest.raises(dsm.ClosedError):
        actor.add(4)
    one.stop_actor(label)


def test_name_refuses_other_arguments_but_accepts_equal_ones(one):
    def create(size, *words, **options):
        table = {"words": set(words), "array": np.arange(size), "function": lambda: 0}
        return one.actor(dict, (table,), name="table", **options)

    actor = create(3, 0, 8)
    assert create(3, 8, 0) == one.submit(lambda: dsm.current().actor(name="table")).result()
    with pytest.raises(dsm.UsageError, match="other arguments"):
        create(4, 0, 8)
    with pytest.raises(dsm.UsageError, match="restart=False"):
        create(3, 0, 8, restart=True)
    assert len(actor.get("array").result()) == 3
    one.stop_actor(actor)


def test_channel_is_the_same_argument_after_a_message(one):
    def create(channel):
        return one.actor(dict, kwargs={"news": one.channel(channel)}, name="publisher")

    actor = create("published")
    one.channel("published").put("message")
    assert create("published") == actor
    with pytest.raises(dsm.UsageError, match="other arguments"):
        create("other")
    one.stop_actor(actor)


def test_metric_that_is_defined_again_is_the_same_argument(one):
    def create(label):
        metric = Counter("jobs", "Finished jobs.", ["kind"], cluster=one)
        return one.actor(dict, kwargs={"jobs": metric.labels(label)}, name="measured")

    actor = create("mail")
    assert create("mail") == actor
    with pytest.raises(dsm.UsageError, match="other arguments"):
        create("print")
    one.stop_actor(actor)


def test_method_that_waits_for_its_own_actor_raises(one):
    class Selfish:
        def ask(self, own, wait):
            self.call = own.answer()
            return wait(self.call)

        async def ask_async(self, own):
            return await asyncio.wrap_future(own.answer())

        def answer(self):
            return 42

        def collect(self):
            return self.call.result(TIMEOUT_S) if self.call.done() else None

    actor = one.actor(Selfish)
    waits = [lambda call: call.result(), lambda call: futures.wait([call])]
    for call in [*(actor.ask(actor, wait) for wait in waits), actor.ask_async(actor)]:
        with pytest.raises(dsm.UsageError, match="method of that actor"):
            call.result(TIMEOUT_S)
    assert actor.ask(actor, lambda call: "sent").result(TIMEOUT_S) == "sent"
    eventually(lambda: actor.collect().result(TIMEOUT_S) == 42, "the call has run")
    one.stop_actor(actor)


def test_concurrent_creators_get_one_actor_and_stop_ends_its_calls(one):
    with futures.ThreadPoolExecutor(3) as threads:
        (actor,) = set(threads.map(lambda _: one.actor(Journal, ["race"], name="race"), range(3)))
    assert one["race constructed"] == 1
    pid = actor.pid().result()
    calls = [actor.hold("never"), actor.add(1)]
    one.stop_actor(actor)
    one.stop_actor(actor)
    eventually(lambda: not psutil.pid_exists(pid), "the process is reaped")
    assert all(isinstance(call.exception(TIMEOUT_S), dsm.ClosedError) for call in calls)
    with pytest.raises(dsm.ClosedError):
        actor.add(1)
    with pytest.raises(dsm.KeyNotFoundError):
        one.actor(name="race")


def test_failed_constructor_leaves_no_actor(one):
    one["broken fails"] = True
    with pytest.raises(OSError, match="no model file"):
        one.actor(Journal, kwargs={"label": "broken"}, name="broken")
    with pytest.raises(dsm.KeyNotFoundError):
        one.actor(name="broken")


def test_unnamed_actor_ends_with_its_creator_and_a_named_one_with_the_cluster(name):
    source = """
import dsm_native as dsm, os, sys
class Process:
    def pid(self):
        dsm.open(sys.argv[1])
        return os.getpid()
cluster = dsm.open(sys.argv[1])
named = cluster.actor(Process, name="a", restart=True)
print(cluster.actor(Process).pid().result(), named.pid().result())
"""
    with dsm.open(name) as cluster:
        unnamed, named = map(int, run(source, name).stdout.split())
        await_exit(unnamed)
        assert cluster.actor(name="a").pid().result() == named
        os.kill(named, signal.SIGKILL)
        await_exit(named)
        named = cluster.actor(name="a").pid().result(TIMEOUT_S)
    await_exit(named)
    await_removal(name)


def test_module_that_finds_a_running_actor_is_still_imported_by_nodes(name, tmp_path):
    (tmp_path / "shop.py").write_text(f"""
import dataclasses, threading, dsm_native as dsm
cluster, lock = dsm.open({name!r}), threading.Lock()

@dataclasses.dataclass
class Order:
    count: int

class Clerk:
    def count(self):
        return 3

def store():
    with lock:
        cluster["order"] = Order(clerk.count().result())

clerk = cluster.actor(Clerk, name="clerk", restart=True)
""")
    user = """
import os, shop
shop.cluster.executor(detach=True).submit(shop.store).result()
os.kill(shop.cluster.stats()["actors"][0]["pid"], 9)
while shop.clerk.count().exception():  # the call that the kill has hit
    pass
print(shop.cluster["order"], shop.clerk.count().result())
"""
    with dsm.open(name, nodes=1):
        assert run("import shop", cwd=tmp_path).returncode == 0
        done = run(user, cwd=tmp_path)
    assert done.stdout == "Order(count=3) 3\n", done.stderr


def test_finding_an_actor_leaves_a_module_registered_with_cloudpickle(one, journal, tmp_path):
    (tmp_path / "shop.py").write_text(f"""
import cloudpickle, journal, sys, dsm_native as dsm
cloudpickle.register_pickle_by_value(sys.modules[__name__])
dsm.attach({one.name!r}).actor(journal.Journal, name="journal")
print(*cloudpickle.list_registry_pickle_by_value())
""")
    done = run(f"import sys; sys.path += {sys.path!r}; import shop", cwd=tmp_path)
    assert done.stdout == "shop\n", done.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"cls": "journal"},
        {"cls": Journal, "args": "text"},
        {"cls": Journal, "kwargs": [1]},
        {"cls": Journal, "name": ""},
        {"cls": dict, "name": "journal"},
        {"name": "journal", "args": (1,)},
    ],
)
def test_invalid_arguments_start_nothing(one, journal, arguments):
    with pytest.raises(dsm.UsageError):
        one.actor(**arguments)
    assert [actor["name"] for actor in one.stats()["actors"]] == ["journal"]
