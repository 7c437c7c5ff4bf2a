"""Plants each bug in a copy of the C core and reports which test catches it, and how fast.

    python tests/mutations/plant.py [--all] [--face FACE] [--write] [part of a name ...]

The tests of a bug's core run fastest first and stop at the first failure, unless --all is given.
--write updates the rows of these bugs in docs/mutations.md and leaves the other rows unchanged.
The exit status is 1 if a bug survives or if the unmodified core fails.

The script works in a temporary directory. It needs gcc, Cython and pytest, but no built extension.
It recompiles only the mutated file, or all files if that file is a header.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import elastic_bugs
import engine
import engine_bugs
import protocol_bugs
import raft_bugs
from bug import Bug

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "mutations.md"
PROTOCOLS = Path("tests", "protocols")
BUGS = (
    *raft_bugs.BUGS,
    *protocol_bugs.BUGS,
    *engine_bugs.BUGS,
    *elastic_bugs.BUGS,
)
SECONDS_MAX = 60
SUFFIX = sysconfig.get_config_var("EXT_SUFFIX")
FLAGS = ("-std=gnu11", "-O1", "-fPIC", "-w")
BASE = ("base/check", "base/status", "base/hash")


class Face(NamedTuple):
    """The C files behind one binding, and its tests. C programs run before Python modules."""

    core: tuple[str, ...]
    programs: tuple[str, ...]
    modules: tuple[str, ...]


FACES = {
    "raft": Face(
        ("raft", "raft_candidate", "raft_follower", "raft_leader", "raft_log", "raft_progress",
         "raft_read", "raft_snapshot", "raft_start", "quorum"),
        ("test_quorum",),
        ("test_raft_paper.py", "test_raft_core.py", "test_raft_reads.py",
         "test_scenarios.py", "test_raft_seeds.py"),
    ),
    "two_phase": Face(
        ("two_phase_commit",),
        ("test_two_phase_commit",),
        ("test_two_phase.py", "test_protocol_scenarios.py -k two_phase",
         "test_trials.py -k two-phase"),
    ),
    "paxos": Face(
        ("paxos", "caspaxos", "quorum"),
        ("test_paxos",),
        ("test_paxos.py", "test_protocol_scenarios.py -k paxos", "test_trials.py -k paxos"),
    ),
    "detector": Face(
        ("failure_detector", "membership", "membership_probe"),
        ("test_failure_detector",),
        ("test_detector.py", "test_protocol_scenarios.py -k detector",
         "test_trials.py -k detector"),
    ),
}  # fmt: skip


EXTENSIONS = tuple(FACES)
FACES["engine"] = Face((), tuple(program.target for program in engine.PROGRAMS), ())


class Caught(NamedTuple):
    bug: Bug
    tests: list[str]
    seconds: float


def run(*command: str | Path) -> None:
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode != 0:
        raise SystemExit(f"{shlex.join(map(str, command))}:\n{done.stderr}")


def core_names(face: str) -> list[str]:
    return [*(f"proto/{name}" for name in FACES[face].core), *BASE]


def objects(tree: Path, face: str) -> list[Path]:
    return [tree / "objects" / f"{name}.o" for name in core_names(face)]


def compile_core(tree: Path, name: str) -> None:
    target = tree / "objects" / f"{name}.o"
    target.parent.mkdir(parents=True, exist_ok=True)
    run("gcc", *FLAGS, "-I", tree / "csrc", "-c", tree / "csrc" / f"{name}.c", "-o", target)


def folder_of(face: str) -> Path:
    """The package ships the detector's binding. The others exist only for tests."""
    return PROTOCOLS if face != "detector" else Path("dsm_native", "_native")


def compile_face(tree: Path, face: str) -> None:
    """Translate a Cython binding to C once, and compile it against this tree's headers."""
    source = ROOT / folder_of(face) / f"{face}.pyx"
    translated = tree.parent / f"{face}.c"
    if not translated.exists():
        run(sys.executable, "-m", "cython", "-3", source, "-o", translated)
    run("gcc", *FLAGS, "-I", sysconfig.get_paths()["include"], "-I", tree / "csrc",
        "-I", tree / PROTOCOLS, "-c", translated, "-o", tree / "objects" / f"{face}.o")  # fmt: skip


