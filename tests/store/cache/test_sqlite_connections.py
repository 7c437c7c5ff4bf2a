"""An SQLite store loses no commit beside other connections, and reads without write access."""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import os
import shutil
import sqlite3
import tempfile
from pathlib import Path

import pytest
from children import Child
from processes import run

import dsm_native as dsm
from dsm_native._base.files import sqlite_files
from dsm_native._native.sqlite import connections
from dsm_native.stores import SQLite

OTHER_USER = 65534
VISITOR = """
import sqlite3, sys
(connection := sqlite3.connect(sys.argv[1])).execute("SELECT * FROM objects").fetchall()
connection.close()
"""
KEYS = "import sys, dsm_native as dsm; print(*dsm.stores.SQLite(sys.argv[1]))"


def connect(path):
    """Return an idle connection that has read the file."""
    connection = sqlite3.connect(path, timeout=0, isolation_level=None)
    connection.execute("SELECT * FROM sqlite_master").fetchall()
    return connection


def create(path, journal):
    with contextlib.closing(connect(path)) as connection:
        connection.execute(f"PRAGMA journal_mode={journal}")
        connection.execute("CREATE TABLE orders AS SELECT 1 AS id UNION SELECT 2 UNION SELECT 3")
    return path


def read_journal(path):
    with contextlib.closing(connect(path)) as connection:
        return connection.execute("PRAGMA journal_mode").fetchone()[0]


@contextlib.contextmanager
def serve(prepare=lambda: None):
    """Yield a function that returns the value or the error of an expression in a forked child."""

    def work(send):
        prepare()
        names = {"SQLite": SQLite}
        while True:
            try:
                send(eval(reader.recv(), names))
            except (dsm.DSMError, sqlite3.Error) as error:
                send(error)

    reader, writer = multiprocessing.Pipe(False)
    with reader, writer, Child(work) as child:
        yield lambda text: writer.send(text) or child.receive()


def test_only_a_new_file_gets_a_log(tmp_path):
    for path in tmp_path / "new", create(tmp_path / "old", "delete"):
        SQLite(path)["key"] = 1
    assert (read_journal(tmp_path / "new"), read_journal(tmp_path / "old")) == ("wal", "delete")


@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_commits_of_children_outlast_the_inherited_connection(tmp_path, journal):
    own = connect(path := str(create(tmp_path / "db", journal)))
    with serve() as first, serve() as second:
        for number, call in enumerate([first, second]):
            assert call(f"(store := SQLite({path!r})).update({{{number}: 1}})") is None
        own.close()
        assert run(VISITOR, path).returncode == 0
        for number, call in enumerate([first, second] * 2, 2):
            assert call(f"store.update({{{number}: 1}})") is None
        assert first("len(store)") == 6
    assert list(SQLite(path)) == list(range(6))


def test_child_refuses_a_log_that_was_removed_before_its_first_call(tmp_path):
    own = connect(path := str(create(tmp_path / "db", "wal")))
    with serve() as call:
        own.close()
        (store := SQLite(path))["parent"] = 1
        error = call(f"SQLite({path!r}).update(child=1)")
        assert isinstance(error, dsm.ForkedError)
        assert "before the fork" in str(error)
        assert call(f"(store := SQLite({path!r}))['parent'], len(store)") == (1, 1)
        error = call("store._database.query('SELECT * FROM missing', (), 1)")
        assert (type(error), str(error)) == (sqlite3.OperationalError, "no such table: missing")
        assert dict(store) == {"parent": 1}


def test_children_read_after_the_parent_has_closed_the_inherited_connection(tmp_path):
    (store := SQLite(path := str(tmp_path / "db"))).update(a=1, b=2)
    own = connect(path)
    with serve() as first, serve() as second:
        own.close()
        for call in first, second:
            assert call(f"(store := SQLite({path!r}))['a'], dict(store)") == (1, {"a": 1, "b": 2})
        assert isinstance(first("store.update(a=3)"), dsm.ForkedError)
        store["a"] = 4
        assert second("store['a'], dict(store.items())") == (4, {"a": 4, "b": 2})
    assert dict(store) == {"a": 4, "b": 2}


