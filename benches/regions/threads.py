"""The speedup of two threads over one, relative to that of two processes, without the GIL.

Both threads use one handle, and the windows are those of `scaling.py`. If this Python has the GIL,
the free-threaded one that `.ci/packages build 3.14t` installs takes the rounds.
"""

import json
import multiprocessing
import subprocess
import sysconfig
import threading

import dsm_native as dsm
from benches import ROOT
from benches.harness.rounds import Findings, ratio, spread
from benches.harness.targets import Target
from benches.harness.workload import Population, value_of
from benches.regions.scaling import Duo, gain, turns, work

FREE_THREADED_PYTHON = ROOT / "build/packages/3.14t/bin/python"
# The checkout comes last on the path, so that this Python imports its own build of dsm_native.
PROGRAM = """
import json, sys
sys.path.append({root!r})
from benches.regions.threads import take_rounds
print(json.dumps(take_rounds({rounds}, {window_ms})))
"""
ROWS = {
    "threads_read": ("region", "read"),
    "threads_write": ("region", "write"),
    "threads_cache": ("cache", "read"),
}


class Shared:
    """Reaches the handle through an attribute on each call, as the threads of a program do."""

    def __init__(self, handle) -> None:
        self.handle = handle

    def get(self, key):
        return self.handle.get(key)

    def put(self, key, value):
        return self.handle.put(key, value)


class ThreadDuo(Duo):
    """Two threads of this process that share one handle."""

    def __init__(self, handle) -> None:
        self.pipes, self.workers = [], []
        for channel in range(2):
            ours, theirs = multiprocessing.Pipe()
            arguments = theirs, Shared(handle), channel, 7 + channel
            self.workers.append(threading.Thread(target=work, args=arguments))
            self.workers[-1].start()
            self.pipes.append(ours)


def take_rounds(rounds: int, window_ms: float) -> dict[str, list[dict]]:
    """Return the rounds of each row, in which threads and processes take turns."""
    population, taken = Population(), {}
    with dsm.Cluster(nodes=2, replication_factor=2) as cluster:
        for kind in ("region", "cache"):
            handle = getattr(cluster, kind)(kind)
            handle.put_many(dict.fromkeys(population.fresh(population.shuffled()), value_of()))
            with ThreadDuo(handle) as threads, Duo(Shared(handle)) as processes:
                duos = {"threads": (threads, "dsm"), "processes": (processes, "dsm")}
                for row, (subject, mix) in ROWS.items():
                    if subject == kind:
                        taken[row] = turns(duos, mix, rounds, int(window_ms * 1e6))
    return taken


def threads(rounds: int, window_ms: float) -> Findings:
    """All rows of two threads."""
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        taken = take_rounds(rounds, window_ms)
    elif FREE_THREADED_PYTHON.exists():
        program = PROGRAM.format(root=str(ROOT), rounds=rounds, window_ms=window_ms)
        command = [FREE_THREADED_PYTHON, "-c", program]
        taken = json.loads(subprocess.check_output(command, cwd=FREE_THREADED_PYTHON.parent))
    else:
        reason = "free-threaded Python is not installed; run .ci/packages build 3.14t"
        return Findings(unmeasured=dict.fromkeys(ROWS, reason))
    found = Findings(raw={"threads_operations_per_second": taken})
    for row, each in taken.items():
        ours, theirs = ([gain(turn, duo) for turn in each] for duo in ("threads", "processes"))
        note = f"two threads {spread(ours).value:.2f}, two processes {spread(theirs).value:.2f}"
        found.figures[row] = ratio(ours, theirs, note)
    return found


TARGETS = (
    Target("threads_read", "2 threads, reads: scaling / 2 processes", 0.85, 0.95, at_least=True),
    Target(
        "threads_write",
        "2 threads, writes to different keys: scaling / 2 processes",
        0.85,
        0.95,
        at_least=True,
    ),
    Target(
        "threads_cache", "2 threads, cache hits: scaling / 2 processes", 0.85, None, at_least=True
    ),
)


def measure(quick: bool) -> Findings:
    if quick:
        return threads(rounds=3, window_ms=5.0)
    return threads(rounds=12, window_ms=25.0)
