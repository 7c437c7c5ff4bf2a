"""SIGTERM for all processes of a unit ends them, and a stop loses no write."""

from __future__ import annotations

import itertools
import os
import re
import signal
import sys
import syslog
import time
from functools import partial
from pathlib import Path

import pytest
from processes import await_exit, await_removal, eventually, segments_of
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._base.lifetime.unit import is_locked, read_stops
from dsm_native._native.cluster.members import LOCK_DESCRIPTOR
from dsm_native._native.lifetime.header import IN_CHARGE
from dsm_native._tasks.nodes.guard_steps import Guard
from dsm_native._tasks.residents import registry
from dsm_native._tasks.residents.detached import DetachedFuture
from dsm_native._tools.cli.service import stop
from dsm_native.cli import main

PRELUDE = """
import os, signal, sys, time, dsm_native as dsm
name, signals = sys.argv[1], []
signal.signal(signal.SIGTERM, lambda *_: signals.append(True))

def await_stop():
    print("ready", flush=True)
    while not signals:
        time.sleep(0.01)

def job():
    print("job runs", flush=True)
    time.sleep(3600)
"""


def run_until_stopped(unit, name, source, *lines):
    child = unit.start("-c", PRELUDE + source, name)
    for line in ("ready", *lines):
        unit.expect(line)
    unit.terminate()
    unit.await_end()
    assert child.wait() == 0


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "opening", ["open(name", "open(name, linger=None", "open(name, linger=60", "Cluster(name=name"]
)
def test_nothing_restarts_while_a_client_drains(unit, name, opening):
    source = f"""
with dsm.{opening}, nodes=2, stripes=16) as cluster:
    cluster.actor(dict, name="model", restart=True)
    cluster.executor(detach=True).submit(job)
    await_stop()
    time.sleep(1.5)
    assert cluster.stats()["actors"][0]["pid"] is None
"""
    run_until_stopped(unit, name, source, "job runs")
    assert unit.log.count("job runs") == 1
    assert bool(segments_of(name)) == opening.startswith("open")  # the task keeps it alive


def test_calls_that_a_draining_client_awaits_succeed_and_leave_no_process(unit, name):
    source = """
cluster = dsm.open(name, nodes=1, stripes=16, linger=None)
model = cluster.actor(dict, ({1: 2},), name="model", restart=True)
await_stop()
assert model.get(1).result() == cluster.submit(abs, -2).result() == 2
jobs = cluster.executor(detach=True)
assert jobs.submit(abs, -2).result() == 2
jobs.submit(job)
"""
    run_until_stopped(unit, name, source)


def test_stopped_task_without_retries_does_not_start_again(unit, name):
    source = """
cluster = dsm.open(name, nodes=1, stripes=16, linger=60)
cluster["id"] = cluster.executor(detach=True, retries=0).submit(job).id
await_stop()
"""
    run_until_stopped(unit, name, source, "job runs")
    with dsm.open(name) as cluster, pytest.raises(dsm.WorkerLostError):
        cluster.task(cluster["id"]).result(60)


def test_write_of_an_actor_after_the_last_client_is_saved(unit, name, tmp_path):
    saving = {"checkpoint_path": str(tmp_path), "checkpoint_interval": 3600, "restore": True}
    source = f"""
def create(client):
    def leave(*_):
        while os.getppid() == client:
            time.sleep(0.01)
        dsm.current()["last"] = "words"
        os._exit(0)
    signal.signal(signal.SIGTERM, leave)

dsm.open(name, stripes=16, linger=60)  # its guard starts without a schedule
dsm.open(name, **{saving}).actor(create, (os.getpid(),), name="writer")
await_stop()
"""
    run_until_stopped(unit, name, source)
    stop(name, checkpoint=False)
    with dsm.open(name, **saving) as cluster:
        assert cluster["last"] == "words"


@pytest.mark.parametrize("ending", ["dsm stop", "close", "linger", "late schedule"])
def test_every_write_before_the_end_of_the_cluster_is_restored(name, tmp_path, ending):
    saving = {"checkpoint_path": tmp_path / "saved", "checkpoint_interval": 3600, "restore": True}
    acknowledged = tmp_path / "acknowledged"

    def write():
        with acknowledged.open("wb", 0) as file:
            for count in itertools.count(1):
                dsm.current()["count"] = count
                file.write(b".")

    linger = 0.1 if ending in ("linger", "late schedule") else 0
    start = partial(dsm.open, name, nodes=1, stripes=16, linger=linger)
    with start(**{} if ending == "late schedule" else saving), start(**saving) as cluster:
        with cluster.array("grid", (4,), "int64").writing() as grid:
            grid[:] = 7
        cluster.region("ordered", consistency="sequential")["key"] = 1
        call = cluster.actor(lambda: write, name="writer", restart=True)()
        pid = cluster.stats()["actors"][0]["pid"]
        cluster.default.wait("count", newer_than=0)
        assert not call.cancel()  # so that `close` does not wait for it
        if ending == "dsm stop":
            assert stop(name) == []
    await_exit(pid)
    if linger:
        await_removal(name)
    assert not segments_of(name)
    with dsm.open(name, **saving) as cluster, cluster.array("grid").reading() as grid:
        assert cluster["count"] >= acknowledged.stat().st_size > 0
        assert grid.sum() == 28
        assert cluster.region("ordered")["key"] == 1


