"""The caches in `format_1/`. Run this file with release 77410fc to write that checkpoint again."""

import sys
from fractions import Fraction

import numpy as np

import dsm_native as dsm

CENTURY = 100 * 365 * 86400.0
VALUES = {
    "text": "é",
    "none": None,
    "tuple": (1, 2, 3, 4, ()),
    "object": Fraction(1, 3),
    "list": [1, (2, 3)],
    "set": frozenset({1}),
}
# Pickle ends a frame after 64 KiB. For these sizes, that happens among an entry's last items.
SIZES = (65_515, 65_524, 65_530)


def make(folder):
    with dsm.Cluster(1, stripes=2) as cluster:
        for name, ttl in (("bare", None), ("timed", CENTURY)):
            cache = cluster.cache(name, ttl=ttl)
            cache.update(VALUES, counter=5, arrays={"a": np.arange(1000)})
        cache.update({size: "x" * size for size in SIZES})
        cache.put("expired", [1], ttl=1e-6)
        cluster.cache("bounded", maxsize=3).update(dict.fromkeys(range(3)))
        back = cluster.cache("back", store={1: "saved", 2: "gone"}, write="back", flush_delay=3600)
        back[3] = back[1]
        del back[2]
        with cache.changing("text"):
            cache.get_or_load("loading", lambda _: bool(cluster.checkpoint(folder)))


if __name__ == "__main__":
    make(sys.argv[1])
