"""Merging two vector clocks of 16 nodes, beside the same merge of two dicts in Python."""

import pytest
from vector_clocks import counters, merge_dicts

import dsm_native as dsm


@pytest.mark.benchmark(group="vector-clock merge, 16 nodes")
def test_merge(benchmark):
    left, right = counters()
    merged = benchmark(dsm.VectorClock(left).merge, dsm.VectorClock(right))
    assert dict(merged) == merge_dicts(left, right)


@pytest.mark.benchmark(group="vector-clock merge, 16 nodes")
def test_merge_of_dicts(benchmark):
    left, right = counters()
    assert len(benchmark(merge_dicts, left, right)) == len(left)
