"""A private copy of the built checkout, in which tests are built and run.

The copy retains the modification times, so the project's own build recompiles only what a bug
has changed.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

SECONDS_MAX = 300
SOURCES = ("csrc", "dsm_native", "tests", "docs", "scripts", "*.py", "*.toml", "*.md", "LICENSE")
BUILD_PRODUCTS = ("build/objects-*", "build/lib.*", "build/c/ctest", "build/kill/release")
PROGRAM_FOLDERS = {"c": "build/c/ctest", "kill": "build/kill"}
NO_WARNINGS = ("WARNINGS=-w", "WARN=-std=gnu11 -w")  # a bug may leave a variable unused
TESTS_FAILED = 1  # pytest's other statuses mean that the tests did not run


class ToolError(Exception):
    """A build or a test run went wrong in a way that says nothing about a bug."""


class Checkout:
    def __init__(self, source: Path, root: Path) -> None:
        """Copy the checkout `source` to the new directory `root`."""
        self.root = root
        self._built: set[str] = set()
        root.mkdir()
        for pattern in (*SOURCES, *BUILD_PRODUCTS):
            for path in source.glob(pattern):
                copy = shutil.copytree if path.is_dir() else shutil.copy2
                copy(path, root / path.relative_to(source))

    def build(self, test: str) -> list[str]:
        """Build what a test of `areas.py` needs, and return its command."""
        path, *arguments = shlex.split(test)
        if ".py" in path:
            self._build_once(sys.executable, "setup.py", "-q", "build_ext", "--inplace")
            options = ["-x", "-q", "--tb=no", "-p", "no:cacheprovider"]
            return [sys.executable, "-m", "pytest", *options, f"tests/{path}", *arguments]
        folder, name = path.split("/")
        program = f"{PROGRAM_FOLDERS[folder]}/{name}"
        self._build_once("make", "-s", "-C", f"tests/{folder}", *NO_WARNINGS, f"../../{program}")
        return [str(self.root / program), *arguments]

    def _build_once(self, *arguments: str) -> None:
        command = shlex.join(arguments)
        if command not in self._built:
            done = subprocess.run(arguments, cwd=self.root, capture_output=True, text=True)
            if done.returncode != 0:
                raise ToolError(f"{command} failed:\n{done.stderr}")
            self._built.add(command)

    def find_failure(self, test: str) -> str | None:
        """Run a test. Return None if it passes, or else the narrowest test that failed."""
        status, output = self._execute(self.build(test))
        if status == 0:
            return None
        if ".py" in test and status > TESTS_FAILED:
            raise ToolError(f"pytest could not run {test}:\n{output}")
        failed = re.search(r"^(?:FAILED|ERROR) tests/([^\s\[]+::[^\s\[]+)", output, re.MULTILINE)
        return failed[1] if failed else test

    def _execute(self, command: list[str]) -> tuple[int, str]:
        """Return the exit status and the output. A command that hangs is killed."""
        log = self.root / "output.log"  # no pipe, because a leftover process would hold it open
        environment = os.environ | {"PYTHONPATH": str(self.root)}
        with log.open("w") as output:
            process = subprocess.Popen(
                command, cwd=self.root, env=environment, process_group=0,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(SECONDS_MAX)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        return process.wait(), log.read_text(errors="replace")
