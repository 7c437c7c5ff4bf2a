"""No signal, second opener or second cluster makes a service lose its saved data."""

from __future__ import annotations

import errno
import multiprocessing
import signal
import subprocess
import sys
import time
from functools import partial

import psutil
import pytest
from processes import TIMEOUT_S, environment, eventually, run, segments_of
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._cluster.dashboard.page import _state
from dsm_native._native.lifetime import header
from dsm_native._store.checkpoints import timer
from dsm_native.cli import main

start = partial(dsm.open, stripes=16, checkpoint_interval=3600)
resume = partial(start, restore=True)


def read_saved(path, key="orders"):
    with dsm.SavedCheckpoint(path) as saved:
        return saved.find("default", key).value


def order(cluster):
    with cluster:
        return cluster.default.add("orders")


DAEMON = """
import os, signal, sys, threading, time, dsm_native as dsm
name, folder = sys.argv[1:]
log, stops = open(folder + "/log", "ab", 0), []
def join():
    return dsm.open(name, stripes=16, data_dir=folder, checkpoint_interval=3600)
def write():
    cluster = join()
    while not stops:
        cluster.default.add("orders")
        log.write(b".")
        time.sleep(0.001)
def write_in_thread():
    (thread := threading.Thread(target=write)).start()
    thread.join()
"""
DAEMONS = {
    "main thread": "write()",
    "other thread writes": "join(); write_in_thread()",
    "other thread opens": "write_in_thread()",
    "main blocks it": "join(); signal.pthread_sigmask(signal.SIG_BLOCK, [15]); write_in_thread()",
    "raised again": """
previous = signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
write_in_thread()
signal.signal(signal.SIGTERM, previous)
signal.raise_signal(signal.SIGTERM)
os._exit(3)
""",
}


def await_writes(log):
    eventually(lambda: log.exists() and log.stat().st_size, "the daemon writes")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("daemon", DAEMONS)
def test_sigterm_for_only_the_main_process_loses_no_write(unit, name, tmp_path, daemon):
    child = unit.start("-c", DAEMON + DAEMONS[daemon], name, str(tmp_path))
    await_writes(tmp_path / "log")
    child.terminate()
    assert child.wait(TIMEOUT_S) == -signal.SIGTERM
    unit.kill()
    assert read_saved(tmp_path / name) >= (tmp_path / "log").stat().st_size
    assert unit.log == ""


