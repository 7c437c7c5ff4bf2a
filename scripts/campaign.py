"""Runs the long tests part by part, and records the result of each in `build/`.

A run takes the failed parts first, then those that have never run, and then the oldest. It skips a
part that has passed with the current inputs, so it continues where the last run stopped. The record
is replaced atomically after each part. An interrupted part leaves no result. Run this from the root
of the checkout.
"""

from __future__ import annotations

import argparse
import datetime
import fcntl
import functools
import hashlib
import json
import math
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from campaign_parts import Part, Parts, list_parts

RECORD = Path("build/long_results.jsonl")
PART_SECONDS_MAX = 600
STATES = ("FAILED", "not run", "older", "passed")  # in the order in which they run
# Build products, caches and editors' files are no inputs.
NO_INPUT = re.compile(r"/(\.|__pycache__/)|(\.o|\.so|~)$|^(dsm_native|tests/protocols)/.*\.c$")

Result = dict[str, Any]


@functools.cache
def hash_inputs(inputs: tuple[str, ...]) -> str:
    """Hash the names and contents of these files, and of the source files in these directories."""
    digest = hashlib.sha256()
    for path in sorted(path for top in map(Path, inputs) for path in (top, *top.rglob("*"))):
        if path.is_file() and not NO_INPUT.search(str(path)):
            digest.update(bytes(path) + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]


def read_results() -> dict[str, Result]:
    lines = RECORD.read_text().splitlines() if RECORD.exists() else []
    return {result["part"]: result for result in map(json.loads, lines)}


def record_result(result: Result) -> None:
    with open(__file__) as lock:  # two runs may share the parts between them
        fcntl.flock(lock, fcntl.LOCK_EX)
        results = read_results() | {result["part"]: result}
        RECORD.parent.mkdir(exist_ok=True)
        draft = RECORD.with_suffix(".new")
        draft.write_text("".join(json.dumps(results[name]) + "\n" for name in sorted(results)))
        draft.replace(RECORD)


def list_changes(result: Result, part: Part) -> list[str]:
    """Return the reasons why the part might now have another result."""
    changes = {
        "command changed": result["command"] != part.command,
        "inputs changed": result["inputs"] != hash_inputs(part.inputs),
    }
    return [change for change, applies in changes.items() if applies]


def describe_state(result: Result | None, part: Part) -> str:
    if result is None:
        return "not run"
    if not result["passed"]:
        return "FAILED"
    return "older" if list_changes(result, part) else "passed"


def describe_result(result: Result, part: Part) -> str:
    days = (datetime.date.today() - datetime.date.fromisoformat(result["date"][:10])).days
    notes = [f"{days} day{'s' * (days != 1)} old", *list_changes(result, part)]
    if result["s"] > PART_SECONDS_MAX:
        notes.append("too long: split this part")
    return f"{result['commit']} {result['s']:5} s  {', '.join(notes)}"


def run_part(name: str, part: Part) -> None:
    print(f"== {name}: {part.command}", flush=True)
    tested = {
        "commit": subprocess.getoutput("git rev-parse --short HEAD 2>/dev/null"),
        "date": datetime.datetime.now().isoformat(timespec="seconds"),
        "inputs": hash_inputs(part.inputs),
    }
    variables = os.environ | {"PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}
    variables["DSM_MUST_STEP"] = "1"  # a machine that cannot single-step must not record a pass
    for selection in ("DSM_SAMPLED", "DSM_QUICK", "DSM_SHARD"):
        variables.pop(selection, None)
    start = time.monotonic()
    passed = subprocess.run(part.command, shell=True, env=variables).returncode == 0
    seconds = round(time.monotonic() - start)
    record_result({"part": name, "passed": passed, **tested, "s": seconds, "command": part.command})


def run_parts(parts: Parts, states: tuple[str, ...], minutes: float) -> None:
    """Run the parts in these states, the most urgent first.

    After the first one, a part starts only if its last duration fits into the remaining time.
    """
    results, deadline, is_first = read_results(), time.monotonic() + minutes * 60, True

    def rank(name: str) -> tuple[int, str]:
        result = results.get(name)
        return STATES.index(describe_state(result, parts[name])), result["date"] if result else ""

    hash_inputs.cache_clear()
    for name in sorted(parts, key=rank):
        result = read_results().get(name)
        fits = is_first or time.monotonic() + (result["s"] if result else 0) < deadline
        if fits and describe_state(result, parts[name]) in states:
            run_part(name, parts[name])
            hash_inputs.cache_clear()  # the files may have changed meanwhile
            is_first = False


def report(parts: Parts) -> list[str]:
    """Print the state of each part, and return the states."""
    hash_inputs.cache_clear()
    results, states = read_results(), []
    for name, part in parts.items():
        result = results.get(name)
        states.append(describe_state(result, part))
        print(f"{states[-1]:9}{name:48}{describe_result(result, part) if result else ''}".rstrip())
    counts = ", ".join(f"{states.count(state)} {state}" for state in STATES if state in states)
    print(f"{len(parts)} parts: {counts}")
    return states


def main(arguments: list[str], parts: Parts) -> int:
    parser = argparse.ArgumentParser(description="Run the long tests, and record their results.")
    parser.add_argument("names", nargs="*", help="parts, or groups such as crash/step")
    parser.add_argument("--again", action="store_true", help="also run the parts that have passed")
    parser.add_argument("--list", action="store_true", help="only show the last results")
    parser.add_argument("--minutes", type=float, default=math.inf, help="the time budget")
    options = parser.parse_intermixed_args(arguments)
    chosen = {} if options.names else parts
    for group in options.names:
        members = {name: parts[name] for name in parts if f"{name}/".startswith(f"{group}/")}
        chosen |= members or parser.error(f"no part is named {group}; --list shows them")
    if not options.list:
        run_parts(chosen, STATES if options.again else STATES[:-1], options.minutes)
    return int("FAILED" in report(chosen))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], list_parts()))
