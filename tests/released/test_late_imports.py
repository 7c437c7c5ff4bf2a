"""After an upgrade in place, a running process mixes new modules with those that it has loaded."""

from __future__ import annotations

import ast
import re

import history
import pytest
from processes import ROOT, run

RELEASE = "0179574e"
LIST_LATE_MODULES = """
import sys, dsm_native as dsm
with dsm.open(sys.argv[1], stripes=16, data_dir=sys.argv[2], checkpoint_interval=3600):
    loaded = set(sys.modules)
    __import__(sys.argv[3])
    print(*set(sys.modules) - loaded)
"""


def list_missing_names(path, released):
    """Yield the names that a file's top level imports from `_native`, and the release lacks."""
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.ImportFrom) and node.module.startswith("dsm_native._native."):
            stem = node.module.replace(".", "/")
            files = released & {f"{stem}.py", f"{stem}.pyi"}
            if files or (ROOT / f"{stem}.pyx").exists():
                words = re.findall(r"\w+", "".join(history.read(RELEASE, one) for one in files))
                yield from (one.name for one in node.names if one.name not in words)


@pytest.mark.parametrize("module", ["residents.restoring", "shipping.definitions"])
def test_writes_and_saves_import_no_newer_native_name(module, name, tmp_path):
    try:
        released = set(history.list_files(RELEASE, "dsm_native/_native"))
    except (RuntimeError, FileNotFoundError) as error:  # `make test` needs no git history
        pytest.skip(str(error))
    ended = run(LIST_LATE_MODULES, name, str(tmp_path), f"dsm_native.{module}")
    assert f"dsm_native.{module}" in ended.stdout.split(), ended.stderr
    for late in ended.stdout.split():
        if (path := ROOT / f"{late.replace('.', '/')}.py").exists():
            assert not list(list_missing_names(path, released)), late
