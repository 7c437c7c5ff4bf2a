"""A host's replica follows the right etcd and never goes back, despite foreign data."""

from __future__ import annotations

import os
import shutil
import threading

import pytest
from etcd_members import etcd, free_ports
from processes import await_removal, eventually, expect_line, fresh_name, started

import dsm_native as dsm
from dsm_native._etcd.follower import replica_name
from dsm_native._etcd.keyspace import encode_key, encode_value, to_base64
from dsm_native._native.regions.mirror import encoded_key


@pytest.fixture
def other(application):
    """Open the application on a second host."""
    host = fresh_name()
    with dsm.open(application.url, host=host) as opened:
        yield opened
    await_removal(host)


@pytest.mark.parametrize("error", [dsm.OutcomeUnknownError, KeyboardInterrupt])
def test_no_batch_is_sent_twice(application, monkeypatch, error):
    region = application.region(f"batches {error.__name__}")
    commit = application._commit

    def interrupted(*request):
        commit(*request)
        monkeypatch.undo()
        region[0] = "newer"  # by another client
        raise error("the answer is lost")

    monkeypatch.setattr(application, "_commit", interrupted)
    with pytest.raises(error):
        region.put_many((number, number) for number in range(200))
    assert region[0] == "newer"
    assert len(region) == 128


def test_pickles_are_allowed_at_all_levels_or_at_none(application):
    region = application.region("pickles", allow_pickle=True)
    version = region.put("a", {1})
    assert region.wait("a", newer_than=0, timeout=20) == ({1}, version)
    assert region.wait("a", newer_than=0, timeout=20, consistency="strong") == ({1}, version)
    near = application.region("pickles", allow_pickle=True, consistency="causal")
    for level in ("strong", "sequential", "causal", "eventual"):
        assert region.get("a", consistency=level) == near.get("a", consistency=level) == {1}
    with pytest.raises(dsm.ValueTypeError, match="any code"):
        application.region("pickles", consistency="causal").view("a")


def test_keys_of_other_programs_are_not_changed(application):
    region = application.region("foreign")
    near = application.region("foreign", consistency="sequential")
    region.update({"a": 1, "b": 2})
    keys = [b"", b"text", b"\x03", b"\x04\x01", b"\x01\xff", b"\x01" + bytes(1 << 17)]
    foreign = [(to_base64(region._prefix + key), to_base64(b"x")) for key in keys]
    foreign += [
        (to_base64(application._prefix + b"\xff/\x01a"), ""),
        (encode_key(region._prefix, "b"), ""),
    ]
    for key, value in foreign:
        application._gateway.change("/v3/kv/put", {"key": key, "value": value})
    region["c"] = 3
    assert dict(near) == {"a": 1, "c": 3}
    assert set(region) == {"a", "b", "c"}
    with pytest.raises(dsm.CorruptError, match="another program"):
        region["b"]
    with pytest.raises(dsm.LimitError, match="key"):
        region["k" * (1 << 17)] = 1


def test_a_thread_that_has_died_is_replaced(application, other, monkeypatch):
    near = other.region("dying", consistency="sequential")
    monkeypatch.setattr(other._follower, "_apply", lambda _: 1 / 0)
    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    application.region("dying")["a"] = 1
    other._follower._thread.join(20)
    monkeypatch.undo()
    other.session(after=application.session().token())
    assert near["a"] == 1


FULL = """
import dsm_native as dsm, resource, sys, time
shop = dsm.open(sys.argv[1], host=sys.argv[2])
shop.region("full", consistency="eventual")
while not (watch := shop._follower._watch):
    time.sleep(0.01)
resource.setrlimit(resource.RLIMIT_NOFILE, (3, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
watch.close()
print("no descriptor is left")
sys.stdin.read()
"""


def test_process_that_cannot_reach_etcd_lets_another_one_follow(application, other):
    with started(FULL, application.url, other.host_name) as full:
        expect_line(full, "no descriptor is left")
        near = other.region("full", consistency="sequential")
        turn = other.host.lock(replica_name(other.name))
        eventually(lambda: turn.holder and turn.holder.pid == os.getpid(), "this one follows")
        application.region("full")["a"] = 1
        other.session(after=application.session().token())
        assert near["a"] == 1


def test_waiting_for_the_first_replica_blocks_no_other_caller():
    host, caught = fresh_name(), []
    shop = dsm.open(f"etcd://127.0.0.1:{free_ports(1)[0]}/shop", host=host)

    def first():
        try:
            shop.region("a", consistency="eventual")
        except dsm.DSMError as error:
            caught.append(type(error))

    waiting = [threading.Thread(target=first) for _ in range(2)]
    for thread in waiting:
        thread.start()
    eventually(lambda: shop._follower and shop._follower._thread.is_alive(), "one has begun")
    assert shop.host.name == host
    assert not caught
    shop.close()
    for thread in waiting:
        thread.join(20)
    assert caught == [dsm.ClosedError] * 2
    await_removal(host)


def test_old_notifications_change_nothing(application, other):
    region, near = application.region("old"), other.region("old", consistency="sequential")
    old = {
        "key": encode_key(region._prefix, "a"),
        "value": to_base64(encode_value("a", "old", False)),
    }
    old["mod_revision"] = str(region.put("a", "old"))
    region["a"] = "new"
    other.session(after=application.session().token())
    assert near["a"] == "new"
    other._follower._apply([{"kv": old}])
    assert near["a"] == "new"


def test_a_deletion_at_which_history_begins(members, application, other):
    region, near = application.region("forgotten"), other.region("forgotten", consistency="causal")
    region["a"] = 1
    other.session(after=application.session().token())
    assert near["a"] == 1
    other._follower.close()
    del region["a"]
    members.compact()
    other.session(after=application.session().token())
    assert "a" not in near


