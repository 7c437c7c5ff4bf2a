"""How etcd regions differ from local ones: sizes, pickles, leases, locks and replicas."""

from __future__ import annotations

import contextlib
import http.client
import pickle
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from children import Child
from processes import await_removal, environment, eventually, fresh_name, started

import dsm_native as dsm
from dsm_native._etcd import leases, lock, receipts


@pytest.fixture
def other(members, application):
    """Open the application on a second host."""
    host = fresh_name()
    with dsm.open(application.url, host=host) as opened:
        yield opened
    await_removal(host)


def test_addresses():
    for wrong in ("etcd://", "etcd:///shop", "redis://a/shop", "etcd://a:1", "etcd://a:1/a/b"):
        with pytest.raises(dsm.UsageError):
            dsm.open(wrong)


def test_unreachable_etcd_is_reported():
    with dsm.open("etcd://127.0.0.1:1/shop", lock_timeout=0.2) as shop:
        region = shop.region("pages")
        for call in (lambda: region.get("a"), lambda: region.put("a", 1)):
            with pytest.raises(dsm.UnreachableError, match="Nothing was changed"):
                call()


def test_a_lost_answer_is_an_unknown_outcome(monkeypatch):
    """A change without a receipt is sent once, a read until it has an answer."""
    monkeypatch.setattr(receipts, "_has_space_for_receipt", lambda _: False)
    asked = []
    with socket.create_server(("127.0.0.1", 0)) as server:

        def hang_up():
            with contextlib.suppress(OSError):
                while True:
                    connection, _ = server.accept()
                    with connection, connection.makefile("rb") as request:
                        asked.append(request.readline())
                        request.read(int(http.client.parse_headers(request)["Content-Length"]))
                        if len(asked) > 2:
                            connection.sendall(b'HTTP/1.0 200 OK\r\n\r\n{"header":{"revision":1}}')

        thread = threading.Thread(target=hang_up, daemon=True)
        thread.start()
        with dsm.open(f"etcd://127.0.0.1:{server.getsockname()[1]}/shop") as shop:
            region = shop.region("pages")
            for change in (lambda: region.put("a", 1), lambda: region.delete("a")):
                asked.clear()
                with pytest.raises(dsm.OutcomeUnknownError, match="may have been made"):
                    change()
                assert len(asked) == 1
            assert region.get("a") is None
            assert len(asked) > 2
        server.shutdown(socket.SHUT_RDWR)
    thread.join()


def test_large_values_and_pickles_are_refused(application):
    region = application.region("refused")
    with pytest.raises(dsm.LimitError, match="1,048,576"):
        region["a"] = bytes(1 << 20)
    region["a"] = bytes((1 << 20) - 1)
    assert len(region["a"]) == (1 << 20) - 1
    with pytest.raises(dsm.ValueTypeError, match="allow_pickle"):
        region["a"] = {1}
    for value in ({1}, [bytearray(10_000)]):
        application.region("refused", allow_pickle=True)["a"] = value
        near = application.region("refused", consistency="eventual")
        for read in (region.get, near.get, near.view, near.get_versioned):
            with pytest.raises(dsm.ValueTypeError, match="any code"):
                read("a")


def test_values_expire(application):
    region = application.region("expiring")
    version = region.put("a", 1, ttl=1)
    assert region.wait("a", newer_than=version, timeout=20) == (None, 0)


def test_host_local_features_are_refused_with_an_explanation(application):
    with pytest.raises(dsm.UsageError, match=r"region\.wait"):
        application.event("ready")
    application.host.queue("jobs").put(1)
    with pytest.raises(dsm.UsageError, match="this host"):
        application.region("a").view("a")
    for bound in ({"ttl": 5}, {"max_bytes": "1M"}):
        with pytest.raises(dsm.UsageError, match=r"put\(ttl="):
            application.region("a", **bound)


