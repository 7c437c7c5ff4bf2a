"""Sample images of frozen values, and a reader that uses every part of a corrupted one."""

from __future__ import annotations

import collections
import contextlib
import itertools
import pickle
import struct

import numpy as np
import xxhash

import dsm_native as dsm
from dsm_native._native.frozen.frozen import load_frozen

SHARED = [1.5, "é" * 40]
VALUE = {
    "rows": [
        {"id": number, "parts": SHARED, "pair": (number, (None, b"x"))} for number in (1, 900)
    ],
    (1, None): [{1, "a", 0.5}, frozenset({2**80}), collections.Counter("aab"), np.int16(3), True],
}


def dump(value):
    return bytes(dsm.freeze(value).__reduce_ex__(4)[1][0])


def list_samples():
    """Return inputs of `read_nodes`: the seed and the root word, and then the nodes."""
    data = dump(VALUE)
    return [data[24:40] + data[64:-8]]


def seal(data, version=1, flags=0):
    """Add valid checksums, as docs/formats.md defines them."""
    data = data.ljust(16, b"\0")
    header = struct.pack("<8sQQ16sQ8x", b"DSMFROZE", version, len(data) + 48, data, flags)
    body = header + struct.pack("<Q", xxhash.xxh3_64_intdigest(header)) + data[16:]
    seeds = itertools.count(int.from_bytes(data[:8], "little"))
    blocks = [body[start : start + 4096] for start in range(0, len(body), 4096)]
    sums = [xxhash.xxh3_64_intdigest(block, next(seeds) % 2**64) for block in blocks]
    return body + struct.pack(f"<{len(sums)}Q", *sums)


def has_huge_keys(table):
    """Tuples that repeat their items are valid keys, but Python hashes them in exponential time."""
    parts = [*table]
    for part in itertools.islice(parts, 10_000):
        parts += part if isinstance(part, tuple | dsm.FrozenSet) else ()
    return len(parts) > 10_000


def read_nodes(data):
    """Return whether the nodes were refused. Their checksums match, so only the reader can tell."""
    try:
        pending = [load_frozen(seal(data))]
        for value in itertools.islice(pending, 200):
            if type(value) is tuple:  # Python's own functions visit a repeated item each time
                pending += value
                continue
            repr(value)
            if isinstance(value, dsm.FrozenDict | dsm.FrozenSet):
                if has_huge_keys(value):
                    return False
                _ = "id" in value, (1, None) in value
            if isinstance(value, dsm.FrozenDict | dsm.FrozenList | dsm.FrozenSet):
                pending += value.values() if isinstance(value, dsm.FrozenDict) else value
        if type(pending[0]) is not tuple:
            dsm.thaw(pending[0])
        with contextlib.suppress(dsm.KeyTypeError, dsm.ValueTypeError):  # such as a key of NaN
            pickle.dumps(pending[:20])
    except (dsm.CorruptError, dsm.NestingTooDeepError):
        return True
    return False
