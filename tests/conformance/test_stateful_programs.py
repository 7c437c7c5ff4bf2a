"""Generated programs give the local results on other hosts and in deputies."""

from __future__ import annotations

import calendar
import random
import subprocess
import sys
from functools import partial

import pytest
from campaigns import length
from processes import TIMEOUT_S
from runner_kinds import open_hosts_executor
from stateful_programs import DEFINITIONS, generate_pool_program, generate_program, run_program

import dsm_native as dsm

SUNDAY = {"initializer": calendar.setfirstweekday, "initargs": (calendar.SUNDAY,)}
pytestmark = pytest.mark.long


def compare(cluster, run):
    for seed in random.sample(range(1 << 30), length(10, 300)):
        source = generate_program(seed)
        assert run(source) == run_program(source, cluster.executor), f"seed {seed}:\n{source}"


def test_hosts_executor_gives_the_local_results(name):
    pytest.importorskip("distributed")
    with dsm.Cluster(1) as cluster, open_hosts_executor(name, 1) as pool:
        compare(cluster, lambda source: run_program(source, pool.executor))


def test_hosts_pool_keeps_state_as_the_standard_pool_does(name):
    pytest.importorskip("distributed")
    ending = "import multiprocessing as mp\nprint(run(mp.get_context('fork').Pool(1, **OPTIONS)))"
    with open_hosts_executor(name, 1) as executor:
        create = partial(dsm.scale.HostsPool, executor._client, cluster=name, nodes=1, linger=0)
        for seed in random.sample(range(1 << 30), length(5, 200)):
            source = generate_pool_program(seed)
            words = [sys.executable, "-c", DEFINITIONS + source + ending]
            expected = subprocess.check_output(words, text=True, timeout=TIMEOUT_S)
            assert f"{run_program(source, create)}\n" == expected, f"seed {seed}:\n{source}"


def test_nested_tasks_with_a_timeout_give_the_local_results():
    def run_nested(source):
        return run_program(source, dsm.current().executor, task_timeout=TIMEOUT_S)

    with dsm.Cluster(1) as cluster, cluster.executor(**SUNDAY) as pool:
        compare(cluster, lambda source: pool.submit(run_nested, source).result())
