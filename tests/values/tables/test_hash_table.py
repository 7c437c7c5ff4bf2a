"""The calls of `HashTable` in one process, beside `dict` and `Counter`."""

from __future__ import annotations

import copy
import io
import math
import os
import pickle
import random
from collections import Counter
from decimal import Decimal
from fractions import Fraction
from pathlib import Path

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from campaigns import choose_seed

import dsm_native as dsm

ARROW_TYPES = {"str": pa.string(), "bytes": pa.binary()}
POLARS_TYPES = {"str": pl.String, "bytes": pl.Binary, "int64": pl.Int64, "uint64": pl.UInt64}


def read(table):
    keys, values = table.to_numpy()
    assert len(keys) == len(values) == len(table)
    return dict(zip(keys.tolist(), values.tolist(), strict=True))


def count_bytes(table):
    return 512 * os.fstat(table._extent.file.descriptor.number).st_blocks


def to_arrow(items, kind):
    return pa.array(items, ARROW_TYPES.get(kind) or pa.type_for_alias(kind))


def to_array(items, kind):
    return np.array(items, object if kind in ARROW_TYPES else kind)


def to_other_arrow(items, kind):
    other = {"str": pa.large_string(), "bytes": pa.large_binary()}.get(kind)
    return to_arrow(items[:3] + items, kind).cast(other or kind)[len(items[:3]) :]


FORMS = [
    lambda items, kind: items,
    lambda items, kind: tuple(items),
    lambda items, kind: iter(items),
    to_array,
    lambda items, kind: np.array(items, object),
    lambda items, kind: to_array(items[::-1], kind)[::-1],
    lambda items, kind: to_array(items, kind).astype(to_array([], kind).dtype.newbyteorder()),
    lambda items, kind: list(to_array(items, kind)),
    to_arrow,
    to_other_arrow,
    lambda items, kind: to_arrow(items, kind).dictionary_encode(),
    lambda items, kind: pa.chunked_array([to_arrow(one, kind) for one in (items[:2], items[2:])]),
    lambda items, kind: pd.Series(to_array(items, kind)),
    lambda items, kind: pd.Index(to_array(items, kind)),
    lambda items, kind: pd.array(to_array(items, kind)),
    lambda items, kind: pd.Series(pd.arrays.ArrowExtensionArray(to_arrow(items, kind))),
    lambda items, kind: pl.Series(items, dtype=POLARS_TYPES.get(kind, pl.Float64)),
]


def create_keys(kind, rng):
    if kind in ARROW_TYPES:
        texts = [f"{number}é" * rng.choice([1, 1, 3, 20]) for number in range(3000)]
        texts += ["", "a", "😀", "x" * 40_000, "x" * 40_001]
        return texts if kind == "str" else [text.encode() + b"\0" for text in texts] + [b""]
    limits = np.iinfo(kind)
    keys = [*range(1500), *(number << 50 for number in range(1, 1500))]
    return [*keys, limits.min, limits.max]


def apply_to_model(model, call, keys, values):
    combine = {"add": lambda a, b: a + b, "minimum": min, "maximum": max, "put": lambda a, b: b}
    for key, value in zip(keys, values, strict=True):
        model[key] = combine[call](model[key], value) if key in model else value