def link(tree: Path, face: str) -> None:
    target = tree / folder_of(face) / f"{face}{SUFFIX}"
    run("gcc", "-shared", tree / "objects" / f"{face}.o", *objects(tree, face), "-lm", "-o", target)


def clean_tree(work: Path) -> Path:
    """Build the unmodified core with all bindings, because the tests import all of them."""
    tree = work / "clean"
    shutil.copytree(ROOT / "csrc", tree / "csrc")
    for folder in (Path("tests", "c"), PROTOCOLS):
        shutil.copytree(ROOT / folder, tree / folder, ignore=shutil.ignore_patterns("*.so"))
    package = tree / "dsm_native"
    shutil.copytree(ROOT / "dsm_native" / "testing", package / "testing")
    shutil.copytree(ROOT / "dsm_native" / "_base", package / "_base")
    (package / "_native").mkdir()
    (package / "__init__.py").touch()
    shutil.copy(ROOT / "dsm_native" / "exceptions.py", package)
    for name in sorted({name for face in EXTENSIONS for name in core_names(face)}):
        compile_core(tree, name)
    for face in EXTENSIONS:
        compile_face(tree, face)
        link(tree, face)
    return tree


def plant(clean: Path, bug: Bug) -> Path:
    """Return a copy of the clean tree in which the core and its binding have the bug."""
    tree = bug.plant(clean, "planted")
    if bug.file.endswith(".h"):
        for name in core_names(bug.face):
            compile_core(tree, name)
        compile_face(tree, bug.face)
    else:
        compile_core(tree, f"proto/{bug.file.removesuffix('.c')}")
    link(tree, bug.face)
    return tree


def failed_program(tree: Path, face: str, name: str) -> str | None:
    """Run a C test. Return the location of its failure, or None if it passes."""
    program = tree / name
    run(
        "gcc",
        *FLAGS,
        tree / "tests" / "c" / f"{name}.c",
        *objects(tree, face),
        "-lm",
        "-o",
        program,
    )
    try:
        done = subprocess.run(
            [program], capture_output=True, text=True, check=False, timeout=SECONDS_MAX
        )
    except subprocess.TimeoutExpired:
        return f"{name}.c timed out"
    if done.returncode == 0:
        return None
    line = re.search(r"(test_\w+\.c):\d+", done.stderr)
    return line.group(0) if line else f"{name}.c"


def failed_module(tree: Path, test: str) -> str | None:
    """Run a test module. Return its first failing test, or None if all pass."""
    module, *selection = shlex.split(test)
    command = [sys.executable, "-m", "pytest", "-x", "-q", "--tb=no", "-p", "no:cacheprovider"]
    command += ["--rootdir", str(tree), str(tree / PROTOCOLS / module), *selection]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, check=False, cwd=tree, timeout=SECONDS_MAX,
            env=os.environ | {"PYTHONPATH": str(tree)},
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        return f"{module} timed out"
    found = re.search(r"^(?:FAILED|ERROR) \S*?(test_[^\s\[]+)", done.stdout, re.MULTILINE)
    if found:
        return found.group(1)
    return f"{module} ended with status {done.returncode}" if done.returncode else None


def catchers(tree: Path, face: str, *, every: bool) -> list[str]:
    """Return the failing tests. Stop at the first one unless `every` is set."""
    found: list[str] = []
    for name in FACES[face].programs:
        if every or not found:
            found += filter(None, [failed_program(tree, face, name)])
    for test in FACES[face].modules:
        if every or not found:
            found += filter(None, [failed_module(tree, test)])
    return found


def title(bug: Bug) -> str:
    """The first columns of a bug's row."""
    return f"| {bug.face} | {bug.name} (`{bug.file}`) |"


