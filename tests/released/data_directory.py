"""What a release saves with `data_dir`, including frozen values: data_directory.py DIR.

Never change the contents that are written here; add new ones under a new name.
"""

from __future__ import annotations

import collections
import os
import sys
from pathlib import Path

import numpy as np
import services
import stored

import dsm_native as dsm

NAME = "released_data"


def frozen_tables() -> dict[str, object]:
    return {
        "keys": stored.keys(None),
        "new keys": stored.new_keys(None),
        "large": {f"key {n}": (n, n / 2, n << 60, None, n % 2 == 0) for n in range(3000)},
        "records": {n: {"id": n, "tags": ["é…", b"\0"], "set": {n, "a"}} for n in range(20)},
        "counter": collections.Counter("mississippi"),
    }


def save(directory: Path) -> None:
    with dsm.open(NAME, data_dir=directory, nodes=1) as cluster:
        for name, table in frozen_tables().items():
            cluster[name] = dsm.freeze(table)
        cluster["arrays"] = dsm.freeze([np.arange(10_000), np.eye(3, dtype="f4")])
        for name, value in services.COUNTERS.items():
            cluster.counter(name).add(value)
        cluster.atomic("atomic", "int64", 3).store(7, 1)
        jobs = cluster.queue("jobs", maxsize=9, acknowledge=True)
        for job in "acknowledged", "held", "waiting":
            jobs.put(job)
        jobs.take().ack()
        jobs.take()
        task = cluster.executor(detach=True, result_ttl=100 * 365 * 86400).submit(pow, 2, 10)
        task.result()
        cluster["task"] = task.id


def check(directory: Path) -> None:
    with dsm.open(NAME, data_dir=directory) as cluster:
        for name, table in frozen_tables().items():
            for found in cluster[name], cluster.default.view(name):
                assert isinstance(found, dsm.FrozenDict)
                assert [*found] == [*table], name
                assert {key: found[key] for key in table} == table, name  # by the stored hashes
        assert [it.tolist() for it in cluster["arrays"]] == [[*range(10_000)], np.eye(3).tolist()]
        assert {key: cluster.counter(key).get() for key in services.COUNTERS} == services.COUNTERS
        assert [*map(cluster.atomic("atomic").load, range(3))] == [0, 7, 0]
        jobs = cluster.queue("jobs")
        assert (jobs.maxsize, jobs.qsize()) == (9, 2)
        taken = [jobs.take(), jobs.take()]
        assert [(it.item, it.delivery_count) for it in taken] == [("held", 2), ("waiting", 1)]
        assert cluster.task(cluster["task"]).result(60) == 1024


if __name__ == "__main__":
    os.environ.clear()  # a detached task is saved with its submitter's variables
    save(Path(sys.argv[1]))
