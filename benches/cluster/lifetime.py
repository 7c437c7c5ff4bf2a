"""The time to open and close a cluster of four nodes.

It runs from `Cluster(...)` to the return of `close()`. That covers creating the segments, starting,
attaching and stopping four interpreters, and removing everything.
"""

import time

import dsm_native
from benches.harness.rounds import Findings, spread
from benches.harness.targets import Target

NODES = 4


def lifetimes(rounds: int) -> Findings:
    opened, whole = [], []
    for _ in range(rounds):
        started = time.perf_counter()
        with dsm_native.Cluster(nodes=NODES):
            opened.append(time.perf_counter() - started)
        whole.append(time.perf_counter() - started)
    note = f"slowest {max(whole):.2f} s; opening alone {spread(opened).value:.2f} s"
    found = Findings(raw={"lifetime_s": {"opened": opened, "opened and closed": whole}})
    found.figures["lifetime"] = spread(whole, note)
    return found


TARGETS = (Target("lifetime", "opening and closing a cluster of 4 nodes", 0.8, None, "s"),)


def measure(quick: bool) -> Findings:
    return lifetimes(rounds=2 if quick else 7)
