"""`make help` describes every target."""

from __future__ import annotations

import re
import subprocess

from sources import ROOT


def test_help_describes_every_target():
    rules = re.findall(r"^([a-z][a-z -]*):(?!=)", (ROOT / "Makefile").read_text(), re.M)
    command = ["make", "-s", "help"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    described = re.findall(r"^make (\S+) +\w+ \w+", output, re.M)
    assert sorted(described) == sorted(" ".join(rules).split())
