"""SIGTERM for all processes of a unit ends them, and a stop loses no write."""

from __future__ import annotations

import itertools
import re
import time
from functools import partial

import pytest
from processes import await_exit, await_removal, segments_of
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native.cli import main
from dsm_native.cli.service import stop
from dsm_native.residents import registry
from dsm_native.residents.detached import DetachedFuture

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
    cluster.actor(dict, name="model")
    cluster.executor(detach=True).submit(job)
    await_stop()
    time.sleep(1.5)
    assert cluster.stats()["actors"][0]["pid"] is None
"""
    run_until_stopped(unit, name, source, "job runs")
    assert unit.log.count("job runs") == 1
    assert bool(segments_of(name)) == ("linger" in opening)


def test_calls_that_a_draining_client_awaits_succeed_and_leave_no_process(unit, name):
    source = """
cluster = dsm.open(name, nodes=1, stripes=16, linger=None)
model = cluster.actor(dict, ({1: 2},), name="model")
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

dsm.open(name, stripes=16, linger=60)  # its guard knows no schedule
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
        cluster.actor(lambda: write, name="writer")()
        pid = cluster.stats()["actors"][0]["pid"]
        cluster.default.wait("count", newer_than=0)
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
