"""Closing an application or exiting releases the locks and items of all threads."""

from __future__ import annotations

import contextlib

import pytest
from processes import fresh_name, run

import dsm_native as dsm


@pytest.fixture
def closing(direct):
    with dsm.open(direct.url, host=fresh_name(), lock_timeout=60) as opened:
        yield opened


@pytest.fixture(autouse=True)
def slow_etcd_is_tolerated(monkeypatch):
    monkeypatch.setattr("dsm_native._etcd.leases.REQUEST_S", 60)


def test_close_releases_a_lock_that_is_being_acquired(direct, closing, monkeypatch):
    lock = closing.lock("a")
    attempt = lock._attempt
    monkeypatch.setattr(lock, "_attempt", lambda *args: (attempt(*args), closing.close())[0])
    with pytest.raises(dsm.ClosedError):
        lock.acquire()
    assert not direct.lock("a").locked()


def test_close_releases_a_lock_that_is_being_released(direct, closing, monkeypatch):
    def close_first(*args):
        closing._gateway.change = change
        closing.close()
        return change(*args)

    change = closing._gateway.change
    with closing.lock("a"):
        monkeypatch.setattr(closing._gateway, "change", close_first)
    assert not direct.lock("a").locked()


def test_no_lock_or_item_is_acquired_during_close(direct, closing, monkeypatch):
    def acquire_both():
        for acquire in lock.acquire, jobs.get:
            with contextlib.suppress(dsm.ClosedError):
                acquire()

    lock, jobs = closing.lock("a"), closing.queue("jobs", acknowledge=True)
    jobs.put(1)
    with monkeypatch.context() as patches:
        patches.setattr(closing._receipts.get(), "close", acquire_both)
        closing.close()
    assert (direct.lock("a").locked(), direct.queue("jobs").qsize()) == (False, 1)


EXIT = """
import atexit, sys, threading
atexit.register(lambda: (lock.acquire(), lock.release(), print("usable")))
import dsm_native as dsm, dsm_native._etcd.leases as leases
leases.REQUEST_S = 60
shop = dsm.open(sys.argv[1], lock_timeout=60)
lock, jobs, ready = shop.lock("a"), shop.queue("jobs", acknowledge=True), threading.Event()
jobs.put(1)
shop.lock("main").acquire()
def hold():
    exec(sys.argv[2])
    ready.set()
    threading.Event().wait()
threading.Thread(target=hold, name="holder", daemon=True).start()
ready.wait()
"""


@pytest.mark.parametrize("step", ["lock.acquire()", "jobs.get()"])
def test_exit_releases_the_locks_and_items_of_a_live_thread(direct, step):
    ended = run(EXIT, direct.url, step)
    assert (ended.stdout, ended.stderr) == ("usable\n", "")
    assert (direct.lock("main").locked(), direct.queue("jobs").qsize()) == (False, 1)
