"""Run all benchmarks and their peers in one run: `python benches/compare.py [--quick]`.

The script prints the table, and writes `latest.json` (with every raw round) and `latest.png` to
`benches/results/`. A missed target does not fail the run. The exit status is 0 if everything that
can be measured was measured. `--quick` runs each part briefly, and its heading says that the
results are not meaningful.
"""

import argparse
import json
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import machine
import plot
import table
from anti_entropy import anti_entropy
from arrays import arrays
from broadcast import broadcast
from caches import caches
from checkpoint import checkpoints
from compute import compute
from consensus import consensus
from data_set import data_set
from everyday import everyday_calls
from executor import tasks
from frames import frames
from latency import latencies
from lifetime import lifetimes
from listings_and_locks import calls
from maps import maps
from membership import membership
from memory import memory_per_object
from peers import OURS, PeerAbsentError, open_peer
from ratios import absolute, gets, large_puts, puts, views
from rebalance import rebalances
from rebuild import recoveries
from records import records
from recovery import PutLoopHolder, kills
from replicas import replicas
from ring import rings
from rounds import Findings
from scale_out import scale_out
from scaling import scaling
from stored_objects import stored_objects
from sync import synchronization
from threads import threads
from transactions import transactions
from vector_clocks import vector_clocks
from waiters import waiters
from workers import workers
from workload import KEY_COUNT, Population, value_of

RESULTS = Path(__file__).parent / "results"
PARTS = (
    "ratios",
    "scaling",
    "threads",
    "kill",
    "transactions",
    "replicas",
    "consensus",
    "sync",
    "waiters",
    "workers",
    "scale_out",
    "vector_clocks",
    "anti_entropy",
    "caches",
    "tasks",
    "compute",
    "maps",
    *(
        "arrays",
        "frames",
        "data_set",
        "lifetime",
        "membership",
        "rebuild",
        "rebalance",
        "ring",
        "checkpoint",
        "records",
        "values",
        "everyday",
        "calls",
        "memory",
        "latency",
    ),
)
QUICK_STORES = ("dict", OURS, "py-lmdb", "Redis, unix socket")


@dataclass(frozen=True)
class Effort:
    """How long to measure."""

    keys: int = KEY_COUNT
    rounds: int = 60
    large_rounds: int = 100
    scaling_rounds: int = 16
    window_ms: float = 50.0
    kills: int = 120
    seen: int = 5_000
    anti_entropy: tuple[int, int, float] = (1_000_000, 9, 8.0)
    consensus: tuple[int, int, int, float] = (5_000, 200_000, 100, 20.0)
    scale_out: tuple[int, int, int] = (12, 30, 100_000)
    sync_rounds: int = 30
    waiters: tuple[int, int] = (40, 10_000)
    workers: tuple[int, tuple[int, ...]] = (5, (8, 64, 256))
    queue_items: int = 20_000
    lifetimes: int = 15
    frames: tuple[int, int] = (9, 6_000_000)
    data_set: tuple[int, int] = (9, 200_000)
    objects: int = 1_000_000
    latency_operations: int = 200_000
    latency_seconds: float = 3.0
    stores: tuple[str, ...] | None = None
    array_rounds: int = 4
    membership: tuple[int, int, int, float] = (200, 30, 20, 10.0)
    array_side: int = 2_048
    array_steps: int = 5
    array_bytes: int = 256 << 20
    task_rounds: int = 4
    compute: tuple[int, float] = (5, 1.0)
    maps: tuple[int, float] = (5, 1.0)
    rebuild: tuple[int, int, int, int] = (1 << 30, 5, 200_000, 100_000)
    rebalance: tuple[int, ...] = (20_000, 3, 100_000, 50_000, 9)
    checkpoint_bytes: int = 1 << 30
    checkpoint_rounds: int = 7
    checkpoint_keys: int = 200_000


