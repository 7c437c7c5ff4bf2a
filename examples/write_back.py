"""Update counters in a write-back cache over an SQLite table without losing a change.

The workers update the cache, and one of them periodically saves the changes to the table. Some
workers are killed while updating or saving.
"""

import os
import signal
import tempfile
import time
from pathlib import Path

import dsm_native as dsm


class Counted(dsm.stores.SQLite):
    """The table; it counts the rows that are written."""

    def update(self, rows):
        super().update(rows)
        dsm.open("example.visits").default.add("rows written", len(rows))


def work(visits, numbers):
    for number in numbers:
        visits.add(f"page {number % 10}")


def start_worker(visits, numbers, dies):
    pid = os.fork()
    if pid == 0:
        work(visits, numbers)
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)
        os._exit(0)
    return pid


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, dsm.open("example.visits") as cluster:
        table = Counted(Path(folder) / "visits.db")
        visits = cluster.cache("visits", store=table, write="back", flush_delay=0.1)
        start = time.monotonic()
        workers = [start_worker(visits, range(1000), dies=n > 0) for n in range(4)]
        killed = sum(os.waitpid(pid, 0)[1] == signal.SIGKILL for pid in workers)
        seconds = time.monotonic() - start
        print(f"4000 visits counted in {seconds:.2f} s, {killed} workers killed")
        visits.flush()
        agrees = dict(table) == {f"page {number}": 400 for number in range(10)}
        written = cluster["rows written"]
        print(f"the table agrees: {agrees}, after {written} writes of rows in place of 4000")