def test_advice_for_barriers_events_and_semaphores_holds_across_hosts(application, other):
    def work(shop):
        region = shop.region("advice")
        region.wait("event", newer_than=0)
        permit = shop.queue("permits").take()
        region["sum"] += 1
        permit.nack()
        region.add("barrier")
        arrived = version = 0
        while arrived < 4:
            arrived, version = region.wait("barrier", newer_than=version)
        return region["sum"]

    application.queue("permits", acknowledge=True).put(None)
    with ThreadPoolExecutor(4) as threads:
        sums = threads.map(work, [application, other] * 2)
        application.region("advice").put_many({"sum": 0, "event": True})
        assert list(sums) == [4] * 4


def test_another_host_sees_the_writes_in_a_token(application, other):
    mine = application.region("told")
    theirs = pickle.loads(pickle.dumps(other.region("told", consistency="causal")))
    for number in range(20):
        mine["a"] = number
        other.session(after=application.session().token())
        assert theirs["a"] == number
    with pytest.raises(dsm.UsageError):
        other.session(after=b"?")


def test_keys_that_change_together_are_seen_together(application, other):
    """A reader that has seen one half also sees the other."""
    region, near = application.region("pair"), other.region("pair", consistency="sequential")
    region.put_many({"a": 0, "b": 0})
    ended = threading.Event()

    def write():
        for number in range(1, 100):
            region.put_many({"a": number, "b": number})
        ended.set()

    thread = threading.Thread(target=write)
    thread.start()
    while not ended.is_set():
        assert near.get("a", 0) <= near.get("b", 0)
        assert near.get("b", 0) <= near.get("a", 0)
    thread.join()


FOLLOWER = """
import dsm_native as dsm, sys
region = dsm.open(sys.argv[1], host=sys.argv[2]).region("fed", consistency="sequential")
print(region["a"], flush=True)
sys.stdin.read()
"""


def test_replica_recovers_from_a_killed_follower_and_compacted_history(members, application):
    region, host = application.region("fed"), fresh_name()
    region.update({"a": 0, "gone": 1})
    with started(FOLLOWER, application.url, host) as first:
        assert first.stdout.readline() == "0\n"
        with dsm.open(application.url, host=host) as here:
            near = here.region("fed", consistency="eventual")
            assert near["gone"] == 1
            first.kill()
            region["a"] = 1
            eventually(lambda: near["a"] == 1, "another process follows")
            here._follower.close()
            region["a"] = 2
            del region["gone"]
            region["late"] = 3
            members.compact()
            assert near["a"] == 1
            here.session(after=application.session().token())
            session = here.region("fed", consistency="sequential")
            assert dict(session) == {"a": 2, "late": 3}  # the first read has it followed again
    await_removal(host)


def test_a_forked_child_follows_by_itself(application, other):
    near = other.region("forked", consistency="sequential")
    application.region("forked")["a"] = 1

    def work(send):
        near["b"] = 2
        send((near.get("a"), near.get("b")))

    with Child(work) as child:
        assert child.receive() == (1, 2)
        assert child.wait() == 0


