"""Finds the parts, and runs each in its own process under a time limit.

A part is a module in a subject's folder whose name does not start with an underscore. It defines
`TARGETS` and `measure(quick)`, and optionally `COMPARISONS` and `TIME_LIMIT_S`. Run as a script,
this module is the process of one part.
"""

import contextlib
import importlib
import json
import math
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import ModuleType

from benches import ROOT
from benches.harness import table
from benches.harness.rounds import Findings

NOT_SUBJECTS = {"calls", "harness", "micro", "peers", "tools"}
TIME_LIMIT_S = 180
CLEAN_UP_S = 10


def find_parts() -> list[str]:
    """Return the names of all parts, such as "regions.records"."""
    paths = sorted((ROOT / "benches").glob("*/[!_]*.py"))
    return [f"{p.parent.name}.{p.stem}" for p in paths if p.parent.name not in NOT_SUBJECTS]


def load_part(name: str) -> ModuleType:
    return importlib.import_module(f"benches.{name}")


def run_process(command: list[str], limit_s: float) -> str | None:
    """Run a command and end its process group. Return the cause of its failure, or None."""
    # A peer that was installed without bytecode would otherwise be compiled at each import.
    variables = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    process = subprocess.Popen(
        command,
        env=variables,
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=sys.__stderr__,
        process_group=0,
    )
    try:
        status = process.wait(limit_s)
    except subprocess.TimeoutExpired:
        return f"exceeded its limit of {limit_s:g} s"
    finally:
        process.send_signal(signal.SIGINT)  # an unfinished part removes its clusters and servers
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(CLEAN_UP_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    return f"exited with status {status}" if status else None


def check_rows(part: ModuleType, found: Findings) -> str | None:
    """Return the part's own errors, or one if it has not reported exactly its declared rows."""
    if found.errors:
        return f"reported that {' and '.join(found.errors)}"
    reported = found.figures.keys() | found.unmeasured.keys()
    differing = sorted(reported ^ {target.name for target in part.TARGETS})
    return f"reported other rows than its TARGETS: {', '.join(differing)}" if differing else None


def describe_findings(part: ModuleType, found: Findings, error: str | None) -> dict:
    """Return a part's entry in the results. It has every declared row, even after a failure."""
    comparisons = getattr(part, "COMPARISONS", ())
    return {
        "error": error,
        "rows": [table.row(target, found, f"the part {error}") for target in part.TARGETS],
        "comparisons": [comparison.evaluate(found.raw) for comparison in comparisons],
        "raw": found.raw,
    }


def run_part(part: ModuleType, quick: bool, left_s: float = math.inf) -> dict:
    """Measure a part within `left_s` and its own limit, and return its entry in the results."""
    started = time.monotonic()
    limit_s = min(getattr(part, "TIME_LIMIT_S", TIME_LIMIT_S), left_s)
    if limit_s <= 0:
        return describe_findings(part, Findings(), "had no time left") | {"seconds": 0}
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "findings")
        command = [sys.executable, "-m", __name__, part.__name__, str(int(quick)), str(output)]
        error = run_process(command, limit_s)
        try:
            found = pickle.loads(output.read_bytes())
            entry = describe_findings(part, found, error or check_rows(part, found))
            entry = json.loads(json.dumps(entry, allow_nan=False))
        except Exception as cause:
            error = error or f"returned invalid findings: {cause!r}"
            entry = describe_findings(part, Findings(), error)
    return entry | {"seconds": round(time.monotonic() - started, 1)}


def main(module: str, quick: str, output: str) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    found = importlib.import_module(module).measure(quick == "1")
    Path(output).write_bytes(pickle.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
