"""The file of a run, `latest.json`. It has one entry per part, with its rows and raw rounds."""

import json
from pathlib import Path


def write_results(result: dict, path: Path) -> None:
    partial = path.with_suffix(".partial")
    partial.write_text(json.dumps(result, ensure_ascii=False))
    partial.replace(path)


def collect_parts(result: dict, mapping: str) -> dict:
    """Return a result with the rows, comparisons and one mapping of all parts at its top level."""
    parts = result["parts"].values()
    return result | {
        "rows": [row for part in parts for row in part["rows"]],
        "comparisons": [row for part in parts for row in part["comparisons"]],
        mapping: {name: value for part in parts for name, value in part[mapping].items()},
    }


def read_results(path: Path) -> dict:
    return collect_parts(json.loads(path.read_text()), "raw")
