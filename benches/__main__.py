"""Measure dsm_native and its peers: `python -m benches [--quick] [SUBJECT | SUBJECT.PART ...]`.

Without names, it runs the parts behind the published figures. The results are saved in
`build/bench/` after each part. The exit status is 1 if a part failed. Missed targets do not count.
"""

import argparse
import math
import sys
import time
from pathlib import Path

from benches import ROOT
from benches.harness import machine, table
from benches.harness.figures import PUBLISHED_PARTS
from benches.harness.parts import find_parts, load_part, run_part
from benches.harness.results import read_results, write_results


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benches", description=__doc__)
    names = find_parts()
    parser.add_argument("parts", nargs="*", help=f"any of {', '.join(names)}")
    parser.add_argument("--quick", action="store_true", help="a smoke test with tiny sizes")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "bench", help="a folder")
    parser.add_argument("--minutes", type=float, default=math.inf, help="the whole run's limit")
    options = parser.parse_args()
    subjects = {name: name.partition(".")[0] for name in names}
    if unknown := set(options.parts) - {*names, *subjects.values()}:
        parser.error(f"no such part or subject: {', '.join(sorted(unknown))}; see --help")
    wanted = [name for name in names if {*options.parts} & {name, subjects[name]}]
    options.parts = wanted or PUBLISHED_PARTS
    return options


def report(path: Path) -> None:
    """Print and save the table of a run."""
    result = read_results(path)
    heading = f"{machine.one_line(result['machine'])}\n{machine.quietness(**result['noise'])}"
    if result["quick"]:
        heading = f"QUICK RUN, THE FIGURES MEAN NOTHING\n{heading}"
    latencies, absent = (result["raw"].get(name, {}) for name in ("latency_us", "absent_stores"))
    text = table.report(result["rows"], latencies, absent, heading)
    print(text)
    path.with_name("targets.md").write_text(f"{text}\n")


def main() -> int:
    options = parse_arguments()
    parts = {name: load_part(name) for name in options.parts}
    options.output.mkdir(parents=True, exist_ok=True)
    path, host = options.output / "latest.json", machine.describe()
    noise = {"before": machine.noise()}
    result = {"machine": host, "noise": noise, "quick": options.quick, "parts": {}}
    version = host["packages"]["dsm_native"]
    deadline = time.monotonic() + 60 * options.minutes
    for name, part in parts.items():
        entry = run_part(part, options.quick, deadline - time.monotonic())
        result["parts"][name] = entry | {"version": version}
        noise["after"] = machine.noise()
        write_results(result, path)
        print(f"{name}: {entry['seconds']} s{', FAILED' * bool(entry['error'])}", file=sys.stderr)
    report(path)
    errors = {name: entry["error"] for name, entry in result["parts"].items() if entry["error"]}
    for name, error in errors.items():
        print(f"FAILED: {name}: {error}")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
