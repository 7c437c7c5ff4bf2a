"""Key equality and the types of returned keys follow a dict's rules in every kind of region."""

from __future__ import annotations

import datetime
import enum
import math
import uuid
from collections import namedtuple

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

import dsm_native as dsm
from dsm_native._native.checkpoints.reload import key_of, place_of
from dsm_native._native.regions.mirror import encoded_key

Point = namedtuple("Point", "x y")  # noqa: PYI024
UTC = datetime.UTC
EAST = datetime.timezone(datetime.timedelta(hours=2))


class Colour(enum.Enum):
    RED = 1
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 3


class Access(enum.Flag):
    READ = 1
    WRITE = 2


Side = enum.Enum("Side", {"LEFT": "left"}, type=str)
Town = enum.Enum("Town", ["New York"])


class Text(str):
    """Equals as any other text."""


class Stubborn(str):
    __hash__ = str.__hash__

    def __eq__(self, other):
        return self is other


KEPT = [
    True, False, None, 1.5, 2.0, math.inf, -1e300, 10**40, Colour.RED, Colour.BLUE,
    Access.READ | Access.WRITE, datetime.date(2020, 2, 29), datetime.timedelta(-1, 5, 6),
    datetime.datetime(2020, 2, 29, 1, 2, 3, 4), datetime.datetime(2020, 1, 1, tzinfo=UTC),
    Town["New York"], uuid.UUID(int=7), ("a", None, 1.5, Colour.RED, (datetime.date(2020, 1, 1),)),
]  # fmt: skip
PLAIN = {
    np.int64(7): 7, np.uint8(8): 8, np.float32(0.25): 0.25, np.bool_(True): True,
    np.str_("numpy"): "numpy", np.bytes_(b"numpy"): b"numpy", Level.LOW: 3, Text("text"): "text",
    Side.LEFT: "left", pd.Timestamp("2022-02-02"): datetime.datetime(2022, 2, 2),
    Point(1, 2): (1, 2), ("t", True, 2.0): ("t", 1, 2),
    datetime.datetime(2021, 1, 1, 2, tzinfo=EAST): datetime.datetime(2021, 1, 1, tzinfo=UTC),
}  # fmt: skip


@pytest.fixture(params=["strong", "sequential", "eventual", "cache"])
def mapping(shared, request):
    if request.param == "cache":
        yield shared.cache("keys")
    else:
        factor = 2 if request.param != "strong" else None
        yield shared.region(
            f"keys {request.param}", consistency=request.param, replication_factor=factor
        )


def test_keys_round_trip_by_the_rules_and_compare_as_in_a_dict(mapping):
    twin = {}
    for number, key in enumerate([*KEPT, *PLAIN]):
        mapping[key] = twin[key] = number
    assert dict(mapping.items()) == twin
    assert len(mapping) == len(twin)
    listed = {repr(key) for key in mapping}
    assert {repr(key) for key in KEPT if key is not True} <= listed
    assert {repr(key) for key in PLAIN.values()} <= listed
    for key in [*KEPT, *PLAIN, *PLAIN.values()]:
        assert key in mapping
        assert mapping[key] == twin[key]
    assert mapping.pop(1) == twin[True]
    assert True not in mapping
    mapping.clear()


@pytest.mark.parametrize(
    "key",
    [
        2j,
        math.nan,
        object(),
        print,
        Stubborn("a"),
        pd.NaT,
        np.datetime64("NaT", "s"),
        (1, math.nan),
    ],
)
def test_invalid_key_is_absent_and_cannot_be_stored(mapping, key):
    assert key not in mapping
    assert mapping.get(key, 5) == 5
    assert mapping.pop(key, 6) == 6
    with pytest.raises(KeyError):
        mapping[key]
    with pytest.raises(KeyError):
        del mapping[key]
    with pytest.raises(dsm.KeyTypeError, match="a key"):
        mapping[key] = 1
    assert len(mapping) == 0


@pytest.mark.parametrize("key", [[1], {}, ("a", [1])])
def test_unhashable_keys_are_refused(mapping, key):
    assert key not in mapping
    for call in (mapping.get, mapping.__getitem__, mapping.__delitem__):
        with pytest.raises(TypeError, match="a key must be"):
            call(key)


def test_locks_waits_and_counters_know_equal_keys(region):
    assert region.add(True) == 1
    assert region.add(1.0) == 2
    assert list(region) == [1.0]
    assert type(next(iter(region))) is float
    with region.lock(1), pytest.raises(dsm.UsageError, match="already holds"):
        region.lock(True).acquire()


def test_keys_survive_a_checkpoint_and_sqlite(name, tmp_path):
    keys = [*KEPT, *PLAIN]
    with dsm.Cluster(nodes=1, name=name) as cluster:
        cluster.default.put_many((key, 1) for key in keys)
        listed = set(map(repr, cluster.default))
        cluster.checkpoint(tmp_path)
    with dsm.restore(tmp_path, name=name) as cluster:
        assert set(map(repr, cluster.default)) == listed
        assert all(key in cluster.default for key in keys)
    table = dsm.stores.SQLite(tmp_path / "keys.db")
    table.update((key, 1) for key in keys)
    assert all(key in table for key in keys)
    assert set(table) == set(keys)


numbers = st.booleans() | st.integers() | st.floats(allow_nan=False) | st.fractions().map(float)
atoms = numbers | st.none() | st.text(max_size=3) | st.dates() | st.datetimes() | st.timedeltas()
anything = st.recursive(atoms, lambda inner: st.lists(inner, max_size=3).map(tuple), max_leaves=4)


@given(anything, anything)
def test_two_keys_match_exactly_if_they_are_equal(one, other):
    assert (encoded_key(one) == encoded_key(other)) == (one == other)
    back = key_of(*place_of(one, 0, 0, 1)[2:])
    assert back == one
    assert hash(back) == hash(one)
    assert type(back) is type(one)


def test_times_of_numpy_are_one_key_whatever_their_unit(region):
    day, span = np.datetime64("2024-02-29"), np.timedelta64(2, "h")
    for first, *others in [
        (datetime.datetime(2024, 2, 29), day, day.astype("M8[ns]"), pd.Timestamp(day)),
        (datetime.timedelta(hours=2), span, span.astype("m8[ns]"), pd.Timedelta(span)),
        (np.datetime64(1, "ns"), pd.Timestamp(1)),
        (np.timedelta64(-1, "ns"), pd.Timedelta(-1)),
    ]:
        for key in others:
            region[key] = 1
            assert repr(list(region)) == repr([first])
            del region[first]
    for key in (np.timedelta64(1, "M"), np.datetime64(10**15, "D"), np.datetime64("NaT", "ns")):
        with pytest.raises(dsm.KeyTypeError):
            region[key] = 1
