"""The published figures come from runs, and a run replaces only the parts that it has measured."""

from __future__ import annotations

import sys

import pytest
from processes import ROOT

sys.path.insert(0, str(ROOT))
from benches.harness import figures  # noqa: E402
from benches.harness.parts import find_parts  # noqa: E402
from benches.harness.results import collect_parts  # noqa: E402
from benches.tools import publish  # noqa: E402

PROGRAM = {"time": {"ours": [1, 2, 9]}, "memory": {"ours": [3, 4, 9]}}


def create_run(raw_by_part):
    entry = {"subject": "Tasks", "version": "9.9", "error": None, "rows": [], "comparisons": []}
    parts = {name: entry | {"raw": raw} for name, raw in raw_by_part.items()}
    return {"machine": {"cpu": "a processor", "date": "today"}, "noise": {}, "parts": parts}


def test_no_published_part_has_failed():
    result = collect_parts(figures.read_figures(), "tables")
    assert {*result["parts"]} & {*find_parts()} >= figures.QUOTED_PARTS
    assert {name: part["error"] for name, part in result["parts"].items() if part["error"]} == {}
    assert [row for row in result["comparisons"] if "missing" in row] == []


def test_run_of_some_parts_replaces_only_those_and_stores_no_rounds(tmp_path):
    before, path = figures.read_figures(), tmp_path / "figures.json"
    run = create_run(
        {"programs.libraries": {"program_a": PROGRAM, "rounds": [1, 2]}, "cluster.ring": {}}
    )
    figures.write_figures(figures.merge_run(before, run), path)
    after = figures.read_figures(path)
    changed = [name for name, part in after["parts"].items() if part != before["parts"].get(name)]
    assert changed == ["programs.libraries"]
    tables = after["parts"]["programs.libraries"]["tables"]
    assert tables == {"program_a": {"time": {"ours": 2}, "memory": {"ours": 4}, "rounds": 3}}
    assert after["machine"] == before["machine"]
    assert after["again"][-1] == "programs.libraries on a processor, today"


def test_run_of_all_published_parts_replaces_the_machine():
    run = create_run({name: {} for name in figures.list_published_parts()})
    after = figures.merge_run(figures.read_figures(), run)
    assert (after["machine"], after["again"]) == (run["machine"], [])


@pytest.mark.parametrize("stored", [0, 1, -1])
def test_every_block_can_be_published_while_parts_have_no_result(stored):
    result = figures.read_figures()
    result["parts"] = dict(list(result["parts"].items())[:stored])
    for name, format_block in publish.BLOCKS.items():
        block = format_block(collect_parts(result, "tables"))
        assert not block.endswith("--- |\n"), f"{name} is an empty table"
