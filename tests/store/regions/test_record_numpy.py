"""numpy's values come back from regions as from pickle, and messages as from `ForkingPickler`."""

from __future__ import annotations

import collections
import copyreg
import functools
import math
import multiprocessing
import os
import pickle
import pickletools
import random
import struct
import sys
from multiprocessing.reduction import ForkingPickler

import numpy as np
import pytest
import value_kinds as kinds
from processes import run
from value_kinds import describe, through_pickle

from dsm_native._native.regions.mirror import encoded_value
from dsm_native._native.values import messages, record_codec

SEED = int(os.environ.get("DSM_SEED", "46"))
ROUNDS = 50_000 if os.environ.get("DSM_LONG") else 1_000
RECORD = b"\x80\5\x80\5"
NUMBERS = "?bBhHiIlLqQefdgFDG"
OTHERS = [">i4", ">f8", "M8[s]", "m8[D]", "S3", "V4", "i2,f4", np.dtype("f8", metadata={"a": 1})]
OTHERS += [np.dtype(("i4", [("low", "i2"), ("high", "i2")]))]
SHAPES = [(), (0,), (1,), (5,), (125,), (126,), (3, 1), (1, 3), (0, 3), (4, 6), (2, 3, 4)]
SHAPES += [(2, 1, 3), (4200,), (70, 64), (16, 17, 18)]


class Tagged(np.ndarray):
    pass


class Real(np.float32):
    pass


class Tally(collections.Counter):
    def scaled(self, factor):
        return self.total() * factor


class Scale:
    def apply(self, number):
        return self.factor * number


class Generator(kinds.Generator):
    def value(self, depth=0):
        if depth and self.draw.random() < 0.4:
            return self.remember(self.draw.choice([self.array, self.array, self.other])())
        return super().value(depth)

    def is_odd(self):
        return self.with_pickled and self.draw.random() < 0.2

    def elements(self, shape):
        dtype = np.dtype(self.draw.choice(OTHERS if self.is_odd() else NUMBERS))
        data = bytearray(self.draw.randbytes(math.prod(shape) * dtype.itemsize))
        array = np.ndarray(shape, dtype, data)
        return np.asarray(array.view("u1") > 127) if dtype.char == "?" else array

    def array(self):
        draw, array = self.draw, self.elements(self.draw.choice(SHAPES))
        array = array.T if draw.random() < 0.3 else array
        if array.ndim and self.is_odd():
            repeated = np.broadcast_to(array, (2, *array.shape))
            array = draw.choice([array[::2], array[::-1], np.moveaxis(array, 0, -1), repeated])
        if self.is_odd():
            array.flags.writeable = False
        return array.view(Tagged) if self.is_odd() else array

    def other(self):
        array = self.elements((1,))
        if self.is_odd():
            return self.draw.choice([Real(2), Tally("ab"), np.array([[], None], object)])
        counts = collections.Counter({"a": -1, 2: self.value(4)})
        return self.draw.choice([array[0], array[0], array.dtype, counts, bytes(20_000)])


def random_values(with_pickled, count=ROUNDS):
    print("seed", SEED)
    kinds.prime()
    draw = random.Random(SEED)
    return ([Generator(draw, with_pickled).value()] for _ in range(count))


def parts_of(value):
    message = messages.dumps(value)
    return message if isinstance(message, list) else [message]


def send(value):
    stream, *buffers = parts_of(value)
    return messages.loads(memoryview(stream), [*map(bytearray, buffers)])


def compare_messages(with_pickled):
    records = 0
    for value in random_values(with_pickled):
        expected = pickle.loads(ForkingPickler.dumps(value, pickle.DEFAULT_PROTOCOL))
        assert describe(send(value)) == describe(expected)
        records += parts_of(value)[0].startswith(RECORD)
    assert ROUNDS * (0.3 if with_pickled else 0.7) < records < ROUNDS


@pytest.mark.parametrize("with_pickled", [False, True])
def test_random_messages_come_back_as_from_forking_pickler(with_pickled):
    compare_messages(with_pickled)


def test_messages_follow_the_default_protocol_of_other_pythons():
    ran = run(f"""
import pickle, sys
sys.path[:] = {sys.path}
pickle.DEFAULT_PROTOCOL = {4 if pickle.DEFAULT_PROTOCOL == 5 else 5}
from test_record_numpy import compare_messages
compare_messages(True)
""")
    assert ran.returncode == 0, ran.stderr


def read_as_earlier_releases(data):
    if data[0] == 9:  # their record reader has no opcodes for buffers
        assert not any("BUFFER" in opcode.name for opcode, *_ in pickletools.genops(data[1:]))
        return pickle.loads(data[1:])
    count = struct.unpack_from("<I", data, 1)[0]
    at, parts = 16 + 8 * count, []
    for length in struct.unpack_from(f"<{count + 1}q", data, 9):
        parts.append(bytearray(data[1 + at : 1 + at + length]))
        at += length + -(at + length) % 64
    return pickle.loads(parts[0], buffers=parts[1:])


