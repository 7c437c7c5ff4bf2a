"""The published figures, `benches/results/figures.json`, and how a run's results become them.

The file has one entry for each published part. An entry holds medians and ratios, and no rounds.
"""

import json
from pathlib import Path
from statistics import median

from benches import RESULTS
from benches.harness.programs import compare_rounds

FIGURES = RESULTS / "figures.json"
# `make bench` runs these in this order, so a time limit cuts off the last ones.
PUBLISHED_PARTS = (
    *("programs.numeric", "programs.maps", "programs.futures", "programs.frozen"),
    *("regions.basic_calls", "regions.listings_and_locks", "caches.calls"),
    *("sync.locks_and_queues", "sync.everyday", "replication.costs", "tasks.pipeline"),
    *("programs.published", "tasks.pool_grid", "tasks.maps", "tasks.resume", "tasks.hosts"),
    *("tasks.hosts_pool", "tasks.pool_scripts", "arrays.frames", "arrays.large_data"),
    *("arrays.small_pages", "arrays.idle_memory", "programs.examples", "tasks.large_items"),
    *("sync.streams", "sync.mp_lifetimes", "tables.programs"),
)
OUR_SIDES = ("ours", "fork", "forkserver")


def reduce_cost(rounds: dict[str, list[float]]) -> dict:
    """Return each side's median, and the ratios of our sides to each peer with as many rounds."""
    ratios = {}
    for side in OUR_SIDES:
        for peer, values in rounds.items():
            if peer not in OUR_SIDES and len(values) == len(rounds.get(side, ())):
                it = compare_rounds(rounds[side], values)
                ratios[f"{side} / {peer}"] = {"ratio": it.value, "low": it.low, "high": it.high}
    return {side: median(values) for side, values in rounds.items()} | ratios


def reduce_program(costs: dict) -> dict:
    return costs | {cost: reduce_cost(costs[cost]) for cost in ("time", "memory") if cost in costs}


def reduce_part(entry: dict) -> dict:
    programs = entry["raw"].get("programs", {})
    return {key: entry[key] for key in ("version", "error", "comparisons")} | {
        "programs": {name: reduce_program(costs) for name, costs in programs.items()},
        "levels": entry["raw"].get("levels", {}),
    }


def merge_run(figures: dict, run: dict) -> dict:
    """Return the figures with the published parts of a run in place of their former results."""
    new = {name: reduce_part(it) for name, it in run["parts"].items() if name in PUBLISHED_PARTS}
    known = figures["parts"] | new
    parts = {name: known[name] for name in PUBLISHED_PARTS if name in known}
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
