"""Under gevent, no call of this package blocks other greenlets."""

from __future__ import annotations

import pytest
from processes import gone, run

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

    cluster.cache("pages", store=store, write="back", flush_delay=0.01)["home"] = 1
    eventually(lambda: store == {"home": 1})
    live = cluster.cache("live", live=True, copies="update")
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
    gone(name)