BUSY = {
    "main thread": "compute()",
    "other thread": "threading.Thread(target=compute).start()",
    "brief pauses": "threading.Thread(target=compute, args=[300_000]).start()",
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("busy", BUSY)
def test_sigterm_saves_and_ends_a_process_that_holds_the_gil(unit, name, tmp_path, busy):
    source = """
import ctypes
def compute(microseconds=None):
    libc = ctypes.PyDLL(None)  # its calls keep the GIL
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    libc.kill(os.getpid(), signal.SIGTERM)
    while True:
        libc.usleep(microseconds) if microseconds else libc.pause()
sys.setswitchinterval(0.1)
other = dsm.open(name + "b", stripes=16, data_dir=folder, checkpoint_interval=3600)
join()["orders"] = other["orders"] = 1
""" + BUSY[busy]
    assert unit.start("-c", DAEMON + source, name, str(tmp_path)).wait(TIMEOUT_S) == -signal.SIGTERM
    unit.kill()
    main(["stop", name + "b", "--no-checkpoint"])
    assert read_saved(tmp_path / name) == read_saved(tmp_path / f"{name}b") == 1


CHILD = """
if not (pid := os.fork()):
    join().default.add("orders")
    os._exit(7)
assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7
print("files:", len([one for one in os.listdir(f"{folder}/{name}") if one.endswith(".json")]))
"""


@pytest.mark.parametrize(("parent", "files"), [("", 1), ("join().close()", 2), ("join()", 0)])
def test_immediate_exit_saves_unless_the_parent_will(unit, name, tmp_path, parent, files):
    assert unit.start("-c", DAEMON + parent + CHILD, name, str(tmp_path)).wait(TIMEOUT_S) == 0
    unit.kill()
    unit.expect(f"files: {files}")
    assert read_saved(tmp_path / name) == 1


def counts_as_saved(name):
    with open(f"{FOLDER}/{control_of(name)}", "rb") as control:
        return not header.is_unsaved(control.fileno())


ENDINGS = {"exit": "", "os._exit": "os._exit(0)", "SIGTERM": "signal.raise_signal(signal.SIGTERM)"}
LINGERING = DAEMON.replace("stripes=16", "stripes=16, linger=600")
AFTER_SNAPSHOT = """
from dsm_native._store.checkpoints import directory
cluster, commit = join(), directory.commit
cluster["orders"] = 1
def interrupt(*arguments):
    directory.commit = commit
    write_late()
    commit(*arguments)
directory.commit = interrupt
"""


@pytest.mark.parametrize("ending", ENDINGS)
def test_cluster_counts_as_saved_after_an_orderly_stop(unit, name, tmp_path, ending):
    source = f"{LINGERING}join()['orders'] = 1\n{ENDINGS[ending]}"
    unit.start("-c", source, name, str(tmp_path)).wait(TIMEOUT_S)
    assert counts_as_saved(name)
    assert read_saved(tmp_path / name) == 1


@pytest.mark.parametrize("ending", ENDINGS)
def test_write_of_a_thread_after_the_snapshot_is_saved_or_pending(unit, name, tmp_path, ending):
    source = """
turns = threading.Barrier(2)
def write_late():
    turns.wait(), turns.wait()
def order():
    turns.wait()
    cluster["orders"] = 2
    turns.wait()
threading.Thread(target=order, name="dsm logger", daemon=True).start()
"""
    source = LINGERING + AFTER_SNAPSHOT + source + ENDINGS[ending]
    unit.start("-c", source, name, str(tmp_path)).wait(TIMEOUT_S)
    expected = (False, 1) if ending == "os._exit" else (True, 2)
    assert (counts_as_saved(name), read_saved(tmp_path / name)) == expected


def test_child_that_exits_during_the_last_save_of_its_parent_saves(unit, name, tmp_path):
    source = """
start, decision = os.pipe(), os.pipe()
if not (pid := os.fork()):
    from dsm_native._store.checkpoints import timer
    directory.commit, save = commit, timer.save
    timer.save = lambda *a, **k: (os.write(decision[1], b"."), save(*a, **k))
    os.read(start[0], 1)
    cluster["orders"] = 2
    os._exit(0)
os.close(decision[1])
def write_late():
    os.write(start[1], b".")
    os.read(decision[0], 1)  # the child has started to save, or has exited
cluster.close()
os.waitpid(pid, 0)
"""
    service = unit.start("-c", LINGERING + AFTER_SNAPSHOT + source, name, str(tmp_path))
    assert service.wait(TIMEOUT_S) == 0
    assert read_saved(tmp_path / name) == 2


def test_exit_by_c_code_saves(unit, name, tmp_path):
    source = "import ctypes; join()['orders'] = 1; ctypes.CDLL(None).exit(7)"
    assert unit.start("-c", DAEMON + source, name, str(tmp_path)).wait(TIMEOUT_S) == 7
    eventually(lambda: not unit.find("save-all"), "the saver has exited")
    assert read_saved(tmp_path / name) == 1


def test_immediate_exit_inside_a_checkpoint_does_not_wait_for_it(unit, name, tmp_path):
    source = """
from dsm_native._store.checkpoints import directory, timer
timer.FINAL_TIMEOUT_S = 3600
with directory.writing(join()._handle, f"{folder}/{name}", None):
    os._exit(7)
"""
    assert unit.start("-c", DAEMON + source, name, str(tmp_path)).wait(TIMEOUT_S) == 7


def test_series_of_exits_needs_no_full_checkpoint_without_data_dir(name, tmp_path):
    with resume(name, checkpoint_path=tmp_path) as cluster:
        cluster["ballast"] = bytes(1_000_000)
        for number in range(20):
            with dsm.attach(name) as client:
                client["orders"] = number
        assert [file.name for file in tmp_path.glob("*.full")] == ["00000001.full"]
        assert read_saved(tmp_path) == 19


def test_sigterm_inside_a_block_of_an_array_saves(unit, name, tmp_path):
    source = (
        DAEMON
        + """
with join().array("grid", 4).writing():
    join()["orders"] = 1
    signal.raise_signal(signal.SIGTERM)
time.sleep(3600)
"""
    )
    assert unit.start("-c", source, name, str(tmp_path)).wait(TIMEOUT_S) == -signal.SIGTERM
    assert read_saved(tmp_path / name) == 1


@pytest.mark.usefixtures("unit")
def test_first_process_of_a_container_saves_and_exits(name, tmp_path):
    container = ["unshare", "--pid", "--kill-child", "--mount-proc"]
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a PID namespace")
    command = [*container, sys.executable, "-c", DAEMON + "write()", name, tmp_path]
    with subprocess.Popen(command, env=environment()) as outer:
        try:
            await_writes(tmp_path / "log")
            psutil.Process(outer.pid).children()[0].terminate()
            assert outer.wait(TIMEOUT_S) == 128 + signal.SIGTERM
        finally:
            outer.kill()
    assert read_saved(tmp_path / name) >= (tmp_path / "log").stat().st_size


def test_second_container_gets_the_data_dir_only_after_the_first(name, tmp_path):
    container = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs shm /dev/shm && exec "$@"', "-"]
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a mount namespace")
    source = DAEMON + "print(join().default.add('orders'))"
    run_second = partial(
        subprocess.run, [*container, sys.executable, "-c", source, name, tmp_path],
        env=environment(), capture_output=True, text=True, timeout=TIMEOUT_S,
    )  # fmt: skip
    with start(name, data_dir=tmp_path) as cluster:
        cluster.default.add("orders")
        assert "another container is saving" in run_second().stderr
        without_settings = dsm.attach(name)
    with without_settings:
        assert "another container is saving" in run_second().stderr
    assert run_second().stdout == "2\n"
    assert {file.stat().st_mode & 0o077 for file in (tmp_path / name).iterdir()} == {0}


SITE = """
import sys, uvicorn
from django.conf import settings
from django.core.cache import cache
options = {"data_dir": sys.argv[2], "checkpoint_interval": 3600, "stripes": 16}
backend = {"BACKEND": "dsm_native.django.Cache", "LOCATION": sys.argv[1], "OPTIONS": options}
settings.configure(CACHES={"default": backend})

async def app(scope, receive, send):
    await receive()
    print("is new:", await cache.aadd("session", 1), flush=True)
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await send({"type": "lifespan.shutdown.complete"})

uvicorn.run(app, host="127.0.0.1", port=0)
"""


def test_django_on_uvicorn_saves_its_sessions(unit, name, tmp_path):
    pytest.importorskip("django"), pytest.importorskip("uvicorn")
    for is_new in (True, False):
        server = unit.start("-c", SITE, name, str(tmp_path))
        unit.expect(f"is new: {is_new}")
        server.terminate()
        server.wait(TIMEOUT_S)
        unit.kill()
        main(["stop", name, "--no-checkpoint"])


def test_program_and_its_children_see_the_default_action(name, tmp_path):
    previous = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with start(name, data_dir=tmp_path):
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        for _ in range(20):
            child = multiprocessing.get_context("fork").Process(target=signal.pause, daemon=True)
            child.start()
            child.terminate()
            child.join(TIMEOUT_S)
            assert child.exitcode == -signal.SIGTERM
        assert signal.signal(signal.SIGTERM, previous) is signal.SIG_DFL


@pytest.mark.parametrize("join", [start, resume])
def test_directory_of_another_cluster_is_refused(name, tmp_path, join):
    order(resume(name, checkpoint_path=tmp_path))
    with pytest.raises(dsm.UsageError, match=f"belongs to cluster {name!r}"):
        join(name + "b", checkpoint_path=tmp_path)
    assert order(resume(name, checkpoint_path=tmp_path)) == 2


def test_cluster_continues_where_an_earlier_release_has_saved_it(name, tmp_path):
    order(resume(name, checkpoint_path=tmp_path))
    for _ in range(2):
        order(resume(name + "b", checkpoint_path=tmp_path / "clusters" / f"{name}b"))
    assert order(resume(name + "b", checkpoint_path=tmp_path)) == 3
    assert read_saved(tmp_path) == 1


def test_explicit_checkpoints_of_another_cluster_prune_nothing(name, tmp_path):
    order(resume(name, checkpoint_path=tmp_path))
    with dsm.open(name + "b", stripes=16) as other:
        for _ in range(4):
            other.checkpoint(tmp_path, full=True)
    assert list(map(read_saved, tmp_path.glob("set-aside/*"))) == [1]


@pytest.mark.parametrize("join", [start, resume])
def test_second_directory_is_refused(name, tmp_path, join):
    with join(name, checkpoint_path=tmp_path / "a") as cluster:
        with pytest.raises(dsm.UsageError, match="it is running with"):
            join(name, checkpoint_path=tmp_path / "b")
        cluster["orders"] = 2
    assert read_saved(tmp_path / "a") == 2
    assert not (tmp_path / "b").exists()


def test_opener_cannot_lengthen_the_interval_of_a_service(name, tmp_path):
    with dsm.open(name, stripes=16, data_dir=tmp_path) as cluster:
        assert run(DAEMON + "join()", name, str(tmp_path)).returncode == 0
        assert cluster.stats()["checkpoints"]["interval_s"] == 5


def test_data_dir_refuses_whatever_would_hide_its_data(name, tmp_path):
    (tmp_path / "link").symlink_to(tmp_path)
    with start(name, data_dir=tmp_path), start(name, data_dir=tmp_path / "link"):
        order(dsm.open(name))
        for setting in ("data_dir", "checkpoint_path"):
            with pytest.raises(dsm.UsageError, match="it is running with"):
                start(name, **{setting: tmp_path / "other"})
    with dsm.open(name, stripes=16), pytest.raises(dsm.UsageError, match="lacks the data"):
        start(name, data_dir=tmp_path)
    assert order(start(name, data_dir=tmp_path)) == 2
    (tmp_path / name).rename(tmp_path / f"{name}b")
    with pytest.raises(dsm.UsageError, match="belongs to cluster"):
        start(name + "b", data_dir=tmp_path)


@pytest.mark.parametrize(
    "settings",
    [
        {"data_dir": 5},
        {"data_dir": ""},
        {"data_dir": __file__},
        {"checkpoint_path": "x"},
        {"checkpoint_interval": 0},
    ],
)
def test_invalid_data_dir_is_refused(name, tmp_path, settings):
    with pytest.raises(dsm.UsageError, match=next(iter(settings))):
        dsm.open(name, **{"data_dir": tmp_path} | settings)


@pytest.mark.parametrize("create", ["open(name, linger=None", "Cluster(1, name=name, detach=True"])
def test_checkpoints_continue_with_a_client_that_only_attaches(unit, name, tmp_path, create):
    source = (
        f"dsm.{create}, stripes=16, checkpoint_path=folder, checkpoint_interval=0.1)['orders'] = 0"
    )
    assert unit.start("-c", DAEMON + source, name, str(tmp_path)).wait() == 0
    with dsm.attach(name) as cluster:
        cluster["orders"] = 1
        eventually(lambda: read_saved(tmp_path), "the guard saves")


def test_cluster_outlives_an_owner_whose_disk_is_full(name, tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(timer, "write_generation", fail)
    with pytest.raises(OSError, match="full; the cluster stays in memory"):
        order(dsm.Cluster(1, name=name, checkpoint_path=tmp_path, checkpoint_interval=3600))
    eventually(lambda: not segments_of(name), "the guard saves and removes it")
    assert read_saved(tmp_path) == 1


@pytest.mark.usefixtures("unit")
def test_operator_sees_the_directory_and_the_age(name, tmp_path, capsys):
    django = pytest.importorskip("dsm_native.django")
    for value in (1, 2):
        assert django.Cache(name, {"OPTIONS": {"data_dir": tmp_path}}).get_or_set("k", value) == 1
        assert main(["stop", name]) == 0
    assert main(["start", name, "--data-dir", str(tmp_path)]) == 0
    assert main(["stat", name]) == main(["metrics", name]) == 0
    output, line = capsys.readouterr().out, f"{tmp_path / name} every 5 s, last good checkpoint"
    assert line in output
    assert f'dsm_checkpoint_age_seconds{{directory="{tmp_path / name}"}}' in output
    with dsm.attach(name) as cluster:
        assert line in _state(cluster.stats())
    assert main(["stop", name, "--no-checkpoint"]) == 0


def test_dsm_stop_uses_up_no_retry_of_a_running_task(name, tmp_path):
    def finish_at_third_start():
        starts = dsm.current().default.add("starts")
        while starts < 3:
            time.sleep(0.01)
        return starts

    for count in (1, 2):
        with start(name, nodes=1, data_dir=tmp_path) as cluster:
            if count == 1:
                jobs = cluster.executor(detach=True, retries=1)
                task_id = jobs.submit(finish_at_third_start).id
            eventually(lambda n=count: cluster.default.get("starts") == n, "the task starts")
            assert main(["stop", name]) == 0
    with start(name, nodes=1, data_dir=tmp_path) as cluster:
        assert cluster.task(task_id).result(TIMEOUT_S) == 3
        assert main(["stop", name]) == 0