class Trees:
    """Builds unmodified trees on first use, and tests mutated copies of them."""

    def __init__(self, work: Path) -> None:
        self.work = work
        self.made: dict[bool, Path] = {}

    def clean(self, face: str) -> Path:
        of_engine = face == "engine"
        if of_engine not in self.made:
            make = engine.clean_tree if of_engine else clean_tree
            self.made[of_engine] = make(self.work)
        return self.made[of_engine]

    def catchers(self, face: str, bug: Bug | None, *, every: bool) -> list[str]:
        tree = self.clean(face)
        if face == "engine":
            return engine.catchers(bug.plant(tree, "planted-engine") if bug else tree, every=every)
        return catchers(plant(tree, bug) if bug else tree, face, every=every)


def rows(caught: list[Caught]) -> str:
    lines = ["| Core | Bug | Caught by | Time |", "| --- | --- | --- | --- |"]
    for bug, tests, seconds in caught:
        by = ", ".join(f"`{name}`" for name in tests) or "**nothing**"
        lines.append(f"{title(bug)} {by} | {seconds:.1f} s |")
    return "\n".join(lines)


def page(caught: list[Caught], before: str) -> str:
    """Return docs/mutations.md, with new rows for `caught` and all others taken from `before`."""
    now = {one.bug.name: rows([one]).splitlines()[-1] for one in caught}
    kept = {bug.name: line for bug in BUGS for line in before.splitlines() if title(bug) in line}
    missing = [bug.name for bug in BUGS if bug.name not in kept | now]
    if missing:
        raise SystemExit(f"cannot write the page; run these bugs first: {', '.join(missing)}")
    lines = [(kept | now)[bug.name] for bug in BUGS]
    found = sum("**nothing**" not in line for line in lines)
    seconds = sum(float(line.split("|")[-2].split()[0]) for line in lines)
    per_face = ", ".join(f"{name} {n}" for name, n in Counter(bug.face for bug in BUGS).items())
    table = "\n".join([*rows([]).splitlines(), *lines])
    return f"""# Mutation tests

`make mutations` (`tests/mutations/plant.py --write`) generates this page.

Mutation tests show that the test suite can detect bugs. Each row is a small, deliberate bug in one
file of `csrc/`, defined in `tests/mutations/*_bugs.py`. The script first checks that the tests pass
on the unmodified core. It then builds a copy of the core with one bug and runs that core's tests,
fastest first, until one fails.

**{found} of {len(BUGS)} bugs caught** ({per_face}), in {seconds:.0f} s, one at a time, with
Python {platform.python_version()} on {platform.machine()}. The last column is the time from
planting the bug, compilation included, to the failing test.

{table}
"""


def main() -> int:
    parser = argparse.ArgumentParser(description="plants bugs and reports what catches them")
    parser.add_argument("--all", action="store_true", help="do not stop at the first failing test")
    parser.add_argument("--face", action="append", choices=sorted(FACES))
    parser.add_argument("--write", action="store_true", help=f"write {PAGE.relative_to(ROOT)}")
    parser.add_argument("names", nargs="*")
    options = parser.parse_args()
    chosen = [
        bug
        for bug in BUGS
        if (not options.face or bug.face in options.face)
        and all(name in bug.name for name in options.names)
    ]
    caught: list[Caught] = []
    with tempfile.TemporaryDirectory() as directory:
        trees = Trees(Path(directory))
        for face in sorted({bug.face for bug in chosen}):
            wrong = trees.catchers(face, None, every=True)
            if wrong:
                print(f"{face} without a bug fails in {', '.join(wrong)}")
                return 1
        for bug in chosen:
            begin = time.monotonic()
            tests = trees.catchers(bug.face, bug, every=options.all)
            caught.append(Caught(bug, tests, time.monotonic() - begin))
            print(rows(caught[-1:]).splitlines()[-1], flush=True)
    survivors = sum(not one.tests for one in caught)
    print(f"\n{len(caught) - survivors} of {len(caught)} bugs caught")
    if options.write:
        PAGE.write_text(page(caught, PAGE.read_text()))
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
