"""Handovers preserve causality: the receiver sees everything that the sender saw."""

from __future__ import annotations

import itertools
import os
import signal
import sys

import pytest
from children import Child
from processes import eventually

import dsm_native as dsm
from dsm_native._native.tasks.mailbox import plain
from dsm_native._store.regions import sessions
from dsm_native._store.regions.hidden import cached_region

MS = 150  # of all links, so that nothing arrives by chance


@pytest.fixture(scope="module")
def cluster(faulty):
    return faulty


@pytest.fixture
def feed(cluster, request):
    feed = cluster.region(request.node.name[-60:], consistency="causal")
    for a, b in ((0, 1), (0, 2), (1, 2)):
        cluster.links.delay(a, b, MS)
    yield feed
    cluster.links.heal()


def take(cluster, kind, channel):
    """Continue once the other side has released it."""
    if kind == "lock":
        cluster.lock(kind).acquire()
        cluster.lock(kind).release()
    elif kind == "key lock":
        with cluster.default.lock(kind):
            pass
    elif kind == "semaphore":
        cluster.semaphore(kind, 0).acquire()
    elif kind == "event":
        assert cluster.event(kind).wait(10)
    elif kind == "barrier":
        cluster.barrier(kind, 2).wait(10)
    elif kind == "condition":
        condition = cluster.condition(kind)
        with condition:
            condition.wait_for(lambda: cluster.default.get(kind), 10)
    elif kind == "queue":
        assert cluster.queue(kind).get(timeout=10) == 1
    elif kind == "large item":
        assert cluster.queue(kind).get(timeout=10) == bytes(5000)
    elif kind == "task done":
        assert cluster.queue(kind).join(10)
    elif kind == "acknowledged":
        assert cluster.queue(kind, acknowledge=True).join(10)
    elif kind == "channel":
        assert channel.get(timeout=10) == 1


def begin(cluster, kind):
    if kind == "lock":
        cluster.lock(kind).acquire()
    elif kind == "key lock":
        held.append(cluster.default.lock(kind))
        held[0].acquire()
    elif kind in ("task done", "acknowledged"):
        held.append(cluster.queue(kind, acknowledge=kind == "acknowledged"))
        held[0].put(1)
        held[0].get()


held = []


def hand_over(cluster, kind):
    if kind == "lock":
        cluster.lock(kind).release()
    elif kind == "key lock":
        held.pop().release()
    elif kind == "semaphore":
        cluster.semaphore(kind, 0).release()
    elif kind == "event":
        cluster.event(kind).set()
    elif kind == "barrier":
        cluster.barrier(kind, 2).wait(10)
    elif kind == "condition":
        condition = cluster.condition(kind)
        with condition:
            cluster.default[kind] = True
            condition.notify_all()
    elif kind == "queue":
        cluster.queue(kind).put(1)
    elif kind == "large item":
        cluster.queue(kind).put(bytes(5000))
    elif kind in ("task done", "acknowledged"):
        held.pop().task_done()
    elif kind == "channel":
        cluster.channel(kind).put(1)


def reader(name, kind):
    cluster = dsm.current()
    feed = cluster.region(name)
    before, channel = feed.get("x"), cluster.channel(kind)
    cluster.default["begun"] = True
    take(cluster, kind, channel)
    return before, feed.get("x")


KINDS = ("lock", "key lock", "semaphore", "event", "barrier", "condition", "queue", "large item")
KINDS += ("task done", "acknowledged", "channel")


@pytest.mark.parametrize("kind", KINDS)
def test_receiver_sees_the_writes_of_the_sender(cluster, feed, kind):
    away = next(node for node in feed.members if node != feed.home)
    begin(cluster, kind)
    cluster.default.pop("begun", None)
    with cluster.executor() as executor:
        future = executor.at(node=away).submit(reader, feed.name, kind)
        cluster.default.wait("begun", newer_than=0, timeout=10)
        feed["x"] = 1
        hand_over(cluster, kind)
        assert future.result(10) == (None, 1)


