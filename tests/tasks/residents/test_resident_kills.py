"""Random kills of submitters, nodes, keepers and actors lose no accepted task and hang no call."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import signal
import time
from concurrent import futures

import psutil
import pytest
from campaigns import choose_seed, length
from journal import Journal
from processes import eventually, node_pids, started

import dsm_native as dsm
from dsm_native._cluster.expiry import describe_hold
from dsm_native._native.primitives.sync import named_objects
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync import queues
from dsm_native._tasks.residents import actor_records, ledger, registry, shared_parts
from dsm_native._tools.cli import service

TIMEOUT_S = 120  # two intervals of the sweep that deletes what a killed submitter has left
BATCH_MAX = 4  # of Journal.scale
VICTIMS = ("submitter", "node", "keeper", "actor")

SUBMITTER = """
import dsm_native as dsm, itertools, os, sys, time
cluster = dsm.attach(sys.argv[1])
jobs, accepted = cluster.executor(detach=True, retries=1000), cluster.region("accepted")
journal = cluster.actor(name="journal")

def work(number, padding):
    time.sleep(0.002)
    return number, os.urandom(8)

for number in itertools.count():
    accepted[jobs.submit(work, number, bytes(40_000 + number % 3)).id] = number
    journal.later(bytes(40_000 + number % 3))
    time.sleep(0.02)
"""


def residents_of(name):
    return [
        process.pid
        for process in psutil.process_iter(["cmdline"])
        if {registry.PROGRAM, name} <= {*(process.info["cmdline"] or ())}
    ]


def pids_of(victim, cluster, submitter):
    if victim in ("submitter", "node"):
        return [submitter.pid] if victim == "submitter" else node_pids(cluster.name)
    records = registry.read_all(cluster._handle)
    return [
        record.process[0]
        for key, record in records.items()
        if key.startswith(victim) and record.process[0] in residents_of(cluster.name)
    ]


def leftovers(handle):
    names = (ledger.CALLS, ledger.RUNS, registry.RECORDS, actor_records.CONSTRUCTORS, queues.REGION)
    names += (ledger.RECEIPTS, shared_parts.PARTS, shared_parts.COUNTS, shared_parts.HOLDERS)
    found = [key for name in names for key in cached_region(handle, name)]
    found += [
        name
        for kind, name, state in named_objects(handle).values()
        if kind == "queue" and state and state[0] and name.startswith(actor_records.QUEUE)
    ]
    # This process is still a caller.
    return found + list(cached_region(handle, registry.PROGRESS))[1:]


@pytest.mark.long
def test_random_kills_lose_no_accepted_task_and_leave_nothing(name):
    seed = choose_seed()
    print("seed", seed)
    rng, numbers, calls, actor_kills = random.Random(seed), itertools.count(), [], 0
    with dsm.open(name, nodes=2) as cluster:
        journal, accepted = (
            cluster.actor(Journal, name="journal", restart=True),
            cluster.region("accepted"),
        )
        methods = [journal.later, *[lambda number: journal.scale(number, 1)] * 3]
        for _ in range(length(2, 60)):
            count = len(accepted)
            with started(SUBMITTER, name) as submitter:
                eventually(lambda count=count: len(accepted) > count, "a task is accepted")
                for victim in rng.sample(VICTIMS, len(VICTIMS)):
                    time.sleep(rng.uniform(0, 0.3))  # varies the point of the kill
                    calls += [rng.choice(methods)(next(numbers)) for _ in range(200)]
                    time.sleep(rng.uniform(0, 0.002))
                    if pids := pids_of(victim, cluster, submitter):
                        actor_kills += victim == "actor"
                        with contextlib.suppress(ProcessLookupError):
                            os.kill(rng.choice(pids), signal.SIGKILL)
            assert not futures.wait(calls, TIMEOUT_S).not_done
        lost = [call for call in calls if isinstance(call.exception(), dsm.WorkerLostError)]
        assert len(lost) <= actor_kills * (BATCH_MAX + 1)  # and a call that was being taken
        assert all(call in lost or call.result() == number for number, call in enumerate(calls))
        results = {task_id: cluster.task(task_id).result(TIMEOUT_S) for task_id in accepted}
        assert {task_id: result[0] for task_id, result in results.items()} == dict(accepted.items())
        cluster.stop_actor(journal)
        eventually(lambda: not residents_of(name), "the keeper leaves")
        with contextlib.suppress(AssertionError):  # the next line shows what is left
            eventually(lambda: not leftovers(cluster._handle), "the nodes clean up", TIMEOUT_S)
        assert leftovers(cluster._handle) == []
        assert {task_id: cluster.task(task_id).result(0) for task_id in results} == results
        # A submitter may have died before it recorded a task's id.
        assert describe_hold(cluster._handle) in ("", "unread results of detached tasks")
        service.stop(name)
