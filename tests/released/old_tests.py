"""Runs the latest release's tests that use only the public API against the installed package.

    old_tests.py [PYTEST_ARGUMENT...]

It copies the release without its package to build/old_tests, and removes each test that depends on
internals, directly or through a helper or fixture. build/old_tests/excluded.txt gives the reason
for each removed test. `make test-long` runs this script, which needs the git history.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import history

FOLDER = history.HERE.parents[1] / "build/old_tests"
# Directories, files, tests ("file::test") and cases ("file::test[case]"), under tests/. The entry
# of a test or a case holds for one release, so remove it when the next release is recorded.
EXCLUDED = {
    "fuzz": "it feeds internal formats to the readers",
    "kill": "it tests the release's own C programs",
    "litmus": "it tests the release's own C programs",
    "mutations": "it tests the release's own C sources",
    "others": "it runs the suites of other projects, as `make others` does",
    "protocols": "it needs the release's compiled test bindings",
    "released": "this checkout checks the same fixtures",
    "style": "it tests the release's source files",
    "test_benches.py": "it tests the release's benchmarks, which also start Dask and Ray",
    "test_build.py": "it tests the release's build scripts",
    "test_checkout.py": "it tests the release's source tree",
    "test_conformance.py": "it tests the release's list of tests",
    "test_documents.py": "old_programs.py runs the pages",
    "test_examples.py": "old_programs.py runs the examples",
    "test_long_runs.py": "it tests the release's campaign script",
    "test_machines.py": "it tests the release's build scripts",
}
# Test helpers whose internals only find leftovers and wait for processes.
HARNESS = {"processes", "units"}
PRIVATE = r"_[a-z]\w*"
PUBLIC_UNDERSCORED = {"_asdict", "_exit", "_fields", "_make", "_replace"}
NO_TESTS_SELECTED = 5  # an exit status of pytest
SERVERS = ("dask", "distributed", "ray")


def list_public_modules(release: str) -> set[str]:
    """Return the modules that the docstring of a release's package lists."""
    source = history.read(release, "dsm_native/__init__.py")
    listing = source.partition("The public modules are ")[2].partition(".")[0]
    return {f"dsm_native.{name}" for name in re.findall(r"`(\w+)`", listing)}


class Pruner:
    """Finds the top-level names of test modules that depend on internals."""

    def __init__(self, tests: Path, release: str) -> None:
        surface = (history.HERE / release / "surface.txt").read_text()
        self.tests = tests
        self.modules = list_public_modules(release) | {
            module.replace(".backends.", package)
            for module in re.findall(r"^module (\S+)$", surface, re.M)
            for package in (".backends.", ".etcd.")
        }
        self.names = set(re.findall(r"^name dsm_native:(\w+)$", surface, re.M))
        files = history.list_files(release, "dsm_native")
        self.all_modules = {file.partition(".")[0].replace("/", ".") for file in files}
        self.reasons: dict[Path, dict[str, str]] = {}

    def check_import(self, module: str, name: str, file: Path) -> str | None:
        """Return the reason why `from module import name` is not public, or None."""
        if module.partition(".")[0] in SERVERS:
            return "may start Dask or Ray on all interfaces"
        if module.partition(".")[0] == "dsm_native":
            path = f"{module}.{name}".rstrip(".")
            exported = name[:1] != "_" and path not in self.all_modules
            if module == "dsm_native":
                exported = name in self.names
            if path in self.modules or (module in self.modules and exported):
                return None
            return f"imports {path}"
        for folder in (file.parent, self.tests):
            helper = folder / f"{module}.py"
            if helper.exists() and module not in HARNESS:
                reasons = self.analyze(helper)
                return reasons.get(name) if name else next(iter(reasons.values()), None)
        return None

    def check_script(self, text: str, file: Path) -> str | None:
        """Check a string, which may be a script, a path to patch or a module's name."""
        for module, names in re.findall(r"from ([\w.]+) import ([\w, ]+)", text):
            for name in names.split(","):
                if reason := self.check_import(module, name.strip().partition(" ")[0], file):
                    return reason
        for path in re.findall(r"\bdsm_native(?:\.\w+)+", text):
            module, _, name = path.rpartition(".")
            if path not in self.modules and self.check_import(module, name, file):
                return f"names {path}"
        if text in SERVERS:
            return self.check_import(text, "", file)
        private = set(re.findall(rf"(?:^|[\w)\]]\.)({PRIVATE})", text)) - PUBLIC_UNDERSCORED
        return f"uses {min(private)}" if private else None

    def check(self, statement: ast.AST, file: Path, known: dict[str, str]) -> str | None:
        """Return the reason why a statement depends on internals, or None."""
        for node in ast.walk(statement):
            reason = None
            match node:
                case ast.Import(names=names):
                    reasons = (self.check_import(alias.name, "", file) for alias in names)
                    reason = next(filter(None, reasons), None)
                case ast.ImportFrom(module=module, names=names):
                    reasons = (self.check_import(module, alias.name, file) for alias in names)
                    reason = next(filter(None, reasons), None)
                case ast.Attribute(value=ast.Name(id="self")):
                    pass
                case ast.Attribute(attr=name) if re.fullmatch(PRIVATE, name):
                    reason = None if name in PUBLIC_UNDERSCORED else f"uses {name}"
                case ast.Name(id=name) | ast.arg(arg=name):  # an argument may be a fixture
                    reason = known.get(name)
                case ast.Constant(value=str(text)):
                    reason = self.check_script(text, file)
            if reason:
                return reason
        return None

    def analyze(self, file: Path) -> dict[str, str]:
        """Return the reason for each top-level name of a module that depends on internals."""
        if file in self.reasons:
            return self.reasons[file]
        known = self.reasons[file] = {}
        if file.stem.startswith("test_"):
            for conftest in (self.tests / "conftest.py", file.with_name("conftest.py")):
                known |= self.analyze(conftest) if conftest.exists() else {}
        body, count = statements(file), -1
        while count != len(known):
            count = len(known)
            for statement in body:
                if reason := self.check(statement, file, known):
                    known |= {name: known.get(name, reason) for name in names_of(statement)}
        return known

    def trim_teardown(self, fixture: ast.stmt, file: Path, known: dict[str, str]) -> None:
        """Remove the last calls of an autouse fixture that use internals, and keep the rest."""
        if "autouse=True" not in "".join(map(ast.unparse, getattr(fixture, "decorator_list", []))):
            return
        while fixture.body[1:] and self.check(last := fixture.body[-1], file, known):
            if not isinstance(getattr(last, "value", None), ast.Call):
                return
            fixture.body.pop()

    def prune(self, file: Path) -> tuple[str, dict[str, str]]:
        """Return a test file's source without internal parts, and each removed test's reason."""
        known, kept, removed = self.analyze(file), [], {}
        for statement in statements(file):
            self.trim_teardown(statement, file, known)
            reason = self.check(statement, file, known)
            name = getattr(statement, "name", "")
            reason = EXCLUDED.get(f"{file.relative_to(self.tests)}::{name}", reason)
            if not reason:
                kept.append(statement)
            elif name.lower().startswith("test"):
                removed[name] = reason
        return ast.unparse(ast.Module(kept, [])), removed


