"""`os._exit` waits for a lock only if no other process can save."""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
from types import SimpleNamespace

import pytest
from processes import TIMEOUT_S
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native.checkpoints import directory, schedule
from dsm_native.cluster import immediate_exit

JOB = """
import fcntl, os, signal, sys, threading, time, dsm_native as dsm
from dsm_native.checkpoints import timer
from dsm_native.cluster import immediate_exit
name, folder, main = sys.argv[1:]
timer.FINAL_TIMEOUT_S = 3600
mains = {"self": os.getpid(), "parent": os.getppid()}
immediate_exit.ends_container = lambda pid: pid == mains.get(main)
cluster = dsm.open(
    name, stripes=16, linger=600, lock_timeout=3600, data_dir=folder, checkpoint_interval=3600
)
cluster["orders"] = 1
held = threading.Event()
def hang(*_):
    held.set()
    time.sleep(3600)
def in_thread(function):
    threading.Thread(target=function).start()
    held.wait()
def write_array(then):
    with cluster.array("grid", 4).writing():
        then(7)
"""
ANNOUNCE_WAIT = """
wait = immediate_exit._await_save
immediate_exit._await_save = lambda *given: (print("waiting", flush=True), wait(*given))
"""
OWN_LOCKS = {
    "directory": "fcntl.flock(lock := open(f'{folder}/{name}/lock'), fcntl.LOCK_EX)",
    "array": "write_array(os._exit)",
    "array in a thread": "in_thread(lambda: write_array(hang))",
    "stream": "in_thread(lambda: cluster.checkpoint(type('File', (), {'write': hang})()))",
}


@pytest.fixture
def start(unit, name, tmp_path):
    (tmp_path / name).mkdir()
    return lambda source="", main="none": unit.start(
        "-c", f"{JOB}{source}\nos._exit(7)", name, tmp_path, main
    )


@contextlib.contextmanager
def backing_up(path):
    with open(path / "lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def read_orders(path):
    with dsm.SavedCheckpoint(path) as saved:
        return saved.find("default", "orders").value


@pytest.mark.parametrize("main", ["none", "parent"])
def test_exit_during_a_backup_leaves_its_writes_to_the_guard(start, unit, name, tmp_path, main):
    with backing_up(tmp_path / name):
        assert start(main=main).wait(TIMEOUT_S) == 7
    schedule.save_as_visitor(name)
    assert (read_orders(tmp_path / name), unit.log) == (1, "")


@pytest.mark.parametrize("lock", OWN_LOCKS)
def test_exit_does_not_wait_for_its_own_lock(start, name, tmp_path, lock):
    assert start(OWN_LOCKS[lock]).wait(TIMEOUT_S) == 7
    schedule.save_as_visitor(name)
    assert read_orders(tmp_path / name) == 1


@pytest.mark.parametrize(("main", "saves"), [("none", False), ("self", True), ("parent", True)])
def test_exit_relies_on_an_older_client_unless_the_container_may_end(
    start, unit, name, tmp_path, main, saves
):
    start("print('serving', flush=True); hang()")
    unit.expect("serving")
    assert start(main=main).wait(TIMEOUT_S) == 7
    assert bool(directory.manifests(tmp_path / name)) == saves


@pytest.mark.parametrize("main", ["self", "none"])
def test_exit_waits_for_a_writer_and_that_of_a_container_for_a_backup(
    start, unit, name, tmp_path, main
):
    path = tmp_path / name
    with backing_up(path) if main == "self" else directory.locked(path, 0):
        job = start(ANNOUNCE_WAIT, main)
        unit.expect("waiting")
    assert job.wait(TIMEOUT_S) == 7
    assert read_orders(path) == 1


OLD_WORKER = """
immediate_exit._read_age = lambda: 3600
immediate_exit.sleep = lambda _: (os.write(1, b"waiting\\n"), time.sleep(0.05))
signal.signal(signal.SIGTERM, lambda *_: sys.exit(os.write(1, b"interrupted\\n")))
"""


def test_old_child_of_a_container_waits_for_a_backup_despite_a_signal(start, unit, name, tmp_path):
    with backing_up(tmp_path / name):
        job = start(OLD_WORKER, "parent")
        unit.expect("waiting")
        job.terminate()
        unit.expect("interrupted\nwaiting")
    assert job.wait(TIMEOUT_S) == 7
    assert read_orders(tmp_path / name) == 1


def test_shell_script_of_any_name_is_a_wrapper(tmp_path):
    script = tmp_path / "docker-entrypoint.sh"  # the kernel truncates this name
    script.write_text("#!/bin/sh\necho; read line")
    script.chmod(0o700)
    with subprocess.Popen(script, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        shell.stdout.readline()
        assert immediate_exit._is_wrapper(shell.pid)
    assert not immediate_exit._is_wrapper(os.getpid())


def test_main_process_of_a_container_saves_despite_its_own_lock(start, name, tmp_path):
    assert start(OWN_LOCKS["directory"], "self").wait(TIMEOUT_S) == 7
    assert read_orders(tmp_path / name) == 1


@pytest.mark.parametrize(
    ("ancestors", "ends"), [("", True), ("tini sh", True), ("systemd sh", False), ("sh rq", False)]
)
def test_container_ends_with_the_process_below_its_wrappers(monkeypatch, ancestors, ends):
    names = [*ancestors.split(), "python"]
    proc = SimpleNamespace(Stat=lambda pid: SimpleNamespace(parent=pid - 1))
    wrappers = immediate_exit._WRAPPERS
    monkeypatch.setattr(immediate_exit, "_is_wrapper", lambda pid: names[pid - 1] in wrappers)
    monkeypatch.setattr(immediate_exit, "proc", proc)
    assert immediate_exit.ends_container(len(names)) == ends
