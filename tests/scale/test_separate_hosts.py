"""Hosts that have their own /dev/shm and their own processes, as real machines do."""

from __future__ import annotations

import contextlib
import re
import subprocess
from pathlib import Path

import numpy as np
import pytest
from dask_hosts import start_host, start_scheduler
from etcd_members import etcd
from processes import eventually, started
from test_broadcast import locate

import dsm_native as dsm
from dsm_native.scale import HostsExecutor
from dsm_native.scale._encoding import Needs

ROOT = Path(__file__).parents[2]
# As `sitecustomize`, this pauses the example's `predict` until the test creates the file "open".
GATE = """
import pathlib, time, numpy
def argmax(array, folder=pathlib.Path(__file__).parent):
    (folder / "reached").touch()
    while not (folder / "open").exists():
        time.sleep(0.02)
    return array.argmax()
numpy.argmax = argmax
"""


@pytest.fixture
def client():
    with start_scheduler() as connected:
        yield connected


def move_example():
    """Return the example with the changes that the guide shows."""
    source = (ROOT / "examples/batch_scoring.py").read_text()
    patch = re.findall(r"```diff\n(.*?)```", (ROOT / "docs/machines.md").read_text(), re.S)[-1]
    old, new = (re.findall(rf"^\{sign}(.*\n)", patch, re.M) for sign in "-+")
    assert len(old) <= len(new) <= 3
    assert "".join(old) in source
    return source.replace("".join(old), "".join(new))


def test_example_survives_the_loss_of_a_host_and_of_the_leader(client, tmp_path):
    left, right = tmp_path / "left", tmp_path / "right"
    for folder in (left, right):
        folder.mkdir()
        (folder / "sitecustomize.py").write_text(GATE)
    with etcd() as members, start_host(client, left) as victim, start_host(client, right):
        source = move_example().replace("scheduler:8786", client.scheduler.address)
        # An election can take long on an overloaded machine.
        source = source.replace('etcd://a,b,c/scoring"', f'{members.address}/s", lock_timeout=60')
        client.wait_for_workers(2, timeout=90)
        with started(source) as program:
            for folder in (left, right):
                eventually((folder / "reached").exists, "each host has a job", timeout_s=90)
            victim.kill()
            leaders = []
            eventually(lambda: leaders.append(members.leader(0)) or leaders[-1] is not None, "led")
            members.kill(leaders[-1])
            (right / "open").touch()
            lines = program.stdout.read().splitlines()
    assert lines == ["24 jobs in 25 attempts", "every label is right: True"]


def test_late_host_shares_one_copy_and_refuses_local_handles(client, name, tmp_path):
    with dsm.open(name, nodes=1) as here, HostsExecutor(client, cluster=name, nodes=1) as pool:
        model, counter = pool.broadcast(np.ones(100_000)), here.counter("done")
        with start_host(client, tmp_path, workers=2), contextlib.ExitStack() as stack:
            stack.callback(pool.abandon)  # after a failure, no host is left for the calls
            client.wait_for_workers(2, timeout=90)
            calls = [pool.at(host=worker).submit(locate, model) for worker in pool.hosts]
            ((_, inode, file),) = {call.result() for call in calls}
            listing = ["find", "/proc", "-maxdepth", "3", "-lname", f"{file}*"]
            listing += ["-path", "*/fd/*", "-exec", "stat", "-Lc%i", "{}", "+"]
            found = pool.submit(subprocess.run, listing, capture_output=True, text=True).result()
            assert set(found.stdout.split()) == {inode}

            with pytest.raises(dsm.UsageError, match=rf"\(Counter\) of cluster {name!r}"):
                list(pool.map(lambda _: counter.add(), range(3)))
            with pytest.raises(dsm.UsageError, match=r"\(Lock\).*etcd"):
                pool.submit(lambda: dsm.current().lock("theirs")).result()


def test_every_kind_of_local_handle_is_recognized(name):
    with dsm.open(name, nodes=1) as here, dsm.Manager(cluster=here) as manager:
        kinds = "region cache lock condition event semaphore queue channel counter atomic"
        handles = [getattr(here, kind)(kind) for kind in kinds.split()]
        handles += [here, here.array("array", 1), here.barrier("barrier", 1), manager.dict()]
        handles += [here.default.lock("key"), here.executor(), here.executor(detach=True)]
        for handle in handles:
            needs = Needs(None)
            needs.split(lambda nested=(handle,): nested)
            assert {cluster for _, cluster, _ in needs.handles} == {name}, handle
