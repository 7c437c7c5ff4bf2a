"""Runs the long tests part by part, and records the commit and the result of each.

A pass holds until the next release is recorded or the part's command changes. The pass of a strict
part also ends when one of its inputs changes. A rerun skips the parts whose pass holds, so it
continues where the last run stopped. The record is replaced atomically after each part. An
interrupted part leaves no result. Run this from the root of the checkout.
"""

from __future__ import annotations

import argparse
import datetime
import fcntl
import functools
import hashlib
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from campaign_parts import Part, Parts, list_parts

RECORD = Path("tests/long_results.jsonl")
PART_SECONDS_MAX = 600
# Build products, caches, editors' files and the record itself are no inputs.
NO_INPUT = re.compile(
    r"/(\.|__pycache__/)|(\.o|\.so|~)$|^(dsm_native|tests/protocols)/.*\.c$|^tests/long_results\."
)

Result = dict[str, Any]


@functools.cache
def hash_inputs(inputs: tuple[str, ...]) -> str:
    """Hash the names and contents of these files, and of the source files in these directories."""
    digest = hashlib.sha256()
    for path in sorted(path for top in map(Path, inputs) for path in (top, *top.rglob("*"))):
        if path.is_file() and not NO_INPUT.search(str(path)):
            digest.update(bytes(path) + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]


def count_releases() -> int:
    """Count the recorded releases. Unlike a commit's ancestry, this number survives a rebase."""
    return len(list(Path("tests/released").glob("*/surface.txt")))


def read_results() -> dict[str, Result]:
    lines = RECORD.read_text().splitlines() if RECORD.exists() else []
    return {result["part"]: result for result in map(json.loads, lines)}


def record_result(result: Result) -> None:
    with open(__file__) as lock:  # two runs may share the parts between them
        fcntl.flock(lock, fcntl.LOCK_EX)
        results = read_results() | {result["part"]: result}
        draft = RECORD.with_suffix(".new")
        draft.write_text("".join(json.dumps(results[name]) + "\n" for name in sorted(results)))
        draft.replace(RECORD)


def list_changes(result: Result, part: Part) -> dict[str, bool]:
    """Return each change since a result was recorded, and whether it outdates the result."""
    changes = {}
    if result["releases"] != count_releases():
        changes["before the last release"] = True
    if result["command"] != part.command:
        changes["command changed"] = True
    if result["inputs"] != hash_inputs(part.inputs):
        changes["inputs changed"] = part.strict
    return changes


def describe_state(result: Result | None, part: Part) -> str:
    if result is None:
        return "not run"
    if any(list_changes(result, part).values()):
        return "outdated"
    return "passed" if result["passed"] else "FAILED"


def describe_result(result: Result, part: Part) -> str:
    days = (datetime.date.today() - datetime.date.fromisoformat(result["date"])).days
    notes = [f"{days} day{'s' * (days != 1)} old", *list_changes(result, part)]
    if result["s"] > PART_SECONDS_MAX:
        notes.append("too long: split this part")
    return f"{result['commit']} {result['s']:5} s  {', '.join(notes)}"


def run_part(name: str, part: Part) -> None:
    print(f"== {name}: {part.command}", flush=True)
    tested = {
        "commit": subprocess.getoutput("git rev-parse --short HEAD 2>/dev/null"),
        "date": datetime.date.today().isoformat(),
        "releases": count_releases(),
        "inputs": hash_inputs(part.inputs),
    }
    variables = os.environ | {"PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}
    variables["DSM_MUST_STEP"] = "1"  # a machine that cannot single-step must not record a pass
    for selection in ("DSM_SAMPLED", "DSM_SHARD"):
        variables.pop(selection, None)
    start = time.monotonic()
    passed = subprocess.run(part.command, shell=True, env=variables).returncode == 0
    seconds = round(time.monotonic() - start)
    record_result({"part": name, "passed": passed, **tested, "s": seconds, "command": part.command})


def report(parts: Parts) -> bool:
    """Print the state of each part, and return whether all have a pass that holds."""
    hash_inputs.cache_clear()
    results, passes, older = read_results(), 0, 0
    for name, part in parts.items():
        result = results.get(name)
        state = describe_state(result, part)
        print(f"{state:9}{name:48}{describe_result(result, part) if result else ''}".rstrip())
        if result and state == "passed":
            passes += 1
            older += bool(list_changes(result, part))
    print(f"{passes} of {len(parts)} parts have passed, {older} of them with older inputs")
    return passes == len(parts)


def main(arguments: list[str], parts: Parts) -> int:
    parser = argparse.ArgumentParser(description="Run the long tests, and record their results.")
    parser.add_argument("names", nargs="*", help="parts, or groups such as crash/step")
    parser.add_argument("--again", action="store_true", help="also run the parts that have passed")
    parser.add_argument("--check", action="store_true", help="only list the recorded results")
    options = parser.parse_intermixed_args(arguments)
    chosen = {} if options.names else parts
    for group in options.names:
        members = {name: parts[name] for name in parts if f"{name}/".startswith(f"{group}/")}
        chosen |= members or parser.error(f"no part is named {group}; --check lists them")
    for name, part in () if options.check else chosen.items():
        hash_inputs.cache_clear()  # a run takes hours, during which the files may change
        if options.again or describe_state(read_results().get(name), part) != "passed":
            run_part(name, part)
    return 0 if report(chosen) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], list_parts()))
