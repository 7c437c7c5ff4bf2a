"""The first screen of the README: a process is killed in the middle of its work, the data stay."""

import os
import signal

import dsm_native as dsm

cluster = dsm.open("shop")  # joins the cluster of that name, or makes it
pages = cluster.region("pages")  # works like a dict, in every process


def visit(number):  # runs in other processes, on all processors
    if number == 500 and pages.add("tries") == 1:
        os.kill(os.getpid(), signal.SIGKILL)  # kill -9: no handler, no clean-up
    return pages.add("visits")


answers = cluster.map(visit, range(1000))
print(len(answers), "answers,", pages["visits"], "visits; number 500 took", pages["tries"], "tries")
