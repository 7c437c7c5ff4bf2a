"""Importing the package from a checkout that has not been built."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

import dsm_native as dsm

BUILT = os.path.dirname(dsm.__file__)


@pytest.fixture
def checkout(tmp_path):
    ignored = shutil.ignore_patterns("*.so", "*.c", "__pycache__")
    shutil.copytree(BUILT, tmp_path / "dsm_native", ignore=ignored)
    (tmp_path / "setup.py").touch()
    return tmp_path


def run_in(checkout, source, *flags, installed=""):
    return subprocess.run(
        [sys.executable, *flags, "-c", source], cwd=checkout, capture_output=True, text=True,
        env=os.environ | {"PYTHONPATH": installed}, timeout=100, check=False,
    )  # fmt: skip


def test_the_installed_package_is_used(checkout, name):
    source = f"import dsm_native as d; print(d.Cluster(1, name={name!r}).map(abs, [-1]))"
    result = run_in(checkout, source, installed=os.path.dirname(BUILT))
    assert (result.stdout, result.stderr) == ("[1]\n", "")


def test_without_an_installed_package_the_error_says_what_to_do(checkout):
    error = run_in(checkout, "import dsm_native", "-S").stderr.splitlines()[-1]
    assert "is not installed" in error
    assert "pip install ." in error


def test_an_installed_package_of_another_version_is_refused(checkout):
    with open(checkout / "dsm_native/__init__.py", "a") as file:
        file.write("\n")
    result = run_in(checkout, "import dsm_native", installed=os.path.dirname(BUILT))
    assert "is another version" in result.stderr
