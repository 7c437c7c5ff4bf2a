"""Two programs without dsm_native, in Python and in C, map an array and wait for a change."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import dsm_native as dsm

HERE = Path(__file__).parent


def run_reader(grid, command, segment, value):
    """Start a reader with a semaphore of its own, then commit the block that wakes it."""
    with grid.notifier() as changed:
        offset = grid.shared_memory().offset
        with subprocess.Popen([*command, segment, str(offset), str(grid.size), changed.name]):
            grid.fill(value)


def main():
    with dsm.Cluster(nodes=1) as cluster, tempfile.TemporaryDirectory() as folder:
        grid = cluster.array("grid", (100, 100), "f8")
        name = grid.shared_memory().name
        run_reader(grid, [sys.executable, HERE / "posix_reader.py"], name, 1.0)
        if shutil.which("cc") is None:
            print("C reader: skipped, because there is no C compiler")
            return
        program = f"{folder}/posix_reader"
        subprocess.run(
            ["cc", HERE / "posix_reader.c", "-o", program, "-pthread", "-lrt"], check=True
        )
        run_reader(grid, [program], f"/{name}", 2.0)


if __name__ == "__main__":
    main()
