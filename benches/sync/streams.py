"""The CPU time of whole programs that call an actor or read a channel, against pyzmq.

The programs are in `_streams.py`. A time covers all processes from their start to their exit.
pyzmq's side sends the bytes of an array without its type and shape, and drops no message.
"""

import contextlib
import ctypes
import os
import resource
import sys
from importlib.util import find_spec
from pathlib import Path

from benches.harness.comparisons import Comparison
from benches.harness.programs import DENSE_SAMPLE_S, RUN_LIMIT_S, compare_rounds, run_command
from benches.harness.rounds import Findings
from benches.harness.targets import Target

TIME_LIMIT_S = 300
ROUNDS = 3
SCRIPT = Path(__file__).with_name("_streams.py")
SIDES = ("ours", "zmq")
PR_SET_CHILD_SUBREAPER = 36
PROGRAMS = {  # the label, the must and the aim
    "echo": ("16 threads in four processes call an actor with 32,000 small arrays", 1.7, 0.9),
    "batched": ("16 threads call a small network in a batched actor", 1.3, 0.9),
    "burst": ("A burst of 400,000 records of 32 bytes to three subscribers", 0.9, 0.5),
    "paced": ("2,000 records per second to three subscribers", None, 0.5),
}
TARGETS = (
    *(
        Target(f"streams_{name}", f"{label}: CPU time / pyzmq", must, aim)
        for name, (label, must, aim) in PROGRAMS.items()
    ),
    Target("streams_burst_memory", "The burst: peak memory / pyzmq", None, 1.5),
)
COMPARISONS = tuple(
    Comparison(f"{label} (CPU time)", f"streams_{name}", "ours", {"zmq": "pyzmq"}, 1.0)
    for name, (label, _, _) in PROGRAMS.items()
)


def read_children_s() -> float:
    """Wait for all descendants, including orphans such as an actor, and return their CPU time."""
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run_side(program: str, side: str, scale: float, sample_s: float | None = None):
    """Return the run and its CPU time."""
    before = read_children_s()
    run = run_command([sys.executable, SCRIPT, program, side, scale], sample_s, RUN_LIMIT_S)
    if run.output is None:
        raise TimeoutError(f"{program} took more than {RUN_LIMIT_S} s with {side}")
    return run, read_children_s() - before


def measure(quick: bool) -> Findings:
    if not find_spec("zmq"):
        return Findings(unmeasured={one.name: "pyzmq is not installed" for one in TARGETS})
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    found, scale = Findings(), 0.01 if quick else 1
    for program in PROGRAMS:
        times, outputs = {side: [] for side in SIDES}, set()
        for number in range(1 if quick else ROUNDS):
            for side in reversed(SIDES) if number % 2 else SIDES:
                run, seconds = run_side(program, side, scale)
                times[side].append(seconds)
                outputs.add(run.output)
        if len(outputs) > 1:
            found.errors.append(f"the results of {program} differ")
        found.raw[f"streams_{program}"] = times
        found.figures[f"streams_{program}"] = compare_rounds(*times.values())
    peaks = [[run_side("burst", side, scale, DENSE_SAMPLE_S)[0].peak_mb] for side in SIDES]
    found.figures["streams_burst_memory"] = compare_rounds(*peaks)
    return found
