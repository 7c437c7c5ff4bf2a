"""The recipes of docs/regions.md and docs/testing.md do what their pages say."""

from __future__ import annotations

import itertools
import re
import subprocess
import sys
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes import ROOT, await_removal, environment

BUILD = """
def build_dataset():
    with open("builds", "a") as file:
        file.write("x")
    if os.path.getsize("builds") == 1:
        os.kill(os.getpid(), 9)
    return [1, 2, 3]
"""
TESTS = """
import pytest

@pytest.mark.parametrize("number", range(8))
def test_dataset(dataset, number):
    assert dataset == [1, 2, 3]
"""


def find_block(page, text):
    blocks = re.findall(r"^```python\n(.*?)^```$", (ROOT / "docs" / page).read_text(), re.M | re.S)
    (block,) = [block for block in blocks if text in block]
    return block


def test_rate_limit_spaces_all_calls_also_after_an_idle_time(nodeless):
    namespace = {"cluster": nodeless}
    exec(find_block("regions.md", "def wait_turn"), namespace)
    for now in 1000, 2000:
        waits = []
        namespace["time"] = types.SimpleNamespace(time=lambda now=now: now, sleep=waits.append)
        with ThreadPoolExecutor(4) as threads:
            arguments = map(itertools.repeat, (nodeless.default, "host"))
            list(threads.map(namespace["wait_turn"], *arguments, [4] * 200))
        assert sorted(waits) == [turn / 4 for turn in range(200)]


def test_fixture_is_built_by_one_worker_and_again_only_after_its_death(name, tmp_path):
    pytest.importorskip("xdist")
    (tmp_path / "conftest.py").write_text(find_block("testing.md", "def dataset") + BUILD)
    (tmp_path / "test_dataset.py").write_text(TESTS)
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-n", "2", "-p", "xdist.plugin", "--max-worker-restart=1"],
        cwd=tmp_path,
        env=environment(TEST_CLUSTER=name, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert "1 failed, 7 passed" in ran.stdout, ran.stdout + ran.stderr
    assert (tmp_path / "builds").read_text() == "xx"
    await_removal(name)
