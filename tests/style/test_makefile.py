"""`make help` or the guide names each target, and the targets select existing tests."""

from __future__ import annotations

import re
import subprocess

from sources import ROOT


def test_help_or_the_guide_or_ci_names_every_target():
    rules = re.findall(r"^([a-z][a-z -]*):(?!=)", (ROOT / "Makefile").read_text(), re.M)
    targets = set(" ".join(rules).split())
    command = ["make", "-s", "help"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    listed = set(re.findall(r"^make (\S+) +\w+ \w+", output, re.M))
    assert {"build", "test"} < listed < targets
    text = "".join((ROOT / path).read_text() for path in ("docs/internals.md", ".ci/run"))
    commands = " ".join(re.findall(r"\bmake ([\w -]+)", text))
    assert targets - listed - set(commands.split()) == set()


def test_every_test_file_that_a_target_selects_exists():
    """Some of those targets run only before a release."""
    text = "".join((ROOT / path).read_text() for path in ("Makefile", ".ci/run", ".ci/packages"))
    patterns = re.findall(r"[\w/]+/(?:test|suite)_[\w{},]+\.py", text)
    paths = subprocess.check_output(["bash", "-c", f"echo {' '.join(patterns)}"], text=True).split()
    assert len(paths) > 40
    assert [it for it in paths if not (ROOT / "tests" / it.removeprefix("tests/")).exists()] == []
