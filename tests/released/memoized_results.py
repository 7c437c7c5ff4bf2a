"""The results of memoized functions, as a release saves them: memoized_results.py DIR.

Never change the functions or calls that are written here; add new ones under a new name.
"""

from __future__ import annotations

import datetime as dt
import sys
from pathlib import Path

import dsm_native as dsm

NAME = "released_results"
ARGUMENTS = 1, "é", None, "x" * 200, "x" * 300, (1, [2]), {"a": {1, 2}}, dt.date(2026, 1, 2)
SOURCE = """
import math
from math import floor

RATE = {rate}

class Tariff:
    RATE = {rate}

def get_rate():
    return {rate}

def alone(count):
    calls.append(count)
    return floor(math.sqrt(count))

def total(*counts, factor=1):
    return sum(counts) * factor

def with_constant(count):
    return count * RATE

def with_class(count):
    return count * Tariff.RATE

def with_function(count):
    return count * get_rate()

def edited(count):
    return count * {rate}
"""
DEPENDENT = "with_constant", "with_class", "with_function", "edited"


def define(rate: int, source: str = SOURCE) -> dict:
    exec(source.format(rate=rate), names := {"__name__": "shop", "calls": []})
    memoize = dsm.memoize("results")
    return names | {name: memoize(names[name]) for name in ("alone", "total", *DEPENDENT)}


def call_builtin() -> int:
    function = dsm.memoize("texts")(ascii)
    assert [*map(function, ARGUMENTS)] == [*map(ascii, ARGUMENTS)]
    return function.cache_info().misses


def save(directory: Path) -> None:
    with dsm.open(NAME, data_dir=directory, nodes=1, stripes=2) as cluster:
        cluster["python"] = sys.implementation.cache_tag
        call_builtin()
        shop = define(rate=2)
        assert [shop[name](4) for name in ("alone", *DEPENDENT)] == [2, 8, 8, 8, 8]
        assert (shop["alone"](9), shop["total"](2, 3)) == (3, 5)


def check(directory: Path) -> None:
    with dsm.open(NAME, data_dir=directory):
        assert call_builtin() == 0
        shop = define(rate=3)
        assert [shop[name](4) for name in DEPENDENT] == [12] * 4
        assert (shop["alone"](4), shop["alone"](9), shop["total"](3, factor=2)) == (2, 3, 6)

        # This edit changes no bytecode.
        edited = define(3, SOURCE.replace("import floor", "import exp as floor"))
        assert edited["alone"](4) > 7
        edited["alone"].cache_invalidate(9)
        shop["calls"].clear()
        assert (shop["alone"](4), shop["alone"](9), shop["calls"]) == (2, 3, [9])


if __name__ == "__main__":
    save(Path(sys.argv[1]))
