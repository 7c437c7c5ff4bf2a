"""Run a pipeline of dependent tasks with a timeout and a memory limit.

Each source is loaded, cleaned and summarized by three tasks. The program submits all of them at
once, and no thread waits in between. One source hangs and one needs too much memory. Their errors
reach the end of their own pipelines, and the other sources are unaffected.
"""

import time

import numpy as np

import dsm_native as dsm

ROWS = {"north": 500_000, "hanging": 1, "south": 250_000, "huge": 1_000_000_000}


def load(source):
    if source == "hanging":
        time.sleep(3600)
    return np.arange(ROWS[source], dtype=float)


def clean(values, below):
    return values[values < below]


def summarize(values):
    return f"{len(values)} rows, mean {values.mean()}"


def main():
    with dsm.Cluster(nodes=2) as cluster:
        loading = cluster.executor(task_timeout=3, memory_limit="500M")
        summaries = {}
        for source in ROWS:
            values = loading.submit(load, source)  # the array stays in shared memory
            summaries[source] = cluster.submit(summarize, cluster.submit(clean, values, 300_000))
        for source, summary in summaries.items():
            try:
                print(f"{source}: {summary.result()}")
            except dsm.TaskTimeoutError:
                print(f"{source}: timed out")
            except MemoryError:
                print(f"{source}: exceeded the memory limit")


if __name__ == "__main__":
    main()
