"""Check that the stored results are fit for a release. `make release` runs this script.

Between releases, the results may lack new parts and may combine several runs. A release needs one
complete run of its own version.
"""

import argparse
import sys
from pathlib import Path

import dsm_native as dsm
from benches import RESULTS
from benches.harness.parts import find_parts
from benches.harness.results import read_results


def find_faults(result: dict) -> list[str]:
    """Return each way in which a run differs from one complete run of this version."""
    version, stored = result["machine"]["packages"]["dsm_native"], result["parts"]
    faults = []
    if version != dsm.__version__:
        faults.append(f"the run measured version {version}, not {dsm.__version__}")
    if result["quick"]:
        faults.append("the run used --quick")
    faults += [f"--update measured {parts}" for parts in result.get("again", ())]
    parts = find_parts()
    faults += [f"the part {name} has no result" for name in parts if name not in stored]
    faults += [f"the part {name} no longer exists" for name in stored if name not in parts]
    faults += [f"the part {name} {part['error']}" for name, part in stored.items() if part["error"]]
    missing = [row for row in result["comparisons"] if "missing" in row]
    return faults + [f"{row['what']} was not compared: {row['missing']}" for row in missing]


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--results", type=Path, default=RESULTS, help="directory of latest.json")
    if faults := find_faults(read_results(parser.parse_args(arguments).results / "latest.json")):
        sys.exit(
            "\n  ".join(["cannot release these benchmark results; run `make bench`:", *faults])
        )
    print(f"the benchmark results are one complete run of version {dsm.__version__}")


if __name__ == "__main__":
    main(sys.argv[1:])
