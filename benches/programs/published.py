"""Unchanged packages from PyPI, with and without the recipe that assigns the standard names."""

import sys
from pathlib import Path

from benches.harness.programs import Program, Row, declare_targets, measure_programs
from benches.harness.rounds import Findings

TIME_LIMIT_S = 300
WORKERS = 2
ROUNDS, QUICK_SCALE = 3, 0.1
SCRIPT = Path(__file__).with_name("_published.py")
SIDES = ("ours", "standard")
PROGRAMS = {  # the group `published` of pyproject.toml pins the versions
    "dask": "standardizes 160 MB",
    "batchgenerators": "augments 120 batches",
    "dynesty": "samples a Gaussian",
    "tqdm": "maps 5,000 string pairs",
    "emcee": "fits a differential equation",
    "pylint": "checks `json`",
}


def list_programs(scale: float) -> list[Program]:
    return [
        Program(
            f"published_{name}",
            f"{name} {job}",
            {side: [sys.executable, SCRIPT, name, side, scale, WORKERS] for side in SIDES},
            [Row("time", *SIDES), Row("memory", *SIDES)],
            packages=[name],
            is_short=True,
        )
        for name, job in PROGRAMS.items()
    ]


TARGETS = declare_targets(list_programs(1))


def measure(quick: bool) -> Findings:
    return measure_programs(list_programs(QUICK_SCALE if quick else 1), 1 if quick else ROUNDS)
