"""The containers of `mp.Manager` compare as the standard ones do, with little decoding."""

import collections
import copy
import datetime
import fractions
import multiprocessing
import operator
import random
import sys

import numpy as np
import pytest
from campaigns import choose_seed, length

import dsm_native as dsm
from dsm_native import mp
from dsm_native._managers import tree
from dsm_native._managers.owned import dicts, packed_tree
from dsm_native._native.managers import entries

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")

Pair = collections.namedtuple("Pair", "left right")


class Loose(Pair):
    __hash__ = None

    def __eq__(self, other):
        return isinstance(other, tuple) and self[1:] == other[1:]


class Labeled(Pair):
    def __init__(self, *_):
        self.label = 1


class Anything:
    __hash__ = None

    def __eq__(self, other):
        return True


class Counted:
    loads = 0

    def __init__(self):
        self.state = 1

    def __setstate__(self, state):
        Counted.loads += 1


NOON = datetime.datetime(2020, 1, 1, 12)
PLAIN = [  # the members of each group are equal, or nearly so
    [0, 0.0, -0.0, False], [1, 1.0, True], [-1, -1.0, 255, 65535], [None], [2.5, float("inf")],
    [2**40, 2.0**40, -(2**40), -(2.0**40)], [2**63, 2.0**63, -(2**63), 2**70, 2.0**70],
    ["a", b"a", ""], ["é", "\ud800", b"\x80", b""], ["x" * 300, "x" * 299 + "y", b"x" * 300],
    ["é" * 5000, b"y" * 5000, b"y" * 20_000], [NOON, NOON.replace(fold=1), NOON.date()],
    [datetime.date.min, datetime.datetime.max], [(), (1, "a"), Pair(1.0, "a")],
]  # fmt: skip
GROUPS = [
    *PLAIN, [1, 1 + 0j, fractions.Fraction(1), Anything()], [b"a", bytearray(b"a")],
    [{1}, frozenset([1.0]), (1,)], [[], (), {}], [Pair, datetime.date, float("nan")],
    [NOON, NOON.replace(tzinfo=datetime.UTC)], [dict.fromkeys(range(n)) for n in (1000, 1001)],
]  # fmt: skip


@pytest.fixture
def manager():
    with mp.get_context("fork").Manager() as opened:
        yield opened


@pytest.fixture
def standard():
    with multiprocessing.get_context("fork").Manager() as opened:
        yield opened


def generate_value(shape, draw, depth=0):
    """Return a value. Those for which `shape` has the same seed are often equal."""
    form = shape.randrange(5) if depth < 3 else 0
    if form < 2:
        return draw.choice(shape.choice(GROUPS))
    parts = [
        generate_value(shape, draw, depth + 1) for _ in range(shape.randrange(2, 4) - form % 2)
    ]
    if draw.random() < 0.1:
        parts = draw.choice([parts[:-1], parts + parts[:1]])
    if form == 2:
        items = [*zip(["a", draw.choice([1, 1.0]), (2,), "é"], parts, strict=False)]
        return draw.choice([dict, dict, collections.OrderedDict])(items[:: draw.choice([1, -1])])
    if len(parts) == 2 and draw.random() < 0.5:
        return draw.choice([Pair, Pair, Loose, Labeled])(*parts)
    return draw.choice([tuple, tuple, list])(parts)


def attempt(items, name, *args):
    try:
        return getattr(items, name)(*args)
    except ValueError:
        return ValueError


def test_generated_searches_match_the_standard_manager(manager, standard, monkeypatch):
    monkeypatch.setattr(packed_tree, "LEAF_MAX", 20)
    monkeypatch.setattr(tree, "CHILDREN_MAX", 4)
    draw, lists = random.Random(choose_seed()), (manager.list(), standard.list())
    for _ in range(length(60, 3000)):
        seeds = draw.choices([draw.random() for _ in range(4)], k=draw.randrange(1, 150))
        values = [generate_value(random.Random(seed), draw) for seed in seeds]
        calls = [("__setitem__", slice(None), values)]
        for value in draw.choices(values, k=8):
            start, stop = draw.choices(range(-160, 160), k=2)
            calls += [(name, value) for name in ("count", "__contains__", "remove", "index")]
            calls += [("index", value, start, stop), draw.choice([("reverse",), ("append", value)])]
        calls.insert(25, ("__delitem__", slice(start, None, draw.choice([2, -1, -3, 50]))))
        for call in calls:
            assert attempt(lists[0], *call) == attempt(lists[1], *call), call


