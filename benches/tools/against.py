"""List the regressions since a run: `python -m benches.tools.against BEFORE.json [AFTER.json]`.

A row has regressed if its median is beyond the worse quartile of the earlier run. A row with a
single sample has no quartiles, so any slowdown counts. Use consecutive runs on one machine.
"""

import argparse
from pathlib import Path

from benches import RESULTS
from benches.harness.results import read_results
from benches.harness.table import aligned, cells

LATEST = RESULTS / "latest.json"


def in_both(before: list[dict], after: list[dict]) -> list[tuple[dict, dict]]:
    """The rows that both runs have measured."""
    earlier = {row["name"]: row for row in before if row["measured"] is not None}
    return [
        (earlier[row["name"]], row)
        for row in after
        if row["name"] in earlier and row["measured"] is not None
    ]


def has_lost(before: dict, after: dict) -> bool:
    if after["at_least"]:
        return after["measured"] < before["low"]
    return after["measured"] > before["high"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("before", type=Path)
    parser.add_argument("after", type=Path, nargs="?", default=LATEST)
    asked = parser.parse_args()
    pairs = in_both(*(read_results(path)["rows"] for path in (asked.before, asked.after)))
    lost = [(*cells(old)[:3], *cells(new)[1:3]) for old, new in pairs if has_lost(old, new)]
    print(*aligned([("what", "before", "quartiles", "now", "quartiles"), *lost]), sep="\n")
    print(f"{len(lost)} of {len(pairs)} rows have lost")


if __name__ == "__main__":
    main()
