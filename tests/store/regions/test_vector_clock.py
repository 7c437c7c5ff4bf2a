"""`VectorClock` agrees with a plain dict model, and rejects invalid input."""

import copy
import pickle
import random
from collections.abc import Mapping

import pytest

import dsm_native as dsm
from dsm_native import VectorClock

NODES = [-3, 0, 1, 1000, 2**70, "", "1", "a", "node-b", "é"]


def draw(chance):
    nodes = chance.sample(NODES, chance.choice([0, 1, 2, 3, len(NODES)]))
    return {node: chance.choice([0, 1, 2, 2**63, 2**64 - 2]) for node in nodes}


def nonzero(counters):
    return {node: count for node, count in counters.items() if count}


def test_operations_match_a_dict_model():
    chance = random.Random(1)
    for _ in range(3000):
        left, right = draw(chance), draw(chance)
        a, b = VectorClock(left), VectorClock(right)
        pairs = {node: (left.get(node, 0), right.get(node, 0)) for node in NODES}
        below = all(x <= y for x, y in pairs.values())
        above = all(x >= y for x, y in pairs.values())
        assert dict(a) == nonzero(left)
        assert dict(a | b) == nonzero({node: max(pair) for node, pair in pairs.items()})
        assert a.merge(b) == b.merge(left) == a | b
        assert (a <= b, a >= b, a == b) == (below, above, below and above)
        assert (a < b, a > b) == (below and not above, above and not below)
        assert (a != b) == (not below or not above)
        assert a.concurrent_with(b) == (not below and not above)
        assert hash(a | b) == hash(b | a)
        node = chance.choice(NODES)
        assert a.increment(node) == VectorClock(left | {node: left.get(node, 0) + 1})
        assert dict(a) == nonzero(left)


def test_a_clock_is_an_immutable_mapping():
    clock = VectorClock({"x": 1, "y": 0, 7: 2})
    assert isinstance(clock, Mapping)
    assert clock == {7: 2, "x": 1}
    assert (clock["y"], clock.get("y"), "y" in clock, len(clock)) == (0, 0, False, 2)
    assert (list(clock.items()), list(clock.values())) == ([(7, 2), ("x", 1)], [2, 1])
    assert repr(clock) == "VectorClock({7: 2, 'x': 1})"
    assert not VectorClock()
    with pytest.raises(TypeError):
        clock["x"] = 5
    with pytest.raises(dsm.UsageError, match="immutable"):
        clock.__init__({"z": 1})


def test_pickles_name_the_public_class():
    clock = VectorClock({"x": 1, 2: 2**64 - 1})
    for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
        assert pickle.loads(pickle.dumps(clock, protocol)) == clock
    assert pickle.dumps(clock, 0).startswith(b"cdsm_native\nVectorClock\n")
    assert copy.deepcopy(clock) == clock


@pytest.mark.parametrize(
    "counters",
    [5, None, "ab", {"x": -1}, {"x": 2**64}, {"x": 1.0}, {"x": True}, {1.5: 1}, {None: 0}],
)
def test_invalid_counters_are_refused(counters):
    with pytest.raises(dsm.UsageError):
        VectorClock(counters)
    with pytest.raises(dsm.UsageError):
        VectorClock().merge(counters)
    with pytest.raises(dsm.UsageError):
        VectorClock().concurrent_with(counters)


def test_increment_checks_the_node_and_the_counter():
    with pytest.raises(dsm.UsageError, match="str or an int"):
        VectorClock().increment(True)
    with pytest.raises(dsm.CounterOverflowError):
        VectorClock({"x": 2**64 - 1}).increment("x")