@pytest.mark.parametrize("value_type", ["int64", "float64"])
@pytest.mark.parametrize("key_type", ["str", "bytes", "int64", "uint64"])
def test_random_calls_equal_those_of_a_dict(key_type, value_type):
    rng = random.Random(choose_seed())
    table, model, universe = dsm.HashTable(key_type, value_type), {}, create_keys(key_type, rng)
    for step in range(250):
        keys = rng.choices(universe, k=rng.choice([0, 1, 2, 40, 130, 2500]))
        values = [rng.randint(-99, 99) * (0.5 if value_type == "float64" else 1) for _ in keys]
        batch, numbers = rng.choice(FORMS)(keys, key_type), rng.choice(FORMS)(values, value_type)
        if rng.random() < 0.3:
            values = [numbers := rng.randint(-9, 9)] * len(keys)
        once = rng.choice([None, step])
        call = rng.choice(["add", "minimum", "maximum", "put", "claim", "get", "delete", "other"])
        if call == "claim":
            expected = [key not in model and model.setdefault(key, 7) == 7 for key in keys]
            assert table.claim(batch, once=once).tolist() == expected
            table.put([key for key, is_new in zip(keys, expected, strict=True) if is_new], 7)
        elif call == "get":
            assert table.get(batch, -1000).tolist() == [model.get(key, -1000) for key in keys]
            assert table.contains(keys).tolist() == [key in model for key in keys]
        elif call == "delete":
            table.delete(batch)
            model = {key: model[key] for key in model.keys() - set(keys)}
        elif call == "other":
            ranking = sorted(model.items(), key=lambda pair: (-pair[1], pair[0]))
            assert table.most_common(len(keys)) == ranking[: len(keys)]
            assert read(table) == model
            if rng.random() < 0.2:
                table.clear()
                model.clear()
        else:
            getattr(table, call)(batch, numbers, **({"once": once} if call == "add" else {}))
            apply_to_model(model, call, keys, values)
        assert len(table) == len(model)
    columns = pa.table(table).to_pydict()
    assert dict(zip(columns["key"], columns["value"], strict=True)) == read(table) == model


def test_large_batches_equal_a_counter():
    numbers = np.random.default_rng(1).zipf(1.2, 300_000)
    for kind, keys in (int, numbers), (str, numbers.astype(str)):
        table = dsm.HashTable(kind)
        table.add(keys)
        table.add(keys, 2, once="all")
        table.add(keys[::-1], 2, once="all")
        assert read(table) == {key: 3 * count for key, count in Counter(keys.tolist()).items()}


def test_single_keys_behave_as_in_a_dict():
    table = dsm.HashTable(int, float)
    assert not table
    table.put([1, 2, 3, 4], [0.5, math.nan, -math.inf, 0.5])
    assert (table[1], table[1.0], table[np.int8(1)], True in table) == (0.5, 0.5, 0.5, True)
    for absent in 5, "1", 1.5, None, 1 << 70:
        assert absent not in table
        with pytest.raises(KeyError):
            table[absent]
    with pytest.raises(TypeError, match="get"):
        table[[1, 2]]
    with pytest.raises(TypeError, match="to_numpy"):
        list(table)
    assert [key for key, _ in table.most_common()] == [1, 4, 3, 2]
    assert [key for key, _ in table.most_common(3)] == [1, 4, 3]
    table.minimum([1, 2], [math.nan, 0])
    assert np.isnan(table.get([1, 2])).all()


def test_types_have_their_usual_names():
    for kind in int, np.int64, np.dtype("i8"), "int64":
        assert dsm.HashTable(kind, np.float64).to_numpy()[0].dtype == np.int64
    for arguments in (float,), ("int32",), (np.int32,), (None,), (tuple,), (str, str), ([],):
        with pytest.raises(dsm.ArgumentTypeError, match="choose from"):
            dsm.HashTable(*arguments)


def test_other_numbers_and_strings_are_converted_exactly():
    numbers, texts = dsm.HashTable(int), dsm.HashTable(str)
    for batch in (
        [True, 2.0, Decimal(3), Fraction(8, 2)],
        range(1, 5),
        {1, 2, 3, 4},
        np.arange(1, 5, dtype="u1"),
        np.arange(1, 5, dtype="u8"),
        np.arange(1, 5, dtype="f2"),
        pd.Series([1, 2, 3, 4], dtype="Int32"),
        pd.Series([1, 2, 3, 4], dtype="category"),
        pl.Series([1, 2, 3, 4], dtype=pl.UInt8),
    ):
        numbers.add(batch, np.array(2.0))
    numbers.add([1, 2], pa.array([False, False, True])[1:])
    numbers.add(pa.array([3, 4], pa.decimal128(38, 0)), pa.array([9, 1, -1], pa.decimal128(9))[1:])
    assert read(numbers) == {1: 18, 2: 19, 3: 19, 4: 17}
    digests = dsm.HashTable(bytes)
    digests.add(pa.array([b"ab", b"cd", b"e\0"], pa.binary(2))[1:])
    assert read(digests) == {b"cd": 1, b"e\0": 1}
    for batch in np.array(["a"]), pd.Categorical(["a"]), pl.Series(["a"], dtype=pl.Categorical):
        texts.add(batch)
    texts.add(["\udc80", "a\0"])
    assert read(texts) == {"a": 3, "\udc80": 1, "a\0": 1}
    with pytest.raises(dsm.KeyTypeError, match="surrogate"):
        pa.table(texts)


