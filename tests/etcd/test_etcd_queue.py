"""How queues in etcd differ from local ones: leases, watches, sizes and pickles."""

from __future__ import annotations

import asyncio
import pickle
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction

import numpy as np
import pytest
from children import Child
from etcd_members import etcd
from etcd_proxy import lose_reply
from processes import eventually

import dsm_native as dsm
from dsm_native._etcd import items, leases, queue_waits
from dsm_native._etcd.keyspace import from_base64, prefix_range, split_key


def list_keys(shop, start=b""):
    reply = shop._gateway.read("/v3/kv/range", prefix_range(shop._prefix + start))
    return [from_base64(pair["key"]) for pair in reply.get("kvs", ())]


def await_waiters(jobs, count):
    watcher = jobs._watchers.get()
    eventually(
        lambda: watcher._state and sum(map(len, watcher._lines.copy().values())) == count,
        "the callers wait",
    )


def test_item_of_a_killed_consumer_wakes_a_waiting_one(direct):
    jobs = direct.queue("jobs", acknowledge=True)
    jobs.put("job")

    def hold(send):
        leases.PROCESS_LEASE_S = 2
        send(jobs.get())
        signal.raise_signal(signal.SIGKILL)

    with Child(hold) as child:
        assert child.receive() == "job"
        delivery = jobs.take()
    assert (delivery.item, delivery.delivery_count) == ("job", 2)
    delivery.ack()
    assert len(list_keys(direct, b"#")) == 4
    jobs.delete()
    assert list_keys(direct, b"#") == []


def test_consumer_whose_lease_expired_loses_only_redelivered_items(proxied, direct):
    stopped, other = proxied.queue("jobs", acknowledge=True), direct.queue("jobs")
    for item in range(3):
        other.put(item)
    first, second = stopped.take(), stopped.take()
    direct._gateway.read("/v3/lease/revoke", {"ID": proxied._leases.get_process_lease()})
    with other.take() as item:
        assert item == 0
        with pytest.raises(dsm.NotOwnerError):
            first.ack()
    second.ack()
    assert stopped.get_nowait() == 2
    proxied.close()
    assert (other.get(), other.unfinished_tasks) == (2, 1)


@pytest.mark.parametrize("faults", [[], [lose_reply]], ids=["reply", "lost reply"])
def test_overtaken_consumer_gets_the_next_item_without_a_conflict(proxy, proxied, direct, faults):
    jobs, other = proxied.queue("jobs", acknowledge=True), direct.queue("jobs")
    for item in range(13):
        other.put(item)
    stale = jobs._store.read()
    held = [other.take() for _ in range(11)]
    held.pop(4).ack()
    held.pop(1).nack()
    proxy.faults.extend(faults)
    assert items.decode_item(jobs._store._claim_head(stale).data, False) == 11
    direct.close()
    eventually(lambda: jobs.qsize() == 11, "the items are requeued")
    received = []
    while not jobs.empty():
        delivery = jobs.take()
        received.append((delivery.item, delivery.delivery_count))
        delivery.ack()
    assert received == [*((item, 2) for item in range(11) if item != 4), (12, 1)]
    assert jobs._store._claim_head(stale) is None


def test_threads_that_start_together_renew_one_lease(direct, monkeypatch):
    own, barrier = direct._leases, threading.Barrier(4)
    grant = own.grant
    monkeypatch.setattr(own, "grant", lambda ttl: (barrier.wait(), grant(ttl))[1])
    with ThreadPoolExecutor(4) as threads:
        (lease,) = set(threads.map(lambda _: own.get_process_lease(), range(4)))
    assert list(own._ttls) == [lease]


def test_full_etcd_refuses_items_and_still_deletes():
    with etcd(1) as members, dsm.open(f"{members.address}/shop", lock_timeout=60) as shop:
        jobs, version = shop.queue("jobs"), shop.default.put("a", 1)
        jobs.put(1)
        shop._gateway.read("/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE"})
        with pytest.raises(dsm.StoreFullError):
            jobs.put(2)
        assert jobs.qsize() == 1
        assert shop.default.delete("a", if_version=version) > version
        jobs.delete()
        assert jobs.empty()


def test_waiters_share_one_watch_and_an_item_wakes_one(proxy, proxied, direct, monkeypatch):
    monkeypatch.setattr(queue_waits, "QUIET_S", 600)
    jobs, producer, received = proxied.queue("jobs", acknowledge=True), direct.queue("jobs"), []
    with ThreadPoolExecutor(12) as threads, proxied:
        waits = [threads.submit(lambda: received.append(jobs.get())) for _ in range(12)]
        await_waiters(jobs, 12)
        assert len(proxy.streams) == 1
        proxy.requests.clear()
        for item in range(3):
            producer.put(item)
            await_waiters(jobs, 11 - item)
        assert sum(path.startswith("/v3/kv") for path, _ in proxy.requests) == 2 * 3
        proxy.is_cut = True
        proxy.break_watches()
        producer.put(3)
        proxy.is_cut = False
        await_waiters(jobs, 8)
    assert sorted(received) == [0, 1, 2, 3]
    assert sum(isinstance(wait.exception(), dsm.ClosedError) for wait in waits) == 8


@pytest.mark.parametrize("acknowledge", [False, True])
def test_task_that_is_canceled_during_its_request_takes_nothing(proxy, proxied, acknowledge):
    jobs = proxied.queue("jobs", acknowledge=acknowledge)
    jobs.put("first")
    jobs.put("second")
    sent, canceled = threading.Event(), threading.Event()
    proxy.faults.append(lambda forward: (forward(), sent.set(), canceled.wait()))

    async def main():
        task = asyncio.create_task(jobs.get_async())
        await asyncio.to_thread(sent.wait)
        task.cancel()
        canceled.set()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(main())
    assert [jobs.get_nowait(), jobs.get_nowait(), jobs.unfinished_tasks] == ["first", "second", 2]


def test_large_items_and_pickles_are_refused(direct):
    jobs = direct.queue("jobs")
    with pytest.raises(dsm.LimitError, match="1,048,576"):
        jobs.put(bytes(1 << 20))
    with pytest.raises(dsm.ValueTypeError, match=r"Fraction.*allow_pickle=true"):
        jobs.put([Fraction(1)])
    for item in (bytes((1 << 20) - 1), {"rows": (slice(1, 2), np.arange(3), 1 << 70)}):
        jobs.put(item)
        assert repr(jobs.get()) == repr(item)
    with dsm.open(f"{direct.url}?allow_pickle=true") as trusting:
        assert trusting.default.allow_pickle
        trusting.queue("jobs").put(Fraction(1))
        with pytest.raises(dsm.ValueTypeError, match="any code"):
            jobs.get()
        assert trusting.queue("jobs").get() == 1
    with pytest.raises(dsm.ValueTypeError, match="not a plain type"):
        items.decode_item(items.CONTAINER_CODEC + pickle.dumps(Fraction(1)), False)


def test_no_new_key_belongs_to_a_region(direct):
    direct.counter("a/\x01b").add()
    direct.queue("a/\x01b").put(1)
    assert {split_key(direct._prefix, key) for key in list_keys(direct)} == {None}


def test_consumer_sees_what_the_producer_wrote(proxied, direct):
    jobs, counter = proxied.queue("jobs"), proxied.counter("done")
    version = direct.default.put("a", 1)
    direct.queue("jobs").put("a")
    jobs.get()
    assert proxied._observed_revision() > version
    version = direct.default.put("a", 2)
    direct.counter("done").add()
    counter.get()
    assert proxied._observed_revision() > version
