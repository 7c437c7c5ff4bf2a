"""No connection of an SQLite store crosses a fork, whatever the process is doing."""

from __future__ import annotations

import contextlib
import gc
import os
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from children import Child
from processes import run

from dsm_native._base.files import sqlite_files
from dsm_native._native.sqlite import connections
from dsm_native.stores import SQLite

START = """
import ctypes, os, signal, sys, threading, traceback
{before_import}
from dsm_native._native.sqlite import connections
from dsm_native.stores import SQLite
import dsm_native as dsm, psutil, sqlite3
connections.BATCH_BYTES, store = 1000, SQLite(sys.argv[1], timeout=30)

def is_open():
    return any(file.path == store.path for file in psutil.Process().open_files())

def in_child(work, fork=os.fork):
    if not (pid := fork()):
        try:
            work()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0

def write():
    assert not is_open()
    store["child"] = 1
"""


def check(tmp_path, program, before_import=""):
    result = run(START.format(before_import=before_import) + program, str(tmp_path / "db"))
    assert (result.returncode, result.stdout) == (0, "done\n"), result.stderr
    assert "Traceback" not in result.stderr


def list_open_files(folder):
    return [file.path for file in psutil.Process().open_files() if str(folder) in file.path]


def test_child_inherits_no_connection_of_a_dropped_store(tmp_path):
    def use_and_drop():
        (store := SQLite(tmp_path / "db"))["key"] = 1
        store.cycle = store

    gc.disable()
    try:
        use_and_drop()
        assert list_open_files(tmp_path)
        with Child(lambda send: send(list_open_files(tmp_path))) as child:
            assert child.receive() == []
    finally:
        gc.enable()


def test_children_can_write_while_threads_write_and_loop(tmp_path, monkeypatch):
    def repeat(call):
        while not is_over.is_set():
            call()

    def write(send):
        inherited = [path for path in list_open_files(tmp_path) if path.startswith(store.path)]
        store[os.getpid()] = 1
        send((os.getpid(), inherited))

    def loop():
        assert list(rows.values()) == list(range(500))

    monkeypatch.setattr(connections, "BATCH_BYTES", 1000)
    store, rows = SQLite(tmp_path / "db", timeout=60), SQLite(tmp_path / "rows")
    rows.update(enumerate(range(500)))
    is_over, reports = threading.Event(), []
    with ThreadPoolExecutor(2) as threads:
        busy = [threads.submit(repeat, call) for call in (loop, lambda: store.update(parent=1))]
        try:
            for _ in range(10):
                with Child(write) as child:
                    reports.append(child.receive())
        finally:
            is_over.set()
    assert [future.result() for future in busy] == [None, None]
    assert dict(reports) == {pid: [] for pid in set(store) - {"parent"}}


def test_fork_does_not_wait_for_a_thread_that_waits_for_a_lock(tmp_path):
    (store := SQLite(tmp_path / "db", timeout=60))["first"] = 1
    other = sqlite3.connect(store.path, isolation_level=None)
    with ThreadPoolExecutor(1) as thread, contextlib.closing(other):
        other.execute("BEGIN IMMEDIATE")
        waiting = thread.submit(store.update, second=2)
        for _ in range(3):
            with Child(lambda send: send(1)) as child:
                assert (child.receive(), waiting.done()) == (1, False)
    assert (waiting.result(), len(store)) == (None, 2)


def test_later_fork_handler_may_wait_for_the_calls_of_threads(tmp_path):
    handler = """
def wait_for_calls():
    called.clear()
    called.wait()
    store["handler"] = 1

called = threading.Event()
os.register_at_fork(before=wait_for_calls)
"""
    program = """
def keep_writing():
    while not is_over:
        store["thread"] = len(list(store))
        called.set()

store.update(enumerate(range(100)))
is_over, thread = False, threading.Thread(target=keep_writing, daemon=True)
thread.start()
for _ in range(10):
    in_child(write)
is_over = True
thread.join()
print("done")
"""
    check(tmp_path, program, handler)


def test_signal_handler_may_fork_write_and_raise_during_any_call(tmp_path):
    program = """
def handle(*_):
    global count
    count += 1
    if count % 3 == 0:
        in_child(lambda: store.update(child=1))
    store["handler"] = count
    signal.setitimer(signal.ITIMER_REAL, 0.0005 * (1 + count % 7))

rows, count = SQLite(store.path, "rows"), 0
signal.signal(signal.SIGALRM, handle)
signal.setitimer(signal.ITIMER_REAL, 0.001)
while count < 60:
    rows.update(enumerate(range(count, count + 300)))
    values = list(rows.values())
    assert values == list(range(values[0], values[0] + 300))
signal.signal(signal.SIGALRM, signal.SIG_IGN)
signal.setitimer(signal.ITIMER_REAL, 0)
signal.signal(signal.SIGALRM, signal.default_int_handler)
for number in range(40):
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.0001 * (1 + number))
        while True:
            rows.update(enumerate(range(300)))
    except KeyboardInterrupt:
        pass
in_child(write)
print("done")
"""
    check(tmp_path, program)


