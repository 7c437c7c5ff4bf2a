"""Seeded mixtures of timeouts, recycling, nesting, interrupts, kills and a full store.

Each round takes random steps on one cluster, and then checks the rules of tasks against a log file.
Only every second round has kills. In the others, nothing excuses a repeated or lost task.
"""

import contextlib
import itertools
import os
import random
import signal
import time
from concurrent import futures
from dataclasses import dataclass
from functools import partial

import campaigns
import pytest
from logged_calls import guard, hold, nap, pids_of, read_log
from processes import TIMEOUT_S, node_pids

import dsm_native as dsm

LIMIT_S = 0.05
WIDTHS = {"limited": 2, "recycled": 1}


@dataclass
class Call:
    label: str
    future: futures.Future
    retries: int
    is_timed: bool = False
    data: bytes | None = None
    subtask: dict | None = None
    is_interrupted: bool = False


class Round:
    def __init__(self, cluster, log, dice):
        self.cluster, self.log, self.dice = cluster, log, dice
        self.calls, self.kills, self.numbers = [], 0, itertools.count()
        self.pools = {
            "limited": cluster.executor(WIDTHS["limited"], retries=0),
            "recycled": cluster.executor(WIDTHS["recycled"], retries=0, max_tasks_per_child=2),
        }

    def near_limit(self):
        return self.dice.uniform(0.5, 2.5) * LIMIT_S

    def add(self, kind, function, *arguments, timeout=None, **expected):
        label, pool = f"{kind}-{next(self.numbers)}", self.pools.get(kind)
        retries = 0 if pool else self.dice.choice([0, 0, 1])
        pool = pool or self.cluster.executor(retries=retries, task_timeout=timeout)
        future = pool.submit(function, self.log, label, *arguments)
        self.calls.append(Call(label, future, retries, bool(timeout), **expected))
        return self.calls[-1]

    def submit_plain(self):
        data = self.dice.randbytes(self.dice.choice([10, 300_000]))
        self.add("plain", nap, self.dice.random() * LIMIT_S, data, data=data)

    def submit_timed(self):
        self.add("timed", nap, self.near_limit(), timeout=LIMIT_S)

    def submit_limited(self):
        for kind in self.pools:
            for _ in range(3):
                self.add(kind, nap, self.dice.random() * LIMIT_S)

    def submit_nested(self):
        settings = {"retries": 0, "task_timeout": self.dice.choice([None, LIMIT_S, LIMIT_S])}
        self.add("nested", guard, nap, (self.near_limit(),), settings, subtask=settings)

    def run_map(self):
        labels = [f"item-{next(self.numbers)}" for _ in range(30)]
        seconds = [0] * len(labels)
        seconds[self.dice.randrange(len(labels))] = self.near_limit()
        settings = {"retries": 0, "task_timeout": LIMIT_S, "return_exceptions": True}
        outcomes = self.cluster.map(partial(nap, self.log), labels, seconds, **settings)
        for label, outcome in zip(labels, outcomes, strict=True):
            future = futures.Future()
            (future.set_result if type(outcome) is tuple else future.set_exception)(outcome)
            self.calls.append(Call(label, future, 0, True))

    def interrupt(self):
        running = [call for call in self.calls if call.future.running() and not call.subtask]
        for call in running[int(self.dice.random() * len(running)) :][:1]:
            call.is_interrupted = call.future.interrupt()

    def interrupt_stubborn_task(self):
        call = self.add("stubborn", hold)
        while not (pids_of(self.log, call.label) or call.future.done()):
            time.sleep(0.01)
        call.is_interrupted = call.future.interrupt(force=True)

    def fill_or_empty_store(self):
        ballast = self.cluster.default
        if len(ballast):
            ballast.clear()
            return
        for size in (1 << 20, 30_000):
            with contextlib.suppress(dsm.StoreFullError):
                for number in itertools.count():
                    ballast[size, number] = bytes(size)

    def kill(self):
        pids, share = node_pids(self.cluster.name), self.dice.random()
        with contextlib.suppress(ProcessLookupError, IndexError):
            os.kill(pids[int(share * len(pids))], signal.SIGKILL)
            self.kills += 1

    def play(self, has_kills):
        steps = [self.submit_plain, self.submit_timed, self.submit_nested, self.interrupt] * 3
        steps += [self.submit_limited, self.run_map, self.interrupt_stubborn_task]
        steps += [self.fill_or_empty_store] + [self.kill] * 2 * has_kills
        for step in self.dice.sample(steps, len(steps)):
            step()
            time.sleep(self.dice.random() * LIMIT_S)
        futures.wait([call.future for call in self.calls], 2 * TIMEOUT_S)
        for call in self.calls:
            self.check_call(call)
        for kind, width in WIDTHS.items():
            self.check_width(kind, width)

    def check_error(self, error, is_timed):
        assert isinstance(error, dsm.WorkerLostError), error
        assert is_timed if isinstance(error, dsm.TaskTimeoutError) else self.kills, error

    def check_call(self, call):
        assert call.future.done(), f"{call.label} has no outcome"
        starts = len(pids_of(self.log, call.label))
        assert starts <= 1 + (call.retries if call.is_timed or self.kills else 0), call.label
        assert len(pids_of(self.log, f"{call.label}.0")) <= starts, call.label
        assert call.future.cancelled() == call.is_interrupted, call.label
        if call.is_interrupted:
            return
        if error := call.future.exception():
            self.check_error(error, call.is_timed)
            return
        label, value = call.future.result()
        assert label == call.label
        assert pids_of(self.log, label, "end")
        if isinstance(value, BaseException):
            self.check_error(value, call.subtask["task_timeout"])
        else:
            assert value == ((f"{label}.0", None) if call.subtask else call.data)

    def check_width(self, kind, width):
        events = [entry for entry in read_log(self.log) if entry[1].startswith(kind)]
        running = 0
        for event, label, pid in events:
            if ("end", label, pid) in events:
                running += 1 if event == "start" else -1
                assert running <= width, events


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.parametrize(("is_owned", "nodes"), [(True, 3), (False, 1)])
def test_random_steps_obey_the_rules_of_tasks(name, tmp_path, is_owned, nodes):
    seed = campaigns.choose_seed()
    print(f"DSM_KILL_SEED={seed}")
    create = dsm.Cluster if is_owned else partial(dsm.open, linger=0)
    with create(name=name, nodes=nodes, segment_bytes=16 << 20) as cluster:
        for number in range(campaigns.length(2, 60, "DSM_TASK_ROUNDS")):
            dice = random.Random(f"{seed} {nodes} {number}")
            Round(cluster, str(tmp_path / str(number)), dice).play(has_kills=number % 2)
