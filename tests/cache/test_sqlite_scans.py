"""An SQLite store reads only what a call needs, and a loop sees one state in the order of keys."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import resource
import sqlite3
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import psutil
import pytest
from children import Child
from processes import eventually

import dsm_native as dsm
from dsm_native._base import sqlite_forks, sqlite_scan

FORMER = "(key PRIMARY KEY NOT NULL, value, pickled INTEGER NOT NULL) WITHOUT ROWID"


def query(path, statement):
    with contextlib.closing(sqlite3.connect(path, timeout=0)) as connection:
        return connection.execute(statement).fetchall()


def has_reader(store):
    return query(store.path, "PRAGMA wal_checkpoint(TRUNCATE)")[0][0]


@pytest.fixture(params=["new", "former"])
def store(request, tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_scan, "BATCH_BYTES", 1000)
    if request.param == "former":
        query(tmp_path / "db", f"CREATE TABLE objects {FORMER}")
    return dsm.stores.SQLite(tmp_path / "db")


def test_lookups_read_no_values(tmp_path):
    (store := dsm.stores.SQLite(tmp_path / "db")).update(dict.fromkeys(range(40), bytes(500_000)))
    before = psutil.Process().io_counters().read_chars
    assert all(key in store for key in range(40))
    assert psutil.Process().io_counters().read_chars - before < 5_000_000


def test_items_come_in_the_order_of_their_keys(store):
    keys = [*range(-50, 50), "a", "b", (1, 2), b"z"]
    store.update((key, key) for key in random.Random(1).sample(keys, len(keys)))
    assert list(store) == list(store.values()) == keys
    assert store.popitem() == (-50, -50)


@pytest.mark.parametrize("writes", [False, True])
def test_loop_runs_in_level_memory(store, writes):
    store.update(dict.fromkeys(range(100), bytes(100_000)))
    total = 0
    tracemalloc.start()
    try:
        for key, value in store.items():
            total += len(value)
            if writes:
                store[key + 1] = b""
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (total, peak < 3_000_000) == (10_000_000, True)


@pytest.mark.parametrize("event", ["write", "full disk", "fork", "break"])
def test_unfinished_loop_retains_its_rows_but_no_transaction(store, monkeypatch, event):
    store.update((key, [key]) for key in range(200))
    values, rest = iter(store.values()), [[key] for key in range(1, 200)]
    assert (next(values), has_reader(store)) == ([0], True)
    if event == "full disk":
        monkeypatch.setattr("os.pwrite", mock.Mock(side_effect=OSError(errno.ENOSPC, "full")))
    if event == "fork":
        with Child(lambda send: send(list(values))) as child:
            assert child.receive() == rest
    elif event == "break":
        values = rest
    else:
        store.clear()
    assert (has_reader(store), list(values)) == (False, rest)


def test_child_does_not_wait_for_a_scan_that_began_during_the_fork(store, monkeypatch):
    store.update((key, key) for key in range(200))
    scan = store._scan("key")
    monkeypatch.setattr(scan, "detach", mock.Mock())  # the parent's call comes too early for it

    def write(send):
        scan.detach.reset_mock()
        store["new"] = 1
        send(scan.detach.call_count)

    with Child(write) as child:
        assert child.receive() == 0


def test_write_that_interrupts_a_read_loses_no_row(store, monkeypatch):
    store.update((key, key) for key in range(200))

    def measure(value):  # like a signal handler
        if value == 5:
            store.clear()
        return 0

    monkeypatch.setattr(sqlite_scan, "length_hint", measure)
    assert (list(store), len(store)) == (list(range(200)), 0)


def test_loop_over_small_rows_in_random_order_reads_the_file_few_times(tmp_path):
    keys = random.Random(1).sample(range(40_000), 40_000)
    (store := dsm.stores.SQLite(tmp_path / "db")).update((key, f"{key:200}") for key in keys)
    before = psutil.Process().io_counters().read_chars
    assert list(store.items()) == [(key, f"{key:200}") for key in range(40_000)]
    assert psutil.Process().io_counters().read_chars - before < 40_000_000


def test_loop_over_small_rows_needs_no_space_for_sorting(tmp_path):
    def read(send):
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))
        with pytest.raises(sqlite3.OperationalError):
            query(store.path, "SELECT * FROM objects ORDER BY +key")
        send(list(store.items()) == [(key, f"{key:200}") for key in range(40_000)])

    keys = random.Random(1).sample(range(40_000), 40_000)
    (store := dsm.stores.SQLite(tmp_path / "db")).update((key, f"{key:200}") for key in keys)
    with Child(read) as child:
        assert child.receive() is True


def test_fork_that_cannot_wait_for_a_call_warns(tmp_path, monkeypatch, caplog):
    def load_until_the_fork_is_over(_data):
        is_calling.set()
        assert is_over.wait(60)

    is_calling, is_over = threading.Event(), threading.Event()
    (store := dsm.stores.SQLite(tmp_path / "db"))["parent"] = []
    monkeypatch.setattr(sqlite_forks, "WAIT_S_MAX", 0.01)
    monkeypatch.setattr("dsm_native._base.log._reported", {})
    monkeypatch.setattr("dsm_native.stores.pickle", mock.Mock(loads=load_until_the_fork_is_over))
    with Child(lambda send: send(1)) as child:
        assert (child.receive(), caplog.messages) == (1, [])
    with ThreadPoolExecutor(1) as thread:
        popped = thread.submit(store.popitem)
        assert is_calling.wait(60)
        with Child(lambda send: send(1)) as child:
            is_over.set()
            assert (child.receive(), popped.result()) == (1, ("parent", None))
    (message,) = caplog.messages
    assert "the child may hang" in message


def test_fork_waits_for_the_call_of_another_thread(store, monkeypatch):
    def load_during_the_fork(_data):
        is_calling.set()
        eventually(lambda: sqlite_forks.gate.get()._forks, "a fork waits")
        return "loaded"

    def write(send):
        store["child"] = 1
        send(list(store))

    store["parent"], is_calling = [], threading.Event()
    monkeypatch.setattr(sqlite_forks, "WAIT_S_MAX", 60)
    monkeypatch.setattr("dsm_native.stores.pickle", mock.Mock(loads=load_during_the_fork))
    with ThreadPoolExecutor(1) as thread:
        popped = thread.submit(store.popitem)
        assert is_calling.wait(60)
        with Child(write) as child:
            assert (child.receive(), popped.result()) == (["child"], ("parent", "loaded"))


def test_children_can_write_while_threads_of_the_parent_do(tmp_path, monkeypatch):
    def read_and_write():
        while not is_over.is_set():
            store["parent"] = len(list(store.items()))

    def write(send):
        store[os.getpid()] = 1
        send(os.getpid())

    store, is_over, pids = dsm.stores.SQLite(tmp_path / "db", timeout=60), threading.Event(), []
    monkeypatch.setattr(sqlite_forks, "WAIT_S_MAX", 60)
    with ThreadPoolExecutor(1) as thread:
        busy = thread.submit(read_and_write)
        try:
            for _ in range(20):
                with Child(write) as child:
                    pids.append(child.receive())
        finally:
            is_over.set()
    busy.result()
    assert set(store) - {"parent"} == set(pids)
