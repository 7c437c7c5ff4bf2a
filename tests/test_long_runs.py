"""`make test-long` resumes where it stopped, and repeats the parts whose inputs have changed."""

from __future__ import annotations

import datetime
import subprocess
import sys
from pathlib import Path

import pytest
from processes import ROOT, environment

sys.path.append(str(ROOT / "scripts"))
import campaign  # noqa: E402
from campaign_parts import C_TESTS, Part, list_parts  # noqa: E402

PARTS = {
    "crash/a": Part("echo a >>log", C_TESTS),
    "crash/b": Part("echo b >>log; test -e fixed"),
    "c": Part("echo c >>log", ("examples",)),
}


def write(path):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text("changed")


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run_campaign(*arguments):
        Path("log").write_text("")
        return campaign.main(list(arguments), PARTS), Path("log").read_text().split()

    return run_campaign


@pytest.fixture
def all_passed(run):
    Path("fixed").touch()
    assert run() == (0, ["a", "b", "c"])


def test_a_rerun_repeats_only_the_parts_without_a_pass(run):
    assert run("crash") == (1, ["a", "b"])
    assert run("--list") == (1, [])
    Path("fixed").touch()
    assert run() == (0, ["b", "c"])
    assert run("--list") == run() == (0, [])
    assert run("c", "--again") == (0, ["c"])


@pytest.mark.parametrize(
    ("path", "outdated"),
    [
        ("csrc/base/word.h", ["a", "b"]),
        ("tests/c/test_crash.c", ["a", "b"]),
        ("dsm_native/_native/regions/region.pyx", ["b"]),
        ("tests/store/regions/test_region.py", ["b"]),
        ("setup.py", ["b"]),
        ("examples/bank.py", ["c"]),
        ("docs/index.md", []),
        ("dsm_native/_native/regions/region.c", []),
        ("dsm_native/_native/_library.so", []),
        ("tests/__pycache__/units.pyc", []),
    ],
)
def test_a_changed_file_outdates_only_the_passes_that_need_it(path, outdated, run, all_passed):
    write(path)
    assert run() == (0, outdated)


def test_a_time_budget_goes_to_failed_parts_and_then_to_the_oldest(run, monkeypatch):
    records = {"new": (2022, 1), "long": (2020, 9999), "old": (2021, 1), "failed": (2023, 1)}
    for name, (year, seconds) in records.items():
        monkeypatch.setitem(PARTS, name, Part(f"echo {name} >>log"))
        run(name)
        changes = {"date": f"{year}-01-01", "s": seconds, "passed": name != "failed"}
        campaign.record_result(campaign.read_results()[name] | changes)
    write("setup.py")
    assert run(*records, "--minutes", "60") == (0, ["failed", "old", "new"])
    assert run(*records, "--minutes", "60") == (0, ["long"])


def test_a_pass_with_older_inputs_is_listed_with_its_age(run, all_passed, capsys):
    result = campaign.read_results()["crash/b"]
    campaign.record_result(result | {"date": "2020-01-01"})
    write("dsm_native/__init__.py")
    capsys.readouterr()
    assert run("crash", "--list") == (0, [])
    _, line, total = capsys.readouterr().out.splitlines()
    days, _, notes = line.partition(" s  ")[2].partition(" ")
    assert (datetime.date.today() - datetime.date(2020, 1, 1)).days - int(days) in (0, 1)
    assert notes == "days old, inputs changed"
    assert total == "2 parts: 1 older, 1 passed"


def test_a_failure_stays_after_its_inputs_change(run):
    assert run("crash/b") == (1, ["b"])
    write("dsm_native/__init__.py")
    assert run("crash/b", "--list") == (1, [])


def test_inputs_that_change_during_a_part_outdate_its_pass(run, monkeypatch):
    monkeypatch.setitem(PARTS, "c", Part("echo c >>log; echo >>setup.py"))
    assert run("c") == run("c") == (0, ["c"])


def test_every_part_has_existing_inputs_that_include_the_core(monkeypatch):
    monkeypatch.chdir(ROOT)
    parts = list_parts()
    assert all(Path(path).exists() for part in parts.values() for path in part.inputs)
    assert all("csrc" in part.inputs for part in parts.values())


def test_a_changed_command_outdates_a_pass(run, monkeypatch):
    assert run("c") == (0, ["c"])
    monkeypatch.setitem(PARTS, "c", PARTS["c"]._replace(command="echo d >>log"))
    assert run("c") == (0, ["d"])


def test_an_unknown_part_is_refused(run):
    with pytest.raises(SystemExit):
        run("cras")


def test_shards_contain_each_test_once():
    def collect(shard):
        command = [sys.executable, "-m", "pytest", "-q", "--collect-only", __file__]
        output = subprocess.check_output(command, text=True, env=environment(DSM_SHARD=shard))
        return [line for line in output.splitlines() if "::" in line]

    first, second = collect("1/2"), collect("2/2")
    assert first + second == collect("1/1")
    assert 0 < len(first) <= len(second) <= len(first) + 1
