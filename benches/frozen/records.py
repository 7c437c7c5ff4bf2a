"""Loops over small frozen containers in one process, against the private ones."""

import pickle
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import dsm_native as dsm
from benches.harness.rounds import Findings, Measurement, ratio
from benches.harness.targets import Target

TARGETS = (
    Target("frozen_search", "`text in short_list`, frozen / private", 1.5, 1),
    Target("frozen_keys", "a loop over the keys of small dicts, frozen / private", 1.8, 1.2),
    Target("frozen_items", "a loop over `items()` of small dicts, frozen / private", 2.6, 1.5),
    Target("frozen_unpack", "`{**record}`, frozen / private", 8, 4),
    Target("frozen_thaw", "`thaw(record)` / `pickle.loads`", 0.9, 0.5),
)


def create_record(number: int) -> dict[str, Any]:
    return {
        "id": number, "name": f"city {number}", "latitude": number / 7, "longitude": number / 9,
        "country": "DE", "population": 1000 + number, "timezone": "Europe/Berlin",
        "other_names": [f"name {number} {index}" for index in range(5)],
    }  # fmt: skip


def search(lists: Any) -> None:
    for names in lists:
        "name 700 3" in names  # noqa: B015


def loop_over_keys(records: Any) -> None:
    for record in records:
        for _key in record:
            pass


def loop_over_items(records: Any) -> None:
    for record in records:
        for _key, _value in record.items():
            pass


def unpack(records: Any) -> None:
    for record in records:
        {**record}  # noqa: B018


def apply(function: Callable[[Any], Any], records: Any) -> None:
    for record in records:
        function(record)


def compare_cpu(ours: Callable[[], Any], peer: Callable[[], Any], count: int) -> Measurement:
    seconds: list[float] = []
    for function in (ours, peer) * 7:
        start = time.process_time()
        function()
        seconds.append(time.process_time() - start)
    first, second = (min(seconds[index::2]) / count * 1e9 for index in range(2))
    return ratio(seconds[::2], seconds[1::2], f"{first:.0f} ns against {second:.0f} ns")


def measure(quick: bool) -> Findings:
    count = 1000 if quick else 50_000
    records = [*map(create_record, range(count))]
    lists = [record["other_names"] for record in records]
    found, inputs = Findings(), (lists, records, records, records)
    loops = search, loop_over_keys, loop_over_items, unpack
    for target, loop, plain in zip(TARGETS[:4], loops, inputs, strict=True):
        pair = partial(loop, dsm.freeze(plain)), partial(loop, plain)
        found.figures[target.name] = compare_cpu(*pair, count)
    thaw = partial(apply, dsm.thaw, dsm.freeze(records))
    load = partial(apply, pickle.loads, [*map(pickle.dumps, records)])
    found.figures["frozen_thaw"] = compare_cpu(thaw, load, count)
    return found
