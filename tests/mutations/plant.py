"""Plants each bug in a copy of the built checkout, and reports which test catches it.

    python tests/mutations/plant.py [--area AREA] [--sample COUNT] [--resume] [--write] [NAME ...]

The tests of a bug's area run until one fails. That test must then pass without the bug, or the run
stops with an error. The exit status is 1 if a bug survives. --write replaces build/mutations.md
with the results of this run. --resume continues the previous run: it plants only the bugs that
were not caught there, for example after an interruption or a new test.
"""

from __future__ import annotations

import argparse
import functools
import importlib
import json
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from areas import AREAS
from bug import Bug
from checkout import Checkout, ToolError

FOLDER = Path(__file__).resolve().parent
ROOT = FOLDER.parents[1]
PAGE = ROOT / "build" / "mutations.md"
JOURNAL = ROOT / "build" / "mutations.json"
BUGS: list[Bug] = [
    bug
    for module in sorted(FOLDER.glob("*_bugs.py"))
    for bug in importlib.import_module(module.stem).BUGS
]


class Experiment:
    """Compares the tests' results in an unmodified checkout with those in mutated copies of it."""

    def __init__(self, source: Path, work: Path, areas: dict[str, tuple[str, ...]] = AREAS) -> None:
        self.clean = Checkout(source, work / "clean")
        self.areas = areas
        self._find_clean_failure = functools.cache(self.clean.find_failure)

    def find_catcher(self, bug: Bug) -> str | None:
        """Return the first test that fails because of the bug, or None if the bug survives."""
        for test in self.areas[bug.area]:
            self.clean.build(test)  # once for all bugs
        mutant = Checkout(self.clean.root, self.clean.root.with_name("mutant"))
        try:
            (mutant.root / bug.path).write_text(bug.mutate(mutant.root))
            failed = next(filter(None, map(mutant.find_failure, self.areas[bug.area])), None)
        finally:
            shutil.rmtree(mutant.root)
        if failed and self._find_clean_failure(failed):
            raise ToolError(f"{failed} also fails without the bug {bug.name!r}")
        return failed


class Journal:
    """The catcher and the commit of each caught bug. The file is rewritten after each of them."""

    def __init__(self, path: Path, resume: bool) -> None:
        self._path = path
        self.caught: dict[str, list[str]] = {}
        if resume and path.exists():
            self.caught = json.loads(path.read_text())

    def find_catcher(self, experiment: Experiment, bug: Bug, commit: str) -> str | None:
        """Return the recorded catcher, or else plant the bug."""
        if bug.name not in self.caught:
            if (catcher := experiment.find_catcher(bug)) is None:
                return None
            self.caught[bug.name] = [catcher, commit]
            self._path.parent.mkdir(exist_ok=True)
            self._path.write_text(json.dumps(self.caught))
        return self.caught[bug.name][0]


def format_row(bug: Bug, catcher: str | None) -> str:
    caught_by = f"`{catcher}`" if catcher else "**nothing**"
    return f"| {bug.area} | {bug.name} (`{bug.file}`) | {caught_by} |"


def format_page(catchers: dict[Bug, str | None], commits: list[str]) -> str:
    """Return build/mutations.md. It reports only the bugs of one run."""
    caught = sum(catcher is not None for catcher in catchers.values())
    defined = ", ".join(f"{area} {n}" for area, n in Counter(bug.area for bug in BUGS).items())
    scope = f"all {len(BUGS)} bugs"
    if len(catchers) < len(BUGS):
        scope = f"a sample of {len(catchers)} of the {len(BUGS)} bugs"
    table = "\n".join(format_row(bug, catcher) for bug, catcher in catchers.items())
    return f"""# Mutation tests

Bugs by area: {defined}.

The last run, on {" and ".join(commits)}, planted **{scope}**, and the tests caught **{caught}**.

| Area | Bug | Caught by |
| --- | --- | --- |
{table}
"""


def choose_bugs(areas: list[str] | None, parts: list[str], sample: int | None) -> list[Bug]:
    chosen = []
    for area in areas or AREAS:
        named = [bug for bug in BUGS if any(part in bug.name for part in parts or [""])]
        chosen += [bug for bug in named if bug.area == area][:sample]
    return chosen


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--area", action="append", choices=AREAS)
    parser.add_argument("--sample", type=int, help="plant only the first bugs of each area")
    parser.add_argument("--shard", nargs=2, type=int, default=(1, 1), metavar=("NUMBER", "COUNT"))
    parser.add_argument("--resume", action="store_true", help="skip the bugs that were caught")
    parser.add_argument("--write", action="store_true", help=f"write {PAGE.relative_to(ROOT)}")
    parser.add_argument("parts", nargs="*", help="plant only bugs whose name has one of these")
    options = parser.parse_args()
    number, count = options.shard
    bugs = choose_bugs(options.area, options.parts, options.sample)[number - 1 :: count]
    if not bugs:
        parser.error("no bug matches")
    describe = ["git", "describe", "--always", "--exclude=*"]
    commit = subprocess.check_output(describe, cwd=ROOT, text=True).strip()
    journal, catchers = Journal(JOURNAL, options.resume), {}
    with tempfile.TemporaryDirectory() as work:
        experiment = Experiment(ROOT, Path(work))
        for bug in bugs:
            catchers[bug] = journal.find_catcher(experiment, bug, commit)
            print(format_row(bug, catchers[bug]), flush=True)
    survivors = list(catchers.values()).count(None)
    print(f"\n{len(bugs) - survivors} of {len(bugs)} bugs caught")
    if options.write:
        commits = [journal.caught.get(bug.name, [None, commit])[1] for bug in bugs]
        PAGE.write_text(format_page(catchers, list(dict.fromkeys(commits))))
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
