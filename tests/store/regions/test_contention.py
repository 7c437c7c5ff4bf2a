"""Contention makes calls on regions slower, but never makes them fail."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

from processes import TIMEOUT_S, expect_line, started
from stopped_holder import stop_inside

import dsm_native as dsm

WRITER = """
import dsm_native as dsm, sys
cluster = dsm.attach(sys.argv[1])
print("ready", flush=True)
while True:
    cluster.default.put_many(dict.fromkeys(range(200), 1))
"""


def test_a_transaction_reads_a_large_value_while_its_stripe_changes(name):
    with dsm.Cluster(nodes=1, name=name, stripes=16) as cluster, ThreadPoolExecutor(1) as thread:
        cluster["large"] = bytes(96 << 20)
        with started(WRITER, name) as writer:
            expect_line(writer, "ready")
            read = thread.submit(cluster.transact, lambda transaction: len(transaction["large"]))
            assert read.result(TIMEOUT_S) == 96 << 20


JOINER = """
import dsm_native as dsm, sys
region = dsm.attach(sys.argv[1]).region("feed")
number = region._handle.region_numbers()["feed"]
print("ready", flush=True)
while True:
    region._join_group(number, 0)
"""


def test_opening_a_replicated_region_waits_for_the_registry_as_long_as_reported(cluster):
    region = cluster.region("feed", consistency="causal")
    number = region._handle.region_numbers()["feed"]
    began = []

    def join():
        began.append(time.monotonic())
        region._join_group(number, 0)

    with started(JOINER, cluster.name) as holder:
        expect_line(holder, "ready")
        region._handle.lock_timeout = 0.5
        stop_inside(holder.pid, join)
        assert time.monotonic() - began[-1] > 0.4
