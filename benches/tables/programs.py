"""Whole programs in which two workers share a `HashTable`, beside the usual tools.

`_programs.py` has the programs. The words of the files follow Zipf's law, as those of a text do.
"""

import sys
import tempfile
from pathlib import Path

import numpy as np

from benches.harness.programs import Program, Row, declare_targets, measure_programs
from benches.harness.rounds import Findings

TIME_LIMIT_S = 400
ROUNDS, QUICK_SCALE = 3, 0.01
FILES, PAIRS, WORDS = 16, 4_000_000, 50_000
SCRIPT = Path(__file__).with_name("_programs.py")
# The label, the peers with the fastest first, the bounds of the time and that of the memory.
PROGRAMS = {
    "pairs": ("Count 4 million word pairs", ("duckdb", "counter"), 0.5, 0.35, 1.0),
    "sums": ("Sum 20 million rows by 4 million ids", ("polars", "duckdb"), 0.65, 0.4, 0.6),
    "search": ("Search 1.8 million states", ("standard",), 0.6, 0.45, 1.0),
}


def write_files(folder: str, scale: float) -> None:
    generator = np.random.default_rng(1)
    letters = np.array(list("abcdefghijklmnopqrstuvwxyz"))
    words = np.array(
        ["".join(generator.choice(letters, length)) for length in generator.integers(2, 10, WORDS)]
    )
    weights = 1 / np.arange(1, WORDS + 1)
    for number in range(FILES):
        text = generator.choice(words, int(PAIRS * scale / FILES), p=weights / weights.sum())
        Path(folder, f"{number}.txt").write_text(" ".join(text))


def list_programs(scale: float, folder: str) -> list[Program]:
    return [
        Program(
            f"table_{name}",
            label,
            {
                side: [sys.executable, SCRIPT, name, side, scale, folder]
                for side in ("ours", *peers)
            },
            [
                Row("time", "ours", peers[0], must, aim),
                Row("memory", "ours", peers[0], memory),
                *(Row("time", "ours", peer) for peer in peers[1:]),
            ],
            packages=[peer for peer in peers if peer in ("duckdb", "polars")],
            is_short=True,
        )
        for name, (label, peers, must, aim, memory) in PROGRAMS.items()
    ]


TARGETS = declare_targets(list_programs(1, ""))


def measure(quick: bool) -> Findings:
    scale = QUICK_SCALE if quick else 1
    with tempfile.TemporaryDirectory() as folder:
        write_files(folder, scale)
        return measure_programs(list_programs(scale, folder), 1 if quick else ROUNDS)
