"""Writes to regions, counters and queues take effect once, whichever message is lost or late."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from children import Child
from etcd_members import etcd
from etcd_proxy import lose_reply, lose_request
from processes import eventually

import dsm_native as dsm
from dsm_native._etcd import receipts
from dsm_native._etcd.keyspace import prefix_range


def list_receipts(shop):
    return shop._gateway.read("/v3/kv/range", prefix_range(shop._prefix + b"mark:")).get("kvs", [])


@pytest.fixture(
    params=[
        "cancel's reply",
        "overtaking",
        "late",
        *(pytest.param(x, marks=pytest.mark.long) for x in ("request", "reply", "both replies")),
    ]
)
def disturbed(request, proxy):
    """Return a function that makes a call with a fault in its write, after `skip` good ones."""

    def call(function, *arguments, skip=0, **keywords):
        held = []
        faults = {
            "request": [lose_request],
            "reply": [lose_reply],
            "both replies": [lose_reply, lose_reply],
            "cancel's reply": [lose_request, lose_reply, None, lose_reply],
            "overtaking": [held.append, lambda cancel: held[0]()],
            "late": [held.append, held.append],
        }[request.param]
        proxy.faults.extend([None] * skip + faults)
        result = function(*arguments, **keywords)
        assert not proxy.faults
        for forward in held:
            forward()
        return result

    return call


def test_region_writes_are_applied_once(proxied, disturbed):
    region, calls = proxied.default, []
    assert disturbed(region.add, "n", 5) == 5
    result = disturbed(region.apply, "n", lambda value: calls.append(value) or 2 * value)
    assert (result, calls) == (region.get_versioned("n"), [5])
    assert disturbed(region.transact, lambda tx: tx.add("n")) == region["n"] == 11
    version = disturbed(region.put, "a", 1, if_version=0, ttl=600)
    assert region.get_versioned("a") == (1, version)
    assert disturbed(region.delete, "a", if_version=version, skip=1) > version
    lock = proxied.lock("till")
    assert disturbed(lock.acquire)
    assert disturbed(region.put, "b", 1, while_held=lock) == region.get_versioned("b")[1]
    disturbed(region.delete, "b", while_held=lock)
    with pytest.raises(dsm.KeyNotFoundError):
        region.delete("b", while_held=lock)
    assert disturbed(region.setdefault, "c", 3) == disturbed(region.pop, "c") == 3
    assert dict(region) == {"n": 11}


def test_writes_without_a_condition_are_applied_once(proxied, disturbed):
    region = proxied.default
    assert disturbed(region.put, "a", 1) == region.get_versioned("a")[1]
    assert disturbed(region.put, "b", 2, ttl=600) == region.get_versioned("b")[1]
    disturbed(region.put_many, dict.fromkeys(range(200), 3))
    assert {region._find(key, None)["version"] for key in ("a", "b", 0, 127, 199)} == {"1"}
    disturbed(region.delete, "a")
    assert len(region) == 201
    disturbed(region.clear)
    assert len(region) == 0


@pytest.mark.parametrize(
    "call", [("put", "a", 1), ("put_many", {"a": 1}), ("delete", "a"), ("clear",)], ids=str
)
def test_write_with_a_lost_reply_does_not_undo_a_later_one(proxy, proxied, direct, call):
    direct["a"] = 0
    proxy.faults.append(lambda forward: (forward(), direct.default.put("a", "later")))
    getattr(proxied.default, call[0])(*call[1:])
    assert direct["a"] == "later"


def test_put_is_applied_once_if_it_is_duplicated_or_its_receipt_is_gone(direct, monkeypatch):
    gateway, region = direct._gateway, direct.default
    region["a"], change = 1, gateway.change
    change("/v3/kv/deleterange", prefix_range(direct._prefix + b"mark:"))
    region["a"] = 2
    monkeypatch.setattr(gateway, "change", lambda *request: change(*request) and change(*request))
    assert region.put("a", 3) == region.get_versioned("a")[1]
    assert region._find("a", None)["version"] == "3"


def test_request_of_a_signal_handler_does_not_take_the_pending_reply(direct, monkeypatch):
    gateway, region, found = direct._gateway, direct.default, []
    region["outer"], region["inner"] = 1, 2
    receive, thread = gateway._receive, threading.current_thread()

    def interrupt(*arguments):
        if threading.current_thread() is thread:
            monkeypatch.setattr(gateway, "_receive", receive)
            found.append(region._find("inner", None))
        return receive(*arguments)

    expected = [region._find(key, None) for key in ("inner", "outer")]
    monkeypatch.setattr("dsm_native._etcd.gateway._is_dropped", lambda _: False)  # no reply yet
    monkeypatch.setattr(gateway, "_receive", interrupt)
    found.append(region._find("outer", None))
    assert found == expected


def test_release_is_repeated_and_spares_the_next_holder(proxy, proxied, direct):
    proxy.trigger = b"lease/revoke"
    with proxied.lock("till") as lock:
        proxy.faults.extend([lose_request, lose_request])
    assert not lock.locked()
    with lock:
        proxy.faults.append(lambda forward: (forward(), direct.lock("till").acquire()))
    eventually(lock.locked, "the next holder has the lock")


def test_counter_and_queue_calls_are_applied_once(proxied, disturbed):
    counter = proxied.counter("done")
    assert (disturbed(counter.add, 2), disturbed(counter.reset), counter.get()) == (2, 2, 0)
    plain, jobs = disturbed(proxied.queue, "plain"), proxied.queue("jobs", acknowledge=True)
    for item in range(3):
        disturbed(plain.put, item)
    assert [disturbed(plain.get, skip=skip) for skip in (0, 1)] == [0, 1]
    disturbed(plain.task_done)
    assert (plain.qsize(), plain.unfinished_tasks) == (1, 2)
    jobs.put("job")
    disturbed(disturbed(jobs.take).nack)
    delivery = disturbed(jobs.take)
    assert (delivery.item, delivery.delivery_count) == ("job", 2)
    disturbed(delivery.ack)
    assert (jobs.qsize(), jobs.unfinished_tasks) == (0, 0)


@pytest.mark.parametrize("applied", [False, True])
def test_outcome_is_known_after_other_writes_and_compaction(
    members, proxy, proxied, direct, applied
):
    def interfere(forward):
        if applied:
            forward()
        direct.default.add("n")  # the same value as that of a lost request
        members.compact()

    proxy.faults.append(interfere)
    assert proxied.default.add("n") == (1 if applied else 2)
    assert direct["n"] == 2


def test_late_request_fails_when_its_condition_holds_again(proxy, proxied, direct):
    held = []
    direct["a"] = 1
    proxy.faults.append(held.append)
    with pytest.raises(dsm.VersionConflictError):
        proxied.default.put("a", 2, if_version=0)
    del direct["a"]
    held[0]()
    proxied.close()  # deletes the receipt, which was also absent when the request was sent
    assert b"lease not found" in held[0]()[1]
    assert "a" not in direct


@pytest.mark.parametrize(
    ("reads", "writes"), [(0, 128), (125, 128), (127, 127), (126, 128), (128, 1), (128, 128)]
)
def test_largest_transactions_commit(proxy, proxied, direct, reads, writes):
    if (reads, writes) in [(0, 128), (125, 128), (127, 127)]:
        proxy.faults.append(lose_reply)
    with proxied.transaction() as tx:
        assert not any(key in tx for key in range(reads))
        for key in range(writes):
            tx[key] = key
    assert dict(direct.default.items()) == {key: key for key in range(writes)}


@pytest.mark.parametrize("fault", [lose_request, lose_reply])
def test_acquire_without_a_receipt_finds_out_its_outcome(
    proxy, proxied, direct, monkeypatch, fault
):
    # As for a restricted user.
    monkeypatch.setattr(receipts, "_has_space_for_receipt", lambda _: False)
    proxy.faults.append(fault)
    with proxied.lock("till"):
        assert direct.lock("till").locked()
    assert not proxy.faults


def test_outcome_is_unknown_only_at_the_timeout(proxy, proxied, direct):
    def cut(forward):
        forward()
        proxy.is_cut = True

    proxy.faults.append(cut)
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(proxied.default.add, "n")
        eventually(lambda: len(proxy.requests) > 8, "the client keeps asking")
        proxy.is_cut = False
        assert result.result() == 1
    proxy.faults.extend([lose_request] * 1000)
    with pytest.raises(dsm.OutcomeUnknownError):
        proxied.default.put("a", 1, if_version=0, timeout=2)
    proxy.faults.clear()
    assert proxied.default.add("n") == direct["n"] == 2


@pytest.mark.parametrize("applied", [False, True])
def test_interrupted_take_does_not_keep_the_item(proxy, proxied, monkeypatch, applied):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    jobs, held = proxied.queue("jobs", acknowledge=True), []
    jobs.put("job")
    proxy.faults.append(lose_reply if applied else held.append)
    with monkeypatch.context() as patch:
        patch.setattr(proxied._receipts.get(), "_settle", interrupt)
        with pytest.raises(KeyboardInterrupt):
            jobs.take()
    assert jobs.qsize() == 1
    for forward in held:
        forward()
    assert jobs.get_nowait() == "job"


def test_receipts_are_reused_expire_and_end_with_the_application(proxied, direct):
    for key in range(10):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(proxied.default.add, key).result()
    (receipt,) = list_receipts(direct)
    direct._gateway.read("/v3/lease/revoke", {"ID": receipt["lease"]})
    assert proxied.default.add(0) == 2
    proxied.close()
    assert list_receipts(direct) == []


def test_forked_child_has_its_own_receipt(direct):
    direct.default.add("n")
    with Child(lambda send: send((direct.default.add("n"), len(list_receipts(direct))))) as child:
        assert child.receive() == (2, 2)


@pytest.mark.parametrize(
    "offset", [0, pytest.param(1, marks=pytest.mark.long)], ids=["leader", "follower"]
)
def test_death_of_a_member_is_invisible(offset):
    with etcd() as members, dsm.open(f"{members.address}/shop", lock_timeout=60) as shop:
        while (leader := members.leader(0)) is None:
            assert len(members.living()) == 3
        victim = shop._gateway._member_index = (leader + offset) % 3
        counter, jobs = shop.counter("done"), shop.queue("jobs")
        killed, sent, received = threading.Event(), [], []

        def work(thread):
            is_last = False
            while not is_last:
                is_last = killed.is_set()
                shop.default.add(thread % 3)
                shop.transact(lambda tx: tx.add(thread % 3))
                sent.append(number := counter.add())
                with shop.lock(f"till {thread}") as lock:
                    shop.region("results")[number] = thread
                assert not lock.locked()
                jobs.put(number)
                received.append(jobs.get(timeout=60))
                jobs.task_done()

        with ThreadPoolExecutor(6) as threads:
            results = threads.map(work, range(6))
            try:
                eventually(lambda: len(received) > 6, "the threads work")
                members.kill(victim)
            finally:
                killed.set()
            list(results)
        assert sorted(received) == sorted(sent) == list(range(1, counter.get() + 1))
        assert sum(shop.default.values()) == 2 * len(sent)
        assert jobs.unfinished_tasks == 0
        assert sorted(shop.region("results")) == sorted(sent)
