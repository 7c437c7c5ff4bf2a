"""The calls of a `HashTable` on batches of unusual sizes and keys, and with many writers."""

import multiprocessing
import os
import time
from collections import Counter
from collections.abc import Callable

import numpy as np

import dsm_native as dsm
from benches.cluster.shared_lines import count_changes, list_shared_files
from benches.harness.rounds import Findings, Measurement, ratio, spread
from benches.harness.targets import Target

TIME_LIMIT_S = 300
KEYS, ROUNDS, MANY_WRITERS = 2_000_000, 5, 16
PATTERNS: dict[str, Callable[[int], object]] = {
    "random": lambda count: np.random.default_rng(1).integers(0, 1 << 62, count),
    "hot": lambda count: np.random.default_rng(1).integers(0, 10, count),
    "sorted": np.arange,
    "high_bits": lambda count: np.arange(count) << 36,
    "strings": lambda count: [f"key {number}" for number in range(count)],
    "long_strings": lambda count: [f"{number:200}" for number in range(count // 4)],
}
SIZES = {"batches_of_100": (1, 100), "one_large_batch": (5, 5 * KEYS), "many_keys": (50, KEYS)}
FILLS = [*PATTERNS, *SIZES]

TARGETS = (
    *(Target(f"table_{name}", f"`add`, {name}: time", None, None, "ns per key") for name in FILLS),
    *(Target(f"table_{name}_bytes", f"`add`, {name}: memory", None, None, "B") for name in FILLS),
    Target("table_single", "`add` of one key / a region's `add`", 2, 1),
    Target("table_counter", "`add` of strings / `Counter.update`", None, 1),
    Target("table_get", "`get` / pandas' `Index.get_indexer`", None, 1),
    Target("table_numpy", "`to_numpy` / a copy of its arrays", None, None),
    Target("table_arrow", "Arrow export of strings / a copy of its buffers", None, None),
    Target("table_writers", f"{MANY_WRITERS} writers / two writers, same keys", None, 1.2),
    Target("table_lines", "writer changes of the hottest cache line", None, None, "per batch"),
    Target("table_all_lines", "lines that every batch of 1,000 keys writes", None, None, "lines"),
)


def time_call(function: Callable, *arguments: object) -> float:
    start = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - start


def compare(ours: Callable, peer: Callable) -> Measurement:
    return ratio(*zip(*((time_call(ours), time_call(peer)) for _ in range(ROUNDS)), strict=True))


def add_in_batches(table: dsm.HashTable, keys, size: int) -> None:
    for start in range(0, len(keys), size):
        table.add(keys[start : start + size])


def measure_fill(name: str, keys, size: int, rounds: int) -> dict[str, Measurement]:
    """Return the time for each key of the input, and the table's bytes for each of them."""
    times = []
    for _ in range(rounds):
        table = dsm.HashTable(str if isinstance(keys, list) else int)
        times.append(time_call(add_in_batches, table, keys, size) / len(keys) * 1e9)
    used = 512 * os.fstat(table._extent.file.descriptor.number).st_blocks
    return {f"table_{name}": spread(times), f"table_{name}_bytes": spread([used / len(keys)])}


def compare_single_keys(count: int) -> Measurement:
    table, keys = dsm.HashTable(str), PATTERNS["strings"](1000) * (count // 20_000 + 1)
    with dsm.open(f"table{os.getpid()}") as cluster:
        region = cluster.region("counts")
        return compare(
            lambda: [table.add([key]) for key in keys], lambda: [region.add(key) for key in keys]
        )


def compare_reads(count: int) -> dict[str, Measurement]:
    import pandas as pd
    import pyarrow as pa

    keys, words = PATTERNS["random"](count), PATTERNS["strings"](count)
    numbers, texts, index = dsm.HashTable(int), dsm.HashTable(str), pd.Index(keys)
    numbers.add(keys)
    texts.add(words)
    sought = np.random.default_rng(2).permutation(keys)
    columns = pa.table(texts).columns
    buffers = [one for column in columns for one in column.chunk(0).buffers() if one]
    return {
        "table_counter": compare(lambda: dsm.HashTable(str).add(words), lambda: Counter(words)),
        "table_get": compare(lambda: numbers.get(sought), lambda: index.get_indexer(sought)),
        "table_numpy": compare(numbers.to_numpy, lambda: (keys.copy(), sought.copy())),
        "table_arrow": compare(
            lambda: pa.table(texts), lambda: [np.frombuffer(one, "u1").copy() for one in buffers]
        ),
    }


def write_in_parallel(keys: np.ndarray, writers: int) -> None:
    table, context = dsm.HashTable(int), multiprocessing.get_context("fork")
    processes = [
        context.Process(target=add_in_batches, args=(table, part, 100_000))
        for part in np.array_split(keys, writers)
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()


def count_shared_lines() -> dict[str, Measurement]:
    """Count the lines that two writers take from each other although their keys differ."""
    table, keys = dsm.HashTable(int), PATTERNS["random"](40_000).reshape(40, 1000)
    table.add(keys.ravel())
    steps = [lambda number: table.add(keys[number], once=number)]
    rates = count_changes(list_shared_files(), steps, calls=30, warm_up=10)
    every_batch = sum(rate > 0.9 for rate in rates)
    return {"table_lines": spread([rates[0]]), "table_all_lines": spread([every_batch])}


def measure(quick: bool) -> Findings:
    count, rounds = (KEYS // 200, 1) if quick else (KEYS, ROUNDS)
    figures = count_shared_lines()
    repeated = np.tile(PATTERNS["random"](2 * count), 10)
    figures["table_writers"] = compare(
        lambda: write_in_parallel(repeated, MANY_WRITERS), lambda: write_in_parallel(repeated, 2)
    )
    for name, create in PATTERNS.items():
        figures |= measure_fill(name, create(count), 100_000, rounds)
    for name, (factor, size) in SIZES.items():
        figures |= measure_fill(name, PATTERNS["random"](factor * count), size, 1)
    figures["table_single"] = compare_single_keys(count)
    return Findings(figures | compare_reads(count))
