"""Runs a script in a folder of its own, for the tests of `Pool`."""

from __future__ import annotations

import subprocess
import sys

from processes import environment


def run(folder, source, *command):
    """Write `script.py`, and run it or the interpreter's command. It must succeed."""
    folder.mkdir(exist_ok=True)
    (folder / "script.py").write_text(source)
    done = subprocess.run(
        [sys.executable, *(command or ["script.py"])],
        cwd=folder,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.returncode == 0, done.stderr
    return done
