"""The published figures come from runs, and a run replaces only the parts that it has measured."""

import json
import subprocess
import sys

import pytest
from processes import ROOT

sys.path.insert(0, str(ROOT))
from benches.harness import figures, parts  # noqa: E402
from benches.tools import publish  # noqa: E402

MACHINE = {"cpu": "a processor", "cpus": 2, "memory_gib": 4, "kernel": "Linux", "python": "CPython"}
MACHINE |= {"date": "today", "packages": {"dsm_native": "9.9"}}
NOISE = {moment: {"load_average_1min": 0.1, "steal_ticks": 1} for moment in ("before", "after")}
NO_FIGURES = {"machine": None, "noise": None, "again": [], "parts": {}}
ROUNDS = {"fork": [1, 2, 9], "forkserver": [6, 8, 9], "joblib": [2, 4, 8], "limited": [3, 3, 3]}
PROGRAM = {"label": "A job", "time": ROUNDS, "memory": ROUNDS, "stopped": {"standard": 12}}


def create_run(changes_by_part):
    entry = {"version": "9.9", "error": None, "rows": [], "comparisons": [], "raw": {}}
    entries = {name: entry | changes for name, changes in changes_by_part.items()}
    return {"machine": MACHINE, "noise": NOISE, "quick": False, "parts": entries}


def test_every_published_figure_was_measured_and_all_on_one_version():
    stored = figures.read_figures()["parts"]
    assert tuple(stored) == figures.PUBLISHED_PARTS, "run `make bench`"
    for name, part in stored.items():
        rows = *part["comparisons"], *part["programs"].values()
        assert (part["error"], [row for row in rows if "missing" in row]) == (None, []), name
    assert len({part["version"] for part in stored.values()}) == 1


def test_published_parts_exist_and_have_all_comparisons_and_headlines():
    names = parts.find_parts()
    rows = {name: getattr(parts.load_part(name), "COMPARISONS", ()) for name in names}
    assert {name for name in names if rows[name]} <= {*figures.PUBLISHED_PARTS} <= {*names}
    assert {*publish.HEADLINE_CALLS} <= {row.what for name in names for row in rows[name]}


def test_run_of_some_parts_replaces_only_those_and_stores_no_rounds(tmp_path):
    before = figures.merge_run(NO_FIGURES, create_run(dict.fromkeys(figures.PUBLISHED_PARTS, {})))
    assert (before["machine"], before["again"]) == (MACHINE, [])
    run = create_run({"programs.maps": {"raw": {"programs": {"a": PROGRAM}}}, "cluster.ring": {}})
    run["machine"] = MACHINE | {"date": "tomorrow"}
    figures.write_figures(figures.merge_run(before, run), tmp_path / "figures.json")
    after = figures.read_figures(tmp_path / "figures.json")
    changed = [name for name, part in after["parts"].items() if part != before["parts"].get(name)]
    assert changed == ["programs.maps"]
    assert after["parts"]["programs.maps"]["programs"]["a"]["time"]["joblib"] == 4
    assert after["machine"] == MACHINE
    assert after["again"] == ["programs.maps on a processor, tomorrow"]


def test_row_of_a_program_shows_medians_their_ratios_and_a_stopped_peer():
    run = create_run({"programs.numeric": {"raw": {"programs": {"a": PROGRAM}}}})
    table = publish.BLOCKS["numeric"](figures.merge_run(NO_FIGURES, run))
    assert table.splitlines()[-1] == (
        "| A job | 2.0 s, 2.0 MB | 4.0 s, 4.0 MB | over 12 s | 3.0 s, 3.0 MB "
        "| 0.50 (0.50–1.12) | 0.50 (0.50–1.12) | **2.0** |"
    )


@pytest.mark.parametrize(
    ("low", "ratio", "high", "text"),
    [
        (0.9, 1.04, 1.5, "1.04 (0.90–1.50)"),
        (0.01, 0.031, 0.04, "0.031"),
        (2, 2367, 4e3, "**2,400**"),
    ],
)
def test_undecided_ratio_shows_its_range_and_a_loss_is_bold(low, ratio, high, text):
    assert publish.format_ratio({"low": low, "ratio": ratio, "high": high}) == text


def test_every_block_says_so_while_no_part_has_a_result():
    assert {block(NO_FIGURES) for block in publish.BLOCKS.values()} == {publish.NOT_MEASURED}


def test_failures_are_published_and_a_quick_run_is_refused(tmp_path):
    failed = {
        "error": "exited with status 3",
        "comparisons": [{"what": "A call", "missing": "Ray did not run"}],
        "raw": {"programs": {"a": {"label": "A job", "missing": "torch: not installed"}}},
    }
    run = create_run({"programs.numeric": failed}) | {"quick": True}
    (tmp_path / "latest.json").write_text(json.dumps(run))
    readme = (ROOT / "README.md").read_text()
    script = [sys.executable, "-m", "benches.tools.publish", "--run", tmp_path]
    shown = subprocess.check_output([*script, "--print"], text=True, cwd=ROOT)
    assert "`programs.numeric` exited with status 3." in shown
    assert "Not measured: A call (Ray did not run)." in shown
    assert "Not measured: A job (torch: not installed)." in shown
    refused = subprocess.run(script, capture_output=True, text=True, check=False, cwd=ROOT)
    assert refused.returncode == 1
    assert "figures mean nothing" in refused.stderr
    assert (ROOT / "README.md").read_text() == readme
