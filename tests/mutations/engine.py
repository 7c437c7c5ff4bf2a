"""Builds the engine's C tests in a copy of the tree, with or without a bug, and runs them.

The programs come from tests/c and tests/kill. They use the release build and run fastest first.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
SECONDS_MAX = 300


class Program(NamedTuple):
    """A test program: its directory, its make target and its arguments."""

    folder: str
    target: str
    arguments: tuple[str, ...] = ()


PROGRAMS = (
    *(
        Program("tests/c", f"../../build/c/ctest/{name}")
        for name in (
            "test_sim_intent", "test_sim_fast_read", "test_sim_order",
            "test_thread_store", "test_sim_objects",
            "test_sim_nodes", "test_sim_move", "test_sim_move_crash", "test_sim_balance_crash",
            "test_crash_kill", "test_sim_crash",
            "test_sim_checkpoint_crash",
        )
    ),
    Program("tests/kill", "../../build/kill/step", ("--quick",)),
)  # fmt: skip


def build(tree: Path, program: Program) -> None:
    quiet = ("WARNINGS=-w", "WARN=-std=gnu11 -w")  # a bug may leave a variable unused
    command = ["make", "-s", "-C", str(tree / program.folder), *quiet, program.target]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command)}:\n{done.stderr}")


def clean_tree(work: Path) -> Path:
    tree = work / "engine"
    for folder in ("csrc", "tests/c", "tests/kill"):
        shutil.copytree(ROOT / folder, tree / folder)
    for program in PROGRAMS:
        build(tree, program)
    return tree


def failed(tree: Path, program: Program) -> str | None:
    """Run a program. Return the location of its failure, or None if it passes."""
    build(tree, program)
    path = tree / program.folder / program.target
    try:
        done = subprocess.run(
            [path, *program.arguments], cwd=tree / program.folder, capture_output=True,
            text=True, check=False, timeout=SECONDS_MAX,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        return f"{path.name} timed out"
    if done.returncode == 0:
        return None
    line = re.search(r"(test_\w+\.c):\d+", done.stderr)
    return line.group(0) if line else f"{program.folder}/{path.name}"


def catchers(tree: Path, *, every: bool) -> list[str]:
    """Return the failing programs. Stop at the first one unless `every` is set."""
    found: list[str] = []
    for program in PROGRAMS:
        if every or not found:
            found += filter(None, [failed(tree, program)])
    return found
