"""`freeze(attributes=True)` turns each large container of plain data in an object into a view."""

from __future__ import annotations

import collections
import copy
import dataclasses
import datetime
import decimal
import enum
import json
import pathlib
import pickle
import threading
import uuid
from types import SimpleNamespace

import numpy as np
import pytest

import dsm_native as dsm
from dsm_native import mp
from dsm_native._native.frozen.frozen import View, locate_view
from dsm_native._native.mp.call_queue import dump_call
from dsm_native._native.values import messages

Point = collections.namedtuple("Point", "x y")
Color = enum.Enum("Color", "RED BLUE")


@dataclasses.dataclass(frozen=True)
class Label:
    text: object


@dataclasses.dataclass
class Pair:
    first: object
    second: object


class Slots:
    __slots__ = ("__hidden", "rows", "unset")

    def __init__(self, rows):
        self.rows = self.__hidden = rows


class Bunch(dict):
    pass


@pytest.fixture(autouse=True)
def forget_warnings(monkeypatch):
    monkeypatch.setattr("dsm_native._base.log._reported", {})


def freeze(value, *exclude):
    return dsm.freeze(value, attributes=True, exclude=exclude)


def is_view(value):
    return isinstance(value, View)


def create_rows(count=1000):
    return [{"id": number, "tags": [f"tag {number}"]} for number in range(count)]


def count_images(*views):
    return len({id(locate_view(view)[0][0]) for view in views})


@pytest.mark.parametrize("create", [list, set, frozenset, dict.fromkeys, collections.Counter])
def test_a_container_is_large_from_1000_items_on(create):
    plain = Pair(create(range(999)), create(range(1000)))
    frozen = freeze(plain)
    assert (is_view(frozen.first), is_view(frozen.second)) == (False, True)
    assert frozen == plain == dsm.thaw(frozen)
    assert type(plain.second) is type(dsm.thaw(frozen).second)
    assert (is_view(freeze(plain.first)), is_view(freeze(plain.second))) == (False, True)


def test_nested_items_count():
    frozen = freeze(Pair([[0] * 998], {"a": ([0] * 998,)}))
    assert (is_view(frozen.first), is_view(frozen.second)) == (False, True)


def test_containers_are_found_wherever_pickle_goes():
    plain = SimpleNamespace(
        slots=Slots(create_rows()),
        pair=(1, create_rows()),
        point=Point(create_rows(), 0),
        small={"inner": [Pair(create_rows(), 0)], "rows": create_rows()},
        bunch=Bunch(rows=create_rows()),
        queue=collections.deque([create_rows()]),
    )
    plain.itself = plain
    frozen = freeze(plain)
    views = [
        frozen.slots.rows, frozen.pair[1], frozen.point.x, frozen.small["inner"][0].first,
        frozen.small["rows"], frozen.bunch["rows"], frozen.queue[0],
    ]  # fmt: skip
    assert all(is_view(view) and view == create_rows() for view in views)
    assert count_images(*views) == 1
    assert frozen.itself is frozen
    assert frozen.slots._Slots__hidden is frozen.slots.rows
    assert (type(frozen.small), type(plain.pair[1])) == (dict, list)


@pytest.mark.parametrize(
    "item",
    [
        None, b"x", 2**70, 1j, datetime.datetime(2020, 1, 2), decimal.Decimal(1), uuid.UUID(int=1),
        pathlib.Path("a"), Color.RED, Point(1, ("a",)), Label(Point(1, 2)), np.int64(1),
        np.datetime64("2020"), np.ones(1), {(1, Color.RED): frozenset("a")},
    ],
    ids=repr,
)  # fmt: skip
def test_immutable_items_are_plain(item):
    rows = freeze(Pair([item] * 1000, 0)).first
    assert is_view(rows)
    assert rows[7] == item


@pytest.mark.parametrize(
    "item",
    [
        Pair(1, 2), bytearray(1), Point([], 1), Label([]), Bunch(), np.array([None]),
        {range(1): 1}, collections.defaultdict(lambda: 1), collections.namedtuple("Local", "x")(1),
    ],
    ids=lambda item: type(item).__name__,
)  # fmt: skip
def test_one_item_that_a_view_cannot_hold_keeps_its_container_private(item):
    frozen = freeze(Pair([*range(1000), [item], create_rows()], 0)).first
    assert (type(frozen), type(frozen[-2][0]), is_view(frozen[-1])) == (list, type(item), True)


def test_a_container_that_contains_itself_stays_private():
    cycle = [create_rows()]
    cycle.append({"parent": cycle})
    frozen = freeze(Pair(cycle, 0)).first
    assert frozen[1]["parent"] is frozen
    assert is_view(frozen[0])


