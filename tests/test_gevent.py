"""Under gevent, no call of this package blocks other greenlets."""

from __future__ import annotations

import pytest
from processes import await_removal, run

import dsm_native as dsm

SCRIPT = """
from gevent import monkey; monkey.patch_all()
import concurrent.futures, os, signal, sys, time, gevent.event
import dsm_native as dsm

def eventually(condition):
    with gevent.Timeout(30):
        while not condition():
            gevent.sleep(0.01)

with dsm.open(sys.argv[1], stripes=64) as cluster:
    begun, events, store = gevent.event.Event(), [], {}
    cluster.subscribe(events.append)
    waiting = gevent.spawn(lambda: cluster.submit(cluster.event("go").wait).result())
    gevent.spawn(begun.set)
    assert begun.wait(20) and not waiting.dead
    cluster.event("go").set()
    assert waiting.get(timeout=20)

    for _ in range(20):
        futures = [cluster.submit(pow, 2, power) for power in range(9)]
        assert not concurrent.futures.wait(futures, 20).not_done
    called = gevent.event.Event()
    futures[0].add_done_callback(lambda future: called.set())
    cluster.submit(os.getpid).add_done_callback(lambda future: os.kill(future.result(), 9))
    eventually(lambda: called.is_set() and any(event.kind == "replaced" for event in events))
    assert cluster.map(abs, range(-9, 0)) == list(range(9, 0, -1))

    assert cluster.actor(lambda: time.sleep, name="sleeper")(0.1).result() is None
    with cluster.executor(detach=True) as jobs:
        assert jobs.submit(time.sleep, 0.1).result() is None
        last = jobs.submit(time.sleep, 0.1)
    assert last.result() is None  # an unread result would keep the cluster

    cluster.cache("pages", store=store, write="back", flush_delay=0.01)["home"] = 1
    eventually(lambda: store == {"home": 1})
    live = cluster.cache("live", live=True, on_change="update")
    live["home"] = [1]
    assert live["home"] == [1]

with dsm.Cluster(2, name=sys.argv[1] + ".own") as cluster:
    dead = cluster.submit(os.getpid).result()
    os.kill(dead, signal.SIGKILL)
    eventually(lambda: all(node.state == "alive" and node.pid != dead for node in cluster.nodes))
    assert cluster.map(abs, range(-9, 0)) == list(range(9, 0, -1))
print("done")
"""


def test_other_greenlets_run_while_one_waits_for_a_task(name):
    pytest.importorskip("gevent")
    done = run(SCRIPT, name)
    assert (done.stdout, done.stderr) == ("done\n", "")
    await_removal(name)