def test_every_kind_of_read_advances_the_session(application, other):
    region, theirs = application.region("seen"), other.region("seen")
    near = other.region("seen", consistency="sequential")
    for number in range(10):
        region["a"] = number
        assert list(theirs.items()) == [("a", number)]
        assert near["a"] == number


def test_reopened_application_retains_its_session(application):
    application.region("again")["a"] = 1
    host = fresh_name()
    with dsm.open(application.url, host=host) as first:
        assert first.region("again")["a"] == 1
        token = first.session().token()
    with dsm.open(application.url, host=host) as again:
        assert again.session().token() >= token


def start(members):
    members.start(0)
    eventually(lambda: members.leader(0) == 0, "the member leads")


def test_restored_or_replaced_etcd_is_detected(tmp_path):
    host = fresh_name()
    with etcd(1) as members, etcd(1) as others:
        data, saved = members._folder / "m0", tmp_path / "saved"
        with dsm.open(f"{members.address}/shop", host=host) as shop:
            region, near = shop.region("a"), shop.region("a", consistency="sequential")
            region["old"] = 1
            members.kill(0)
            shutil.copytree(data, saved)
            start(members)
            region.update({"old": 2, "new": 2})
            for _ in range(10):
                region.add("count")
            assert dict(near) == {"old": 2, "new": 2, "count": 10}
            members.kill(0)
            shutil.rmtree(data)
            shutil.copytree(saved, data)
            start(members)
            region["own"] = 3
            eventually(lambda: dict(near) == {"old": 1, "own": 3}, "all is read anew")
            for _ in range(2):
                with (
                    dsm.open(f"{others.address}/shop", host=host) as wrong,
                    pytest.raises(dsm.UsageError, match="another etcd"),
                ):
                    wrong.region("a", consistency="eventual")
            region["own"] = 4
            assert near["own"] == 4
    await_removal(host)


TAKER = """
import dsm_native as dsm, sys
shop = dsm.open(sys.argv[1], host=sys.argv[2])
near, jobs, done = shop.region("jobs", consistency="causal"), *map(shop.host.queue, "ab")
while (number := jobs.get()) is not None:
    done.put((number, near.get("a")))
"""


def test_items_of_host_queues_carry_the_session(application):
    region, (jobs, done) = application.region("jobs"), map(application.host.queue, "ab")
    application.region("jobs", consistency="causal")
    with started(TAKER, application.url, application.host_name):
        for number in range(30):
            region["a"] = number
            jobs.put(number)
            assert done.get(timeout=20) == (number, number)
        jobs.put(None)


def test_two_identically_configured_etcds_share_no_replica():
    """etcd derives its number from its settings: all that run by the defaults have the same."""
    host = fresh_name()
    with dsm.open(host), etcd(1) as members:
        with dsm.open(f"{members.address}/shop", host=host) as shop:
            shop.region("a", consistency="sequential")["of"] = "the first"
        members.kill(0)
        shutil.rmtree(members._folder / "m0")
        start(members)
        with (
            dsm.open(f"{members.address}/shop", host=host) as shop,
            pytest.raises(dsm.UsageError, match="another etcd"),
        ):
            shop.region("a", consistency="eventual")
    await_removal(host)


def test_a_restored_etcd_that_has_reused_the_same_revisions(tmp_path):
    host = fresh_name()
    with etcd(1) as members, dsm.open(f"{members.address}/shop", host=host) as shop:
        region, near = shop.region("a"), shop.region("a", consistency="sequential")
        region["kept"] = 1
        members.kill(0)
        shutil.copytree(members._folder / "m0", tmp_path / "saved")
        start(members)
        region.update({"same key": "lost", "ghost": "lost"})
        assert len(near) == 3
        shop._follower.close()
        members.kill(0)
        shutil.rmtree(members._folder / "m0")
        shutil.copytree(tmp_path / "saved", members._folder / "m0")
        start(members)
        region.update({"same key": "new", **dict.fromkeys(range(5), 0)})
        keys = [*region, "ghost"]
        shop._follower.start()
        eventually(lambda: near.get_many(keys) == region.get_many(keys), "the replica is repaired")
    await_removal(host)


def test_a_snapshot_that_is_restored_under_a_new_cluster_id(other, monkeypatch):
    """`etcdctl snapshot restore --initial-cluster-token` changes the ID and keeps the data."""
    near, read = other.region("renamed", consistency="eventual"), other._gateway.read
    near["a"] = 1
    assert near["a"] == 1
    follower = other._follower
    follower.close()
    follower._get_writer("renamed").delete_encoded(encoded_key("a"))  # as if the histories differed

    def read_with_new_id(*request):
        reply = read(*request)
        reply["header"]["cluster_id"] = "1"
        return reply

    monkeypatch.setattr(other._gateway, "read", read_with_new_id)
    follower.start()
    eventually(lambda: near.get("a") == 1, "the replica is reloaded")
    near["a"] = 2
    assert near["a"] == 2


def test_the_region_limit_does_not_stop_other_regions(members, caplog):
    url = f"{members.address}/{fresh_name()}"
    with dsm.open(url, segment_bytes=8 << 20, stripes=16) as shop:
        near = shop.region("read", consistency="sequential")
        for batch in range(5):
            with shop.transaction() as transaction:
                for number in range(120):
                    transaction.region(shop.region(f"{batch}.{number}"))["a"] = 1
        near["a"] = 2
        assert near["a"] == 2
        assert "cannot replicate region" in caplog.text
        with pytest.raises(dsm.LimitError):
            shop.region("4.119", consistency="eventual")
        assert shop.region("4.119")["a"] == 1