QUICK = Effort(
    keys=2_000,
    rounds=4,
    large_rounds=4,
    scaling_rounds=3,
    window_ms=5.0,
    kills=3,
    waiters=(2, 100),
    workers=(2, (2, 4)),
    seen=20,
    anti_entropy=(4_000, 2, 0.1),
    consensus=(50, 2_000, 2, 0.2),
    scale_out=(2, 5, 1_000),
    sync_rounds=3,
    queue_items=500,
    lifetimes=2,
    frames=(2, 60_000),
    data_set=(2, 2_000),
    objects=20_000,
    latency_operations=2_000,
    latency_seconds=0.1,
    stores=QUICK_STORES,
    array_rounds=3,
    array_side=128,
    array_steps=2,
    array_bytes=4 << 20,
    task_rounds=2,
    compute=(2, 0.02),
    maps=(2, 0.01),
    membership=(3, 3, 2, 0.5),
    rebuild=(4 << 20, 2, 500, 500),
    rebalance=(500, 1, 500, 500, 2, 1 << 20),
    checkpoint_bytes=4 << 20,
    checkpoint_rounds=2,
    checkpoint_keys=2_000,
)


def one_process(effort: Effort) -> Findings:
    """get, put, batches, large values and views."""
    population = Population(effort.keys)
    found = Findings()
    with ExitStack() as opened:
        try:
            lmdb = opened.enter_context(open_peer("py-lmdb"))
        except PeerAbsentError as reason:
            lmdb = str(reason)
        plain = opened.enter_context(open_peer("dict"))
        single = opened.enter_context(open_peer(OURS, replication_factor=1))
        double = opened.enter_context(open_peer(OURS, replication_factor=2))
        for store in (plain, single, double, lmdb):
            if not isinstance(store, str):
                keys = population.fresh(population.shuffled(), store.key_kind)
                store.load(keys, value_of())
        found.merge(gets(double, plain, lmdb, population, effort.rounds))
        found.merge(puts(single, double, lmdb, population, effort.rounds))
        found.merge(large_puts(single, effort.large_rounds))
        found.merge(views(double, lmdb, effort.large_rounds))
    return found


def two_processes(effort: Effort) -> Findings:
    with open_peer(OURS) as ours:
        population = Population(effort.keys)
        return scaling(ours.region, population, effort.scaling_rounds, effort.window_ms)


def killed_holders(effort: Effort) -> Findings:
    with open_peer(OURS) as ours:
        return kills(ours.region, PutLoopHolder(ours.region), effort.kills)


def four_keys(effort: Effort) -> Findings:
    with open_peer(OURS) as ours:
        population = Population(effort.keys)
        ours.load(population.fresh(population.shuffled()), value_of())
        return transactions(ours, population, effort.rounds)


def locks_and_queues(effort: Effort) -> Findings:
    with open_peer(OURS) as ours:
        found = synchronization(
            ours.cluster, effort.sync_rounds, effort.window_ms, effort.queue_items
        )
        found.merge(broadcast(ours.cluster, effort.sync_rounds))
        return found


def cached_values(effort: Effort) -> Findings:
    with open_peer(OURS) as ours:
        return caches(ours.cluster, effort.rounds)


def a_million_objects(effort: Effort) -> Findings:
    with open_peer(OURS, replication_factor=1) as ours:
        return memory_per_object(ours.cluster, ours.region, effort.objects)


def shared_arrays(effort: Effort) -> Findings:
    quick = effort == QUICK
    sizes = (effort.array_rounds, effort.array_side, effort.array_steps, effort.array_bytes)
    return arrays(*sizes, quick)


def many_tasks(effort: Effort) -> Findings:
    return tasks(effort.task_rounds, with_ray=effort.stores is None)


def saved_clusters(effort: Effort) -> Findings:
    keys = effort.checkpoint_keys
    return checkpoints(effort.checkpoint_bytes, effort.checkpoint_rounds, keys, keys)


