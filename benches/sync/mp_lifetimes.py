"""Whole scripts that use five managers in turn, each filled by eight short processes.

The smallest fill shows the fixed costs: the imports, and each manager's store and guard.
"""

import sys

from benches.harness.container import MP_IMPORTS
from benches.harness.programs import Program, Row, declare_targets, measure_programs
from benches.harness.rounds import Findings

SCRIPT = """
def work(results, worker):
    for number in range({count}):
        results[worker, number] = bytes([worker + 1]) * {size}

mp.set_start_method("fork")
for _ in range({managers}):
    with mp.Manager() as manager:
        results = manager.dict()
        processes = [mp.Process(target=work, args=(results, worker)) for worker in range(8)]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        print(len(results))
"""
FILLS = {  # the items of each process, and their bytes
    "tiny": ("one small item", 1, 10),
    "many": ("1,000 small items", 1000, 100),
    "large": ("four items of 1 MB", 4, 1_000_000),
}
SIDES = ("ours", "standard")


def list_programs(quick: bool) -> list[Program]:
    def build_command(side: str, count: int, size: int) -> list[str]:
        script = SCRIPT.format(managers=1 if quick else 5, count=1 if quick else count, size=size)
        return [sys.executable, "-c", MP_IMPORTS[side] + script]

    return [
        Program(
            f"mp_lifetimes_{name}",
            f"Five managers in turn, {label} per process",
            {side: build_command(side, count, size) for side in SIDES},
            [Row("time", *SIDES, 1.1, 0.5), Row("memory", *SIDES, 2, 0.5)],
            is_short=True,
        )
        for name, (label, count, size) in FILLS.items()
    ]


TARGETS = declare_targets(list_programs(False))


def measure(quick: bool) -> Findings:
    return measure_programs(list_programs(quick), 1 if quick else 3)
