"""Calls on many keys keep their region's order, and a lock orders its holders' writes."""

from __future__ import annotations

import asyncio
import os
import signal
import time

import numpy as np
import pytest
from members import LONG_TIMEOUTS
from processes import ROOT, TIMEOUT_S, eventually, expect_line, fresh_name, run, started, stop

import dsm_native as dsm
from dsm_native._store.regions.sessions import SessionClocks

PROTOCOLS = ("raft", "paxos", "two_phase_commit", "custom_protocol:Synod")
KEYS = 30_000  # far more than a log holds
on_read = []


@pytest.fixture(scope="module")
def linked():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(ROOT / "examples"))
        with dsm.Cluster(
            nodes=3, name=fresh_name(), faults=True, detection=LONG_TIMEOUTS
        ) as cluster:
            yield cluster


@pytest.fixture(autouse=True)
def healed(linked):
    yield
    linked.links.heal()


def run_action():
    on_read.pop()()


class Trigger:
    """A value whose reader runs the action in `on_read`, in the middle of its call."""

    def __reduce__(self):
        return run_action, ()


@pytest.mark.parametrize("level", ["causal", "sequential"])
def test_get_many_waits_for_a_repair_that_starts_during_the_call(linked, level):
    feed = linked.region(level, consistency=level)
    feed.at(0).put("trigger", Trigger(), consistency="strong")
    linked.links.partition([0, 1], [2])
    feed.at(0).put_many((number, True) for number in range(KEYS))

    def await_first_repaired_key():
        linked.links.heal()
        copy = feed._replica_regions()[2]
        deadline = time.monotonic() + TIMEOUT_S
        while len(copy) < 2:  # a sleep could miss the repair
            assert time.monotonic() < deadline

    on_read.append(await_first_repaired_key)
    assert all(feed.at(2).get_many(["trigger", *range(KEYS)])[1:])


TRANSACTIONS = """import itertools, sys, dsm_native as dsm
region = dsm.attach(sys.argv[1]).region(sys.argv[2]).at(0)
for number in itertools.count(1):
    region.transact(lambda change: [change.put(key, number) for key in range(200)])"""


@pytest.mark.parametrize("settings", [{"consistency": "sequential"}, {"protocol": "raft"}])
def test_get_many_never_goes_back_before_a_transaction_that_it_has_seen(linked, label, settings):
    region = linked.region(label, **settings).at(0)
    seen = 0
    with started(TRANSACTIONS, linked.name, label):
        region.wait(199, newer_than=0, timeout=TIMEOUT_S)
        while seen < 150:
            found = region.get_many([0, 199] * 500)
            assert found == sorted(found)
            seen = found[-1]


def test_put_async_stores_the_state_at_the_call_of_a_reused_value(linked, label):
    region = linked.region(label, protocol="raft")
    values = {"array": np.zeros(50_000), "list": [0], "bytearray": bytearray(1)}
    plain = {"int": 5, "none": None, "empty": b"", "text": "text", "large": 1 << 70}

    async def fill_and_put(kind, number):
        values[kind][0] = number
        await region.put_async((kind, number), values[kind])

    async def put_all():
        await asyncio.gather(*(fill_and_put(kind, n) for kind in values for n in range(3)))
        await asyncio.gather(*(region.put_async(*item) for item in plain.items()))

    asyncio.run(put_all())
    for kind in values:
        assert [region[kind, number][0] for number in range(3)] == [0, 1, 2]
    assert region.get_many(plain) == list(plain.values())
    assert region.add("int", 2) == 7


HOLDER = """import sys, dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
region = cluster.region(sys.argv[2]).at(0)
kind = sys.argv[3]
with region.lock("owner") if kind == "key" else getattr(cluster, kind)(sys.argv[2]):
    print("holding", flush=True)
    region.put_many({"first": "killed", "owner": "killed", "large": bytes(999)}, timeout=60)"""


def kill_holder_with_undecided_requests(cluster, region, kind):
    region["owner"] = "initial"
    cluster.links.partition([0], [1, 2])
    with started(HOLDER, cluster.name, region.name, kind) as holder:
        expect_line(holder, "holding")
        eventually(lambda: region.status().requests == 3, "the requests are written")
        holder.kill()
        holder.wait()


