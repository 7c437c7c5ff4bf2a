"""Whole programs that count, sum and search: `python _programs.py PROGRAM SIDE SCALE FOLDER`.

Python code creates the keys in parts, and each program prints a digest of its result. The table's
calls have `once`, as a program that retries its tasks needs. It imports nothing from `benches`.
"""

import multiprocessing
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

WORKERS, PARTS, TOP = 2, 40, 10
ROWS, IDS = 20_000_000, 4_000_000
STATES_PER_TASK = 5000


def fill_table(key_type: type, fill: Callable, parts: list) -> object:
    import dsm_native as dsm
    from dsm_native import mp

    table = dsm.HashTable(key_type)
    with mp.Pool(WORKERS, retries=1) as pool:
        pool.starmap(fill, [(table, part) for part in parts])
    return table


def query_duckdb(batches: Iterator, schema: object, value: str) -> tuple[int, list]:
    import duckdb
    import pyarrow as pa

    database = duckdb.connect()
    database.register("rows", pa.RecordBatchReader.from_batches(schema, batches))
    database.sql(f"CREATE TABLE totals AS SELECT key, {value} AS value FROM rows GROUP BY key")
    top = database.sql(f"FROM totals ORDER BY value DESC, key LIMIT {TOP}").fetchall()
    return database.sql("SELECT count(*) FROM totals").fetchall()[0][0], top


# ---- word pairs ----------------------------------------------------------------------------------


def read_pairs(path: Path) -> list[str]:
    words = path.read_text().split()
    return list(map(" ".join, zip(words, words[1:], strict=False)))


def add_pairs(table, path: Path) -> None:
    table.add(read_pairs(path), once=path)


def count_pairs(side: str, _scale: float, folder: str) -> tuple[int, list]:
    paths = sorted(Path(folder).glob("*.txt"))
    if side == "ours":
        table = fill_table(str, add_pairs, paths)
        return len(table), table.most_common(TOP)
    if side == "duckdb":
        import pyarrow as pa

        schema = pa.schema({"key": pa.string()})
        batches = (pa.record_batch([read_pairs(path)], schema=schema) for path in paths)
        return query_duckdb(batches, schema, "count(*)")
    counts = Counter()
    for path in paths:
        counts.update(read_pairs(path))
    return len(counts), sorted(counts.most_common(4 * TOP), key=lambda x: (-x[1], x[0]))[:TOP]


# ---- sums ----------------------------------------------------------------------------------------


def create_rows(part: tuple[int, float]) -> dict:
    import numpy as np

    number, scale = part
    generator, count = np.random.default_rng(number), int(ROWS * scale / PARTS)
    ids = generator.integers(0, int(IDS * scale), count) * 0x2545F4914F6CDD1D
    return {"key": ids, "amount": generator.integers(0, 1000, count)}


def add_rows(table, part: tuple[int, float]) -> None:
    table.add(*create_rows(part).values(), once=part)


def sum_rows(side: str, scale: float, _folder: str) -> tuple[int, list]:
    import numpy  # noqa: F401 - as at the top of a script

    parts = [(number, scale) for number in range(PARTS)]
    if side == "ours":
        table = fill_table(int, add_rows, parts)
        return len(table), table.most_common(TOP)
    if side == "duckdb":
        import pyarrow as pa

        schema = pa.schema({"key": pa.int64(), "amount": pa.int64()})
        batches = (pa.record_batch(create_rows(part)) for part in parts)
        return query_duckdb(batches, schema, "sum(amount)::BIGINT")
    import polars as pl
    from polars.io.plugins import register_io_source

    rows = register_io_source(
        lambda *_: (pl.DataFrame(create_rows(part)) for part in parts),
        schema={"key": pl.Int64, "amount": pl.Int64},
    )
    totals = rows.group_by("key").agg(pl.sum("amount")).collect(engine="streaming")
    top = totals.top_k(TOP, by=["amount", "key"], reverse=[False, True])
    return len(totals), top.sort(["amount", "key"], descending=[True, False]).rows()


# ---- a sliding puzzle of two rows, with four bits for each place and the gap's place below -------


def move_gap(columns: int, states: list[int]) -> list[int]:
    neighbors = [
        [(gap + columns) % (2 * columns)]
        + [gap + step for step in (-1, 1) if 0 <= gap % columns + step < columns]
        for gap in range(2 * columns)
    ]
    following = []
    for state in states:
        gap = state & 15
        for place in neighbors[gap]:
            tile = state >> 4 * place + 4 & 15
            following.append(state + (tile << 4 * gap + 4) - (tile << 4 * place + 4) + place - gap)
    return following


def claim_moves(visited, columns: int, states, name: tuple[int, int]) -> object:
    import numpy as np

    following = np.array(move_gap(columns, states.tolist()))
    return following[visited.claim(following, once=name)]


def split(states) -> list:
    return [states[at : at + STATES_PER_TASK] for at in range(0, len(states), STATES_PER_TASK)]


def search_with_table(columns: int, start: int) -> list[int]:
    import numpy as np

    import dsm_native as dsm
    from dsm_native import mp

    visited, frontier, sizes = dsm.HashTable(int), np.array([start]), []
    visited.claim(frontier)
    with mp.Pool(WORKERS, retries=1) as pool:
        while len(frontier):
            sizes.append(len(frontier))
            parts = enumerate(split(frontier))
            tasks = [(visited, columns, part, (len(sizes), number)) for number, part in parts]
            frontier = np.concatenate(pool.starmap(claim_moves, tasks))
    return sizes


def search(side: str, scale: float, _folder: str) -> list[int]:
    columns = 5 if scale == 1 else 3
    start = sum(place << 4 * place + 4 for place in range(2 * columns))
    if side == "ours":
        return search_with_table(columns, start)
    visited, frontier, sizes = {start}, [start], []
    with multiprocessing.Pool(WORKERS) as pool:
        while frontier:
            sizes.append(len(frontier))
            found = set()
            for following in pool.starmap(move_gap, [(columns, part) for part in split(frontier)]):
                found.update(following)
            found -= visited
            visited |= found
            frontier = list(found)
    return sizes


if __name__ == "__main__":
    name, side, scale, folder = sys.argv[1:]
    print(
        {"pairs": count_pairs, "sums": sum_rows, "search": search}[name](side, float(scale), folder)
    )
