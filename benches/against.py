"""List the regressions since another run: `python benches/against.py BEFORE.json [AFTER.json]`.

A row has regressed if its median is beyond the worse quartile of the earlier run. A row with a
single sample has no quartiles, so any slowdown counts. Use consecutive runs on one machine.
"""

import argparse
import json
from pathlib import Path

from table import aligned, cells
from targets import BY_NAME

LATEST = Path(__file__).parent / "results" / "latest.json"


def in_both(before: list[dict], after: list[dict]) -> list[tuple[dict, dict]]:
    """The rows that both runs have measured."""
    earlier = {row["name"]: row for row in before if row["measured"] is not None}
    return [
        (earlier[row["name"]], row)
        for row in after
        if row["name"] in earlier and row["measured"] is not None
    ]


def has_lost(before: dict, after: dict) -> bool:
    if BY_NAME[after["name"]].at_least:
        return after["measured"] < before["low"]
    return after["measured"] > before["high"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("before", type=Path)
    parser.add_argument("after", type=Path, nargs="?", default=LATEST)
    asked = parser.parse_args()
    pairs = in_both(*(json.loads(path.read_text())["rows"] for path in (asked.before, asked.after)))
    lost = [(*cells(old)[:3], *cells(new)[1:3]) for old, new in pairs if has_lost(old, new)]
    print(*aligned([("what", "before", "quartiles", "now", "quartiles"), *lost]), sep="\n")
    print(f"{len(lost)} of {len(pairs)} rows have lost")


if __name__ == "__main__":
    main()
