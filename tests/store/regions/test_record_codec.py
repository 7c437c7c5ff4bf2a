"""Records and tuple keys: round trips, released key bytes, nesting limits and arbitrary bytes."""

from __future__ import annotations

import collections
import datetime
import http
import os
import pickle
import random
import struct
import sys
import threading
import uuid

import pytest

import dsm_native as dsm
from dsm_native._native.checkpoints.reload import key_of
from dsm_native._native.regions.mirror import encoded_key
from dsm_native._native.values.keys import encoded
from dsm_native._native.values.record_codec import dumps, loads

SEED = int(os.environ.get("DSM_SEED", "23"))
ROUNDS = 100_000 if os.environ.get("DSM_LONG") else 2_000
NESTING_MAX = 1000
Point = collections.namedtuple("Point", "x y")


@pytest.fixture
def draw():
    print("seed", SEED)
    return random.Random(SEED)


def random_scalar(draw):
    length = draw.choice([draw.randrange(20), draw.randrange(20), 64, 65, 255, 256])
    return draw.choice(
        [
            None,
            draw.random() < 0.5,
            draw.choice([1, -1]) * (1 << draw.randrange(63)) + draw.randrange(-1, 2),
            draw.uniform(-9, 9),
            draw.randbytes(length),
            "".join(draw.choices("ab", k=length)),
            "".join(draw.choices("aaaaaaa\0é€😀", k=length)),
        ]
    )


def random_record(draw, depth=0):
    if depth > 2 or (depth and draw.random() < 0.6):
        return random_scalar(draw)
    items = [random_record(draw, depth + 1) for _ in range(draw.randrange(5))]
    kind = draw.choice([list, tuple, dict])
    return {random_scalar(draw): item for item in items} if kind is dict else kind(items)


def random_key(draw, depth=0):
    if depth == 0 or (depth < 3 and draw.random() < 0.2):
        return tuple(random_key(draw, depth + 1) for _ in range(draw.randrange(6)))
    if draw.random() < 0.7:
        return random_scalar(draw)
    others = [-(1 << 63), 1 << 63, -(1 << 90), 2.0, "\ud800", Point(1, "y"), uuid.UUID(int=7)]
    times = [datetime.date(2020, 2, 29), datetime.timedelta(1, 2, 3)]
    return draw.choice([*others, *times, http.HTTPStatus.OK, uuid.SafeUUID.safe])


