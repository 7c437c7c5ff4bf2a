"""The keys, the values and the order of requests for the benchmarks.

Every round uses new key objects that equal the stored keys. No store can therefore compare
addresses, and no `str` has a cached hash. The order is shuffled before the objects are created, so
consecutive keys are adjacent in the caller's memory, like freshly parsed ones, and scattered in the
store. A seed determines everything.

Placement is chosen again for every round: the offset of a large value within a page, and a key's
node and arena run. Copies can be many times slower at some distances between source and target,
which a fixed placement would hide.
"""

import bisect
import itertools
import random
import string

import numpy as np

KEY_COUNT = 10_000
KEY_BYTES_MIN, KEY_BYTES_MAX = 8, 16
VALUE_BYTES = 64
LARGE_BYTES = 1 << 20
BATCH = 1_000
ZIPF_EXPONENT = 0.99
WRITE_PERCENT = 5


class Population:
    """A set of distinct ASCII keys, handed out as fresh `str` or `bytes` objects."""

    def __init__(self, count: int = KEY_COUNT, seed: int = 20) -> None:
        self.random = random.Random(seed)
        alphabet = string.ascii_letters + string.digits
        names: set[str] = set()
        while len(names) < count:
            length = self.random.randint(KEY_BYTES_MIN, KEY_BYTES_MAX)
            names.add("".join(self.random.choices(alphabet, k=length)))
        self.texts = sorted(names)
        self.encoded = [text.encode() for text in self.texts]

    def shuffled(self, count: int | None = None) -> list[int]:
        """Positions in a new random order: all of them, or the first `count`."""
        order = list(range(len(self.texts)))
        self.random.shuffle(order)
        return order[:count]

    def fresh(self, order: list[int], kind: type = str) -> list:
        """New key objects in this order; decoding or encoding always makes a new object."""
        if kind is bytes:
            return [self.texts[i].encode() for i in order]
        return [self.encoded[i].decode() for i in order]

    def zipf_order(self, count: int) -> list[int]:
        """Positions drawn with Zipf's law, the ranks scattered over the population."""
        weights = (1.0 / rank**ZIPF_EXPONENT for rank in range(1, len(self.texts) + 1))
        cumulative = list(itertools.accumulate(weights))
        by_rank = list(range(len(self.texts)))
        random.Random(len(by_rank)).shuffle(by_rank)
        draw = self.random.random
        return [
            by_rank[bisect.bisect_left(cumulative, draw() * cumulative[-1])] for _ in range(count)
        ]


def value_of(size_bytes: int = VALUE_BYTES, seed: int = 1) -> bytes:
    """Bytes that neither compress nor repeat."""
    return random.Random(seed).randbytes(size_bytes)


def large_names(count: int = 32) -> list[str]:
    """Keys for large values: as each has a length of its own, their values begin anywhere."""
    return [f"{number:03}".ljust(length) for number, length in enumerate(range(4, 4 + count))]


def anywhere(room: np.ndarray, count: int) -> np.ndarray:
    """`count` elements of the room, from another one on each time."""
    start = random.randrange(len(room) - count + 1)
    return room[start : start + count]


def batches(keys: list, size: int = BATCH) -> list[list]:
    """Split the keys into lists of `size`."""
    return [keys[i : i + size] for i in range(0, len(keys), size)]
