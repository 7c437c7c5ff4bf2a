"""Runs inside the emulated machine: the README's examples, a check of large pages, the C tests."""

from __future__ import annotations

import mmap
import os
import re
import subprocess
import sys
import time
from pathlib import Path

EMPTIED_QUEUE = """
import dsm_native as dsm

with dsm.open("queue") as cluster:
    queue = cluster.queue("items")
    sizes = [cluster.stats()["shm_bytes"]]
    for step in (lambda: queue.put(bytes(2000)), queue.get):
        for _ in range(4000):
            step()
        sizes.append(cluster.stats()["shm_bytes"] - sizes[0])
assert sizes[2] < sizes[1] / 10, sizes
"""


def run_program(title, command, expected=None):
    """Report and return whether the program succeeds, with the expected output if there is one."""
    start = time.monotonic()
    result = subprocess.run(["timeout", "1800", *command], stdout=subprocess.PIPE, text=True)
    passed = result.returncode == 0 and expected in (None, result.stdout)
    verdict = "ok" if passed else f"FAILED with status {result.returncode}"
    print(f"{result.stdout}aarch64: {title} {verdict}, {time.monotonic() - start:.0f} s")
    return passed


def run_script(title, source, expected):
    Path("script.py").write_text(source)
    return run_program(title, [sys.executable, "script.py"], expected)


if __name__ == "__main__":
    assert (os.uname().machine, mmap.PAGESIZE) == ("aarch64", 16384)
    readme = Path("README.md").read_text()
    examples = re.findall(r"```python\n([^`]*)```\s*```text\n([^`]*)```", readme)
    assert examples
    results = [run_script("README example", *example) for example in examples]
    results.append(run_script("emptied queue", EMPTIED_QUEUE, ""))
    results += [run_program(path.name, [path]) for path in sorted(Path("programs").iterdir())]
    sys.exit(not all(results))
