"""The README example: a worker is killed during a task, and no data or result is lost."""

import os
import signal

import dsm_native as dsm

cluster = dsm.Cluster()  # private to this program, and removed at its exit
pages = cluster.region("pages")  # a dict that all its processes share


def visit(number):  # runs in worker processes, on all CPUs
    if number == 500 and pages.add("tries") == 1:
        os.kill(os.getpid(), signal.SIGKILL)  # kill -9: no handler, no clean-up
    return pages.add("visits")


answers = cluster.map(visit, range(1000), retries=1)  # an item may run twice
print(len(answers), "answers,", pages["visits"], "visits; number 500 took", pages["tries"], "tries")