def fail_after_one():
    yield 1
    raise dsm.UsageError("the input has failed")


BAD_CALLS = [
    *((str, int, keys, 1) for keys in ("ab", {"a": 1}, ["a", None], ["a", b"b"], ["a", 1])),
    (str, int, pa.array(["a", None]), 1),
    (str, int, pa.array([b"a"]), 1),
    (str, int, pa.array([1]), 1),
    (str, int, pl.Series(["a", None]), 1),
    (str, int, pd.Series(["a", None]), 1),
    (str, int, pd.Categorical(["a", None]), 1),
    (str, int, pd.DataFrame({"a": ["b"]}), 1),
    (str, int, np.arange(3), 1),
    (bytes, int, b"ab", 1),
    *((int, int, keys, 1) for keys in (5, None, b"ab", [1, "2"], [1, 1.5], [1, math.nan], [[1]])),
    (int, int, [1, 1 << 63], 1),
    (int, int, fail_after_one(), 1),
    (int, int, np.array([1, 1 << 63], "u8"), 1),
    (int, int, np.array([1, 2.0**63]), 1),
    (int, int, np.array([1, np.nan]), 1),
    (int, int, np.array([1], "M8[ns]"), 1),
    (int, int, np.ones((2, 2), int), 1),
    (int, int, np.ma.array([1, 2], mask=[False, True]), 1),
    (int, int, pd.Series([1, None], dtype="Int64"), 1),
    (int, int, pl.DataFrame({"a": [1]}), 1),
    (int, int, pa.array([1], pa.timestamp("s")), 1),
    ("uint64", int, [1, -1], 1),
    ("uint64", int, np.array([1, -1], "i1"), 1),
    *((int, int, [1, 2], values) for values in (0.5, [1, 0.5], [1], [1, 2, 3], "1", None, 1 << 63)),
    (int, int, [1, 2], {1: 1, 2: 1}),
    (int, float, [1, 2], [1, 2**53 + 1]),
    (int, float, [1, 2], np.array([1, 2**53 + 1])),
    (int, float, [1, 2], np.array([1, 2**63 - 1])),
    (int, float, [1, 2], np.array([1, 1j])),
    (int, float, [1, 2], [1, Decimal("0.1")]),
    (int, float, [1, 2], np.array(2**53 + 1)),
    (int, float, [1, 2], [1, np.ma.masked]),
    (int, float, [1, 2], pd.Series([1.0, None])),
    (int, int, [1, 2], [np.int8(1), np.uint64(2**63)]),
    (int, int, [1, 2], pa.array([-1, 2**63], pa.decimal128(38))),
    (int, int, [1, 2], pa.array([1, 2], pa.decimal128(9, 2))),
    (str, int, pd.Series(["a"]).str, 1),
    (int, float, [1, 2], pa.array([1.0, None])),
    (int, float, [1, 2], pl.Series([1.0, None])),
    (int, float, [1, 2], pd.Series([1.0, None], dtype="Float64")),
]


def test_bad_input_raises_and_changes_nothing():
    for key_type, value_type, keys, values in BAD_CALLS:
        table = dsm.HashTable(key_type, value_type)
        with pytest.raises(dsm.DSMError) as raised:
            table.add(keys, values, once=1)
        assert (raised.value.outcome, len(table)) == ("unchanged", 0), (keys, values)
        table.add([], once=1)


@pytest.mark.parametrize("once", [None, "task"])
def test_sum_never_wraps(once):
    table = dsm.HashTable(int)
    table.put([7], 2**63 - 1)
    with pytest.raises(dsm.CounterOverflowError, match="key 7") as raised:
        table.add([7])
    assert raised.value.outcome == "unchanged"
    with pytest.raises(dsm.CounterOverflowError) as raised:
        table.add(range(5000), once=once)
    assert table[7] == 2**63 - 1
    assert raised.value.outcome == ("partial" if len(table) > 1 else "unchanged")
    if once:
        table.put([7], 0)
        table.add(range(5000), once=once)
        assert read(table) == dict.fromkeys(range(5000), 1)


