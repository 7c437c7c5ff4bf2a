"""The plugin that shuffles, saves and repeats orders of tests."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys

import pytest
from processes import TESTS, environment

CONFTEST = """
from orders import Orders

def pytest_configure(config):
    config.pluginmanager.register(Orders(config))
"""
CASES = """
import pytest

@pytest.mark.parametrize("number", range(5))
def test_case(number, request):
    with open("log", "a") as log:
        print(request.node.nodeid, file=log)
    assert (__name__, number) != ("test_b", 2), "the planted failure"
"""


@pytest.fixture
def run_python(tmp_path):
    """Return a function that gives a command's output, and the tests that it has run in order."""
    folder, log = tmp_path / "tests", tmp_path / "log"
    folder.mkdir()
    (tmp_path / "Makefile").touch()
    shutil.copy(TESTS / "orders.py", folder)
    (folder / "conftest.py").write_text(CONFTEST)
    for letter in "abc":
        (folder / f"test_{letter}.py").write_text(CASES)
    isolated = {"PYTHONPATH": "", "PYTEST_ADDOPTS": "-p xdist.plugin"}
    isolated["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"

    def run(*arguments, **variables):
        log.write_text("")
        result = subprocess.run(
            [sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True,
            env=environment(**isolated, **variables),
        )  # fmt: skip
        assert result.returncode == 1, result.stdout + result.stderr
        return result.stdout, log.read_text().split()

    return run


def test_a_failure_is_printed_at_once_and_its_command_repeats_the_shuffled_order(run_python):
    output, order = run_python("-m", "pytest", "-q", "-n1", "tests", DSM_SHUFFLE="7")
    assert "DSM_SHUFFLE=7" in output
    assert len(set(order)) == 15
    assert order != sorted(order)
    before_summary = output.partition("= FAILURES =")[0]
    assert before_summary.count("FAILED in call: tests/test_b.py::test_case[2]") == 1
    assert "the planted failure" in before_summary
    path = re.search(r"make repeat ORDER=(\S+)", before_summary)[1]
    assert run_python("tests/orders.py", path)[1] == order
    assert run_python("-m", "pytest", "tests", DSM_SHUFFLE="7")[1] == order


def test_a_crashed_worker_names_its_order(run_python, tmp_path):
    (tmp_path / "tests/test_a.py").write_text("import os\ndef test_crash(): os._exit(1)")
    output, _ = run_python("-m", "pytest", "-q", "-n1", "tests/test_a.py")
    path = re.search(r"make repeat ORDER=(\S+)", output)[1]
    assert (tmp_path / path).read_text().splitlines()[1:] == ["tests/test_a.py::test_crash"]