def test_the_action_of_a_barrier(cluster, feed):
    away = next(node for node in feed.members if node != feed.home)
    barrier = cluster.barrier("barrier", 2, action=lambda: feed.put("x", 1))
    with cluster.executor() as executor:
        future = executor.at(node=away).submit(reader, feed.name, "barrier")
        eventually(lambda: barrier.n_waiting, "the other party waits")
        barrier.wait(10)
        assert future.result(10) == (None, 1)


def write(name, value):
    dsm.current().region(name)["x"] = value


def read(name):
    return dsm.current().region(name).get("x")


def test_tasks_and_results(cluster, feed):
    with cluster.executor() as executor:
        for turn in range(6):
            feed["x"] = turn
            assert executor.at(node=turn % 3).submit(read, feed.name).result(10) == turn
            executor.at(node=turn % 3).submit(write, feed.name, -turn).result(10)
            assert feed["x"] == -turn


def take_and_die(name):
    cluster = dsm.current()
    cluster.lock("of the dead").acquire()
    cluster.region(name)["x"] = "last words"
    os.kill(os.getpid(), signal.SIGKILL)


def test_the_lock_of_a_killed_process(cluster, feed):
    away = next(node for node in feed.members if node != feed.home)
    with cluster.executor(retries=0) as executor:
        future = executor.at(node=away).submit(take_and_die, feed.name)
        with pytest.raises(dsm.WorkerLostError):
            future.result(10)
    lock = cluster.lock("of the dead")
    with lock:
        assert lock.previous_owner_died
        assert feed["x"] == "last words"


def test_lock_of_a_killed_process_blocks_no_eventual_region(cluster, label):
    likes = cluster.region(label, consistency="eventual")
    away = next(node for node in likes.members if node != likes.home)
    with dsm.attach(cluster.name) as heir, heir.session(home=likes.home) as session:
        copy = session.region(label)
        cluster.links.delay(away, likes.home, 50_000)
        likes.at(away)["x"] = 1
        sessions.merge_clocks(heir._handle, True, "lock", label)
        assert copy.get("x") is None
    cluster.links.heal()


def test_a_forked_child_sees_what_its_parent_saw(cluster, feed):
    feed["x"] = 1
    child = os.fork()
    if child == 0:
        os._exit(0 if feed.get("x") == 1 else 1)
    assert os.waitpid(child, 0)[1] == 0


def written_elsewhere(cluster, feed):
    """Return the token of a write that has not reached this process's home replica yet."""
    session = cluster.session(home=next(node for node in feed.members if node != feed.home))
    session.region(feed.name)["x"] = 1
    return session.token()


@pytest.mark.parametrize("before", [False, True])
def test_reopened_region_has_the_same_pending_writes(cluster, feed, before):
    if before:
        cluster.region(feed.name, consistency="causal")
    cluster.session(after=written_elsewhere(cluster, feed))
    assert (feed if before else cluster.region(feed.name, consistency="causal")).get("x") == 1


def test_a_session_that_is_asked_twice_for_a_region(cluster, feed):
    session = cluster.session(home=feed.home, after=written_elsewhere(cluster, feed))
    session.region(feed.name, consistency="causal")
    assert session.region(feed.name).get("x") == 1


def test_a_session_hands_over_within_its_block(cluster, feed):
    home, away = (node for node in feed.members if node != feed.home)
    with cluster.executor() as executor, cluster.session(home=home) as session:
        executor.at(node=away).submit(read, feed.name).result(10)
        session.region(feed.name)["x"] = 1
        assert executor.at(node=away).submit(read, feed.name).result(10) == 1
        executor.at(node=away).submit(write, feed.name, 2).result(10)
        assert session.region(feed.name)["x"] == 2


def take_and_read(name):
    with dsm.current().lock("of the dead"):
        return read(name)


