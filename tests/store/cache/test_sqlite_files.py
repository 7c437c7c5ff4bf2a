"""The connections and the log of an SQLite store stay bounded, and a network file has no log."""

from __future__ import annotations

import contextlib
import gc
import os
import sqlite3

import psutil
import pytest
from children import Child
from processes import eventually, run

from dsm_native._base.files import sqlite_files
from dsm_native._native.sqlite import connections
from dsm_native.stores import SQLite

LOG_BYTES = 200_000
DESCRIPTORS = 5  # of a database, its log and its index, and two for the guard
KILLED_WRITER = """
import os, sys, dsm_native as dsm
(store := dsm.stores.SQLite(sys.argv[1]))["old"] = 1
os._exit(0)
"""


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(connections, "BATCH_BYTES", 1000)
    monkeypatch.setattr(sqlite_files, "LOG_BYTES_MAX", LOG_BYTES)


@pytest.fixture
def network(monkeypatch):
    """Treats all files as on a network file system, which has no unnamed files."""
    monkeypatch.setattr(sqlite_files, "is_local", lambda _path: False)
    monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)


def count_descriptors(folder):
    return sum(str(folder) in file.path for file in psutil.Process().open_files())


def query_elsewhere(path, statement):
    with contextlib.closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def test_stores_of_one_file_share_a_connection_that_closes_with_the_last(tmp_path):
    stores = [SQLite(tmp_path / "db", f"table {number}") for number in range(20)]
    assert (any(stores), count_descriptors(tmp_path)) == (False, DESCRIPTORS)
    stores.clear()
    assert (count_descriptors(tmp_path), os.listdir(tmp_path)) == (0, ["db"])


def test_file_that_is_reopened_for_each_call_closes_at_the_next_collection(tmp_path):
    for key in range(20):
        SQLite(tmp_path / "db")[key] = key
    assert count_descriptors(tmp_path) <= DESCRIPTORS
    gc.collect()
    assert (count_descriptors(tmp_path), os.listdir(tmp_path)) == (0, ["db"])


def test_exit_leaves_all_data_in_the_database_file(tmp_path):
    run(KILLED_WRITER.replace("os._exit", "sys.exit"), str(tmp_path / "db"))
    assert (os.listdir(tmp_path), dict(SQLite(tmp_path / "db"))) == (["db"], {"old": 1})


def test_idle_connections_of_many_files_are_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "IDLE_MAX", 4)
    stores = [SQLite(tmp_path / f"{number}.db") for number in range(10)]
    for number, store in enumerate(stores):
        store["key"] = number
    assert [store["key"] for store in stores] == list(range(10))
    assert count_descriptors(tmp_path) == DESCRIPTORS * 4


def test_connections_of_a_burst_close_after_it(tmp_path):
    (store := SQLite(tmp_path / "db")).update(enumerate(range(100)))
    loops = [iter(store) for _ in range(20)]
    assert count_descriptors(tmp_path) > 40
    assert [*map(list, loops)] == [list(range(100))] * 20
    assert (len(store), count_descriptors(tmp_path)) == (100, DESCRIPTORS)


def test_new_store_does_not_write_to_a_deleted_file(tmp_path):
    (old := SQLite(tmp_path / "db"))["old"] = 1
    os.remove(old.path)
    (new := SQLite(old.path))["new"] = 1
    assert query_elsewhere(new.path, "SELECT key FROM objects") == [("new",)]


def test_large_transaction_leaves_no_large_log(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_files, "_POLL_S", 0)
    (store := SQLite(tmp_path / "db")).update(dict.fromkeys(range(100), bytes(10_000)))
    assert (os.path.getsize(store.path + "-wal") <= LOG_BYTES, len(store)) == (True, 100)


def test_suspended_loop_lets_another_process_empty_the_log(tmp_path):
    def write(send):
        def is_emptied():
            size = os.path.getsize(store.path + "-wal")
            store[150] = os.urandom(20_000)
            return os.path.getsize(store.path + "-wal") < size

        os.read(reader, 1)
        store[199] = None
        eventually(is_emptied, "the log shrinks")
        send(True)

    (store := SQLite(tmp_path / "db")).update(enumerate(range(200)))
    reader, writer = os.pipe()
    with Child(write) as child:
        values = iter(store.values())
        assert next(values) == 0
        os.write(writer, b"!")
        assert child.receive()
    os.close(reader)
    os.close(writer)
    assert list(values) == list(range(1, 200))


def test_locked_file_raises_after_the_timeout_and_stays_usable(tmp_path):
    (store := SQLite(tmp_path / "db", timeout=0.01))["key"] = 1
    with contextlib.closing(sqlite3.connect(store.path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            store.update(key=2)
        assert store["key"] == 1
    store.update(key=3)
    assert store["key"] == 3


@pytest.mark.usefixtures("network")
def test_network_file_recovers_an_earlier_log_without_shared_memory(tmp_path):
    run(KILLED_WRITER, str(tmp_path / "db"))
    os.remove(tmp_path / "db-shm")
    assert os.path.getsize(tmp_path / "db-wal")
    (store := SQLite(tmp_path / "db"))["new"] = 2
    assert dict(store) == {"old": 1, "new": 2}
    assert sorted(os.listdir(tmp_path)) == ["db", "db-journal"]
    assert query_elsewhere(store.path, "PRAGMA journal_mode") == [("delete",)]


@pytest.mark.usefixtures("network")
def test_network_file_is_refused_while_another_program_uses_its_log(tmp_path):
    with contextlib.closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as other:
        other.execute("PRAGMA journal_mode=WAL")
        other.execute("CREATE TABLE other (field)")
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            len(SQLite(tmp_path / "db", timeout=0))
    assert len(SQLite(tmp_path / "db")) == 0


@pytest.mark.usefixtures("network")
def test_loop_over_a_network_file_blocks_no_writer(tmp_path):
    (store := SQLite(tmp_path / "db")).update(enumerate(range(200)))
    keys = iter(store)
    query_elsewhere(store.path, "DELETE FROM objects")
    assert (list(keys), len(store)) == (list(range(200)), 0)
    assert not list(tmp_path.glob("dsm-*"))


@pytest.mark.usefixtures("network")
def test_processes_leave_the_log_of_a_network_file_at_the_same_time(tmp_path):
    def write(send):
        for number in range(10):
            SQLite(tmp_path / "db", timeout=60)[os.getpid(), number] = number
        send(True)

    run(KILLED_WRITER, str(tmp_path / "db"))
    with Child(write) as first, Child(write) as second, Child(write) as third:
        assert [child.receive() for child in (first, second, third)] == [True] * 3
    assert len(SQLite(tmp_path / "db")) == 31
