"""Writes slow_tests.txt: the slow tests that CI can rotate with little loss of coverage.

Usage: choose_slow_tests.py [ARGUMENT...]

It runs pytest with the arguments, and records each case's time and the statements of the package
that any of its processes ran. All slow tests are candidates. Those that cover most per second are
then taken off the list, until no rotation misses more than `MAX_LOSS` of the statements.

Statements mark themselves in a shared bitmap, through bytecode that replaces the package's cached
files during the run. Unlike coverage.py, that sees killed processes, and hardly changes the times.
The bitmap's descriptor fails a few tests of open files, so failures do not stop the choice.
"""

from __future__ import annotations

import ast
import functools
import heapq
import importlib.util
import json
import mmap
import operator
import os
import subprocess
import sys
import tempfile
import time
from importlib._bootstrap_external import _code_to_timestamp_pyc
from pathlib import Path

import numpy as np
import pytest
from rotation import PERIOD, SLOW_TESTS, TESTS, checksum_source, identify, select_cases

MAX_LOSS = 0.0042
SLOW_S = 0.3  # for all cases of a test together
# These check the sources, the manual, the tools and old data, which coverage does not reflect.
ALWAYS = ("style/", "released/", "test_documents.py", "test_examples.py", "test_build.py")
ALWAYS += ("test_checkout.py", "test_ci.py", "mutations/test_mutations.py::test_bug_applies")
ROTATIONS = range(2 * PERIOD)
BITMAP_SIZE = 1 << 17
PROLOGUE = f"""
if "__marks__" not in vars(__import__("builtins")):
    try:
        with open(__import__("os").environ["DSM_BITMAP"], "r+b") as __bitmap:
            __import__("builtins").__marks__ = __import__("mmap").mmap(__bitmap.fileno(), 0)
        del __bitmap
    except (KeyError, OSError):
        __import__("builtins").__marks__ = bytearray({BITMAP_SIZE})
"""
MARK = "try: __marks__[{}] = 1\nexcept (NameError, TypeError): pass"  # an exit clears the name


def parse_at(source, line):
    tree = ast.parse(source)
    for node in ast.walk(tree):
        node.lineno = node.end_lineno = line
        node.col_offset = node.end_col_offset = 0
    return tree.body


def is_declaration(node):
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_docstring or getattr(node, "module", None) == "__future__"


def instrument(path, count):
    """Write a source's marking bytecode. Return `count` plus the number of its statements."""
    tree = ast.parse(path.read_bytes())
    for node in list(ast.walk(tree)):
        for field, statements in ast.iter_fields(node):
            if not (isinstance(statements, list) and field in ("body", "orelse", "finalbody")):
                continue
            marked, prologue = [], PROLOGUE * (node is tree)
            for statement in statements:
                if not is_declaration(statement):
                    marked += parse_at(prologue + MARK.format(count), statement.lineno)
                    count, prologue = count + 1, ""
                marked.append(statement)
            statements[:] = marked
    code, status = compile(tree, str(path), "exec", dont_inherit=True), path.stat()
    cached = Path(importlib.util.cache_from_source(path))
    cached.parent.mkdir(exist_ok=True)
    cached.write_bytes(_code_to_timestamp_pyc(code, status.st_mtime, status.st_size))
    return count


class Recorder:
    """The plugin of a process that runs tests. Its children inherit its bitmap."""

    def __init__(self, folder):
        self.log, bitmap = folder / f"{os.getpid()}.json", folder / f"{os.getpid()}.bitmap"
        bitmap.write_bytes(bytes(BITMAP_SIZE))
        os.environ["DSM_BITMAP"] = str(bitmap)
        with open(bitmap, "r+b") as file:
            self.marks = sys.modules["builtins"].__marks__ = mmap.mmap(file.fileno(), 0)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        start = time.monotonic()
        result = yield
        marks = np.packbits(bytearray(self.marks)).tobytes().hex()
        self.marks[:] = bytes(BITMAP_SIZE)
        position = item.session.items.index(item)
        with open(self.log, "a") as file:
            json.dump([position, *identify(item), time.monotonic() - start, marks], file)
            file.write("\n")
        return result


def pytest_addoption(parser):
    parser.addoption("--records", type=Path)


def pytest_load_initial_conftests(early_config):
    early_config.pluginmanager.register(Recorder(early_config.known_args_namespace.records))


def measure(arguments):
    """Return the number of statements, and each test's cases as pairs of seconds and a bit set."""
    sources, total, tests = sorted((TESTS.parent / "dsm_native").rglob("*.py")), 0, {}
    with tempfile.TemporaryDirectory(prefix="records-") as folder:
        command = [sys.executable, "-m", "pytest", "-p", Path(__file__).stem, "--assert=plain"]
        variables = {"PYTHONPATH": str(TESTS), "DSM_SAMPLED": "", "DSM_QUICK": ""}
        try:
            for path in sources:
                total = instrument(path, total)
            subprocess.run(
                [*command, f"--records={folder}", *arguments], env=os.environ | variables
            )
        finally:
            for path in sources:
                Path(importlib.util.cache_from_source(path)).unlink(missing_ok=True)
        lines = [
            line for log in Path(folder).glob("*.json") for line in log.read_text().splitlines()
        ]
    for _, test, count, seconds, marks in sorted(map(json.loads, lines)):
        tests.setdefault((test, count), []).append((seconds, int(marks, 16)))
    return total, tests


def unite(bit_sets):
    return functools.reduce(operator.or_, bit_sets, 0)


def simulate(key, cases, is_slow):
    """Return a test's mean seconds in a rotation, and the statements that it runs in each."""
    runs = [select_cases(key[0], cases, key[1], is_slow, rotation) for rotation in ROTATIONS]
    seconds = sum(seconds for run in runs for seconds, _ in run) / len(runs)
    return seconds, [unite(marks for _, marks in run) for run in runs]


def choose(total, tests):
    """Return the tests to rotate, and the most statements that a rotation misses."""
    daily = {key: simulate(key, cases, False) for key, cases in tests.items()}
    slow = {key for key in tests if daily[key][0] > SLOW_S and not key[0].startswith(ALWAYS)}
    current = daily | {key: simulate(key, tests[key], True) for key in slow}
    covered = unite(marks for cases in tests.values() for _, marks in cases)
    missed = [covered & ~unite(runs[day] for _, runs in current.values()) for day in ROTATIONS]

    def rate(key):
        gain = sum(map(int.bit_count, map(operator.and_, daily[key][1], missed)))
        return -gain / max(daily[key][0] - current[key][0], 0.01), key

    candidates = sorted(map(rate, slow))
    while candidates and max(map(int.bit_count, missed)) > MAX_LOSS * total:
        best = rate(heapq.heappop(candidates)[1])  # its gain may have fallen
        if candidates and best > candidates[0]:
            heapq.heappush(candidates, best)
        elif best[0]:
            slow.remove(best[1])
            missed = [old & ~new for old, new in zip(missed, daily[best[1]][1], strict=True)]
    return {test for test, _ in slow}, max(map(int.bit_count, missed))


def write_list(slow):
    lines, last = ["# `make slow-tests` writes this list, and tests/rotation.py reads it."], None
    for file, _, name in sorted(test.partition("::") for test in slow):
        lines += [file] * (file != last) + [f"  {name} {checksum_source(f'{file}::{name}')}"]
        last = file
    SLOW_TESTS.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    total, tests = measure(sys.argv[1:])
    slow, missed = choose(total, tests)
    write_list(slow)
    print(
        f"{len(slow)} of {len(tests)} tests rotate, and miss {missed} of {total} statements at most"
    )
