"""A job scheduler on a queue with priorities, compared with a table of SQLite in /dev/shm.

Two workers take jobs by deadline. A tenth of the jobs fail once and return after a delay, and one
worker is killed while it holds a job, and replaced. The time includes the puts of all jobs.
"""

import contextlib
import multiprocessing
import os
import random
import signal
import sqlite3
import statistics
import tempfile
import time
from collections.abc import Callable, MutableSequence

import dsm_native
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, interleave, ratio
from benches.harness.targets import Target

FORK = multiprocessing.get_context("fork")
RETRY_S = 0.001
TAKE = """UPDATE jobs SET owner = ?, tries = tries + 1 WHERE id = (
    SELECT id FROM jobs WHERE owner IS NULL AND due <= ? ORDER BY deadline LIMIT 1
) RETURNING id, tries"""


class Scheduler:
    """One run. A subclass stores the jobs."""

    def __init__(self, deadlines: list[float]) -> None:
        self.deadlines = deadlines
        self.done: MutableSequence[int] = FORK.RawArray("B", len(deadlines))

    def fill(self) -> None:
        raise NotImplementedError

    def work(self, is_doomed: bool) -> None:
        raise NotImplementedError

    def reclaim(self, pid: int) -> None:
        """Requeue the job of a killed worker."""

    def process(self, job: int, tries: int, dies: bool) -> bool:
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)
        if job % 10 == 0 and tries == 1:
            return False
        self.done[job] += 1
        return True

    def time(self) -> float:
        started = time.perf_counter_ns()
        self.fill()
        workers = [FORK.Process(target=self.work, args=(flag,)) for flag in (True, False, False)]
        doomed, other, replacement = workers
        doomed.start()
        other.start()
        doomed.join()
        self.reclaim(doomed.pid)
        replacement.start()
        other.join()
        replacement.join()
        elapsed = time.perf_counter_ns() - started
        assert set(self.done) == {1}
        return elapsed


class OnQueue(Scheduler):
    def __init__(self, deadlines: list[float], jobs: dsm_native.Queue) -> None:
        super().__init__(deadlines)
        self.jobs = jobs

    def fill(self) -> None:
        for job, deadline in enumerate(self.deadlines):
            self.jobs.put(job, priority=deadline)
        self.jobs.shutdown()

    def work(self, is_doomed: bool) -> None:
        last = len(self.deadlines) // 10 if is_doomed else -1
        with contextlib.suppress(dsm_native.QueueShutDownError):
            while True:
                delivery, last = self.jobs.take(), last - 1
                if self.process(delivery.item, delivery.delivery_count, last == 0):
                    delivery.ack()
                else:
                    delivery.nack(delay=RETRY_S)


class OnSQLite(Scheduler):
    def __init__(self, deadlines: list[float], path: str) -> None:
        super().__init__(deadlines)
        self.path = path

    def connect(self) -> contextlib.closing[sqlite3.Connection]:
        database = sqlite3.connect(self.path, timeout=60, isolation_level=None)
        database.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF")
        return contextlib.closing(database)

    def fill(self) -> None:
        with self.connect() as database:
            database.executescript(
                """CREATE TABLE jobs (id INTEGER PRIMARY KEY, deadline, due, tries, owner);
                CREATE INDEX waiting ON jobs (deadline) WHERE owner IS NULL; BEGIN"""
            )
            rows = enumerate(self.deadlines)
            database.executemany("INSERT INTO jobs VALUES (?, ?, 0, 0, NULL)", rows)
            database.execute("COMMIT")

    def work(self, is_doomed: bool) -> None:
        last, pid = len(self.deadlines) // 10 if is_doomed else -1, os.getpid()
        with self.connect() as database:
            while True:
                rows, last = database.execute(TAKE, (pid, time.monotonic())).fetchall(), last - 1
                if not rows:
                    if not database.execute("SELECT 1 FROM jobs LIMIT 1").fetchall():
                        return
                    time.sleep(RETRY_S)
                elif self.process(*rows[0], last == 0):
                    database.execute("DELETE FROM jobs WHERE id = ?", rows[0][:1])
                else:
                    retry = time.monotonic() + RETRY_S, rows[0][0]
                    database.execute("UPDATE jobs SET owner = NULL, due = ? WHERE id = ?", retry)

    def reclaim(self, pid: int) -> None:
        with self.connect() as database:
            database.execute("UPDATE jobs SET owner = NULL WHERE owner = ?", (pid,))


def make_schedulers(cluster: dsm_native.Cluster, jobs: int) -> dict[str, Callable]:
    chance = random.Random(1)
    deadlines = [chance.random() for _ in range(jobs)]

    def ours() -> tuple[float, float]:
        queue = cluster.queue("jobs", acknowledge=True)
        elapsed = OnQueue(deadlines, queue).time()
        queue.delete()
        return elapsed, elapsed

    def peer() -> tuple[float, float]:
        with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
            elapsed = OnSQLite(deadlines, f"{folder}/jobs").time()
        return elapsed, elapsed

    return {"ours": ours, "peer": peer}


def hold_items(cluster: dsm_native.Cluster, count: int) -> Callable:
    """Return a contender that times a put and a get while `count` items wait."""
    queue, chance, calls = cluster.queue(f"{count} items"), random.Random(2), 5000
    for item in range(count):
        queue.put(item, priority=chance.random())

    def run() -> tuple[float, float]:
        priorities = [chance.random() for _ in range(calls)]
        started = time.perf_counter_ns()
        for priority in priorities:
            queue.put(0, priority=priority)
            queue.get()
        return ((time.perf_counter_ns() - started) / calls,) * 2

    return run


TARGETS = (
    Target("scheduler", "two workers take jobs by deadline, with failures / SQLite", 0.6, 0.4),
    Target("priority_growth", "put and get by priority, a million items / a thousand", None, None),
)
COMPARISONS = (
    Comparison(
        "Two workers take 20,000 jobs by deadline, with retries and a kill",
        "scheduler",
        "ours",
        {"peer": "SQLite in `/dev/shm`"},
    ),
)


def measure(quick: bool) -> Findings:
    found, rounds = Findings(), 3 if quick else 7
    with dsm_native.open(f"scheduler{os.getpid()}") as cluster:
        schedulers = make_schedulers(cluster, 1000 if quick else 20_000)
        taken = found.raw["scheduler"] = interleave(schedulers, rounds)
        medians = [statistics.median(taken[side]) / 1e6 for side in schedulers]
        note = "{:,.0f} ms against {:,.0f} ms".format(*medians)
        found.figures["scheduler"] = ratio(taken["ours"], taken["peer"], note)
        sizes = {"many": 10_000 if quick else 1_000_000, "few": 1000}
        queues = {side: hold_items(cluster, count) for side, count in sizes.items()}
        taken = found.raw["priority_growth"] = interleave(queues, rounds)
        medians = [statistics.median(taken[side]) / 1000 for side in sizes]
        note = "{:,.2f} µs against {:,.2f} µs".format(*medians)
        found.figures["priority_growth"] = ratio(taken["many"], taken["few"], note)
    return found
