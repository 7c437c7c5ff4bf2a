"""Benchmark results may be incomplete between releases, but `make release` refuses such results."""

from __future__ import annotations

import json
import sys

import pytest
from processes import ROOT

import dsm_native as dsm

sys.path.insert(0, str(ROOT))
from benches import RESULTS  # noqa: E402
from benches.harness import rotation  # noqa: E402
from benches.harness.parts import find_parts  # noqa: E402
from benches.harness.results import read_results, write_results  # noqa: E402
from benches.tools import check_release, publish  # noqa: E402

PART, ROTATED = "tasks.pool_consumers", "frozen.pools"
UNCOMPARED = {"what": "A get", "missing": "no peer is installed"}
FAULTS = {
    "measured version 0.0.1": lambda run: run["parts"][PART].update(version="0.0.1"),
    "used --quick": lambda run: run.update(quick=True),
    f"{ROTATED} measured": lambda run: run["parts"][ROTATED].update(version="0.0.1"),
    f"{PART} has no result": lambda run: run["parts"].pop(PART),
    "old.part no longer exists": lambda run: run["parts"].update({"old.part": create_entry()}),
    f"{PART} exited": lambda run: run["parts"][PART].update(error="exited with status 1"),
    "A get was not compared": lambda run: run["parts"][PART]["comparisons"].append(UNCOMPARED),
}


def create_entry():
    return {"error": None, "rows": [], "comparisons": [], "raw": {}, "version": dsm.__version__}


@pytest.fixture
def complete_run():
    parts = {name: create_entry() for name in find_parts()}
    return {"quick": False, "parts": parts}


def check_for_release(run, folder):
    write_results(run, folder / "latest.json")
    check_release.main(["--results", str(folder)])


def test_release_accepts_a_complete_run(complete_run, tmp_path, capsys):
    check_for_release(complete_run, tmp_path)
    assert "are complete" in capsys.readouterr().out


@pytest.mark.parametrize("fault", FAULTS)
def test_release_refuses_any_other_run(fault, complete_run, tmp_path):
    FAULTS[fault](complete_run)
    with pytest.raises(SystemExit, match=fault):
        check_for_release(complete_run, tmp_path)


@pytest.mark.parametrize(("version", "is_kept"), [("0.7.0", 1), ("0.9.1", 1), ("0.10.0", 0)])
def test_only_slow_parts_are_retained_and_for_two_more_releases(version, is_kept):
    assert set(rotation.PARTS) < set(find_parts())
    stored = {name: create_entry() | {"version": "0.7.0"} for name in (PART, ROTATED)}
    assert [*rotation.select_retained(stored, version)] == [ROTATED] * is_kept


@pytest.mark.parametrize("stored", [0, 1, -1])
def test_every_block_can_be_published_while_parts_have_no_result(stored, tmp_path):
    run = json.loads((RESULTS / "latest.json").read_text())
    run["parts"] = dict(list(run["parts"].items())[:stored])
    write_results(run, tmp_path / "latest.json")
    result = read_results(tmp_path / "latest.json")
    for name, format_block in publish.BLOCKS.items():
        assert not format_block(result, {}).endswith("--- |\n"), f"{name} is an empty table"
