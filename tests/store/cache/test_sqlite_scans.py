"""An SQLite store reads only what a call needs, and a loop sees one state in the order of keys."""

from __future__ import annotations

import contextlib
import errno
import random
import resource
import sqlite3
import tracemalloc
from unittest import mock

import psutil
import pytest
from children import Child

import dsm_native as dsm
from dsm_native._native.sqlite import connections

FORMER = "(key PRIMARY KEY NOT NULL, value, pickled INTEGER NOT NULL) WITHOUT ROWID"


def query(path, statement):
    with contextlib.closing(sqlite3.connect(path, timeout=0)) as connection:
        return connection.execute(statement).fetchall()


def has_reader(store):
    return query(store.path, "PRAGMA wal_checkpoint(TRUNCATE)")[0][0]


@pytest.fixture(params=["new", "former"])
def store(request, tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "BATCH_BYTES", 1000)
    if request.param == "former":
        query(tmp_path / "db", "PRAGMA journal_mode=WAL")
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


@pytest.mark.parametrize("source", ["other file", "same file", "items"])
def test_update_from_a_store_runs_in_level_memory(store, tmp_path, source):
    store.update(dict.fromkeys(range(100), bytes(100_000)))
    copy = dsm.stores.SQLite(store.path if source == "same file" else tmp_path / "copy", "copy")
    tracemalloc.start()
    try:
        copy.update(store.items() if source == "items" else store)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (copy == store, len(copy), peak < 3_000_000) == (True, 100, True)


def test_update_holds_no_lock_for_its_source_and_stores_nothing_if_that_fails(store):
    def generate():
        yield from enumerate(range(200))
        store["during"] = len(store)
        raise OSError("the source has failed")

    with pytest.raises(OSError, match="the source"):
        store.update(generate())
    assert dict(store) == {"during": 0}


def test_loop_yields_the_rows_before_an_error_and_then_raises_it(store):
    store.update((key, key) for key in range(200))
    with contextlib.closing(sqlite3.connect(store.path)) as connection, connection:
        connection.execute("UPDATE objects SET value = CAST(x'ff' AS TEXT) WHERE key = 150")
    values, found = iter(store.values()), []
    store["write"] = next(values)
    with pytest.raises(sqlite3.OperationalError, match="decode"):
        found.extend(values)
    assert (found, has_reader(store)) == (list(range(1, 150)), False)
    with pytest.raises(sqlite3.OperationalError, match="decode"):
        (copy := dsm.stores.SQLite(store.path + "2")).update(store)
    assert not copy


def test_copy_to_a_dropped_table_loses_no_row(store, tmp_path):
    store.update((key, [key]) for key in range(200))
    (copy := dsm.stores.SQLite(tmp_path / "copy"))["old"] = 1
    query(copy.path, "DROP TABLE objects")
    copy.update(store)
    assert dict(copy) == {key: [key] for key in range(200)}