def test_the_namespace_of_an_instance_stays_a_dict():
    people = [Pair(number, 0) for number in range(500)]
    frozen = freeze(Pair([*map(vars, people)], people))
    frozen.second[3].second = 7
    assert frozen.second[3] == Pair(3, 7)


def test_a_small_part_of_a_large_container_becomes_its_view():
    rows = create_rows()
    frozen = freeze(SimpleNamespace(best=rows[5], rows=rows, tags=[rows[6]["tags"], Pair(0, 0)]))
    assert count_images(frozen.best, frozen.rows, frozen.tags[0]) == 1
    for value in frozen, pickle.loads(pickle.dumps(frozen)):
        private = dsm.thaw(value)
        assert private.best is private.rows[5]
        assert private.tags[0] is private.rows[6]["tags"]


def test_pickles_calls_and_regions_hold_the_image_once(cluster):
    rows = create_rows(5000)
    frozen = freeze(Pair(rows, table := {row["id"]: row for row in rows}))
    assert len(pickle.dumps(frozen)) < 1.01 * len(pickle.dumps(dsm.freeze([rows, table])))
    message, *_held = dump_call(frozen)
    assert len(message) < 2000
    region = cluster.region("objects")
    region["pair"] = frozen
    copies = [messages.loads(message), region["pair"], region.view("pair")]
    copies += [cluster.submit(copy.copy, value).result() for value in (frozen, copies[-1])]
    copies += [pickle.loads(pickle.dumps(value, 2)) for value in copies]
    for value in copies:
        assert count_images(value.first, value.second) == 1
        private = dsm.thaw(value)
        assert private.first == rows
        assert private.first[9] is private.second[9]
    assert len(pickle.dumps(frozen.first[9])) < 400


def describe_pair(pair):
    return is_view(pair.first), pair.first[-1]["id"]


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_workers_get_views(method):
    with mp.get_context(method).Pool(1) as pool:
        assert pool.apply(describe_pair, (freeze(Pair(create_rows(), 0)),)) == (True, 999)


def test_excluded_attributes_stay_writable_at_any_depth():
    inner = SimpleNamespace(cache={"rows": create_rows()}, rows=create_rows())
    frozen = freeze(SimpleNamespace(cache=Pair(create_rows(), 0), inner=[inner]), "cache")
    frozen.cache.first[0]["id"] = frozen.inner[0].cache["rows"][0]["id"] = 5
    with pytest.raises(TypeError, match=r"thaw.*exclude"):
        frozen.inner[0].rows[0]["id"] = 5
    assert inner.cache["rows"][0]["id"] == 0


def test_excluded_arrays_stay_writable_and_others_stay_shared(tmp_path):
    pandas, weights = pytest.importorskip("pandas"), np.ones(9)
    cache = {"row": np.zeros(9), "frame": pandas.DataFrame({"x": [0.0]}), "weights": weights}
    plain = SimpleNamespace(scratch=np.zeros(9), cache=cache, weights=weights, rows=create_rows())
    cache["owner"] = plain
    dsm.save_frozen(path := tmp_path / "a", plain, attributes=True, exclude=["scratch", "cache"])
    for frozen in freeze(plain, "scratch", "cache"), dsm.open_frozen(path, allow_pickle=True):
        frozen.scratch[0] = frozen.cache["row"][0] = frozen.cache["frame"].iloc[0, 0] = 5
        assert frozen.cache["weights"] is frozen.weights
        assert (frozen.weights.flags.writeable, is_view(frozen.rows)) == (False, True)
    assert plain.scratch[0] == cache["row"][0] == cache["frame"].iloc[0, 0] == 0


def test_an_excluded_container_is_private_under_each_name():
    rows = create_rows()
    frozen = freeze(SimpleNamespace(tables={"a": rows}, alias=rows, cache=rows), "cache")
    assert type(frozen.cache) is list
    assert frozen.cache is frozen.alias is frozen.tables["a"]


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"attributes": True, "exclude": ["first", "frist"]}, dsm.UsageError, "attribute 'frist';"),
        ({"exclude": ["first"]}, dsm.UsageError, "attributes=True"),
        ({"attributes": ["first"]}, TypeError, "no bool"),
        ({"attributes": True, "exclude": [1]}, TypeError, "no string"),
        ({"attributes": True, "exclude": 1}, TypeError, "no string"),
    ],
)
def test_wrong_options_raise(options, error, text):
    with pytest.raises(error, match=text):
        dsm.freeze(Pair(create_rows(), 0), **options)


def test_one_name_may_be_a_string():
    assert type(dsm.freeze(Pair(create_rows(), 0), attributes=True, exclude="first").first) is list


