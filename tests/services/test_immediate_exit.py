"""`os._exit` saves during a backup, and waits for a lock only if no other process can save."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil

import pytest
from processes import TIMEOUT_S, remove_segments
from segments import Segment
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._store.checkpoints import directory, schedule

JOB = """
import fcntl, os, signal, sys, threading, time, dsm_native as dsm
from dsm_native._store.checkpoints import directory, pending, timer
from dsm_native._cluster import immediate_exit
name, folder, place = sys.argv[1:]
timer.FINAL_TIMEOUT_S = 3600
immediate_exit.is_in_container = lambda: place == "container"
cluster = dsm.open(
    name, stripes=16, linger=600, lock_timeout=3600, data_dir=folder, checkpoint_interval=3600
)
cluster.default.add("orders")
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
join = immediate_exit._Save._join
def announce(save, *given):
    if save._path == f"{folder}/{name}":
        os.write(1, b"waiting\\n")
    join(save, *given)
immediate_exit._Save._join = announce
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
    return lambda source="", place="host": unit.start(
        "-c", f"{JOB}{source}\nos._exit(7)", name, tmp_path, place
    )


@contextlib.contextmanager
def backing_up(path):
    with open(path / "lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def read_orders(path):
    with dsm.SavedCheckpoint(path) as saved:
        return saved.find("default", "orders").value


def read_change_times(path):
    return {one: one.stat().st_ctime_ns for one in [path, *path.iterdir()]}


@pytest.fixture
def run_container(start, unit, name):
    """Run jobs, and then lose the guard and the memory."""

    def run(*sources):
        for source in sources:
            assert start(source, "container").wait(TIMEOUT_S) == 7
        remove_segments(name)
        unit.kill()

    return run


def restart(name, folder):
    with dsm.open(name, data_dir=folder) as cluster:
        return cluster.default.get("orders")


def test_container_that_stops_during_a_backup_loses_nothing(run_container, unit, name, tmp_path):
    run_container("")
    with backing_up(path := tmp_path / name):
        before = read_change_times(path)
        run_container("", "cluster.channel('log').put(1)")
        run_container("")
        assert read_change_times(path) == before
    with dsm.restore(path, nodes=1) as copy:
        assert copy["orders"] == 4
    assert restart(name, tmp_path) == read_orders(path) == 4
    assert [*tmp_path.glob(".*.pending"), *path.glob("set-aside")] == []
    unit.await_end()
    assert not unit.log


WAITING_SAVE = """
directory.sleep = lambda seconds: (held.set(), time.sleep(seconds))
in_thread(cluster._save_scheduled)
"""


def test_save_that_waits_for_the_backup_does_not_block_the_exit(run_container, name, tmp_path):
    with backing_up(tmp_path / name):
        run_container(WAITING_SAVE)
    assert restart(name, tmp_path) == 1


def test_pending_checkpoint_is_a_delta_until_the_next_save(start, name, tmp_path):
    assert start("cluster['large'] = bytes(100_000)", "container").wait(TIMEOUT_S) == 7
    with backing_up(tmp_path / name):
        assert start(place="container").wait(TIMEOUT_S) == 7
        assert read_orders(pending := tmp_path / f".{name}.pending") == 2
        assert all(one.is_symlink() for one in pending.glob("*.full"))
    schedule.save_as_visitor(name)
    assert (read_orders(tmp_path / name), pending.exists()) == (2, False)


def test_restored_older_backup_ignores_the_pending_checkpoint(run_container, name, tmp_path):
    run_container("")
    shutil.copytree(path := tmp_path / name, tmp_path / "backup")
    run_container("")
    with backing_up(path):
        run_container("")
    shutil.rmtree(path)
    os.rename(tmp_path / "backup", path)
    assert restart(name, tmp_path) == 1


@pytest.fixture
def stopped(run_container, name, tmp_path):
    """Return a directory with one order. The second one is pending."""
    run_container("")
    with backing_up(path := tmp_path / name):
        shutil.copytree(path, tmp_path / "backup")
        run_container("")
    return path


@pytest.mark.parametrize("event", ["restored", "deleted", "not loaded"])
def test_pending_writes_that_a_start_omits_are_set_aside(stopped, name, tmp_path, caplog, event):
    if event == "not loaded":
        dsm.open(name, stripes=16, checkpoint_path=stopped, checkpoint_interval=3600).close()
    else:
        stopped.rename(tmp_path / "before")
        if event == "restored":
            shutil.copytree(tmp_path / "backup", stopped)
        assert restart(name, tmp_path) == (1 if event == "restored" else None)
    (aside,) = tmp_path.glob(".*.pending*")
    assert str(aside) in caplog.text
    shutil.copytree(aside, tmp_path / "backup", dirs_exist_ok=True)
    assert read_orders(tmp_path / "backup") == 2


def test_saved_checkpoint_reads_the_pending_writes(stopped):
    with dsm.SavedCheckpoint(stopped) as newest:
        assert newest.find("default", "orders").value == 2
    for age in 0, 1:
        with dsm.SavedCheckpoint(stopped, newest.number - age) as saved:
            assert saved.find("default", "orders").value == 2 - age


def test_lost_value_is_refilled_from_the_pending_writes(run_container, name, tmp_path):
    run_container("cluster['state'] = b'ordered' * 20")
    with backing_up(path := tmp_path / name):
        run_container("cluster['state'] = b'shipped' * 20")
    with dsm.restore(path, nodes=1, scrub_bytes_per_s=0) as copy:
        assert Segment(copy.name, 0).flip_all(b"shipped" * 20)
        copy.check(repair=True)
        assert copy.recover_from(path).objects == 1
        assert copy["state"] == b"shipped" * 20


IMPATIENT_INIT = """
immediate_exit._is_init = lambda: True
wait = immediate_exit._Save.wait
immediate_exit._Save.wait = lambda it, last: it._path == f"{folder}/{name}" or wait(it, last)
"""


def test_init_whose_wait_expires_leaves_pending_writes(run_container, unit, name, tmp_path):
    with backing_up(tmp_path / name):
        run_container(IMPATIENT_INIT)
    unit.await_end()
    assert not unit.log
    assert restart(name, tmp_path) == 1


def test_copy_of_the_parent_has_the_pending_writes(stopped, name, tmp_path_factory, caplog):
    copy = shutil.copytree(stopped.parent, tmp_path_factory.mktemp("copy") / "data", symlinks=True)
    assert (restart(name, copy), caplog.text) == (2, "")


def test_restore_of_pending_writes_continues_the_directory(stopped, name, caplog):
    dsm.restore(stopped, 1, name=name, checkpoint_path=stopped, checkpoint_interval=3600).close()
    assert (read_orders(stopped), caplog.text) == (2, "")


@pytest.mark.parametrize("lock", OWN_LOCKS)
def test_exit_does_not_wait_for_its_own_lock(start, name, tmp_path, lock):
    assert start(OWN_LOCKS[lock]).wait(TIMEOUT_S) == 7
    schedule.save_as_visitor(name)
    assert read_orders(tmp_path / name) == 1


@pytest.mark.parametrize("place", ["host", "container"])
def test_exit_relies_on_an_older_client_only_on_a_host(start, unit, name, tmp_path, place):
    start("print('serving', flush=True); hang()")
    unit.expect("serving")
    assert start("immediate_exit.STALL_S = 3600", place).wait(TIMEOUT_S) == 7
    assert bool(directory.manifests(tmp_path / name)) == (place == "container")


def test_exit_waits_for_a_writer(start, unit, name, tmp_path):
    with directory.locked(tmp_path / name, 0):
        job = start(ANNOUNCE_WAIT)
        unit.expect("waiting")
    assert job.wait(TIMEOUT_S) == 7
    assert read_orders(tmp_path / name) == 1


MOUNT_POINT = "pending.can_write_beside = lambda path: False\n"
EXIT_ON_SIGNAL = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(os.write(1, b"interrupted\\n")))
"""


@pytest.mark.parametrize(
    "cause", [MOUNT_POINT, "immediate_exit._is_init = lambda: True"], ids=["mount point", "PID 1"]
)
def test_last_client_waits_for_a_backup(start, unit, name, tmp_path, cause):
    with backing_up(tmp_path / name):
        job = start(cause + ANNOUNCE_WAIT + EXIT_ON_SIGNAL, "container")
        unit.expect("waiting")
        job.terminate()
        unit.expect("interrupted\nwaiting")
    assert job.wait(TIMEOUT_S) == 7
    assert (read_orders(tmp_path / name), [*tmp_path.glob(".*.pending")]) == (1, [])


def test_exit_that_cannot_save_in_a_container_logs_an_error(start, unit):
    assert start(OWN_LOCKS["array"], "container").wait(TIMEOUT_S) == 7
    unit.expect("is locked at os._exit")


def test_exit_saves_despite_its_own_lock_of_the_directory(start, name, tmp_path):
    assert start(OWN_LOCKS["directory"], "container").wait(TIMEOUT_S) == 7
    assert read_orders(tmp_path / name) == 1


CHILD_IN_A_BLOCK = """
import subprocess
CHILD = '''
import sys, time, dsm_native as dsm
cluster = dsm.open(sys.argv[1], data_dir=sys.argv[2], checkpoint_interval=3600)
with cluster.array("grid", 4).writing():
    print(flush=True)
    input()
time.sleep(3600)
'''
command = ["sh", "-c", '"$@"; exit', "sh", sys.executable, "-c", CHILD, name, folder]
child = subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
child.stdout.readline()
is_held = immediate_exit._is_array_held
immediate_exit._is_array_held = lambda *given: is_held(*given) or not child.stdin.write(b"\\n")
"""


def test_exit_in_a_container_waits_for_the_block_of_a_descendant(run_container, name, tmp_path):
    run_container(CHILD_IN_A_BLOCK)
    assert restart(name, tmp_path) == 1
