"""Programs whose eight workers read one input once: frozen with `mp`, plain with the standard pool.

`frozen.pools` times these and larger inputs, without Python's start and the input's creation.
"""

import json
import sys

from benches.frozen import _job
from benches.frozen.pools import METHODS
from benches.harness.programs import Program, Row, declare_targets, measure_programs
from benches.harness.rounds import Findings

WORKERS = 8
ROUNDS, QUICK_SCALE = 3, 0.005
SIDES = ("ours", "standard")
INPUTS = {"dict": ("Dict of 200,000 tuples", 0.2), "frame": ("Frame of two million rows", 1)}


def list_programs(scale: float) -> list[Program]:
    def build_command(kind: str, side: str, method: str, size: float) -> list:
        return [sys.executable, _job.__file__, kind, side, method, size, WORKERS, "/dev/stdout"]

    return [
        Program(
            f"frozen_{kind}_{method}",
            f'{label}, "{method}"',
            {side: build_command(kind, side, method, size * scale) for side in SIDES},
            [Row("time", *SIDES), Row("memory", *SIDES)],
            packages=("pandas", "pyarrow"),
            is_short=True,
            is_same=lambda first, second: json.loads(first)[0] == json.loads(second)[0],
        )
        for method in METHODS
        for kind, (label, size) in INPUTS.items()
    ]


TARGETS = declare_targets(list_programs(1))


def measure(quick: bool) -> Findings:
    return measure_programs(list_programs(QUICK_SCALE if quick else 1), 1 if quick else ROUNDS)
