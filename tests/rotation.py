"""A pytest plugin that runs the cases of slow tests in daily rotation.

With DSM_SAMPLED=1, a test with the marker `sampled(count)` runs at most that many cases. With
DSM_QUICK=1, each case of the tests in slow_tests.txt runs at most once in `PERIOD` rotations,
unless the test has been edited since that list was written.
Nothing is omitted if the command names a test, or selects tests with -k.
"""

from __future__ import annotations

import functools
import os
import re
import zlib
from pathlib import Path

from campaigns import ROTATION, SAMPLED

TESTS = Path(__file__).resolve().parent
SLOW_TESTS = TESTS / "slow_tests.txt"
QUICK = bool(os.environ.get("DSM_QUICK"))
PERIOD = 7


@functools.cache
def _read_definitions(file):
    source = (TESTS / file).read_text()
    return {
        name: part for part in source.split("\n\n\n") for name in re.findall(r"def (\w+)", part)
    }


def checksum_source(test):
    """Return a checksum of the definition of FILE::NAME, with its decorators."""
    file, *_, name = test.split("::")
    return f"{zlib.crc32(_read_definitions(file).get(name, '').encode()):08x}"


def read_slow_tests():
    """Return the listed checksums by FILE::NAME. The tests are indented below their file."""
    tests, file = {}, ""
    for line in SLOW_TESTS.read_text().splitlines():
        if line.startswith(" "):
            name, checksum = line.split()
            tests[f"{file}::{name}"] = checksum
        else:
            file = line
    return tests


def identify(item):
    """Return FILE::NAME of a case's test, and the count of its marker `sampled` or None."""
    file, marker = os.path.relpath(item.path, TESTS), item.get_closest_marker("sampled")
    name = item.nodeid.partition("[")[0].partition("::")[2]
    return f"{file}::{name}", marker and marker.args[0]


def select_cases(test, cases, count, is_slow, rotation):
    """Return the cases of a test that run in one rotation. Consecutive ones reach all cases."""
    period = max(-(-len(cases) // count) if count else 1, PERIOD if is_slow else 1)
    return cases[(zlib.crc32(test.encode()) + rotation) % period :: period]


def pytest_collection_modifyitems(config, items):
    os.environ.pop("DSM_QUICK", None)  # so that it does not apply to a pytest that a test starts
    if config.option.keyword or any("::" in argument for argument in config.args):
        return
    groups, selected, slow = {}, set(), read_slow_tests() if QUICK else {}
    for item in items:
        groups.setdefault(identify(item), []).append(item)
    for (test, count), cases in groups.items():
        is_slow = test in slow and slow[test] == checksum_source(test)
        selected.update(select_cases(test, cases, SAMPLED and count, is_slow, ROTATION))
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]
