"""Every protocol except Raft under faults, over 200 seeds each.

Runs are deterministic, check every invariant and meet every fault, and a planted failure shrinks to
a short trace. test_raft_seeds.py covers Raft. `make sim` runs the same trials for minutes.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from campaigns import length
from paxos_trial import RegisterTrial
from trials import TRIALS
from two_phase_trial import TwoPhaseTrial

from dsm_native.testing.invariants import InvariantError
from dsm_native.testing.paxos_node import RegisterNode
from dsm_native.testing.shrink_plan import failure_of, shrink, story
from dsm_native.testing.simulator import Counts

SEEDS = length(100, 200)
PER_TEST = 50
HERE = [name for name in TRIALS if name != "raft"]
# These faults do not apply to a protocol whose nodes write only once, or never.
NEVER_MET = {"failure detector": {"writes_lost"}, "two-phase commit": {"writes_lost"}}


@pytest.mark.sampled(3)
@pytest.mark.long
@pytest.mark.parametrize("first", range(0, SEEDS, PER_TEST))
@pytest.mark.parametrize("name", HERE)
def test_invariants_hold_under_faults(name, first):
    total, checks, answers = Counts(), Counter(), 0
    for seed in range(first, first + PER_TEST):
        outcome = TRIALS[name](seed).run()
        total += outcome.counts
        checks.update(outcome.checks)
        answers += outcome.answers
    # The runs mean nothing unless all of it happened, and often.
    never = {kind for kind, number in vars(total).items() if number == 0}
    assert never <= NEVER_MET.get(name, set())
    assert min(checks.values()) >= PER_TEST, checks
    assert answers > PER_TEST
    assert total.crashes > PER_TEST // 2


def fingerprint(name, seed):
    trace = []
    outcome = TRIALS[name](seed).run(trace=trace)
    text = "\n".join(trace) + repr(outcome)
    return f"{name}: {hashlib.sha256(text.encode()).hexdigest()} {len(trace)}"


def test_the_same_seed_gives_the_same_run_in_every_process():
    here = [fingerprint(name, 5) for name in HERE]
    program = "from test_trials import *; print(*[fingerprint(n, 5) for n in HERE], sep='\\n')"
    path = os.pathsep.join([str(Path(__file__).parent), *sys.path])
    environment = os.environ | {"PYTHONHASHSEED": "7", "PYTHONPATH": path}
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, env=environment, check=True
    )
    assert done.stdout.splitlines() == here
    assert all(int(line.split()[-1]) > 50 for line in here), here
    assert len({line.split()[-2] for line in here}) == len(HERE)


def test_transactions_end_both_ways():
    ends = Counter()
    for seed in range(40):
        trial = TwoPhaseTrial(seed)
        trial.run()
        ends.update(outcome for outcome, _ in trial.atomicity.outcomes.values())
    assert min(ends["committed"], ends["aborted"]) > 40, ends


class ForgetfulNode(RegisterNode):
    """Restarts after a crash without the promises and values that its acceptors had saved."""

    def __init__(self, node, durable, seed, now, **options):
        kept = {key: value for key, value in durable.items() if key[0] != "acceptor"}
        super().__init__(node, kept, seed, now, **options)


def test_planted_bug_is_found_and_reported_briefly(monkeypatch):
    monkeypatch.setattr("paxos_trial.RegisterNode", ForgetfulNode)
    for seed in range(20):
        trial = RegisterTrial(seed)
        if (found := failure_of(trial.run, trial.plan)) is not None:
            break
    assert isinstance(found, InvariantError)
    plan = shrink(trial.run, trial.plan)
    trace = []
    failure = failure_of(lambda faults: trial.run(faults, trace=trace), plan)
    told = story(failure, plan, trace)
    assert len(plan) <= 2 < len(trial.plan)
    assert len(told.splitlines()) <= 50
    assert f"in the simulation of seed {seed}" in told