@pytest.mark.parametrize("padding", ["", "x" * 2000, "x" * 9000], ids=len)
@pytest.mark.parametrize("build", [tuple, list, Pair._make, lambda parts: dict(enumerate(parts))])
def test_search_decodes_no_item_whose_start_differs(manager, build, padding):
    copy.copy(Counted())  # the first instance of a class is stored as a pickle, not as a record
    manager.list([build([0, 0])])  # the same holds for a Pair
    items, before = manager.list(build([n, [Counted(), padding]]) for n in range(99)), Counted.loads
    assert (items.count(build([-1, 0])), None in items, Counted.loads) == (0, False, before)
    assert (items.index(build([70, Anything()])), Counted.loads) == (70, before + 1)


def test_search_uses_the_current_definition_of_a_class(manager, monkeypatch):
    class Shifted(Pair):
        def __new__(cls, left, right):
            return super().__new__(cls, left + 1, right)

    items = manager.list([Pair(1, 2)])
    assert (2, 2) not in items
    for kind in (Loose, Shifted):
        monkeypatch.setattr(sys.modules[__name__], "Pair", kind)
        assert (2, 2) in items


def test_search_raises_the_error_of_a_comparison(manager):
    with pytest.raises(ValueError, match="ambiguous"):
        manager.list([(np.arange(3), 1)]).count((0, 2))


def test_search_starts_again_if_a_large_item_is_deleted_meanwhile(manager):
    class Changer(Anything):
        def __eq__(self, other):
            if other == "first":
                items[:] = [1, 1]
            return other == 1

    items = manager.list(["first", "x" * 2000])
    assert items.count(Changer()) == 2


def test_deleting_an_extended_slice_decodes_no_leaf(manager, monkeypatch):
    items = manager.list(range(1024))
    with monkeypatch.context() as patch:
        patch.delattr(entries, "decode_leaves")
        del items[::2]
    assert items[:] == [*range(1, 1024, 2)]


def test_set_of_plain_keys_is_not_copied_for_a_few_items(manager, monkeypatch):
    monkeypatch.setattr(dicts.SetProxy, "copy", None)
    keys = [key for group in PLAIN for key in group]
    keys += [(key, 1) for key in keys]
    draw, members = random.Random(choose_seed()), manager.set([1j])
    for _ in range(length(300, 10_000)):
        plain, few = {*draw.sample(keys, 30)}, draw.sample(keys, draw.randrange(4))
        members.clear()
        members.update(plain)
        for other in (few, {*few}):
            ours, expected = ({*map(repr, one.intersection(other))} for one in (members, plain))
            assert ours == expected
        for apply in (operator.and_, operator.ge, operator.gt):
            assert apply(members, {*few}) == apply(plain, {*few})


def test_copy_of_a_proxy_refers_to_the_same_object_as_the_standard_one_does(manager, standard):
    for one in (manager, standard):
        items, table = one.list(), one.dict()
        twins = copy.copy(items), copy.copy(table)
        twins[0].append(1)
        twins[1][1] = 2
        assert (items[:], table.copy()) == ([1], {1: 2})


@pytest.mark.parametrize("create", [mp.Manager, lambda: dsm.Manager(dsm.Cluster(1))])
def test_frozen_values_compare_as_the_built_in_ones(create):
    key = frozenset([1, "a", frozenset([2])])
    view, values = dsm.freeze(key), [[1, [2]], {"a": [1]}, {1}, key]
    frozen = [*map(dsm.freeze, values)]
    with create() as manager:
        for stored, sought in [(key, view), (view, key), ((1, view), (1, key))]:
            table, members = manager.dict({stored: 1}), manager.set([stored, 5])
            table[sought] += 1
            members.add(sought)
            assert (table.copy(), members.copy()) == ({sought: 2}, {sought, 5})
            assert members & {sought} == members.intersection([sought]) == {stored}
        assert dsm.freeze({1}) in manager.set([frozenset([1])])
        assert manager.set([1]) == dsm.freeze({1})
        with pytest.raises(TypeError, match="unhashable"):
            table[dsm.freeze({1})] = 1
        for stored, sought in [(values, frozen), (frozen, values), (frozen, frozen)]:
            items = manager.list([*stored, *zip(stored)])
            assert [*map(items.index, [*sought, *zip(sought)])] == [*range(8)]
            assert manager.dict(enumerate(stored)) == dict(enumerate(sought))