def decide_all(cluster, region):
    cluster.links.heal()
    region.at(0).put("flush", 1, timeout=TIMEOUT_S)  # follows all requests of that member


def open_lock(cluster, region, kind):
    return region.lock("owner") if kind == "key" else getattr(cluster, kind)(region.name)


@pytest.mark.parametrize(
    ("protocol", "kind"),
    [*((protocol, "key") for protocol in PROTOCOLS), ("paxos", "lock"), ("paxos", "semaphore")],
)
def test_killed_holders_requests_do_not_overwrite_the_next_holder(linked, label, protocol, kind):
    region = linked.region(label, protocol=protocol).at(1)
    kill_holder_with_undecided_requests(linked, region, kind)
    with open_lock(linked, region, kind):
        region.put("owner", "next", timeout=TIMEOUT_S)
    decide_all(linked, region)
    assert dict(region) == {"owner": "next", "flush": 1}


@pytest.mark.parametrize("kind", ["key", "lock", "semaphore"])
def test_next_holder_completes_an_interrupted_takeover(linked, label, monkeypatch, kind):
    region = linked.region(label, protocol="paxos").at(1)
    kill_holder_with_undecided_requests(linked, region, kind)
    lock = open_lock(linked, region, kind)

    def interrupt(_seen):
        raise KeyboardInterrupt

    monkeypatch.setattr(SessionClocks, "withdraw_abandoned", interrupt)
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()
    monkeypatch.undo()
    with lock:
        region.put("owner", "next", timeout=TIMEOUT_S)
    decide_all(linked, region)
    assert dict(region) == {"owner": "next", "flush": 1}
    monkeypatch.setattr(
        SessionClocks, "withdraw_abandoned", lambda _seen: pytest.fail("no holder died")
    )
    with lock:
        pass


def test_takeover_by_a_process_that_has_opened_no_region_withdraws_the_requests(linked, label):
    region = linked.region(label, protocol="paxos").at(1)
    kill_holder_with_undecided_requests(linked, region, "lock")
    passerby = "import sys, dsm_native as dsm\nwith dsm.attach(sys.argv[1]).lock(sys.argv[2]): pass"
    assert run(passerby, linked.name, label).returncode == 0
    decide_all(linked, region)
    assert region["owner"] == "initial"


WRITER = """import sys, dsm_native as dsm
dsm.attach(sys.argv[1]).region(sys.argv[2]).at(0).put("other", "alive", timeout=60)"""


def test_takeover_leaves_the_requests_of_living_processes(linked, label):
    region = linked.region(label, protocol="paxos").at(1)
    kill_holder_with_undecided_requests(linked, region, "key")
    with started(WRITER, linked.name, label) as writer:
        eventually(lambda: region.status().requests == 4, "the request is written")
        with region.lock("owner"):
            pass
        decide_all(linked, region)
        assert writer.wait(TIMEOUT_S) == 0
    assert dict(region) == {"owner": "initial", "other": "alive", "flush": 1}


LOAD = """import sys, dsm_native as dsm
region = dsm.attach(sys.argv[1]).region(sys.argv[2]).at(1)
while True:
    region.put_many(dict.fromkeys(range(400), 1), timeout=60)"""


def test_write_that_a_stopped_client_blocks_names_it_and_has_a_true_outcome(linked, label):
    region = linked.region(label, protocol="raft")
    errors = {}

    def is_blocked():
        key = f"attempt {len(errors)}"
        errors[key] = None
        try:
            region.at(len(errors) % 3).put(key, 1, timeout=0.05)
        except dsm.DSMError as error:
            errors[key] = error
        return errors[key] is not None

    with started(LOAD, linked.name, label) as load:
        region.wait(399, newer_than=0, timeout=TIMEOUT_S)
        blocked = 0
        while blocked < 6:
            region.wait(399, timeout=TIMEOUT_S)
            stop(load.pid)
            blocked += is_blocked()
            os.kill(load.pid, signal.SIGCONT)
    for node in region.members:
        region.at(node).put("flush", 1, timeout=TIMEOUT_S)
    for key, error in errors.items():
        if error is not None:
            assert f"pid {load.pid}" in str(error) or isinstance(error, dsm.LockTimeoutError)
            assert error.outcome == "unknown" or (key in region) == (error.outcome == "committed")