def test_greenlet_forks_and_writes_while_others_loop_and_wait(tmp_path):
    pytest.importorskip("gevent")
    program = """
import gevent
store.update(enumerate(range(200)))
other = sqlite3.connect(store.path, isolation_level=None)
other.execute("BEGIN IMMEDIATE")
loop = gevent.spawn(lambda: [gevent.sleep(0) or value for value in store.values()])
waiting = gevent.spawn(store.update, late=1)
gevent.sleep(0)
assert not waiting.ready()
other.close()
in_child(write)
assert (loop.get(), waiting.get(), len(store)) == (list(range(200)), None, 202)
print("done")
"""
    check(tmp_path, program, "from gevent import monkey; monkey.patch_all()")


def test_child_of_a_fork_by_c_code_uses_its_own_connections(tmp_path):
    program = """
def write_and_end_loop():
    write()
    try:
        list(keys)
    except dsm.ForkedError:
        return
    raise AssertionError("the loop has continued")

store.update(enumerate(range(200)))
keys = iter(store)
assert len(store) == 200
in_child(write_and_end_loop, ctypes.PyDLL(None).fork)
assert (list(keys), store["child"]) == (list(range(200)), 1)
print("done")
"""
    # The thread that watches the log could hold a lock of the interpreter during such a fork.
    check(tmp_path, program, "import dsm_native._base.threads as t; t.start_native = lambda *_: 0")


def test_child_that_is_forked_within_a_statement_refuses_every_call(tmp_path):
    program = """
def refuse():
    try:
        len(SQLite(store.path + "2"))
    except dsm.ForkedError:
        return
    raise AssertionError("the child has used SQLite")

class Text(str):
    def __conform__(self, _protocol):  # runs where Python 3.11 may run a finalizer
        in_child(refuse)
        return "text"

pool = connections.Pool(store.path, True, ())
assert pool.query("SELECT ?", (Text(),)) == [("text",)]
in_child(write)
print("done")
"""
    check(tmp_path, program)


@pytest.mark.parametrize("is_local", [True, False])
def test_child_that_has_inherited_a_read_respects_writers(tmp_path, monkeypatch, is_local):
    def try_calls(send):
        store = SQLite(path, "notes", timeout=0)
        for call in lambda: store[0], lambda: [*store.values()][0], lambda: store.update(a=1):
            for _ in range(2):
                os.read(reader, 1)
                try:
                    send(call())
                except sqlite3.OperationalError as error:
                    send(str(error))
        os.read(reader, 1)

    monkeypatch.setattr(sqlite_files, "is_local", lambda _path: is_local)
    own = sqlite3.connect(path := tmp_path / "db", timeout=0)
    own.executescript("PRAGMA cache_size=1; CREATE TABLE jobs(n); INSERT INTO jobs VALUES (1), (2)")
    SQLite(path, "notes").update(dict.fromkeys(range(2000), "committed"))
    cursor, (reader, writer) = own.execute("SELECT n FROM jobs"), os.pipe()
    found = []
    with contextlib.closing(own), Child(try_calls) as child:
        cursor.close()
        for _ in range(3):
            own.execute("UPDATE notes SET value = ?", ["discarded" * 100])  # it spills to the file
            os.write(writer, b".")
            assert child.receive() == "database is locked"
            own.rollback()
            os.write(writer, b".")
            found.append(child.receive())
        own.executescript("DELETE FROM jobs")  # the refused write has left no lock
    os.close(reader), os.close(writer)
    assert found == ["committed", "committed", "database is locked"]


def test_journal_of_a_killed_writer_is_recovered(tmp_path):
    program = """
import os, sqlite3, sys
own = sqlite3.connect(sys.argv[1])
own.execute("PRAGMA cache_size=1")
own.execute("UPDATE notes SET value = ?", ["discarded" * 100])
os.kill(os.getpid(), 9)
"""
    with contextlib.closing(sqlite3.connect(path := tmp_path / "db")) as own:
        own.execute("CREATE TABLE jobs(n)")
    SQLite(path, "notes").update(dict.fromkeys(range(2000), "committed"))
    gc.collect()
    run(program, str(path))
    assert (tmp_path / "db-journal").exists()
    assert {*SQLite(path, "notes").values()} == {"committed"}
