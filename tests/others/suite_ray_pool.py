"""The tests of HostsPool on Ray, with two Ray nodes that each have their own /dev/shm."""

from __future__ import annotations

import os
import subprocess
import sys
from unittest import mock

import pytest
from campaigns import SAMPLED
from processes import environment
from small_shm import namespaces_refusal
from suite_ray import ray_hosts

pytest.register_assert_rewrite("test_hosts_pool")
from test_hosts_pool import *  # noqa: E402, F403

ON_RAY_IN_CI = ("both_pools", "killed_host", "frees_the_hosts")
if SAMPLED:
    for test in [name for name in globals() if name.startswith("test_")]:
        if not any(part in test for part in ON_RAY_IN_CI):
            del globals()[test]

RAYLET = """#!/bin/sh
exec unshare --mount {} sh -c 'mount -t tmpfs none /dev/shm && exec "$@"' sh "{}" "$@"
"""
JOB = """
import ray, dsm_native as dsm
ray.init({address!r}, log_to_driver=False, runtime_env={{"working_dir": {folder!r}}})
with dsm.scale.HostsPool(ray, nodes=1, linger=0) as pool:
    print(set(pool.map(lambda _: __import__("rates").RATE, range(2))))
"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    from ray._private import services

    if refusal := namespaces_refusal():
        pytest.xfail(f"the test needs private namespaces, which are refused: {refusal}")
    raylet = tmp_path_factory.mktemp("hosts") / "raylet"
    user = "--user --map-root-user" if os.geteuid() else ""
    raylet.write_text(RAYLET.format(user, services.RAYLET_EXECUTABLE))
    raylet.chmod(0o700)
    with mock.patch.object(services, "RAYLET_EXECUTABLE", str(raylet)), ray_hosts(1) as started:
        yield started


@pytest.mark.skipif(SAMPLED, reason="each job starts its own Ray workers")
def test_each_job_runs_the_code_of_its_runtime_env(hosts, pool, tmp_path):
    pool.map(abs, range(8))  # so that the nodes outlive the jobs
    address = hosts.client.get_runtime_context().gcs_address
    words = [sys.executable, "-c", JOB.format(address=address, folder=str(tmp_path))]
    for rate in (7, 8):
        (tmp_path / "rates.py").write_text(f"RATE = {rate}")
        assert subprocess.check_output(words, env=environment(), text=True) == f"{{{rate}}}\n"
