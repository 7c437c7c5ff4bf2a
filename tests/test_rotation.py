"""The rotation of slow tests, and the choice of those tests."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest
from choose_slow_tests import choose
from processes import TESTS, environment
from rotation import PERIOD, select_cases

CASES = """
import os, pytest


@pytest.mark.parametrize("number", range(3))
def test_slow(number):
    pass


def test_new():
    assert "DSM_QUICK" not in os.environ
"""


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize(("size", "count"), [(1, None), (2, 3), (7, 1), (7, 3), (12, 4), (30, 2)])
def test_consecutive_rotations_run_every_case_once(size, count, is_slow):
    cases = list(range(size))
    period = max(-(-size // (count or size)), PERIOD * is_slow)
    days = [select_cases("test", cases, count, is_slow, 20_000 + day) for day in range(period)]
    assert sorted(case for day in days for case in day) == cases
    assert max(map(len, days)) <= (count or size)


def test_only_listed_tests_rotate_unless_they_are_named_or_edited(tmp_path):
    def run(*arguments, quick="1"):
        variables = {"PYTHONPATH": "", "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.check_output(
            [sys.executable, "-m", "pytest", "-q", "-p", "rotation", *arguments], cwd=tmp_path,
            env=environment(**variables, DSM_QUICK=quick, DSM_ROTATION=str(day)), text=True,
        )  # fmt: skip

    for name in "rotation.py", "campaigns.py", "choose_slow_tests.py":
        shutil.copy(TESTS / name, tmp_path)
    (tmp_path / "test_a.py").write_text(CASES)
    listing = "from choose_slow_tests import *; write_list(['test_a.py::test_slow'])"
    subprocess.run([sys.executable, "-c", listing], cwd=tmp_path, check=True)
    days = (day for day in range(PERIOD) if select_cases("test_a.py::test_slow", [0], 0, True, day))
    day = next(days)
    assert "2 passed, 2 deselected" in run()
    assert "3 passed in" in run("test_a.py::test_slow")
    assert "4 passed in" in run(quick="")
    (tmp_path / "test_a.py").write_text(CASES.replace("range(3)", "range(4)"))
    assert "5 passed in" in run()


def test_slow_test_rotates_only_if_others_run_its_statements():
    tests = {
        ("a.py::quick", None): [(0.1, 0b0011)],
        ("a.py::redundant", None): [(9.0, 0b0011)],
        ("a.py::costly", None): [(9.0, 0b0100)],
        ("a.py::cheaper", None): [(2.0, 0b0100)],
        ("a.py::unique", None): [(20.0, 0b1000)],
        ("style/a.py::sources", None): [(9.0, 0)],
    }
    assert choose(4, tests) == ({"a.py::redundant", "a.py::costly"}, 0)
