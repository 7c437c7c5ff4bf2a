"""Recorded runs of real processes satisfy each level and protocol under faults.

Nodes and clients are killed. Nodes are stopped, added and removed. Links are cut, slow, lossy and
duplicating.

DSM_LEVEL_ROUNDS sets the faults per level (default 20). DSM_LEVEL_OPERATIONS repeats runs until
that many operations were checked. DSM_KILL_SEED repeats the faults of a run.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from pathlib import Path

import pytest
from campaigns import choose_seed, length
from processes import environment
from trace_invariants import INVARIANTS, check_trace

import dsm_native as dsm
from dsm_native._tools.chaos import injectors
from dsm_native._tools.chaos.levels import (
    CONSENSUS_PROTOCOLS,
    LEVELS,
    check_history,
    open_level,
    own_region,
    region_name,
)

ROUNDS = length(20, 200, "DSM_LEVEL_ROUNDS")
OPERATIONS = int(os.environ.get("DSM_LEVEL_OPERATIONS", "100"))
SEED = choose_seed()
CLIENTS = Path(__file__).with_name("replica_clients.py")
AT_ONCE = 3


def stop(victim: injectors.Victim) -> None:
    for node in victim.draw.sample(nodes := victim.alive(), min(1, len(nodes))):
        victim.cluster.faults.pause(node.id)
        time.sleep(victim.draw.random() * 0.4)
        victim.cluster.faults.resume(node.id)


@contextlib.contextmanager
def clients(*words):
    """Run clients during the block. Yield a function that kills one and starts another."""

    def start(seed):
        command = [sys.executable, CLIENTS, *words, str(seed)]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(command, env=environment(), text=True, **pipes)

    def kill(draw):
        which = draw.randrange(AT_ONCE)
        os.kill(killed := pids[which], signal.SIGKILL)
        pids[which] = int(running[which].stdout.readline())
        return killed

    (go_on := words[1] / "go on").touch()
    running = [start(seed) for seed in range(AT_ONCE)]
    try:
        pids = [int(each.stdout.readline()) for each in running]
        yield kill
    finally:
        go_on.unlink()
        told = [each.communicate(timeout=60)[1] for each in running]
        assert not any(told), "".join(told)


@contextlib.contextmanager
def traced(region):
    """The messages that pass meanwhile."""
    seen, over = [], threading.Event()

    def listen():
        while isinstance(region, dsm.ConsensusRegion) and not over.is_set():
            seen.extend(region.trace(0.5))

    thread = threading.Thread(target=listen)
    thread.start()
    try:
        yield seen
    finally:
        over.set()
        thread.join()


def one_run(name: str, folder: Path, level: str, draw: random.Random) -> int:
    """Return the number of operations that were checked."""
    with dsm.Cluster(nodes=3, name=name, stripes=64, faults=True) as cluster:
        region = open_level(cluster, level)
        faults = {injectors.links: 80, injectors.kill: 12, stop: 4, injectors.remove: 2}
        if level in CONSENSUS_PROTOCOLS:
            faults[lambda _: region.readmit(60)] = 1
        with traced(region) as messages, clients(name, folder, level) as kill_client:
            victim = injectors.Victim(cluster, draw, kill_client, 3)
            for fault in draw.choices([*faults], [*faults.values()], k=ROUNDS):
                time.sleep(draw.random() * 0.06)
                with contextlib.suppress(dsm.NodeLostError):  # it has ended just before
                    fault(victim)
            cluster.links.heal()
        operations, wrong = check_history(cluster, folder, level)
        assert not wrong
        if level in CONSENSUS_PROTOCOLS:
            assert messages
            check_trace(level, messages)
        report = cluster.check()
        assert report.clean, report.messages
    return operations


@pytest.mark.timeout(300 + ROUNDS + OPERATIONS // 200)
@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.long
@pytest.mark.sampled(3)
def test_histories_satisfy_their_level(name, tmp_path_factory, level):
    print(f"DSM_KILL_SEED={SEED}")
    draw, operations, rounds = random.Random(f"{SEED} {level}"), 0, 0
    while operations < OPERATIONS:
        operations += one_run(name, tmp_path_factory.mktemp(level), level, draw)
        rounds += ROUNDS
    print(f"{level}: {operations:,} operations, {rounds:,} faults")


@pytest.mark.timeout(300 + ROUNDS)
@pytest.mark.parametrize("level", ["sequential", "causal", "eventual"])
@pytest.mark.sampled(1)
def test_histories_hold_with_dropped_updates_and_long_partitions(name, tmp_path, level):
    print(f"DSM_KILL_SEED={SEED}")
    draw = random.Random(f"{SEED} {level} repairs")
    with dsm.Cluster(nodes=3, name=name, stripes=64, faults=True) as cluster:
        region = own_region(cluster, region_name(level), consistency=level, interval=0.02)

        def drop(_victim):
            cluster.faults.drop_updates(region, draw.randrange(3), draw.choice([1, 5, 50]))

        def outrun_the_log(_victim):
            cluster.links.partition([0, 1], [2])
            region.at(0).update((f"filler {number}", draw.random()) for number in range(1200))
            cluster.links.heal()

        faults = {drop: 10, outrun_the_log: 4, injectors.kill: 3}
        with clients(name, tmp_path, level) as kill_client:
            victim = injectors.Victim(cluster, draw, kill_client, 3)
            outrun_the_log(victim)
            for fault in draw.choices([*faults], [*faults.values()], k=max(ROUNDS // 12, 16)):
                time.sleep(draw.random() * 0.04)
                with contextlib.suppress(dsm.NodeLostError):
                    fault(victim)
        for node in region.members:
            cluster.faults.drop_updates(region, node, 0)
        region.anti_entropy()
        operations, wrong = check_history(cluster, tmp_path, level)
        assert not wrong
        assert operations
        assert region._stats()["anti_entropy"]["keys_repaired"]


@pytest.mark.parametrize(
    ("protocol", "broken", "said"),
    [
        ("raft", "election safety", ["heartbeat term=1", "heartbeat term=1 from_seat=1"]),
        ("raft", "one vote", ["vote_reply term=1 to_seat=1", "vote_reply term=1 to_seat=2"]),
        ("raft", "terms", ["append_reply term=2", "append_reply term=1"]),
        ("raft", "log matching", ["append entry_term=1 entry=8", "append entry_term=1 entry=9"]),
        ("raft", "append-only", ["append index=1 log_term=1", "append index=1 log_term=2"]),
        ("raft", "completeness", ["append entry_term=1 commit=1", "append term=2 entry_term=2"]),
        ("paxos", "promise kept", ["promise ballot=2", "accepted ballot=1"]),
        ("paxos", "promise kept", ["accepted ballot=1", "promise ballot=2"]),
        ("paxos", "one value", ["accept value=1", "accept value=2"]),
        ("paxos", "agreement", ["chosen value=1", "chosen value=2"]),
        ("two_phase_commit", "atomicity", ["commit", "abort"]),
        ("two_phase_commit", "agreement", ["commit transaction=1", "commit transaction=2"]),
    ],
)
def test_falsified_trace_is_refused(protocol, broken, said):
    messages = [
        (kind, Counter({word.split("=")[0]: int(word.split("=")[1]) for word in words}))
        for kind, *words in map(str.split, said)
    ]
    INVARIANTS[protocol](messages[:1])
    with pytest.raises(AssertionError, match=broken):
        INVARIANTS[protocol](messages)
