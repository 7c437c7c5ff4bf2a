"""Measure dsm_native and its peers: `python -m benches [--quick] [SUBJECT | SUBJECT.PART ...]`.

The results are saved after each part. A complete run saves them in `benches/results/`, and any
other in `build/bench/`. The exit status is 1 if a part failed. A missed target is no failure.
A complete run retains the recent results of some slow parts (harness/rotation.py).
"""

import argparse
import json
import sys
from pathlib import Path

from benches import RESULTS, ROOT
from benches.harness import machine, plot, rotation, table
from benches.harness.parts import find_parts, load_part, run_part
from benches.harness.results import read_results, write_results
from benches.peers import OURS


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benches", description=__doc__)
    names = find_parts()
    parser.add_argument("parts", nargs="*", help=f"default: all of {', '.join(names)}")
    parser.add_argument("--quick", action="store_true", help="a smoke test with tiny sizes")
    parser.add_argument("--output", type=Path, help="the folder for the JSON and the charts")
    parser.add_argument("--update", action="store_true", help="keep the last run's other parts")
    options = parser.parse_args()
    subjects = {name: name.partition(".")[0] for name in names}
    if unknown := set(options.parts) - {*names, *subjects.values()}:
        parser.error(f"no such part or subject: {', '.join(sorted(unknown))}; see --help")
    if options.update and options.quick:
        parser.error("a quick run cannot update another run")
    if options.output is None:
        published = options.update or not (options.parts or options.quick)
        options.output = RESULTS if published else ROOT / "build" / "bench"
    options.rotates = (
        not (options.parts or options.quick or options.update)
        and (options.output / "latest.json").exists()
    )
    wanted = set(options.parts or names)
    options.parts = [name for name in names if wanted & {name, subjects[name]}]
    return options


def report(path: Path) -> None:
    """Print the table of a run, and draw the chart of the peers."""
    result = read_results(path)
    heading = f"{machine.one_line(result['machine'])}\n{machine.quietness(**result['noise'])}"
    if result["quick"]:
        heading = f"QUICK RUN, THE FIGURES MEAN NOTHING\n{heading}"
    latencies, absent = (result["raw"].get(name, {}) for name in ("latency_us", "absent_stores"))
    print(table.report(result["rows"], latencies, absent, heading))
    if OURS in latencies:
        try:
            plot.draw_peers(latencies, path.with_name("peers.png"))
        except ImportError as error:
            print(f"no chart: not installed ({error})")


def main() -> int:
    options = parse_arguments()
    parts = {name: load_part(name) for name in options.parts}
    options.output.mkdir(parents=True, exist_ok=True)
    path, host = options.output / "latest.json", machine.describe()
    if options.update:
        result = json.loads(path.read_text())
        result.setdefault("again", []).append(
            f"{', '.join(parts)} on {host['cpu']}, {host['date']}"
        )
    else:
        noise = {"before": machine.noise()}
        result = {"machine": host, "noise": noise, "quick": options.quick, "parts": {}}
    version, retained = host["packages"]["dsm_native"], {}
    if options.rotates:
        retained = rotation.select_retained(read_results(path)["parts"], version)
        result["parts"] |= retained
    for name, part in parts.items():
        if name in retained:
            continue
        entry = result["parts"][name] = run_part(part, options.quick) | {"version": version}
        result["parts"] = dict(sorted(result["parts"].items()))
        if not options.update:
            result["noise"]["after"] = machine.noise()
        write_results(result, path)
        print(f"{name}: {entry['seconds']} s{', FAILED' * bool(entry['error'])}", file=sys.stderr)
    report(path)
    errors = {name: entry["error"] for name, entry in result["parts"].items() if entry["error"]}
    for name, error in errors.items():
        print(f"FAILED: {name}: {error}")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