def released_bytes(key):
    """Encode a tuple key as version 0.1 did."""
    parts = []
    for item in key:
        if type(item) is str:
            tag, data = 1, item.encode("utf-8", "surrogatepass")
        elif type(item) is bytes:
            tag, data = 2, item
        elif type(item) is int:
            tag, data = 3, item.to_bytes(item.bit_length() // 8 + 1, "little", signed=True)
        elif type(item) is tuple:
            tag, data = 4, released_bytes(item)
        else:
            tag, data = encoded(item)
            if tag & 15 == 0:
                parts.append(released_bytes((data,)))
                continue
        parts.append(struct.pack("<BI", tag, len(data)) + data)
    return b"".join(parts)


def mutate(draw, data):
    data = bytearray(data)
    for _ in range(draw.randrange(1, 4)):
        at = draw.randrange(len(data) + 1)
        noise = draw.choice([draw.randbytes(1), bytes(draw.choices(b"(}ltu\x8cX\4\6. ", k=2)), b""])
        data[at : at + draw.choice([0, 1, 1, 9, 999])] = noise
    return bytes(data)


def refuse_class(module, name):
    raise dsm.CorruptError(f"random bytes name {module}.{name}")


def nest(levels, kind):
    value = kind([0])
    for _ in range(levels - 1):
        value = kind([value])
    return value


def count_levels(value):
    levels = 0
    while value != 0:
        value, levels = value[0], levels + 1
    return levels


def test_records_come_back_equal_from_both_readers(draw, region):
    native = 0
    for _ in range(ROUNDS):
        value = random_record(draw)
        region["value"] = value
        assert repr(region["value"]) == repr(value)
        if (data := dumps(value)) is not None:
            native += 1
            assert repr(loads(data)) == repr(pickle.loads(data)) == repr(value)
    assert native > ROUNDS * 0.9


def test_records_of_every_length_near_the_limit(region):
    for length in range(4060, 4110):
        for value in ({"k": "x" * length, "n": 1 << 40}, [b"x" * length, 0.5, (None,)]):
            assert loads(dumps(value)) == value
            region["value"] = value
            assert region["value"] == value


@pytest.mark.parametrize("item", [1 << 3000, "\ud800", 1j, collections.deque([1]), len])
def test_other_types_are_left_to_pickle(region, item):
    assert dumps([item]) is None
    region["value"] = [item]
    assert repr(region["value"]) == repr([item])


def test_sharing_and_cycles_are_preserved(region):
    rows = [[n] for n in range(100)]
    region["value"] = [*rows, rows[-1]]
    found = region["value"]
    assert found[-1] is found[-2]
    region["value"] = [([],)] * 2
    found = region["value"]
    assert found[0][0] is found[1][0]
    cycle = {}
    cycle["self"] = [cycle]
    region["value"] = cycle
    found = region["value"]
    assert found["self"][0] is found


def test_any_bytes_give_a_record_or_a_typed_error(draw):
    outcomes = collections.Counter()
    for _ in range(ROUNDS * 3):
        data = mutate(draw, dumps(random_record(draw)) or b"")
        try:
            value = loads(data, refuse_class)
        except dsm.CorruptError:
            outcomes["refused"] += 1
        else:
            outcomes["decoded"] += 1
            assert repr(value) == repr(pickle.loads(data))
    assert min(outcomes["refused"], outcomes["decoded"]) > ROUNDS / 10
    for body in (b"(" * 4093, b"}(" * 2046, b"(" + b"N" * 4092, b"}((lNu"):
        with pytest.raises(dsm.CorruptError):
            loads(b"\x80\4" + body + b".")


def test_a_refused_record_leaks_nothing():
    data = dumps({"a field": ["text", ("text", {"b": 1 << 40})], "c": b"bytes"})
    before = sys.getallocatedblocks()
    for _ in range(50):
        for length in range(len(data) - 1):
            try:  # noqa: SIM105
                loads(data[:length] + b".")
            except dsm.CorruptError:
                pass
    assert sys.getallocatedblocks() - before < 50


def test_tuple_keys_have_their_released_bytes(draw):
    for _ in range(ROUNDS):
        key = random_key(draw)
        assert encoded_key(key) == b"\4" + released_bytes(key)
        assert key_of(4, released_bytes(key)) == key
    assert encoded_key((-128, ("a",))) == b"\4\3\2\0\0\0\x80\xff\4\6\0\0\0\1\1\0\0\0a"


def test_any_bytes_give_a_key_or_a_typed_error(draw):
    outcomes = collections.Counter()
    for _ in range(ROUNDS * 3):
        key = random_key(draw, draw.randrange(2))
        data = mutate(draw, encoded_key(key)) or b"\0"
        try:
            hash(key_of(data[0], data[1:]))
            outcomes["decoded"] += 1
        except dsm.DSMError:
            outcomes["refused"] += 1
    assert min(outcomes["refused"], outcomes["decoded"]) > ROUNDS / 10
    deepest = b"".join(struct.pack("<BI", 4, 5 * n) for n in reversed(range(13_000)))
    with pytest.raises(dsm.NestingTooDeepError):
        key_of(4, deepest)


def test_keys_nest_up_to_the_limit(region):
    region[nest(NESTING_MAX, tuple)] = 1
    assert region[nest(NESTING_MAX, tuple)] == 1
    for levels in (NESTING_MAX + 1, 60_000):
        key = nest(levels, tuple)
        for call in (region.get, region.delete, region.add, lambda key: region.put(key, 1)):
            with pytest.raises(dsm.NestingTooDeepError, match="1,000 levels"):
                call(key)
    assert [count_levels(key) for key in region] == [NESTING_MAX]


def test_a_key_that_doubles_at_each_level_is_refused(region):
    key = ()
    for _ in range(100):
        key = (key, key)
    with pytest.raises(dsm.KeyTooLongError):
        region[key] = 1


@pytest.mark.parametrize("kind", [list, tuple])
def test_records_nest_up_to_the_limit(region, kind):
    region["value"] = nest(NESTING_MAX, kind)
    for value in (nest(NESTING_MAX + 1, kind), [{1}, nest(60_000, kind)]):
        with pytest.raises(dsm.NestingTooDeepError):
            region["value"] = value
    assert count_levels(region["value"]) == NESTING_MAX


def test_the_deepest_record_fits_the_stack_of_a_small_thread():
    values, levels = [nest(NESTING_MAX, kind) for kind in (list, tuple)], []
    previous = threading.stack_size(1 << 20)
    try:
        thread = threading.Thread(
            target=lambda: levels.extend(count_levels(loads(dumps(one))) for one in values)
        )
        thread.start()
    finally:
        threading.stack_size(previous)
    thread.join()
    assert levels == [NESTING_MAX] * 2