def measure(effort: Effort, parts: tuple[str, ...]) -> tuple[Findings, dict[str, str]]:
    """All parts asked for, one after the other, each with clusters of its own."""
    found, absent = Findings(), {}
    steps = {
        "ratios": one_process,
        "scaling": two_processes,
        "threads": lambda effort: threads(effort.scaling_rounds, effort.window_ms),
        "kill": killed_holders,
        "transactions": four_keys,
        "replicas": lambda effort: replicas(Population(effort.keys), effort.rounds, effort.seen),
        "vector_clocks": lambda effort: vector_clocks(effort.rounds),
        "anti_entropy": lambda effort: anti_entropy(*effort.anti_entropy),
        "consensus": lambda effort: consensus(*effort.consensus),
        "scale_out": lambda effort: scale_out(*effort.scale_out),
        "sync": locks_and_queues,
        "waiters": lambda effort: waiters(*effort.waiters),
        "workers": lambda effort: workers(*effort.workers),
        "caches": cached_values,
        "rebuild": lambda effort: recoveries(*effort.rebuild),
        "rebalance": lambda effort: rebalances(*effort.rebalance),
        "ring": lambda effort: rings(effort.keys, effort.rounds),
        "lifetime": lambda effort: lifetimes(effort.lifetimes),
        "everyday": lambda effort: everyday_calls(effort.sync_rounds, effort.queue_items),
        "calls": lambda effort: calls(effort.sync_rounds, effort.objects),
        "records": lambda effort: records(effort.keys, effort.rounds, effort.objects),
        "values": lambda effort: stored_objects(effort.rounds),
        "memory": a_million_objects,
        "arrays": shared_arrays,
        "frames": lambda effort: frames(*effort.frames),
        "data_set": lambda effort: data_set(*effort.data_set),
        "tasks": many_tasks,
        "compute": lambda effort: compute(*effort.compute),
        "maps": lambda effort: maps(*effort.maps),
        "membership": lambda effort: membership(*effort.membership),
        "checkpoint": saved_clusters,
    }
    for part in parts:
        started = time.monotonic()
        if part == "latency":
            population = Population(effort.keys)
            more, absent = latencies(
                population, effort.latency_operations, effort.latency_seconds, effort.stores
            )
        else:
            more = steps[part](effort)
        if part == "ratios":
            more.raw["median_ns"] = absolute(more)
        found.merge(more)
        print(f"{part}: {time.monotonic() - started:.1f} s", file=sys.stderr, flush=True)
    return found, absent


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true", help="a moment of everything")
    parser.add_argument("--output", type=Path, default=RESULTS, help="folder for JSON and PNG")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--update", action="store_true", help="keep the last run's other parts")
    return parser.parse_args()


def update(path: Path, found: Findings, what: str) -> None:
    """Replace or add the rows of some parts in the last run's results, and record that."""
    result = json.loads(path.read_text())
    old = {row["name"]: row for row in result["rows"] if row["name"] not in found.figures}
    result["rows"] = [old.get(row["name"], row) for row in table.rows(found)]
    result["raw"] |= found.raw
    result.setdefault("again", []).append(what)
    path.write_text(json.dumps(result, ensure_ascii=False, allow_nan=False))
    heading = f"{machine.one_line(result['machine'])}\nmeasured again: {what}"
    plot.draw(
        result["rows"], result["raw"].get("latency_us", {}), heading, path.with_suffix(".png")
    )


def main() -> None:
    """Regions against their rivals: `latest.json`, `latest.png` and the table."""
    asked = arguments()
    described = machine.describe()
    before = machine.noise()
    found, absent = measure(QUICK if asked.quick else Effort(), asked.parts)
    after = machine.noise()
    entries = table.rows(found)
    if asked.update:
        update(
            asked.output / "latest.json", found, f"{', '.join(asked.parts)} on {described['date']}"
        )
        print(table.report([row for row in entries if row["name"] in found.figures], {}, {}, ""))
        return
    heading = f"{machine.one_line(described)}\n{machine.quietness(before, after)}"
    if asked.quick:
        heading = f"QUICK RUN, THE FIGURES MEAN NOTHING\n{heading}"
    asked.output.mkdir(parents=True, exist_ok=True)
    single = found.raw.get("latency_us", {})
    no_plot = plot.draw(entries, single, heading, asked.output / "latest.png")
    if no_plot:
        absent["plot"] = f"matplotlib: {no_plot}"
    result = {
        "machine": described,
        "noise": {"before": before, "after": after},
        "quick": asked.quick,
        "rows": entries,
        "absent": absent,
        "raw": found.raw,
    }
    written = json.dumps(result, ensure_ascii=False, allow_nan=False)
    (asked.output / "latest.json").write_text(written)
    print(table.report(entries, single, absent, heading))


if __name__ == "__main__":
    main()