def test_stop_logs_no_warning_although_the_guard_responds_last(unit, name):
    source = """
import logging
logging.basicConfig(level="INFO")
with dsm.open(name, nodes=1, stripes=16) as cluster:
    cluster.actor(dict, name="model", restart=True).clear().result()
    cluster.submit(abs, 1).result()
    unit.SIGNAL_SPREAD_S = 60  # however slow this machine is
    await_stop()
    signal.sigwait([signal.SIGUSR1])
"""
    blocking = "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])\n"
    child = unit.start(
        "-c", PRELUDE + "from dsm_native._base.lifetime import unit\n" + blocking + source, name
    )
    unit.expect("ready")
    [guard], workers = unit.find("guard.py"), unit.find("'dsm_native.node'")
    await_handler(guard)
    guard.suspend()
    unit.send(signal.SIGTERM)
    await_exit(*(worker.pid for worker in workers))
    guard.resume()
    eventually(lambda: unit.log.count("while its unit was stopping") >= 2, "both exits are logged")
    child.send_signal(signal.SIGUSR1)
    unit.await_end()
    assert "WARNING" not in unit.log


def await_handler(guard):
    """Wait until the guard is in charge, and has therefore installed its handler."""
    control = Path(f"/proc/{guard.pid}/fd/{LOCK_DESCRIPTOR}")
    with control.open("rb") as file:
        eventually(lambda: is_locked(file.fileno(), IN_CHARGE), "the guard is in charge")


@pytest.mark.skipif(os.geteuid() != 0, reason="only a guard that is root has a second thread")
def test_guard_stops_whichever_of_its_threads_is_signaled(unit, name):
    unit.start("-c", PRELUDE + "cluster = dsm.open(name, stripes=16)\nawait_stop()", name)
    unit.expect("ready")
    [guard] = unit.find("guard.py")
    await_handler(guard)
    with open(f"/proc/{guard.pid}/fd/{LOCK_DESCRIPTOR}", "rb") as control:
        os.kill(guard.threads()[1].id, signal.SIGTERM)
        eventually(lambda: read_stops(control.fileno()), "the stop begins")


@pytest.mark.parametrize("ending", ["close", "SIGTERM"])
def test_schedule_from_a_later_client_covers_the_writes_after_it_has_left(
    unit, name, tmp_path, ending
):
    saving = {"checkpoint_path": str(tmp_path), "checkpoint_interval": 3600, "restore": True}
    source = f"""
import subprocess
cluster = dsm.open(name, stripes=16)
later = f"import dsm_native as dsm; dsm.open({{name!r}}, **" + {str(saving)!r} + ").close()"
subprocess.run([sys.executable, "-c", later], check=True)
cluster["last"] = "words"
await_stop()
{"cluster.close()" if ending == "close" else "os._exit(0)"}
"""
    child = unit.start("-c", PRELUDE + source, name)
    unit.expect("ready")
    [guard] = unit.find("guard.py")
    await_handler(guard)
    if ending == "close":
        guard.kill()
    unit.terminate()
    unit.await_end()
    assert (child.wait(), segments_of(name)) == (0, [])
    with dsm.open(name, **saving) as cluster:
        assert cluster["last"] == "words"


def test_guard_reports_a_series_of_failed_checkpoints_to_syslog_once(name, monkeypatch):
    lines = []
    monkeypatch.setattr(syslog, "openlog", lambda *_: None)
    monkeypatch.setattr(syslog, "syslog", lambda _level, text: lines.append(text))
    with dsm.open(name, stripes=16, linger=0) as cluster:
        guard = Guard(cluster._handle.descriptor, 1)
        monkeypatch.setattr(Guard, "interval_s", 1)
        guard.cluster, results = name, []
        for code in ("raise OSError('disk full')", "exit(1)", "", "exit(3)"):
            guard.command = [sys.executable, "-c", code]
            results.append(guard.save())
    assert results == [False, False, True, False]
    start = f"cannot save cluster {name!r}: "
    assert all("--no-checkpoint" in line for line in lines)
    assert [line.partition(";")[0] for line in lines] == [
        start + "OSError: disk full",
        start + "exit status 3",
    ]


def test_commands_on_a_stopped_unit_show_no_client_and_start_none(unit, name, capsys, monkeypatch):
    source = """
jobs = dsm.open(name, nodes=1, stripes=16, linger=60).executor(detach=True)
print("id:", [jobs.submit(job).id for _ in range(2)][1], flush=True)
await_stop()
"""
    run_until_stopped(unit, name, source, "job runs")
    for verb, *options in (["stat"], ["top", "--once"], ["metrics"]):
        assert main([verb, name, *options]) == 0
    output = capsys.readouterr().out
    assert "client: pid" not in output
    assert ", 0 other processes" in output
    assert re.search(r"^dsm_processes\S* 1$", output, re.MULTILINE)
    interrupt = DetachedFuture.interrupt

    def interrupt_after_a_pause(future, force):
        time.sleep(0.5)
        return interrupt(future, force)

    starts = []
    monkeypatch.setattr(registry, "start", lambda _handle, key, *_: starts.append(key))
    monkeypatch.setattr(DetachedFuture, "interrupt", interrupt_after_a_pause)
    assert main(["cancel", name, re.search(r"\w{12}-\w{16}-\w{16}", unit.log)[0]]) == 0
    assert not starts
