"""Runs a script outside the checkout, because a saved task records its submitter's paths."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import dsm_native as dsm

# An editable installation adds the checkout to `sys.path`.
START = """
import os, runpy, sys
sys.path[1:] = [one for one in sys.path[1:] if not os.path.exists(f"{one}/setup.py")]
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@contextlib.contextmanager
def copy_scripts() -> Iterator[Path]:
    """Yield a temporary folder that has the scripts of this one, and the package."""
    with tempfile.TemporaryDirectory() as folder:
        for script in Path(__file__).parent.glob("*.py"):
            shutil.copy(script, folder)
        Path(folder, "dsm_native").symlink_to(dsm.__path__[0])
        yield Path(folder)


def run_script(script: Path, *arguments: object) -> None:
    command = [sys.executable, "-c", START, script, *arguments]
    subprocess.run(command, cwd=script.parent, env={}, check=True)
