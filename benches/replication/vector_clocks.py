"""Merging two vector clocks of 16 nodes, beside the same merge of two dicts in Python."""

import dsm_native as dsm
from benches.harness.rounds import Findings, interleave, one_round, ratio
from benches.harness.targets import Target

NODES = 16
MERGES = 2000


def counters() -> tuple[dict[str, int], dict[str, int]]:
    """Return the counters of two concurrent clocks."""
    left = {f"node-{node}": 1000 + node for node in range(NODES)}
    return left, {f"node-{node}": 1000 + NODES - node for node in range(NODES)}


def merge_dicts(left: dict[str, int], right: dict[str, int]) -> dict[str, int]:
    """Merge in the fastest plain way: copy one dict, and store only the larger counters."""
    merged = left.copy()
    for node, counter in right.items():
        if counter > merged.get(node, 0):
            merged[node] = counter
    return merged


def vector_clocks(rounds: int) -> Findings:
    """Measure how many times faster `VectorClock` merges."""

    def clocks(left: dsm.VectorClock, right: dsm.VectorClock) -> None:
        for _ in range(MERGES):
            left.merge(right)

    def dicts(left: dict[str, int], right: dict[str, int]) -> None:
        for _ in range(MERGES):
            merge_dicts(left, right)

    contenders = {
        "clock": one_round(lambda: [*map(dsm.VectorClock, counters())], clocks, MERGES),
        "dict": one_round(counters, dicts, MERGES),
    }
    taken = interleave(contenders, rounds)
    figures = {"vector_clock_merge": ratio(taken["dict"], taken["clock"])}
    return Findings(figures, {"ns_vector_clock": taken})


TARGETS = (
    Target(
        "vector_clock_merge",
        "vector-clock merges per second, 16 nodes / dict merges",
        5.0,
        None,
        at_least=True,
    ),
)


def measure(quick: bool) -> Findings:
    return vector_clocks(rounds=4 if quick else 30)
