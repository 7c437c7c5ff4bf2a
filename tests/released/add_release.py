"""Record the stored data of the installed release in a new fixture directory.

    add_release.py [NAME]     NAME defaults to the package version

It needs etcd and redis-server. Commit the directory; the tests here find it by themselves.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import history
import outside

import dsm_native as dsm

HERE = Path(__file__).resolve().parent


def run(script: str, *arguments: object) -> bytes:
    command = [sys.executable, HERE / script, *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout


def add_release(name: str) -> None:
    target = HERE / name
    if target.exists():
        sys.exit(f"cannot add release {name}: {target} exists, and fixtures never change")
    with tempfile.TemporaryDirectory() as scratch:  # a failed run leaves no partial fixture
        folder = Path(scratch, "release")
        folder.mkdir()
        (folder / "commit.txt").write_bytes(history.git("rev-parse", "HEAD"))
        (folder / "paths.txt").write_bytes(run("paths.py"))
        run("stored.py", "make", folder / "checkpoint")
        run("services.py", folder)
        with outside.copy_scripts() as scripts:
            outside.run_script(scripts / "data_directory.py", folder / "data")
        run("frozen_files.py", folder / "frozen")
        run("saved_objects.py", folder / "objects")
        run("memoized_results.py", folder / "memoized")
        run("fingerprints.py", folder / "fingerprints")
        run("saved_tasks.py", folder / "tasks")
        shutil.copytree(folder, target)
    print(f"added {target}")


if __name__ == "__main__":
    add_release(sys.argv[1] if sys.argv[1:] else dsm.__version__)
