"""More workers than nodes, and more clients than have a slot from the start."""

from __future__ import annotations

import contextlib
import os
import signal

import pytest
from processes import eventually, started

import dsm_native as dsm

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
