"""The `dsm_cluster` fixture, run in a pytest process of its own."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib

from processes import ROOT, environment, run

TESTS = """
import subprocess, sys
import pytest
import dsm_native as dsm
from dsm_native._cluster import leaks

leaks.GRACE_S, usual = 0.0, leaks.GRACE_S
left = []
pytestmark = pytest.mark.dsm_cluster(nodes=1, stripes=16)

def test_leaves_a_process(dsm_cluster):
    left.append(subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE))

def test_leaves_a_cluster(dsm_cluster):
    left.append(dsm.open("{name}", stripes=16))

def test_uses_the_workers_of_joblib(dsm_cluster):
    from joblib import Parallel, delayed
    leaks.GRACE_S = usual
    assert Parallel(n_jobs=2)([delayed(dsm_cluster.default.add)("n")]) == [1]

@pytest.mark.parametrize("dsm_cluster", [dict(nodes=2)], indirect=True)
def test_is_tidy(dsm_cluster):
    leaks.GRACE_S = usual
    left[0].communicate(b"\\n")
    left[1].close()
    assert (dsm_cluster.node_count, dsm_cluster.stats()["stripes"]) == (2, 16)
    dsm_cluster.faults.kill(0)
    dsm_cluster.faults.pause(1)
"""


def test_the_fixture_reports_what_a_test_leaves(tmp_path, name):
    (tmp_path / "test_user.py").write_text(TESTS.format(name=name))
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "dsm_native_pytest", "--strict-markers"],
        cwd=tmp_path, env=environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert "4 passed, 2 errors" in result.stdout, result.stdout + result.stderr
    assert re.search(r"test_leaves_a_process _+\n.*\n  process \d+: .*input", result.stdout)
    assert re.search(rf"segment /dev/shm/dsm-\d+-{name}\n", result.stdout)


def test_loading_the_plugin_imports_only_pytest():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (module,) = project["entry-points"]["pytest11"].values()
    source = f"import sys, pytest; before = set(sys.modules); import {module}\n"
    assert run(source + "print(*set(sys.modules) - before)").stdout.split() == [module]