def test_the_lock_of_a_killed_process_and_a_region_that_is_opened_later(cluster, feed):
    cluster.links.delay(1, 2, 5 * MS)
    with cluster.executor(retries=0) as executor:
        assert executor.at(node=1).submit(take_and_die, feed.name).exception(10)
        assert executor.at(node=2).submit(take_and_read, feed.name).result(10) == "last words"


def test_only_tasks_of_clusters_with_replicated_regions_pay_for_causality():
    with dsm.Cluster(1, stripes=64) as weak, dsm.Cluster(1, stripes=64) as strong:
        weak.region("feed", consistency="causal")
        assert (plain(weak._handle, 1), plain(strong._handle, 1)) == (False, True)


def required_timestamp(cluster, feed, lock):
    """The latest stamp that a session at node 2 has to see once it has had the lock."""
    with cluster.session(home=2) as session, lock:
        return max(session.region(feed.name)._observed())


def test_next_owner_of_a_lock_passes_on_regions_that_it_never_opened():
    with dsm.Cluster(nodes=3, stripes=64, faults=True) as cluster:
        feed = cluster.region("feed", consistency="causal")
        cluster.links.delay(1, 2, 50_000)
        with cluster.executor(retries=0) as executor:
            assert executor.at(node=1).submit(take_and_die, feed.name).exception(30)
        with dsm.attach(cluster.name) as heir, heir.lock("of the dead"):
            pass
        assert (
            required_timestamp(cluster, feed, cluster.lock("of the dead"))
            == feed.at(1).get_stamped("x")[1]
        )


def die_at_line(last):
    """Send SIGKILL before line number `last` of a handover. A line has at most one store."""
    lines = itertools.count()

    def trace(frame, _event, _argument):
        if frame.f_code not in [
            one.__code__
            for one in (sessions.publish_clocks, sessions._record_handover, sessions.merge_clocks)
        ]:
            return None
        if next(lines) == last:
            os.kill(os.getpid(), signal.SIGKILL)
        return trace

    sys.settrace(trace)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("of_key", [False, True])
def test_kill_at_any_point_of_a_handover_loses_nothing(of_key):
    def work(_say):
        with cluster.session(home=1) as session:
            die_at_line(line)
            with lock():
                session.region("feed").add("n")

    def lock():
        return feed.lock("n") if of_key else cluster.lock("n")

    with dsm.Cluster(nodes=3, stripes=64, faults=True) as cluster:
        feed = cluster.region("feed", consistency="causal")
        feed.put("n", 0, consistency="strong")
        cluster.links.delay(1, 2, 50_000)
        for line in itertools.count():  # noqa: B007
            with Child(work) as child:
                killed = child.wait()
            assert required_timestamp(cluster, feed, lock()) >= feed.at(1).get_stamped("n")[1]
            if not killed:
                break
        assert 10 < feed.at(1)["n"] < line


def test_handover_records_are_removed_once_all_replicas_have_their_writes():
    with dsm.Cluster(nodes=3, stripes=64, faults=True) as cluster:
        feed = cluster.region("feed", consistency="causal")

        def notes_after(keys):
            for key in keys:
                with feed.lock(key):
                    pass
            return len(cached_region(cluster._handle, sessions.REGION))

        cluster.links.partition([0], [1], [2])
        feed["x"] = 1
        assert notes_after(range(1000)) == 1000
        cluster.links.heal()
        feed.put("x", 2, consistency="strong")
        assert notes_after(range(1000, 5000)) < 2000


def test_message_carries_clocks_only_while_a_replica_lacks_them(cluster, feed):
    message = object()
    cluster.links.partition([0], [1, 2])
    feed["post"] = 1
    assert sessions.attach_clocks(cluster._handle, message) is not message
    cluster.links.heal()
    eventually(
        lambda: sessions.attach_clocks(cluster._handle, message) is message, "no clock is sent"
    )
    assert [feed.at(node)["post"] for node in feed.members] == [1, 1, 1]
