"""The file of a run, `latest.json`. It has one entry per part, with its rows and raw rounds."""

import json
from pathlib import Path


def write_results(result: dict, path: Path) -> None:
    partial = path.with_suffix(".partial")
    partial.write_text(json.dumps(result, ensure_ascii=False))
    partial.replace(path)


def read_results(path: Path) -> dict:
    """Return a run, with the rows and the raw rounds of all parts also at its top level."""
    result = json.loads(path.read_text())
    parts = result["parts"].values()
    return result | {
        "rows": [row for part in parts for row in part["rows"]],
        "raw": {name: value for part in parts for name, value in part["raw"].items()},
    }
