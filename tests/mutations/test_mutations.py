"""Every bug applies to today's code, and the runner distinguishes caught bugs from survivors."""

import subprocess
from unittest import mock

import plant
import pytest
from areas import AREAS
from bug import Bug
from checkout import ToolError
from plant import BUGS, ROOT

# A project with the layout of ours, whose core is one function. It builds in a moment.
PROJECT = {
    "csrc/proto/sign.c": "int sign(int n) { return n > 0 ? 1 : n < 0 ? -1 : 0; }\n",
    "tests/c/test_sign.c": "int sign(int);\nint main(void) { return sign(5) != 1; }\n",
    "tests/c/test_broken.c": "int main(void) { return 1; }\n",
    "tests/c/Makefile": "../../build/c/ctest/%: %.c ../../csrc/proto/sign.c\n"
    "\tmkdir -p $(@D) && $(CC) $^ -o $@\n",
    "setup.py": "import os\nassert os.system('cc -shared csrc/proto/sign.c -o sign.so') == 0\n",
    "tests/test_sign.py": "import ctypes\n"
    "def test_zero(): assert ctypes.CDLL('./sign.so').sign(0) == 0\n",
}
SMALL_AREAS = {
    "sign": ("c/test_sign", "test_sign.py"),
    "broken": ("c/test_broken",),
    "missing": ("test_missing.py",),
}


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_bug_applies_and_compiles(bug):
    assert bug.new != bug.old
    if bug.path.suffix not in (".c", ".h"):
        source = bug.mutate(ROOT)
        if bug.path.suffix == ".py":  # Cython is too slow for this; planting reports its errors
            compile(source, bug.path, "exec")
        return
    command = ["gcc", "-std=gnu11", "-fsyntax-only", "-Werror=implicit", "-x", "c", "-"]
    folder = (ROOT / bug.path).parent
    compiled = subprocess.run(
        command, input=bug.mutate(ROOT), cwd=folder, capture_output=True, text=True
    )
    assert compiled.returncode == 0, compiled.stderr


def test_every_area_has_bugs_and_names_are_unique():
    assert {bug.area for bug in BUGS} == set(AREAS)
    assert len({bug.name for bug in BUGS}) == len(BUGS)


def test_every_listed_test_exists():
    paths = {test.split()[0] for tests in AREAS.values() for test in tests} - {"kill/step"}
    sources = [path if path.endswith(".py") else f"{path}.c" for path in paths]
    assert [source for source in sources if not (ROOT / "tests" / source).exists()] == []


@pytest.fixture(scope="module")
def experiment(tmp_path_factory):
    source = tmp_path_factory.mktemp("source")
    for path, text in PROJECT.items():
        (source / path).parent.mkdir(parents=True, exist_ok=True)
        (source / path).write_text(text)
    return plant.Experiment(source, tmp_path_factory.mktemp("work"), SMALL_AREAS)


@pytest.fixture(autouse=True)
def _no_plugins(monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # they take a second to import


@pytest.mark.parametrize(
    ("old", "new", "catcher"),
    [
        ("? 1", "? 2", "c/test_sign"),
        ("n > 0", "n >= 0", "test_sign.py::test_zero"),
        ("-1", "-2", None),
    ],
)
def test_runner_names_the_test_that_catches_a_bug(experiment, old, new, catcher):
    assert experiment.find_catcher(Bug("bug", "sign", "sign.c", old, new)) == catcher


@pytest.mark.parametrize(
    ("area", "new", "message"),
    [
        ("broken", "? 2", "also fails without the bug"),
        ("missing", "? 2", "pytest could not run"),
        ("sign", "? ?", "make .* failed"),
    ],
)
def test_failure_with_another_cause_is_not_a_catch(experiment, area, new, message):
    with pytest.raises(ToolError, match=message):
        experiment.find_catcher(Bug("bug", area, "sign.c", "? 1", new))


def test_resumed_run_plants_only_the_bugs_that_were_not_caught(tmp_path):
    experiment = mock.Mock(**{"find_catcher.side_effect": ["first", None, "second", "third"]})
    journal = plant.Journal(tmp_path / "journal", resume=True)
    assert [journal.find_catcher(experiment, bug, "abc") for bug in BUGS[:2]] == ["first", None]
    journal = plant.Journal(tmp_path / "journal", resume=True)
    assert [journal.find_catcher(experiment, bug, "def") for bug in BUGS[:2]] == ["first", "second"]
    assert list(journal.caught.values()) == [["first", "abc"], ["second", "def"]]
    journal = plant.Journal(tmp_path / "journal", resume=False)
    assert journal.find_catcher(experiment, BUGS[0], "def") == "third"


def test_page_reports_only_the_bugs_that_were_run():
    page = plant.format_page({BUGS[0]: "c/test_sign", BUGS[1]: None}, ["abc"])
    assert f"**a sample of 2 of the {len(BUGS)} bugs**, and the tests caught **1**" in page
    assert page.count("**nothing**") == 1
    assert BUGS[2].name not in page
