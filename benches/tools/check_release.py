"""Check that the stored results are fit for a release. `make release` runs this script.

Between releases, the results may lack new parts and may combine several runs. A release needs a
result of its own version for each part, or a recent one for the parts in rotation.
"""

import argparse
import sys
from pathlib import Path

import dsm_native as dsm
from benches import RESULTS
from benches.harness.parts import find_parts
from benches.harness.results import read_results
from benches.harness.rotation import is_current


def find_faults(result: dict) -> list[str]:
    """Return each way in which a run differs from a complete one of this version."""
    stored = result["parts"]
    faults = [
        f"the part {name} measured version {part['version']}, not {dsm.__version__}"
        for name, part in stored.items()
        if not is_current(name, part, dsm.__version__)
    ]
    if result["quick"]:
        faults.append("the run used --quick")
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
    print(f"the benchmark results are complete for version {dsm.__version__}")


if __name__ == "__main__":
    main(sys.argv[1:])