def test_locks(application, other, monkeypatch):
    region, theirs = application.region("locks"), other.region("locks")
    with region.lock("a") as held:
        region.put("a", 1, while_held=held)
        assert theirs.lock("a").locked()
        assert not theirs.lock("a").acquire(blocking=False)
        with pytest.raises(dsm.LockTimeoutError, match="pid"):
            theirs.lock("a").acquire_within(0.05)
        with pytest.raises(dsm.UsageError, match="already"):
            held.acquire()
    with pytest.raises(dsm.NotOwnerError):
        held.release()
    fences = []

    def count():
        for _ in range(5):
            with theirs.lock("a") as mine:
                fences.append(mine.fence)
                theirs["n"] = theirs.get("n", 0) + 1

    threads = [threading.Thread(target=count) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert region["n"] == 15
    assert fences == sorted(set(fences))


def test_waiting_for_a_lock_needs_no_cluster_on_the_host(direct, monkeypatch):
    """Another release may own that cluster. Only the watch can end this wait in time."""

    def refuse(name):
        raise dsm.LayoutError(f"cluster {name!r} belongs to another release")

    def acquire():
        with direct.lock("nightly") as held:
            return held.fence

    def find(*arguments):
        pair = original(*arguments)
        is_watching.set()
        return pair

    is_watching, original = threading.Event(), direct._locks._find
    monkeypatch.setattr(direct, "_open_host", refuse)
    monkeypatch.setattr(direct._locks, "_find", find)
    monkeypatch.setattr(lock, "RECHECK_S", 3600)
    monkeypatch.setattr(lock, "POLL_S", 3600)
    with ThreadPoolExecutor(1) as pool:
        with direct.lock("nightly") as held:
            fence, waiter = held.fence, pool.submit(acquire)
            assert is_watching.wait(60)
        assert waiter.result(60) > fence


def test_lock_is_lost_when_its_lease_expires(application, monkeypatch):
    """The lease is no longer renewed, as if the process had been stopped."""
    monkeypatch.setattr(lock, "LEASE_S", 1)
    monkeypatch.setattr(leases.Leases, "keep_alive", lambda *_: None)
    region = application.region("lost locks")
    lost = region.lock("a")
    assert lost.acquire()
    done = []
    thread = threading.Thread(target=lambda: done.append(region.lock("a").acquire(timeout=20)))
    thread.start()
    thread.join()
    assert done == [True]
    with pytest.raises(dsm.NotOwnerError, match="no longer held"):
        region.put("b", 1, while_held=lost)
    with pytest.raises(dsm.NotOwnerError, match="was lost"):
        lost.release()


def test_tasks_use_the_regions_of_their_application(application):
    pages = application.region("pages", consistency="causal")

    def visit(number):
        pages[number] = number * number
        return pages[number]

    assert application.map(visit, range(5)) == [0, 1, 4, 9, 16]
    assert dict(pages) == {number: number * number for number in range(5)}


def test_etcd_modules_are_imported_only_when_used():
    code = "import sys, dsm_native; print([m for m in sys.modules if '._etcd' in m or 'dask' in m])"
    found = subprocess.run(
        [sys.executable, "-c", code], env=environment(), capture_output=True, text=True, check=True
    )
    assert found.stdout == "[]\n"


def test_a_lock_is_the_same_through_all_its_handles(application):
    assert application.lock("till").acquire()
    with pytest.raises(dsm.UsageError, match="already"):
        application.lock("till").acquire(blocking=False)
    application.lock("till").release()
    assert not application.lock("till").locked()


def test_application_supports_the_calls_of_a_cluster(application, tmp_path):
    application["key"] = 1
    assert application.region("default", replication_factor=3)["key"] == application["key"] == 1
    del application["key"]
    assert "key" not in application
    with pytest.raises(dsm.UsageError, match="apply"):
        application.region("carts", consistency="eventual", conflict="first_write_wins")
    with pytest.raises(dsm.UsageError, match="snapshot"):
        dsm.open(application.url, checkpoint_interval=1, checkpoint_path=tmp_path / "saved")
    with pytest.raises(dsm.LimitError, match=r"1\.5 MiB"), application.transaction() as both:
        both["a"] = both["b"] = bytes(900_000)


def test_the_recipe_for_srun_adds_up_the_shares_of_all_ranks(members, name, monkeypatch):
    page = (Path(__file__).parents[2] / "docs" / "machines.md").read_text()
    (recipe,) = (block for block in page.split("```") if "SLURM_PROCID" in block)
    job = "import os, dsm_native as dsm\nwork, items = abs, range(1000)" + recipe.removeprefix("py")
    monkeypatch.setenv("SLURM_JOB_ID", name)
    monkeypatch.setenv("SLURM_NTASKS", "4")
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank in range(4):
            monkeypatch.setenv("SLURM_PROCID", str(rank))
            ranks.append(stack.enter_context(started(job.replace("etcd://a,b,c", members.address))))
        assert [rank.wait(60) for rank in ranks] == [0] * 4
        assert ranks[0].stdout.read() == f"{sum(range(1000))}\n"
