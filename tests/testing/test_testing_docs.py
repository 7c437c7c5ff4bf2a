"""docs/testing.md and the docstrings cover all of dsm_native.testing."""

from __future__ import annotations

import inspect
import re
import sys
from importlib import import_module
from pathlib import Path

import pytest

from dsm_native import testing
from dsm_native.testing.faults import KINDS

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "testing.md").read_text()


def test_every_kind_of_fault_and_every_checker_is_documented(monkeypatch):
    for name in (*KINDS, *(name for name in testing.__all__ if name.startswith("check_"))):
        assert re.search(rf"^\| `{name}` \|", PAGE, re.MULTILINE), name
    monkeypatch.setattr(sys, "path", [str(ROOT / "tests/protocols"), *sys.path])
    for protocol in import_module("trials").TRIALS:
        assert f"| {protocol.split(',')[0]} |".lower() in PAGE.lower(), protocol


@pytest.mark.parametrize("name", testing.__all__)
def test_every_public_name_is_documented(name):
    found = getattr(testing, name)
    if not callable(found):
        return
    assert len(inspect.getdoc(found) or "") > 30
    if not inspect.isclass(found) or issubclass(found, tuple | Exception):
        return
    for method, value in vars(found).items():
        if not method.startswith(("_", "do_")) and inspect.isfunction(value):
            assert inspect.getdoc(value), f"{name}.{method}"
