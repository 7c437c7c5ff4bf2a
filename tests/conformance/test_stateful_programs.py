"""Generated programs give the local results on other hosts and in deputies."""

from __future__ import annotations

import calendar
import random
from functools import partial

import pytest
from campaigns import length
from processes import TIMEOUT_S
from runner_kinds import open_hosts_executor
from stateful_programs import generate_pool_program, generate_program, run_program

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


def compare_pools(create):
    with dsm.Cluster(1) as cluster:
        for seed in random.sample(range(1 << 30), length(10, 300)):
            source = generate_pool_program(seed)
            expected = run_program(source, cluster.executor)
            assert run_program(source, create) == expected, f"seed {seed}:\n{source}"


def test_pool_gives_the_results_of_an_executor():
    with dsm.Cluster(2) as cluster:
        compare_pools(partial(dsm.Pool, cluster=cluster))


def test_hosts_pool_gives_the_results_of_an_executor(name):
    pytest.importorskip("distributed")
    with open_hosts_executor(name, 1) as executor:
        compare_pools(partial(dsm.scale.HostsPool, executor._client, cluster=name, linger=0))


def test_nested_tasks_with_a_timeout_give_the_local_results():
    def run_nested(source):
        return run_program(source, dsm.current().executor, task_timeout=TIMEOUT_S)

    with dsm.Cluster(1) as cluster, cluster.executor(**SUNDAY) as pool:
        compare(cluster, lambda source: pool.submit(run_nested, source).result())
