"""Score blocks of data with one shared model, a job queue and a counter.

The program runs on one machine. Three changed lines move it to several (docs/machines.md), where
it survives the loss of a host and of an etcd member.
"""

import contextlib
import queue

import numpy as np

import dsm_native as dsm

JOBS, CONSUMERS = 24, 4
shop = dsm.open("scoring")
pool = shop.executor()
jobs = shop.queue("jobs", acknowledge=True)
attempts, labels = shop.counter("attempts"), shop.region("labels")


def predict(weights, job):
    block = np.random.default_rng(job).normal(size=len(weights))
    return int(np.argmax(block @ weights))


def consume(weights):  # a read-only view of this host's one copy
    while len(labels) < JOBS:  # the job of a killed consumer returns to the queue
        with contextlib.suppress(queue.Empty), jobs.take(timeout=0.2) as job:
            attempts.add()
            labels.setdefault(job, predict(weights, job))  # a repeated job changes nothing


with shop, pool:
    labels.clear()  # etcd retains the data of an earlier run
    attempts.reset()
    for job in range(JOBS):
        jobs.put(job)
    weights = np.random.default_rng(0).normal(size=(1000, 1000))
    model = pool.broadcast(weights)
    for consumer in [pool.submit(consume, model) for _ in range(CONSUMERS)]:
        consumer.result()
    print(f"{len(labels)} jobs in {attempts.get()} attempts")
    print("every label is right:", all(labels[job] == predict(weights, job) for job in range(JOBS)))
