"""More workers than nodes, and more clients than have a slot from the start."""

from __future__ import annotations

import contextlib
import logging
import os
import signal

import psutil
import pytest
from campaigns import length
from processes import eventually, run, started

import dsm_native as dsm
from dsm_native.pools import pool as pools

EVERY_WORKER = """
import functools, os, resource, signal, sys
import dsm_native as dsm
from dsm_native.multiprocessing import Pool

def meet(count):
    dsm.current().barrier("all", count).wait(50)
    return os.getpid()

count = int(sys.argv[1])
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
with Pool(count, start_method="fork") as pool:
    cluster, last = pool._own, count - 1
    on_last = functools.partial(cluster.submit, node=last)
    calls = [pool.apply_async(meet, (count,)) for _ in range(count)]
    pids = {call.get() for call in calls}
    assert len(pids) == count
    assert pool.map(abs, range(-2000, 0)) == list(range(2000, 0, -1))
    assert on_last(lambda: bytes(1 << 20)).result() == bytes(1 << 20)
    assert on_last(lambda: dsm.current().submit(abs, -1).result()).result() == 1
    killed = on_last(os.getpid).result()
    os.kill(killed, signal.SIGKILL)
    pids.add(on_last(os.getpid).result())
    assert len(pids) == count + 1
    assert len(cluster.stats()["participants"]) == 1 + count
    assert cluster.check().clean
print(*pids)
"""


def has_exited(pid: int) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.long
def test_workers_beyond_the_nodes_run_tasks_are_replaced_and_exit():
    found = run(EVERY_WORKER, str(length(66, 256, "DSM_WORKERS")))
    assert (found.returncode, found.stderr) == (0, "")
    eventually(lambda: all(map(has_exited, map(int, found.stdout.split()))), "all workers exit")


def test_larger_request_is_capped_and_logged(monkeypatch, caplog):
    monkeypatch.setattr(pools, "WORKERS_MAX", 2)
    with caplog.at_level(logging.WARNING, "dsm_native"), pools.Pool(3) as pool:
        assert pool._own.node_count == 2
    assert "starts 2 workers instead of 3" in caplog.text


def test_cap_is_reported_to_a_program_that_has_not_configured_logging():
    done = run("from dsm_native.pools import pool as p\np.WORKERS_MAX = 1\np.Pool(2).terminate()")
    assert "starts 1 workers instead of 2" in done.stderr


LAST_CLIENT = """
import sys
import dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
lock, permits = cluster.lock("lock"), cluster.semaphore("permits", 1)
lock.acquire(), permits.acquire()
cluster.queue("jobs", acknowledge=True).get()
counter = cluster.counter("open only here")
counter.add(7)
region = cluster.region("values")
views = [region.view("large") for _ in range(40)]
print(cluster._handle.participant, cluster.submit(abs, -1).result(), flush=True)
sys.stdin.readline()
"""


@pytest.mark.usefixtures("many_descriptors")
def test_last_client_works_and_its_death_releases_what_it_held(name):
    cluster = dsm.Cluster(nodes=1, name=name, stripes=1, segment_bytes="64m")
    with cluster, contextlib.ExitStack() as stack:
        cluster.region("values")["large"] = bytes(1 << 16)
        jobs, permits = cluster.queue("jobs", acknowledge=True), cluster.semaphore("permits", 1)
        jobs.put("job")
        for _ in range(1023):
            stack.enter_context(dsm.attach(name))
        with started(LAST_CLIENT, name) as client:
            assert client.stdout.readline().split() == ["1095", "1"]
            with pytest.raises(dsm.LimitError, match="at most 1024 attached processes"):
                dsm.attach(name)
            assert cluster.counter("open only here").get() == 7
            assert not permits.acquire(blocking=False)
            os.kill(client.pid, signal.SIGKILL)
            eventually(lambda: len(cluster.stats()["participants"]) == 1025, "its slot is freed")
        assert permits.acquire(blocking=False)
        assert cluster.lock("lock").acquire(blocking=False)
        jobs.get(timeout=0)
        assert cluster.check().clean