def test_stored_values_and_items_come_back_as_from_pickle(region):
    for value in random_values(False, ROUNDS // 2):
        expected = describe(through_pickle(value))
        region["a"] = value
        assert describe(region["a"]) == expected
        assert describe(read_as_earlier_releases(encoded_value(value, True))) == expected
        if item := record_codec.dump_indexed(value, [], True, {}, lambda _: True):
            assert describe(record_codec.load_indexed(item, [])) == expected


def test_arrays_of_a_record_are_writable_from_get_and_shared_from_view(region):
    frozen = np.arange(3)
    frozen.flags.writeable = False
    value = region["a"] = {"small": frozen, "large": np.ones(9000)}
    assert RECORD in encoded_value(value, True)
    assert [array.flags.writeable for array in region["a"].values()] == [True, True]
    first, second = region.view("a"), region.view("a")
    assert [array.flags.writeable for array in first.values()] == [False, False]
    assert np.shares_memory(first["large"], second["large"])


def test_an_item_with_a_refused_array_is_no_record():
    check = functools.partial(record_codec.dump_indexed, [np.ones(2), np.ones(3)], [], True, {})
    assert check(lambda array: len(array) < 4) is not None
    assert check(lambda array: len(array) < 3) is check(None) is None


@pytest.mark.parametrize("table", [copyreg.dispatch_table, ForkingPickler._extra_reducers])
@pytest.mark.parametrize(
    "value", [np.float32(1), np.ones(2), np.dtype("f8"), collections.Counter(), kinds.Row(1, 2)]
)
def test_registered_reducers_apply(region, monkeypatch, table, value):
    send([value])
    monkeypatch.setitem(table, type(value), lambda _: (str, ("reduced",)))
    region["a"] = [value]
    assert send([value]) == ["reduced"]
    assert type(region["a"][0]) is (str if table is copyreg.dispatch_table else type(value))


@pytest.mark.parametrize("companion", [None, collections.deque()])
def test_large_arrays_of_a_message_are_not_copied(companion):
    array = np.ones((300, 200), order="F")
    stream, buffer = parts_of([array, companion, array])
    assert np.shares_memory(buffer, array)
    first, _, second = messages.loads(stream, [received := bytearray(buffer)])
    assert first is second
    assert np.shares_memory(first, memoryview(received))


def test_large_bytes_of_a_message_are_not_copied():
    stream, buffer = parts_of(data := bytes(100_000))
    assert messages.loads(stream, [buffer.obj]) is data


@pytest.mark.parametrize("dtype", [None, "string", "string[python]", object, "category"])
def test_a_pandas_index_in_a_message_comes_back_as_from_pickle(dtype):
    pandas = pytest.importorskip("pandas")
    index = pandas.Index(["b", None, "a"], dtype, name=("field", 1))
    (ours, again), expected = send([index, index]), pickle.loads(pickle.dumps(index))
    assert ours is again
    assert vars(ours).keys() == vars(expected).keys()
    pandas.testing.assert_index_equal(ours, expected, exact=True)


def test_callables_are_records():
    scale = Scale()
    scale.factor = 2
    pickle.dumps(scale)
    value = [math.sqrt, abs, scale.apply, functools.partial(pow, exp=2), kinds.rebuild, scale]
    assert parts_of(value)[0].startswith(RECORD)
    *functions, copy = send(value)
    assert [function(4) for function in functions] == [2, 4, 8, 16, kinds.rebuild(4)]
    assert functions[2].__self__ is copy
    assert [one(2) for one in send([Tally("ab").scaled, [2].count, int.bit_length])] == [4, 1, 2]


def test_a_message_refuses_what_forking_pickler_refuses():
    deep = functools.reduce(lambda inner, _: [inner], range(200_000), [])
    for value in (lambda: 1, multiprocessing.get_context("fork").Lock(), memoryview(b""), deep):
        with pytest.raises(Exception) as expected:  # noqa: PT011
            ForkingPickler.dumps([value])
        with pytest.raises(expected.type):
            messages.dumps([value])


@pytest.mark.parametrize(
    ("name", "patch"),
    [
        ("dumps", lambda _: pickle.dumps("patched")),
        ("loads", lambda _: "patched"),
        ("reducer_override", lambda _, one: NotImplemented if one is str else (str, ("patched",))),
    ],
)
def test_a_patch_of_forking_pickler_applies(monkeypatch, name, patch):
    monkeypatch.setattr(ForkingPickler, name, patch, raising=False)
    assert send(kinds.rebuild) == "patched"