def test_write_behind_an_unfinished_query_names_the_remedy(tmp_path):
    store = SQLite(create(tmp_path / "db", "delete"), timeout=0)
    store["key"] = 1
    with contextlib.closing(connect(store.path)) as own:
        rows = own.execute("SELECT id FROM orders")
        with pytest.raises(sqlite3.OperationalError, match="finish the queries"):
            store["key"] = 2
        rows.close()
        store["key"] += 2
    assert store["key"] == 3


def copy_files(path):
    for name in path, path + "-shm":
        shutil.copy(name, name + ".copy")


def read_with_another_library(path):
    connection = pytest.importorskip("apsw").Connection(path)
    assert connection.execute("SELECT key FROM objects").fetchall() == [("a",)]
    connection.close()


@pytest.mark.parametrize("switches", [False, True], ids=["new", "switched"])
@pytest.mark.parametrize("release_locks", [copy_files, read_with_another_library])
def test_commit_outlasts_the_loss_of_sqlites_own_locks(tmp_path, release_locks, switches):
    store = SQLite(create(tmp_path / "db", "delete") if switches else tmp_path / "db")
    assert not store
    with contextlib.closing(connect(store.path)) as own:
        own.execute("PRAGMA journal_mode=WAL")
    store["a"] = 1
    release_locks(store.path)
    assert run(VISITOR, store.path).returncode == 0
    store["b"] = 2
    assert run(KEYS, store.path).stdout == "a b\n"


def test_closing_store_leaves_the_programs_connection_its_locks(tmp_path):
    with contextlib.closing(connect(path := create(tmp_path / "db", "wal"))) as own:
        SQLite(path)["a"] = 1
        assert run(VISITOR, str(path)).returncode == 0
        own.execute("INSERT INTO objects VALUES ('b', 2, 0)")
        assert run(KEYS, str(path)).stdout == "a b\n"
    assert os.listdir(tmp_path) == ["db"]


def test_loop_over_a_file_without_a_log_blocks_no_writer(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "BATCH_BYTES", 1000)
    (store := SQLite(create(tmp_path / "db", "delete"))).update(enumerate(range(200)))
    keys = iter(store)
    with contextlib.closing(connect(store.path)) as own:
        own.execute("DELETE FROM objects")
    assert (list(keys), len(store)) == (list(range(200)), 0)


# ---- readers without write access ---------------------------------------------------------------


@pytest.fixture
def finished():
    """Return the path of a closed store that another user can read but not write."""
    if os.geteuid():
        pytest.skip("only root can become another user")
    with tempfile.TemporaryDirectory() as folder:
        SQLite(path := f"{folder}/a?b#%41.db").update(enumerate(range(200)))
        os.chmod(folder, 0o755)
        os.chmod(path, 0o644)
        yield path
        gc.collect()


def become_reader():
    connections.BATCH_BYTES = 1000
    os.setuid(OTHER_USER)


@pytest.mark.parametrize("folder_mode", [0o755, 0o777], ids=oct)
@pytest.mark.parametrize("is_local", [True, False])
def test_reader_without_write_access_creates_no_file(finished, monkeypatch, is_local, folder_mode):
    monkeypatch.setattr(sqlite_files, "is_local", lambda _path: is_local)
    (folder := Path(finished).parent).chmod(folder_mode)
    with serve(become_reader) as call:
        assert call(f"(store := SQLite({finished!r}))[7]") == 7
        assert call("list(store.values())") == list(range(200))
        assert "readonly" in str(call("store.update(key=1)"))
        assert (call("len(store)"), os.listdir(folder)) == (200, [Path(finished).name])


@pytest.mark.parametrize("read", ["store[7]", "list(store.values())[7]"])
def test_reader_without_write_access_sees_a_later_writer(finished, read):
    with serve(become_reader) as call:
        assert call(f"(store := SQLite({finished!r}))[7]") == 7
        for value in "new", "newer":
            SQLite(finished)[7] = value
            gc.collect()
            assert call(read) == value


def test_reader_without_write_access_never_ignores_a_log(finished):
    run(KEYS.replace("print(*", "(s := ") + "[7] = 0; import os; os._exit(0)", finished)
    with serve(become_reader) as call:
        assert call(f"SQLite({finished!r})[7]") == 0
    os.remove(finished + "-shm")
    with serve(become_reader) as call:
        assert isinstance(call(f"SQLite({finished!r})[7]"), dsm.UsageError)
