"""Leases and calls expire on time, and etcd's refusals raise the matching errors."""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import socket
import threading
import time
from unittest import mock

import pytest
from processes import TIMEOUT_S, eventually, fresh_name

import dsm_native as dsm
from dsm_native._etcd.leases import Leases


def test_last_close_releases_locks(application):
    with dsm.open(application.url, host=fresh_name()) as first:
        first.lock("closed").acquire()
        with dsm.open(application.url, host=first.host_name):
            pass
        assert application.lock("closed").locked()
    assert not application.lock("closed").locked()


def test_a_renewal_that_has_failed_is_tried_again_at_once():
    """After the usual pause the lease would be over."""
    gateway = mock.Mock(**{"read.side_effect": [dsm.UnreachableError("cut off"), {}]})
    leases = Leases(gateway)
    leases.keep_alive("1", 3000)
    eventually(lambda: gateway.read.call_count == 2, "it is renewed")
    leases.drop("1")
    leases._wakeup.set()


def test_a_lease_that_ends_before_the_lock_is_taken(application, monkeypatch):
    """This happens to a process that is stopped at that moment."""

    def revoked_lease(*settings):
        monkeypatch.undo()
        lease = application._leases.grant(*settings)
        application._leases.revoke(lease)
        return lease

    monkeypatch.setattr(application._leases, "grant", revoked_lease)
    with application.lock("stopped") as held:
        assert held.locked()


def test_keys_count_for_the_size_of_a_batch(application):
    region = application.region("long keys")
    region.put_many({f"{number:060000}": 1 for number in range(30)})
    assert len(region) == 30
    region.clear()


def test_changed_value_retains_its_expiry(application):
    region = application.region("hits")

    def lease():
        return region._find("ip").get("lease")

    region.put("ip", 1, ttl=600)
    first = lease()
    assert first
    assert region.add("ip") == 2
    region.apply("ip", lambda hits: hits + 1)
    region.transact(lambda tx: tx.add("ip"))
    assert (region["ip"], lease()) == (4, first)
    region["ip"] = 0
    assert lease() is None


def test_calls_time_out_when_etcd_is_unresponsive(caplog, monkeypatch):
    monkeypatch.setattr("dsm_native._base.log._reported", {})
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"etcd://127.0.0.1:{server.getsockname()[1]}/shop"
        with dsm.open(url, lock_timeout=100) as shop:
            region, start = shop.region("pages"), time.monotonic()
            assert not region.lock("a").acquire(blocking=False)
            assert not region.lock("a").acquire(timeout=0.1)
            assert caplog.text.count("although it may be free") == 1
            for call in (region.add, region.wait):
                with pytest.raises(dsm.UnreachableError):
                    call("a", timeout=0.1)
            assert time.monotonic() - start < 50


def test_timeout_from_a_signal_handler_reaches_the_caller():
    """It is no sign that the member is slow."""

    def late(*_):
        raise TimeoutError("late")

    def signals():
        with server.accept()[0] as asked:
            asked.recv(1)
            os.kill(os.getpid(), signal.SIGALRM)
            asked.recv(1 << 20)
            asked.recv(1)  # until the client gives up

    before = signal.signal(signal.SIGALRM, late)
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"etcd://127.0.0.1:{server.getsockname()[1]}/shop"
        thread = threading.Thread(target=signals)
        thread.start()
        try:
            with dsm.open(url) as shop, pytest.raises(TimeoutError, match="^late$"):
                shop.region("pages").get("a")
        finally:
            signal.signal(signal.SIGALRM, before)
            thread.join()


def test_slow_answer_times_out():
    with socket.create_server(("127.0.0.1", 0)) as server:

        def trickle():
            connection, _ = server.accept()
            with connection, contextlib.suppress(OSError):
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n")
                while True:
                    connection.sendall(b" ")
                    time.sleep(0.01)

        thread = threading.Thread(target=trickle)
        thread.start()
        url = f"etcd://127.0.0.1:{server.getsockname()[1]}/shop"
        with dsm.open(url, lock_timeout=100) as shop, pytest.raises(dsm.OutcomeUnknownError):
            shop.region("pages").put("a", 1, timeout=0.5)
        thread.join(20)
        assert not thread.is_alive()


def test_oversized_request_is_a_limit_error_and_not_a_full_store(application):
    region = application.region("large")
    transaction = region.transaction(timeout=TIMEOUT_S)
    for number in range(3):
        transaction[number] = bytes((1 << 20) - 1)
    with pytest.raises(dsm.LimitError, match="larger"):
        transaction.commit()
    with pytest.raises(dsm.LimitError, match="TTL"):
        region.put("a", 1, ttl=1e12)
    with pytest.raises(dsm.LimitError, match="TTL"):
        region.put("a", 1, ttl=float("inf"))
    assert len(region) == 0


def test_a_process_with_many_open_files(application):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    region = application.region("files")
    with contextlib.ExitStack() as files:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 4096), hard))
        files.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        for _ in range(1100):
            files.callback(os.close, os.dup(0))
        found = []
        thread = threading.Thread(target=lambda: found.extend(region.add("n") for _ in range(3)))
        thread.start()
        thread.join()
    assert found == [1, 2, 3]
