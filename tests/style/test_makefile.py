"""`make help` lists the main targets, and the developer's guide names the others."""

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
    text = "".join((ROOT / path).read_text() for path in ("docs/development.md", ".ci/run"))
    commands = " ".join(re.findall(r"\bmake ([\w -]+)", text))
    assert targets - listed - set(commands.split()) == set()