def test_once_names_one_batch_in_any_order():
    table = dsm.HashTable(str)
    for name in Path("a.txt"), "a.txt", (Path("a.txt"), 1), 0:
        table.add(["a", "b", "a"], [1, 2, 3], once=name)
        table.add(pa.array(["b", "a", "a"]), [2, 3, 1], once=name)
    assert read(table) == {"a": 12, "b": 6}
    for keys, amounts in (["a", "b", "a"], [2, 1, 3]), (["a", "b"], [4, 2]), ([], []):
        with pytest.raises(dsm.UsageError, match="another batch"):
            table.add(keys, amounts, once=0)
    with pytest.raises(dsm.KeyTypeError):
        table.add(["a"], once=object())
    other = table.copy()
    table.clear()
    for one in table, other:
        one.add(["a"], once=0)
    assert (read(table), read(other)) == ({"a": 1}, {"a": 13, "b": 6})


def test_repeated_claim_gives_the_same_answer_after_other_writes():
    table, keys = dsm.HashTable(int), np.arange(20_000) % 15_000
    table.claim(keys[:100])
    added = keys[table.claim(keys, once="level 1")]
    assert added.tolist() == list(range(100, 15_000))
    table.put(keys, 5)
    table.delete(keys[::2])
    assert sorted(keys[::-1][table.claim(keys[::-1], once="level 1")]) == added.tolist()
    assert len(table) == 7500
    assert table.claim(keys, once="level 2").sum() == 7500


@pytest.mark.parametrize("kind", [int, str])
def test_memory_follows_the_number_of_keys(kind):
    table = dsm.HashTable(kind)
    assert count_bytes(table) <= 64 << 10
    sizes = []
    for start in range(0, 1_200_000, 100_000):
        keys = list(map(kind, range(start, start + 100_000)))
        table.add(keys)
        table.delete(keys[10:])
        sizes.append(count_bytes(table))
    assert sizes[-1] <= 1.5 * sizes[1] < 20 << 20
    table.clear()
    assert count_bytes(table) <= 64 << 10


def test_keys_in_the_order_of_a_table_spread_over_it_again():
    """A pile-up would make these calls quadratic. It shows as a repetition of the order."""
    table = dsm.HashTable(int)
    table.add(np.arange(200_000))
    keys, other = table.to_numpy()[0], table.copy()
    position = np.argsort(keys)
    for empty in table.clear, lambda: table.delete(keys):
        empty()
        table.add(keys)
        for one in table, other:
            assert (np.diff(position[one.to_numpy()[0]]) > 0).mean() < 0.95
        position = np.argsort(keys := table.to_numpy()[0])


@pytest.mark.parametrize("protocol", [2, 5])
def test_pickle_is_a_read_only_copy(protocol):
    for kind, keys in (str, ["a", "é", ""]), (str, [""]), (bytes, []), ("uint64", [2**64 - 1]):
        table = dsm.HashTable(kind, float)
        table.add(keys, 0.5)
        loaded = pickle.loads(pickle.dumps(table, protocol))
        table.clear()
        assert read(loaded) == dict.fromkeys(keys, 0.5)
        for write in loaded.add, loaded.claim, loaded.delete, lambda _, one=loaded: one.clear():
            with pytest.raises(dsm.UsageError, match="read-only"):
                write(keys)
        for writable in loaded.copy(), copy.deepcopy(loaded):
            writable.add(keys, 0.5)
            assert read(writable) == dict.fromkeys(keys, 1)


def test_first_stored_format_opens():
    def load(*columns):
        stream = io.BytesIO(b"cdsm_native._stored\nload_hash_table\n")
        stream.seek(0, io.SEEK_END)
        stream.write(pickle.dumps(("str", "int64", *columns), 3)[2:-1] + b"R.")
        return pickle.loads(stream.getvalue())

    offsets, values = np.array([0, 1, 3], "<u8").tobytes(), np.array([5, -6], "<i8").tobytes()
    assert read(load(offsets, "aé".encode(), values)) == {"a": 5, "é": -6}
    for columns in (offsets, b"a", values), (offsets[8:], b"abc", values), (b"", b"", b""):
        with pytest.raises(dsm.CorruptError):
            load(*columns)
