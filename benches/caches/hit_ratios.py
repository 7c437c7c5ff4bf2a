"""Hit ratios of a cache beside those of `functools.lru_cache`, on generated and recorded traces.

DSM_TRACE names an xz file of big-endian 32-bit keys, such as a cache2k trace from Caffeine's
simulator. The ratios do not depend on the machine's load.
"""

import functools
import itertools
import lzma
import os
import random
import struct

import dsm_native
from benches.harness.rounds import Findings, Measurement
from benches.harness.targets import Target

ENTRIES = 1024
REQUESTS = 60 * ENTRIES
EXPONENT = 0.9


def zipf(draw: random.Random, count: int) -> list[int]:
    sums = list(itertools.accumulate(rank**-EXPONENT for rank in range(1, count + 1)))
    return draw.choices(range(count), cum_weights=sums, k=REQUESTS)


def with_scans(keys: list[int]) -> list[int]:
    """Replace a third of the requests with scans of twice as many new keys as the cache holds."""
    for start in range(4 * ENTRIES, len(keys), 6 * ENTRIES):
        keys[start : start + 2 * ENTRIES] = range(-start, -start + 2 * ENTRIES)
    return keys


def generate_traces() -> dict[str, list[int]]:
    draw, steps = random.Random(1), range(REQUESTS)
    working_set = ENTRIES * 4 // 5
    return {
        "zipf": zipf(draw, 20 * ENTRIES),
        "scans": with_scans(zipf(draw, 2 * ENTRIES)),
        "shifting": [s // (3 * ENTRIES) * ENTRIES + draw.randrange(working_set) for s in steps],
        "sliding": [s // 4 + draw.randrange(ENTRIES // 2) for s in steps],
        # Formerly popular entries fill the cache first.
        "read_once": 3 * [*range(-ENTRIES, 0)] + [s // 2 - s % 2 * ENTRIES // 4 for s in steps],
    }


def replay(cluster, name: str, keys: list[int]) -> list[float]:
    """Return the hit ratios of the cache and of LRU, in percent."""
    cache = cluster.cache(f"bench trace {name}", load=abs, maxsize=ENTRIES)
    lru = functools.lru_cache(ENTRIES)(abs)
    for key in keys:
        cache.get(key)
        lru(key)
    return [100 * each.cache_info().hits / len(keys) for each in (cache, lru)]


def replay_traces(cluster) -> Findings:
    """Measure every trace."""
    found, ratios = Findings(), {}
    traces = {f"hit_ratio_{name}": (name, keys) for name, keys in generate_traces().items()}
    if path := os.environ.get("DSM_TRACE"):
        with lzma.open(path) as file:
            keys = [key for (key,) in struct.iter_unpack(">i", file.read())]
        traces["hit_ratio"] = (os.path.basename(path), keys)
    else:
        found.unmeasured["hit_ratio"] = "a trace is not installed: see benches/caches/hit_ratios.py"
    for row, (name, keys) in traces.items():
        ours, theirs = ratios[name] = replay(cluster, name, keys)
        note = f"{name}: {ours:.1f} % against {theirs:.1f} %"
        found.figures[row] = Measurement(*[ours - theirs] * 3, 1, note)
    found.raw["hit_ratios"] = ratios
    return found


TARGETS = (
    Target("hit_ratio", "hit ratio at 1,024 entries, gain over LRU", 2.0, None, "points", True),
    *(
        Target(f"hit_ratio_{name}", f"hit ratio, {what}, gain over LRU", None, None, "points", True)
        for name, what in {
            "zipf": "Zipf keys",
            "scans": "Zipf keys and scans",
            "shifting": "shifting working set",
            "sliding": "sliding window",
            "read_once": "entries that are read once",
        }.items()
    ),
)


def measure(quick: bool) -> Findings:
    with dsm_native.Cluster(1) as cluster:
        return replay_traces(cluster)