def statements(file: Path) -> list[ast.stmt]:
    """Return a module's statements without its docstring, and with one name in each import."""
    found = []
    for statement in ast.parse(file.read_text()).body:
        if isinstance(statement, ast.ImportFrom):
            found += [ast.ImportFrom(statement.module, [alias], 0) for alias in statement.names]
        elif not isinstance(getattr(statement, "value", None), ast.Constant) or names_of(statement):
            found.append(statement)
    return found


def names_of(statement: ast.stmt) -> set[str]:
    """Return the names that a top-level statement binds."""
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return {alias.asname or alias.name for alias in statement.names}
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return {statement.name}
    return {
        node.id
        for target in getattr(statement, "targets", [getattr(statement, "target", ast.Pass())])
        for node in ast.walk(target)
        if isinstance(node, ast.Name)
    }


def prepare(release: str) -> list[str]:
    """Copy and prune a release's tests. Return the files that have tests left."""
    shutil.rmtree(FOLDER, ignore_errors=True)
    history.extract(release, FOLDER, ":!dsm_native", ":!dsm_native_pytest.py")
    tests = FOLDER / "tests"
    pruner, excluded, sources = Pruner(tests, release), dict(EXCLUDED), {}
    for file in sorted(tests.rglob("test_*.py")):
        path = file.relative_to(tests)
        if not {path.parts[0], str(path)} & EXCLUDED.keys():
            sources[file], removed = pruner.prune(file)
            excluded |= {f"{path}::{name}": reason for name, reason in removed.items()}
    counts = {file: len(re.findall(r"^def test_", text, re.M)) for file, text in sources.items()}
    files = [file for file, count in counts.items() if count]
    for file in files:
        file.write_text(sources[file])
    listing = FOLDER / "excluded.txt"
    listing.write_text("".join(f"{test}: {reason}\n" for test, reason in excluded.items()))
    print(f"{release}: {sum(counts.values())} test functions; {listing} explains the others")
    return [str(file.relative_to(FOLDER)) for file in files]


def main(arguments: list[str]) -> int:
    files = prepare(history.releases()[-1])
    number, count = map(int, os.environ.pop("DSM_SHARD", "1/1").split("/"))
    pytest = [sys.executable, "-m", "pytest", "-q", *files[number - 1 :: count]]
    pytest += [f"--deselect=tests/{case}" for case in EXCLUDED if case.endswith("]")]
    workers = ["-n", str(len(os.sched_getaffinity(0)) + 1), "--dist", "worksteal"]
    environment = {name: value for name, value in os.environ.items() if name != "DSM_LONG"}
    statuses = [
        subprocess.run([*pytest, *options, *arguments], cwd=FOLDER, env=environment).returncode
        for options in ([*workers, "-m", "not sweep"], ["-m", "sweep"])
    ]
    return statuses[0] or (statuses[1] if statuses[1] != NO_TESTS_SELECTED else 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