WAITS = """
from gevent import monkey; monkey.patch_all()
import os, sys, gevent, dsm_native as dsm
from dsm_native._native.primitives import event_loops

def started(*calls):
    count = lambda: sum(len(waker.waits) for waker in event_loops._wakers.values())
    expected, greenlets = count() + len(calls), [gevent.spawn(call) for call in calls]
    while count() < expected:
        gevent.sleep(0.001)
    return greenlets

with gevent.Timeout(30), dsm.open(sys.argv[1], linger=0) as cluster:
    event_loops.AUDIT_S = 3600  # only signals end the waits
    region, queue, event = cluster.region("keys"), cluster.queue("jobs"), cluster.event("go")
    barrier, condition = cluster.barrier("meet", 2), cluster.condition("changed")
    channels = [cluster.channel(f"client {number}") for number in range(30)]

    def notified():
        with condition:
            return condition.wait()

    idle = started(*(channel.get for channel in channels[1:]))
    waits = [channels[0].get, queue.get, event.wait, barrier.wait, notified]
    waiting = started(lambda: region.wait("key")[0], *waits)
    region["key"] = 1
    channels[0].put(2)
    queue.put(3)
    event.set()
    barrier.wait()
    with condition:
        condition.notify()
    assert [greenlet.get() for greenlet in waiting] == [1, 2, 3, True, 0, True]
    assert not cluster.event("never").wait(0.01)
    waiting = started(queue.get, queue.get)
    queue.put("second", delay=0.2)
    queue.put("first", delay=0.01)
    assert {greenlet.get() for greenlet in waiting} == {"first", "second"}

    for source in (queue, channels[0]):  # a consumer with a backlog
        order = []
        for number in range(3):
            source.put(number)
        gevent.spawn(order.append, "other")
        for _ in range(3):
            monkey.get_original("time", "sleep")(0.001)
            order.append(source.get())
        assert order == ["other", 0, 1, 2], order

    gates = [cluster.lock("a"), cluster.lock("b", reentrant=True), cluster.semaphore("c", 1)]
    for gate in [*gates, region.lock("d")]:
        order = []

        def enter(number):
            with gate:
                order.append(number)
                gevent.sleep(0.001)
                order.append(number)

        with gate:
            killed, *others = started(*(lambda n=n: enter(n) for n in range(4)))
            killed.kill()
        gevent.joinall(others, raise_error=True)
        assert order == [1, 1, 2, 2, 3, 3], (gate, order)

    # A waiter that is killed while it acquires the lock again releases no other greenlet's lock,
    # and passes its notification on.
    condition = cluster.condition("guarded", cluster.lock("guard"))
    killed, second = started(notified, notified)
    with condition:
        condition.notify()
        while not any(waker.lines for waker in event_loops._wakers.values()):
            gevent.sleep(0.001)
        killed.kill(block=False)
        gevent.idle()
        assert condition.lock.owned()
    assert second.get() is True and isinstance(killed.get(), gevent.GreenletExit)

    array = cluster.array("tiles", (4,), "int64")

    def write(number):
        with array.writing() as elements:
            before = int(elements[0])
            gevent.sleep(0.001)
            elements[0] = before + number

    gevent.joinall([gevent.spawn(write, number) for number in (1, 2)], raise_error=True)
    assert array.snapshot()[0] == 3

    gevent.get_hub().threadpool.apply(gates[0].acquire)
    gates[0].release()

    # A waiting greenlet continues in a forked child, and the parent still gets its signals.
    if (pid := os.fork()) == 0:
        os._exit(idle[0].get() != "both")
    channels[1].put("both")
    assert (idle[0].get(), os.waitpid(pid, 0)[1]) == ("both", 0)
    gevent.killall(idle)
    assert not any(waker.waits for waker in event_loops._wakers.values())
print("done")
"""


def test_every_wait_lets_other_greenlets_run(name):
    pytest.importorskip("gevent")
    done = run(WAITS, name)
    assert (done.stdout, done.stderr) == ("done\n", "")


CLOSING = """
from gevent import monkey; monkey.patch_all()
import os, signal, sys, time, gevent, dsm_native as dsm
name, path, opener, ending = sys.argv[1:]
settings = dict(nodes=1, stripes=16, checkpoint_path=path, checkpoint_interval=3600)
if opener == "open":
    cluster = dsm.open(name, restore=True, **settings)
else:
    cluster = dsm.Cluster(name=name, recover_from=path, **settings)
cluster.submit(abs, 1).add_done_callback(id)
cluster.actor(dict, name="model").clear().result()
cluster.dashboard()
save = lambda *_: print("flushed", flush=True)
cluster.cache("pages", save=save, write="back", flush_delay=3600)["key"] = 1
cluster["last"] = 1

def leave(*_):
    cluster.close()
    print("closed", flush=True)
    os._exit(0)

if ending == "signal":  # the handler runs in the hub
    signal.signal(signal.SIGALRM, leave)
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    time.sleep(60)
elif ending == "twice":
    gevent.joinall([gevent.spawn(cluster.close) for _ in range(2)], raise_error=True)
else:
    with gevent.Timeout(0, False):
        cluster.close()
leave()
"""


@pytest.mark.sampled(3)
@pytest.mark.parametrize("ending", ["signal", "twice", "timeout"])
@pytest.mark.parametrize("opener", ["open", "Cluster"])
def test_every_close_takes_the_final_checkpoint(name, tmp_path, opener, ending):
    pytest.importorskip("gevent")
    found = run(CLOSING, name, str(tmp_path), opener, ending)
    assert (found.stdout.split(), found.stderr) == (["flushed", "closed"], "")
    await_removal(name)
    with dsm.SavedCheckpoint(tmp_path) as saved:
        assert saved.find("default", "last").value == 1
