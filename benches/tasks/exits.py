"""The CPU time of a worker's exit, with five million objects in a global and an open file.

The peer is a plain interpreter that exits with the same objects. A time runs from the end of the
last call until the process is gone.
"""

import contextlib
import subprocess
import sys
import threading
import time

import dsm_native as dsm
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

OBJECTS = 5_000_000
LOAD = """
import os, tempfile, time
records = [[number] for number in range({})]
output = tempfile.TemporaryFile("w")
output.write("row")
used = os.getpid(), time.process_time()
"""
WORKERS = {"node": "a node", "actor": "an actor"}
TARGETS = tuple(
    Target(f"exit.{name}", f"exit of {what} with 5 million objects ÷ plain Python's", 1.3, 1)
    for name, what in WORKERS.items()
)


def follow(pid: int, before: float, end) -> float:
    """Return the CPU time that a process uses after `before`, while `end` makes it exit."""
    (ending := threading.Thread(target=end)).start()
    used = before
    with contextlib.suppress(OSError):  # it has been reaped
        while True:
            used = time.clock_gettime(~pid << 3 | 2)  # the process's CPU clock
            time.sleep(0.002)
    ending.join()
    return used - before


def exit_plain(source: str) -> float:
    words = [sys.executable, "-c", source + "print(*used, flush=True); input()"]
    child = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    pid, before = child.stdout.readline().split()
    return follow(int(pid), float(before), lambda: child.communicate(b"\n"))


def exit_worker(kind: str, source: str) -> float:
    script = {"__name__": "__main__"}  # its functions are pickled by value, as a script's are
    exec(f"def load(): exec({source!r}, globals()); return used", script)

    class Holder:
        def load(self):
            exec(source, vars(self))
            return self.used

    with dsm.Cluster(nodes=1, detection="relaxed") as cluster, cluster.executor() as executor:
        call = executor.submit(script["load"]) if kind == "node" else cluster.actor(Holder).load()
        return follow(*call.result(), cluster.close)


def measure(quick: bool) -> Findings:
    source, rounds = LOAD.format(OBJECTS // 100 if quick else OBJECTS), range(1 if quick else 3)
    times = {"plain": [exit_plain(source) for _ in rounds]}
    times |= {kind: [exit_worker(kind, source) for _ in rounds] for kind in WORKERS}
    found = Findings(raw={"exit_cpu_s": times})
    for kind in WORKERS:
        note = f"{min(times[kind]):.2f} s against {min(times['plain']):.2f} s"
        found.figures[f"exit.{kind}"] = ratio(times[kind], times["plain"], note)
    return found
