"""Runs scripts with the limits of a default container, and compares their peak memory.

Each run gets 64 MiB of its own /dev/shm and 1,024 descriptors. The mount needs root or a user
namespace. A script asserts its own results, so a run that loses any fails.
"""

import functools
import os
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path

from benches.harness import peak_memory
from benches.harness.rounds import Findings
from benches.harness.targets import Target

FACTOR, EXTRA_MB = 1.5, 100
LIMITS = 'mount -t tmpfs -o size=64m tmpfs /dev/shm && ulimit -n 1024 && exec "$@"'
MP_IMPORTS = {"ours": "import dsm_native.mp as mp", "standard": "import multiprocessing as mp"}


def confine(command: Sequence[str]) -> list[str]:
    """Return a command that runs `command` under the limits, in the same process."""
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    return ["unshare", *user, "--mount", "sh", "-c", LIMITS, "sh", *command]


@functools.cache
def can_confine() -> bool:
    """Return whether this machine lets the caller mount its own /dev/shm."""
    try:
        return subprocess.run(confine(["true"]), capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


def measure_script(source: str, is_confined: bool = True) -> float:
    """Run a script, normally under the limits, and return the peak of all its processes in MB."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "script.py")
        path.write_text(source)
        command = [sys.executable, str(path)]
        return peak_memory.measure_command(confine(command) if is_confined else command)


def declare_row(name: str, what: str) -> Target:
    """Return the target of a row that `compare_scripts` measures."""
    bound = f"({FACTOR} × standard + {EXTRA_MB} MB)"
    return Target(name, f"peak memory in a default container, {what} / {bound}", 1, None)


def compare_scripts(
    scripts: Mapping[str, str],
    quick: bool,
    imports: Mapping[str, str] = MP_IMPORTS,
    *,
    confines_standard: bool = True,
) -> Findings:
    """Run each script once with each import, and compare the peaks with the bound.

    Args:
        scripts: The source of each row's script. It may be indented, and can read `QUICK`.
        quick: The value of `QUICK`. A quick script should use small data.
        imports: The first lines of the script for "ours" and for "standard".
        confines_standard: False if the standard scripts cannot run under the limits.

    Returns:
        A figure for each row, or the reason why it is missing.
    """
    if not can_confine():
        reason = "a private /dev/shm needs root or a user namespace"
        return Findings(unmeasured=dict.fromkeys(scripts, reason))
    found = Findings()
    for row, source in scripts.items():
        body = f"QUICK = {quick}\n{textwrap.dedent(source)}"
        peaks = {}
        try:
            for side, header in imports.items():
                is_confined = confines_standard or side == "ours"
                peaks[side] = [measure_script(f"{header}\n{body}", is_confined)]
        except subprocess.CalledProcessError as error:
            found.unmeasured[row] = f"the script exited with status {error.returncode} for {side}"
            continue
        found.raw[row] = peaks
        found.figures[row] = peak_memory.compare(peaks["ours"], peaks["standard"], FACTOR, EXTRA_MB)
    return found
