"""No sweep removes a cluster before its linger time, in whichever PID namespace it was used."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys

import psutil
import pytest
from processes import await_exit, environment, expect_line

import dsm_native as dsm
from dsm_native._base.lifetime.stale_segments import FOLDER, clean_expired, control_of
from dsm_native._cluster.settings import ClusterSettings
from dsm_native._native.lifetime import header
from dsm_native._tools.cli import service

CONTAINER = ["unshare", "--pid", "--fork", "--mount-proc"]
CONTAINER += ["--map-current-user"] * bool(os.getuid())
SERVICE = """
import os, sys, dsm_native as dsm
for _ in range(3):
    os.fork()
cluster = dsm.open(sys.argv[1], stripes=16, linger=None)
cluster.default.add("workers")
cluster.queue("jobs").put("job")
cluster.lock("held").acquire(blocking=False)
os.write(1, b"ready\\n")
input()
"""


@contextlib.contextmanager
def run_container(name):
    """Run eight workers in a new PID namespace, and kill them all afterward."""
    if subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode:
        pytest.xfail("this system refuses PID namespaces")
    command, pipe = [*CONTAINER, sys.executable, "-c", SERVICE, name], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment()) as outer:
        for _ in range(8):
            expect_line(outer, "ready")
        yield
        (first,) = psutil.Process(outer.pid).children()
        first.kill()
        await_exit(first.pid)


def test_cluster_of_a_killed_container_is_adopted_and_that_of_a_running_one_is_not(name):
    for workers in (8, 16):
        with run_container(name):
            clean_expired()
            with pytest.raises(dsm.UsageError, match="PID namespace"):
                dsm.open(name)
        clean_expired()
        with dsm.open(name) as cluster:
            assert cluster["workers"] == cluster.queue("jobs").qsize() == workers
            assert cluster.lock("held").acquire(blocking=False)
    with dsm.open(name, linger=0) as cluster:
        assert cluster.submit(abs, -1).result() == 1
        assert cluster.check().clean


def test_opener_that_lost_the_race_does_not_replace_a_lingering_cluster(name):
    with dsm.open(name, stripes=16, linger=None) as cluster:
        cluster["key"] = 1
    with pytest.raises(dsm.ClusterExistsError):
        ClusterSettings().create(name, owned=False)
    with dsm.open(name, linger=0) as cluster:
        assert cluster["key"] == 1


def test_detached_cluster_without_processes_gets_no_end_time(name):
    handle = ClusterSettings(stripes=16).create(name, owned=True)
    handle.detach()
    handle.close()
    clean_expired()
    with open(f"{FOLDER}/{control_of(name)}", "rb") as file:
        assert header.read_seconds(file.fileno(), "ends") == 0
    service.stop(name)
