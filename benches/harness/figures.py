"""The published figures, `benches/results/figures.json`, and how a run's results become them.

The file has one entry for each part behind a published figure. An entry holds medians and ratios,
and no raw rounds.
"""

import json
from pathlib import Path
from statistics import median

from benches import RESULTS
from benches.harness.parts import find_parts, load_part
from benches.harness.rounds import ratio

FIGURES = RESULTS / "figures.json"
# The docs quote rows or tables of these parts. Every part with `COMPARISONS` is published too.
QUOTED_PARTS = {
    *("arrays.frames", "arrays.idle_memory", "arrays.large_data", "arrays.small_pages"),
    *("frozen.files", "frozen.objects", "frozen.options", "frozen.peers", "frozen.pools"),
    *("programs.libraries", "programs.numeric", "programs.published", "programs.readme"),
    *("caches.hit_ratios", "cluster.shared_lines", "frozen.streams", "programs.workers"),
    *("recovery.saving", "regions.latency", "replication.costs"),
    *("tasks.hosts_batches", "tasks.pool_grid"),
}
ROW_FIELDS = "name", "what", "unit", "measured", "low", "high"
# A part reduces these itself.
REDUCED_TABLES = {"absent_stores", "costs_us", "hit_ratios"}
REDUCED_TABLES |= {"latency_us", "shared_lines", "worker_curves"}


def list_published_parts() -> list[str]:
    parts = find_parts()
    return [it for it in parts if it in QUOTED_PARTS or hasattr(load_part(it), "COMPARISONS")]


def compare_with_joblib(seconds: list[float], joblib: list[float]) -> dict | None:
    """Return a ratio with its quartiles, or None for a run that was stopped."""
    if not seconds:
        return None
    figure = ratio(seconds, joblib if len(seconds) > 1 else [median(joblib)])
    return {"ratio": figure.value, "low": figure.low, "high": figure.high}


def take_medians(rounds: dict[str, list[float]]) -> dict[str, float]:
    return {name: median(values) for name, values in rounds.items() if values}


def reduce_program(rounds: dict) -> dict:
    """Return each peer's median costs, and whatever else the part has recorded about it."""
    times = rounds["time"]
    table = {cost: take_medians(rounds[cost]) for cost in ("time", "memory")}
    table["rounds"] = max(map(len, times.values()))
    if "joblib" in times:
        table["ratios"] = {it: compare_with_joblib(times[it], times["joblib"]) for it in times}
    if "kill" in rounds:
        table["kill"] = {peer: sorted({*outcomes}) for peer, outcomes in rounds["kill"].items()}
        table["version"] = rounds["version"]
    return table


def reduce_tables(raw: dict) -> dict:
    """Return the tables that the docs take from a part's raw rounds."""
    tables = {name: table for name, table in raw.items() if name in REDUCED_TABLES}
    for name, rounds in raw.items():
        if name.startswith(("published_", "program_", "numeric_")):
            tables[name] = reduce_program(rounds)
    return tables


def reduce_part(name: str, entry: dict) -> dict:
    is_quoted = name in QUOTED_PARTS
    rows = [{it: row[it] for it in ROW_FIELDS if it in row} for row in entry["rows"]]
    return {key: entry[key] for key in ("subject", "version", "error", "comparisons")} | {
        "rows": rows if is_quoted else [],
        "tables": reduce_tables(entry["raw"]) if is_quoted else {},
    }


def merge_run(figures: dict, run: dict) -> dict:
    """Return the figures with the published parts of a run in place of their former results."""
    names = list_published_parts()
    new = {name: reduce_part(name, it) for name, it in run["parts"].items() if name in names}
    parts = {name: it for name, it in sorted((figures["parts"] | new).items()) if name in names}
    if new.keys() == parts.keys():
        return {"machine": run["machine"], "noise": run["noise"], "again": [], "parts": parts}
    note = f"{', '.join(new)} on {run['machine']['cpu']}, {run['machine']['date']}"
    notes = dict.fromkeys([*figures["again"], note] if new else figures["again"])
    return figures | {"again": list(notes), "parts": parts}


def read_figures(path: Path = FIGURES) -> dict:
    return json.loads(path.read_text())


def write_figures(figures: dict, path: Path = FIGURES) -> None:
    """Write each part on a line of its own, so that a diff shows which parts have changed."""
    head = json.dumps({key: it for key, it in figures.items() if key != "parts"})
    lines = (
        f'"{name}": {json.dumps(it, ensure_ascii=False)}' for name, it in figures["parts"].items()
    )
    path.write_text(head.removesuffix("}") + ', "parts": {\n' + ",\n".join(lines) + "\n}}\n")