def test_an_object_that_cannot_be_pickled_raises():
    with pytest.raises(dsm.ValueTypeError, match="cannot freeze the Pair"):
        freeze(Pair(create_rows(), threading.Lock()))


@pytest.mark.parametrize("factory", [list, set, dict, int, float, str, bytes, tuple, frozenset])
def test_a_defaultdict_of_a_builtin_type_keeps_its_default(factory, caplog):
    plain = collections.defaultdict(factory, dict.fromkeys(range(1000), 1))
    frozen = freeze(Pair([plain], 0)).first[0]
    for view in frozen, pickle.loads(pickle.dumps(frozen)):
        assert is_view(view)
        assert view["absent"] == view.__missing__("absent") == factory()
        assert (view.get("absent"), "absent" in view, len(view)) == (None, False, 1000)
        for private in dsm.thaw(view), view.copy():
            assert (type(private), private) == (collections.defaultdict, plain)
            assert private.default_factory is view.default_factory is factory
    assert not caplog.records


@pytest.mark.parametrize("factory", [list, set, dict])
def test_the_defaults_of_two_missing_keys_are_separate_after_thaw(factory):
    view = freeze(collections.defaultdict(factory, dict.fromkeys(range(1000))))
    found = [default := view["a"], view["b"], default]
    for value in found, dsm.freeze(found), pickle.loads(pickle.dumps(found)):
        first, second, third = dsm.thaw(value)
        assert (type(first), first) == (factory, second)
        assert first is not second
        assert first is third


def test_a_write_to_a_default_raises():
    view = freeze(collections.defaultdict(list, dict.fromkeys(range(1000))))
    with pytest.raises(TypeError, match="exclude"):
        view["absent"].append(1)
    with pytest.raises(KeyError):
        freeze(collections.defaultdict(None, view))["absent"]


def test_an_ordered_dict_keeps_its_class():
    plain = collections.OrderedDict.fromkeys(range(1000))
    plain.move_to_end(0)
    view = freeze(plain)
    assert (type(dsm.thaw(view)), dsm.thaw(view)) == (collections.OrderedDict, plain)
    assert view == plain
    assert view != collections.OrderedDict.fromkeys(range(1000))
    with pytest.raises(TypeError, match="exclude"):
        view.move_to_end(5)


class Restored:
    """Has two large attributes, and passes one through the functions of a subclass."""

    save = load = staticmethod(lambda rows: rows)

    def __init__(self):
        self.rows, self.other = create_rows(), create_rows()

    def __getstate__(self):
        return {"rows": self.save(self.rows), "other": self.other}

    def __setstate__(self, state):
        self.rows, self.other = self.load(state.pop("rows")), state.pop("other")


class Copies(Restored):
    load = staticmethod(list)


class CopiesDeeply(Restored):
    save = staticmethod(copy.deepcopy)


class Rebuilds(Restored):
    save, load = staticmethod(len), staticmethod(create_rows)


class Sorts(Restored):
    load = staticmethod(lambda rows: rows.sort(key=lambda row: -row["id"]) or rows)


class SortsCopy(Restored):
    load = staticmethod(lambda rows: sorted(rows, key=lambda row: -row["id"]))


class ChangesPart(Restored):
    load = staticmethod(lambda rows: rows[3].update(id=-1) or rows)


class NeedsList(Restored):
    load = staticmethod(lambda rows: list.__len__(rows) and rows)


class Encodes(Restored):
    save, load = staticmethod(json.dumps), staticmethod(json.loads)


@pytest.mark.parametrize(
    ("kind", "is_shared"),
    [(it, True) for it in (Restored, Copies, CopiesDeeply, Rebuilds)]
    + [(it, False) for it in (Sorts, SortsCopy, ChangesPart, NeedsList, Encodes)],
)
def test_pickling_methods_give_the_same_object_as_without_views(kind, is_shared):
    plain = kind()
    expected, frozen = pickle.loads(pickle.dumps(plain)), freeze(plain)
    assert (is_view(frozen.rows), is_view(frozen.other)) == (is_shared, True)
    assert vars(frozen) == vars(pickle.loads(pickle.dumps(frozen))) == vars(expected)
    assert vars(plain) == vars(kind())


class Forgets(Restored):
    save = staticmethod(lambda rows: [])


def test_an_attribute_that_pickling_drops_is_not_stored(caplog):
    plain = Forgets()
    plain.rows = ["secret"] * 1000
    assert b"secret" not in pickle.dumps(frozen := freeze(plain))
    assert (frozen.rows, caplog.records) == ([], [])


def test_freezing_again_copies_nothing():
    frozen = freeze(Pair(create_rows(), 0))
    assert freeze(frozen).first is frozen.first
