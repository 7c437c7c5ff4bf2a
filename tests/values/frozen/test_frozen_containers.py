"""Frozen containers answer every read as the built-in types do, and refuse every write."""

from __future__ import annotations

import collections
import concurrent.futures
import copy
import dataclasses
import datetime
import decimal
import enum
import fractions
import http
import json
import operator
import pathlib
import pickle
import pprint
import sys
import threading
import tracemalloc
import types
import uuid

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import dsm_native as dsm

Point = collections.namedtuple("Point", "x y")
Color = enum.Enum("Color", "RED BLUE")


@dataclasses.dataclass
class Box:
    content: object


SPECIAL_KEYS = [
    1, 1.0, True, np.int64(1), np.float32(1), np.True_, decimal.Decimal(1), 1 + 0j, 2j, -1, -2,
    0.5, fractions.Fraction(1, 2), -0.0, 0, 2**59, -(2**59) - 1, 2**70, 2.0**70, float("inf"),
    "a", np.str_("a"), b"a", "é", "\ud800", "None", None, (1, 2), Point(1.0, 2), (), Color.RED,
    http.HTTPStatus.OK, 200, http.HTTPMethod.GET, "GET", uuid.UUID(int=1), frozenset({1, "a"}),
    datetime.date(2020, 1, 2), datetime.datetime(2020, 1, 2), datetime.timedelta(1),
    datetime.datetime.fromisoformat("2020-01-02T01:00+01:00"),
    datetime.datetime.fromisoformat("2020-01-02T00:00+00:00"),
]  # fmt: skip
small = st.integers(-3, 3)
atoms = st.one_of(
    small, st.integers(), st.floats(allow_nan=False), st.text(), st.binary(), st.none(),
    st.booleans(),
)  # fmt: skip
keys = atoms | st.tuples(atoms, st.tuples(small))
values = st.recursive(
    atoms | st.sets(keys) | st.frozensets(keys) | st.builds(Box, st.lists(small)),
    lambda inner: st.lists(inner) | st.dictionaries(keys, inner) | st.tuples(inner, inner),
    max_leaves=10,
)
COMPARISONS = [getattr(operator, name) for name in ("eq", "ne", "lt", "le", "gt", "ge")]


def outcome(function, *arguments):
    try:
        result = dsm.thaw(function(*arguments))
    except Exception as error:
        return type(error)
    return type(result), result


def compare_reads(plain, other, functions, operators):
    frozen, frozen_other = dsm.freeze(plain), dsm.freeze(other)
    for function in [len, bool, list, hash, lambda it: it.copy(), *functions]:
        assert outcome(function, frozen) == outcome(function, plain)
    for function in COMPARISONS + operators:
        for pair in (frozen, other), (plain, frozen_other), (frozen, frozen_other):
            assert outcome(function, *pair) == outcome(function, plain, other)
        assert outcome(function, frozen, frozen) == outcome(function, plain, plain)


def describe(value):
    if isinstance(value, dict | list | tuple):
        return type(value), [*map(describe, value.items() if type(value) is dict else value)]
    return type(value), sorted(map(repr, value)) if isinstance(value, set | frozenset) else value


@given(values)
def test_values_keep_their_types_and_order(value):
    frozen = dsm.freeze([0, [value]])[1]
    for view in frozen, pickle.loads(pickle.dumps(frozen)), dsm.FrozenList(iter([value])):
        assert type(view) is dsm.FrozenList
        assert view == [value]
        assert describe(dsm.thaw(view)) == describe(copy.deepcopy(view)) == describe([value])


@given(
    st.lists(small | st.lists(small)), st.lists(small) | values, small, st.slices(6), st.slices(4)
)
def test_list_reads(plain, other, number, first, second):
    functions = [
        lambda it: it[number], lambda it: it[np.int8(number)], lambda it: it[first][second],
        lambda it: it[other], lambda it: [*reversed(it[first])], lambda it: other in it,
        lambda it: it.index(number), lambda it: it.index(0, number, -1), lambda it: it * number,
        lambda it: number * it, lambda it: it.count(other), sorted,
        lambda it: pickle.loads(pickle.dumps(it[first])),
    ]  # fmt: skip
    compare_reads(plain, other, functions, [operator.add])


@given(st.dictionaries(keys, small | values), st.dictionaries(small, small) | values, keys | values)
def test_dict_reads(plain, other, key):
    functions = [
        lambda it: it[key], lambda it: it.get(key), lambda it: it.get(key, 7), lambda it: key in it,
        lambda it: [it[known] for known in plain], lambda it: [*reversed(it)], lambda it: {**it},
        lambda it: [[*view, *reversed(view)] for view in (it.keys(), it.values(), it.items())],
        lambda it: (key, 0) in it.items(), lambda it: key in it.values(),
        lambda it: (it.keys() & {0, 1}, it.keys() - [0], {9} | it.keys(), it.keys() <= {0, 1}),
        lambda it: it.items() == plain.items(), lambda it: it.fromkeys("ab", 1),
    ]  # fmt: skip
    compare_reads(plain, other, functions, [operator.or_])


@given(st.sets(keys) | st.frozensets(small), st.sets(small) | st.lists(small), keys | values)
def test_set_reads(plain, other, key):
    names = "isdisjoint issubset issuperset union intersection difference symmetric_difference"
    operators = [lambda a, b, name=name: getattr(a, name)(b) for name in names.split()]
    operators += [operator.and_, operator.or_, operator.sub, operator.xor]
    compare_reads(plain, other, [lambda it: key in it], operators)


@pytest.mark.parametrize("stored", SPECIAL_KEYS, ids=lambda key: type(key).__name__)
def test_keys_match_as_in_a_dict(stored):
    plain = {stored: 1}
    frozen = dsm.freeze([{1: 0}, {"a": 0}, {(1, 2): 0}, plain])[3]
    assert describe(dsm.thaw(frozen)) == describe(plain)
    for key in [*SPECIAL_KEYS, object(), float("nan"), (1, object()), (object(), [])]:
        assert outcome(frozen.get, key) == outcome(plain.get, key), key


@given(st.lists(st.tuples(keys, small)))
def test_streams_merge_repeated_keys(pairs):
    assert describe(dsm.thaw(dsm.FrozenDict(iter(pairs), a=1))) == describe(dict(pairs, a=1))
    assert [*dsm.FrozenSet(key for key, _ in pairs)] == [*dict(pairs)]


def test_a_stream_may_reuse_its_item():
    row = {}
    rows = dsm.FrozenList(row.update(number=number) or row for number in range(3))
    assert rows == [{"number": 0}, {"number": 1}, {"number": 2}]


def test_large_tables_find_every_key():
    plain = {f"key {number}": (number, f"text {number}") for number in range(300_000)}
    assert dsm.freeze(plain) == plain
    assert dsm.FrozenDict(iter(plain.items())) == plain


def test_the_standard_subclasses_of_dict_are_frozen():
    ordered = collections.OrderedDict(a=1, b=2)
    ordered.move_to_end("a")
    assert [*dsm.freeze(ordered)] == ["b", "a"]
    counts = dsm.freeze(collections.Counter("aab"))
    assert (counts["a"], counts["z"], counts.get("z")) == (2, 0, None)
    assert type(dsm.thaw(counts)) is collections.Counter
    assert type(dsm.freeze(collections.defaultdict(list, a=[1]))["a"]) is dsm.FrozenList


@pytest.mark.parametrize("plain", [[1], {1: 1}, {1}])
def test_every_write_names_thaw(plain):
    frozen, before = dsm.freeze(plain), copy.copy(plain)
    reads = {*dir(()), *dir(frozenset()), *dir(vars(type)), "fromkeys"} - {"__ior__"}
    for name in {*dir(plain)} - reads | {"__init__"}:
        with pytest.raises(TypeError, match="thaw"):
            getattr(frozen, name)(*[before] * (1 + (name == "__setitem__")))
    assert frozen == before


def test_repeated_parts_are_stored_and_thawed_once():
    tree = pair = "x" * 10_000
    for _ in range(100):
        tree, pair = [tree, tree], (pair, pair)
    part = dsm.freeze([[tree, pair], "y" * 100_000])[0]
    assert len(pickle.dumps(part)) < 12_000
    assert operator.is_(*part[1])
    assert operator.is_(*dsm.thaw(part[0]))
    lines = (json.dumps({"k" * 40: number, "kind": "v" * 40}) for number in range(10_000))
    assert len(pickle.dumps(dsm.FrozenList(map(json.loads, lines)))) < 200_000


def test_parts_that_several_views_have_in_common_stay_one_object():
    edge = {"weight": 1}
    forward, backward = dsm.freeze([{"a": {"b": edge}}, {"b": {"a": edge}}])
    parts = [forward, backward, forward["a"], dsm.freeze([[0, [1]]])[0]]
    parts += [parts[-1][1:], parts[-1][:]]
    for private in dsm.thaw(Box(parts)).content, dsm.thaw(dsm.freeze(parts)):
        assert private[0]["a"]["b"] is private[1]["b"]["a"]
        assert private[0]["a"] is private[2]
        assert private[3][1] is private[4][0]
    assert dsm.thaw([forward])[0]["a"] is not dsm.thaw([forward])[0]["a"]


def test_a_defaultdict_keeps_its_default_or_is_refused():
    counts, groups = collections.defaultdict(int, a=1), collections.defaultdict(list)
    frozen = dsm.freeze({"counts": counts, "groups": groups})
    for value in frozen, pickle.loads(pickle.dumps(frozen)), dsm.thaw(frozen):
        assert (value["counts"]["b"], value["groups"]["b"]) == (0, [])
    with pytest.raises(KeyError):
        dsm.freeze(collections.defaultdict(None, a=1))["b"]
    with pytest.raises(dsm.ValueTypeError, match=r"value\[0\].*defaultdict.*dict\(\)"):
        dsm.freeze([collections.defaultdict(lambda: 1)])


def test_threads_read_more_kinds_of_records_than_have_cached_keys():
    plain = [{f"{name} {number % 300}": number for name in "abc"} for number in range(6000)]
    frozen = dsm.freeze(plain)

    def read_records(convert):
        return [*map(convert, frozen)] == plain

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        converters = dsm.thaw, dict, copy.copy, lambda it: dict(it.items())
        assert all(pool.map(read_records, converters * 2))


def test_text_of_any_length_is_read_with_a_wide_character_at_any_place():
    plain = ["a" * before + middle + "b" * after
             for before in range(50) for after in range(10) for middle in ("", "é")]  # fmt: skip
    frozen = dsm.freeze(plain)
    assert [*frozen] == plain
    assert [text.isascii() for text in frozen] == [text.isascii() for text in plain]


@pytest.mark.parametrize("stored", SPECIAL_KEYS, ids=lambda key: type(key).__name__)
def test_a_list_is_searched_by_equality(stored):
    frozen = dsm.freeze(plain := [stored])
    for value in 1, -1, 2**59, 2**64 - 1, 200, True, "a", "", "é", "GET", None:
        for search in operator.contains, lambda items, value: items.count(value):
            assert outcome(search, frozen, value) == outcome(search, plain, value)


@pytest.mark.parametrize("name", ["keys", "values", "items"])
def test_the_parts_of_a_dict_are_collections_and_can_be_pickled(name):
    part, plain = (getattr(it, name)() for it in (dsm.freeze({1: 2}), {1: 2}))
    assert isinstance(part, getattr(collections.abc, f"{name.title()}View"))
    assert [*pickle.loads(pickle.dumps(part))] == [*copy.copy(part)] == [*plain]
    if name != "values":
        for function in [*COMPARISONS, operator.and_, operator.or_, operator.sub, operator.xor]:
            for other in {1}, {(1, 2), 3}, set():
                assert function(part, other) == function(plain, other)
                assert function(other, part) == function(other, plain)


def test_errors_give_the_path():
    cycle, deep = {"a": [0]}, []
    cycle["a"].append(cycle)
    for _ in range(2000):
        deep = [deep]
    for value, kind, path in [
        (cycle, dsm.ValueTypeError, "['a'][1]: "),
        (deep, dsm.NestingTooDeepError, "[0][0]"),
        ({float("nan"): 1}, dsm.KeyTypeError, "[nan]: "),
        ([{range(2)}], dsm.KeyTypeError, "[0][range(0, 2)]: "),
        ((1, threading.Lock()), dsm.ValueTypeError, "[1]: "),
    ]:
        with pytest.raises(kind) as caught:
            dsm.freeze({"top": value})
        assert str(caught.value).startswith(f"cannot freeze value['top']{path}")
        assert len(str(caught.value)) < 400


def test_views_suit_other_code():
    table = dsm.freeze({"rows": [[1, 2], [3, 4]]})
    assert np.array(table["rows"]).sum() == 10
    assert json.dumps(table, default=dsm.thaw) == '{"rows": [[1, 2], [3, 4]]}'
    assert dsm.FrozenDict[str, int].__args__ == (str, int)
    for part in (table.keys(), table.values(), table.items()):
        assert type(part)[int].__origin__ is type(part)
    assert len(repr(dsm.freeze([["x" * 999] * 999] * 999))) < 500
    match table:
        case {"rows": [[first, _], *_]}:
            pass
    assert first == 1


@pytest.mark.parametrize(
    "plain",
    [
        {f"field {n}": ["long " * 99, (n, [{1: {2}}]), Box(n)] for n in range(9)},
        collections.Counter("abb"),
        [*range(1000)],
        frozenset({1}),
        set(),
        [],
    ],
)
def test_text_of_a_small_view_is_that_of_the_original(plain):
    table = dsm.freeze([plain] * 2000)
    assert f"{[table[0]]}" == f"{[plain]}"
    assert pprint.pformat(table[0]) == repr(plain)
    assert repr(table).endswith("... 2,000 items])")


def test_abbreviation_counts_nested_items_and_only_those_of_a_slice():
    table = dsm.freeze([{"row": (0,) * 500}] * 2)
    assert "..." in repr(table)
    assert repr(table[1:]) == repr([{"row": (0,) * 500}])
    assert repr(table[0].keys()) == "dict_keys(['row'])"


@pytest.mark.parametrize("wrap", [str, str.encode, Box])
def test_view_of_a_few_long_items_is_abbreviated(wrap):
    table = dsm.freeze([{"body": wrap("x" * 50_000)}] * 100)
    assert len(repr(table)) < 1000
    assert "..." not in repr(table[0])


def test_dataclass_with_a_frozen_record_is_converted():
    box = Box(dsm.freeze({"price": 3}))
    assert dataclasses.asdict(box) == {"content": {"price": 3}}
    assert dataclasses.astuple(box) == ({"price": 3},)
    assert not hasattr(dsm.FrozenDict, "default_factory")  # Python 3.12 tests this


def test_an_instance_is_private_at_each_read():
    boxes = dsm.freeze([Box([1])])
    boxes[0].content.append(2)
    assert boxes[0] == Box([1])


def test_a_key_that_cannot_be_stored_finds_an_equal_one():
    def derive(key):
        base = type(key)
        methods = {"__eq__": lambda self, other: key == other, "__hash__": base.__hash__}
        return type("Derived", (base,), methods)(key)

    plain = {key: repr(key) for key in ["a", b"b", 2**70, 1.5, frozenset("c"), ("a", None)]}
    others = [memoryview(b"b"), (collections.UserString("a"), None), object(), float("nan")]
    keys = [*map(derive, [*plain, "absent"]), *others]
    assert [*map(dsm.freeze(plain).get, keys)] == [*map(plain.get, keys)]


@given(*[st.dictionaries(small, small).map(collections.Counter)] * 2)
def test_counter_reads(plain, other):
    def read(it):
        return it.most_common(), it.most_common(2), it.total(), [*it.elements()], it == other

    assert read(dsm.freeze(plain)) == read(plain)
    assert dsm.freeze(plain) == dsm.freeze(collections.Counter({**plain, "absent": 0}))
    assert not hasattr(dsm.freeze(dict(plain)), "most_common")


@pytest.mark.parametrize("plain", [[], ["de", "en"], {"de"}, {"rows": [{"id": 1, "tags": []}]}])
def test_fastapi_encodes_a_view_like_its_container(plain):
    encode = pytest.importorskip("fastapi.encoders").jsonable_encoder
    assert encode(dsm.freeze(plain)) == encode(plain)


@pytest.mark.parametrize("kind", ["Graph", "MultiGraph", "MultiDiGraph"])
@pytest.mark.parametrize(
    "plain", [{"ab": ["cd"]}, {"ab": {"cd": {"weight": 2}}}, {1: {2: {0: {"weight": 2}, 1: {}}}}]
)
def test_networkx_reads_a_frozen_dict_as_adjacency(plain, kind):
    graph = getattr(pytest.importorskip("networkx"), kind)
    assert [*graph(dsm.freeze(plain)).edges(data=True)] == [*graph(plain).edges(data=True)]


def test_networkx_reads_the_weights_in_a_frozen_dict():
    networkx = pytest.importorskip("networkx")
    weights = dsm.freeze({(0, 2): 9, (0, 1): 1, (1, 2): 1})
    edges = networkx.k_edge_augmentation(networkx.empty_graph(3), 1, avail=weights)
    assert sorted(edges) == [(0, 1), (1, 2)]


@pytest.mark.parametrize("factor", [2, -1, True, np.int64(2), np.array(2), np.arange(2)])
def test_product_with_a_frozen_list_is_that_with_a_list(factor):
    plain = [1, 2]
    view = dsm.freeze(plain)
    assert repr((factor * view, view * factor)) == repr((factor * plain, plain * factor))


@pytest.mark.parametrize("suffix", ["", "="])
@pytest.mark.parametrize(
    ("left", "symbol", "right"),
    [([1], "+", [2, 3]), ({1: 2}, "|", {3: 4})]
    + [(kind({1, 2}), symbol, {2, 3}) for kind in (set, frozenset) for symbol in "&|-^"],
)
def test_only_an_augmented_assignment_changes_the_left_operand(left, symbol, right, suffix):
    names = {}
    exec(f"def apply(a, b):\n a {symbol}{suffix} b\n return a", names)
    for _ in range(100):  # the interpreter specializes the instruction
        ours, plain = left.copy(), left.copy()
        assert names["apply"](ours, dsm.freeze(right)) == names["apply"](plain, right)
        assert ours == plain


def test_pandas_reads_a_view_like_its_container():
    pd = pytest.importorskip("pandas")
    frame, records = pd.DataFrame({"a": [1, 2]}), [{"z": 1, "a": {"b": 2}}, {"z": 3, "a": {"b": 4}}]
    for function, plain in [
        (pd.DataFrame, {"z": [1, 2], "a": [3, 4]}),
        (pd.DataFrame, {"z": {"x": 1}, "a": {"x": 2}}),
        (pd.DataFrame, records),
        (pd.json_normalize, records),
        (lambda it: pd.Series(it).str["z"], records),
        (lambda it: frame.iloc[it], [True, False]),
        (lambda it: frame.groupby(it).size(), ["a"]),
        (lambda it: pd.Series(pd.isna(it)), [1, None]),
        (frame.isin, {"a": [1]}),
        (frame.a.map, {1: 5}),
        (frame.a.map, collections.Counter([1])),
    ]:
        assert function(dsm.freeze(plain)).equals(function(plain))


@pytest.mark.parametrize("kind", [list, dict, set, frozenset, collections.Counter])
def test_a_view_is_an_instance_of_its_builtin_type_and_copies_to_it(kind):
    view = dsm.freeze(plain := kind({"a": 1}))
    assert isinstance(view, kind)
    assert isinstance(view, dsm.FrozenDict | dsm.FrozenList | dsm.FrozenSet)
    assert describe(copy.copy(view)) == describe(plain)


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")
def test_numpy_reads_a_frozen_list_as_a_list():
    blocks, rows = [np.eye(2), np.ones((2, 2))], [[1, 2], [3, 4]]
    assert repr(np.bmat(dsm.freeze(blocks))) == repr(np.bmat(blocks))
    assert repr(np.matrix(rows) * dsm.freeze(rows)) == repr(np.matrix(rows) * rows)
    if np.lib.NumpyVersion(np.__version__) >= "2.3.0":  # earlier ones check the exact type
        assert repr(np.block(dsm.freeze(blocks))) == repr(np.block(blocks))


def test_an_assignment_to_an_array_replaces_its_sets():
    array = np.array([original := {1, 2}])
    array -= dsm.freeze({1})
    assert (array[0], original) == ({2}, {1, 2})


@pytest.mark.parametrize("hook", [str, list, lambda value: f"{value}", lambda value: [*value]])
def test_json_hook_that_would_misread_a_view_raises(hook):
    view = dsm.freeze({"a": 1})
    for right in dsm.thaw, dict:
        assert json.dumps(view, default=right) == '{"a": 1}'
    with pytest.raises(TypeError, match="thaw"):
        json.dumps([view, view], default=hook)


@pytest.mark.parametrize("base", [enum.Enum, enum.Flag])
def test_an_enum_key_is_found_after_its_class_has_moved(base, monkeypatch):
    def define(name):
        module = types.ModuleType(name)
        module.Kind = base("Kind", "RED BLUE", module=name)
        monkeypatch.setitem(sys.modules, name, module)
        return module

    old = define("old_kinds")
    table = dsm.freeze({Color.RED: 0, old.Kind.RED: 1, (old.Kind.BLUE, 0): 2})
    old.Kind = define("new_kinds").Kind
    assert (table[Color.RED], table[old.Kind.RED], table[old.Kind.BLUE, 0]) == (0, 1, 2)


@pytest.mark.parametrize("step", [1, 2])
def test_an_array_of_many_instances_is_stored_once(step):
    array = np.arange(50_000)[::step]
    boxes = [Box((number, array)) for number in range(20)]
    for frozen in [
        dsm.freeze([array, *boxes]),
        dsm.freeze([boxes[0], *boxes, array]),
        dsm.freeze([[None, *boxes], bytes(1 << 20)])[0],
        dsm.FrozenList(iter([None, *boxes])),
    ]:
        assert len(data := pickle.dumps(frozen)) < 1.1 * array.nbytes
        private = dsm.thaw(pickle.loads(data))
        private[1].content[1][:] = 0
        for box in frozen[8], private[8]:
            np.testing.assert_equal(box.content, (7, array))
    np.testing.assert_equal(dsm.thaw(dsm.freeze([boxes[0], array]))[1], array)


def test_a_stream_may_refill_the_array_of_its_instances():
    array, numbers = np.zeros(1000), [1, 1, 1, 2, 1]
    boxes = dsm.FrozenList(array.fill(number) or Box(array) for number in numbers)
    assert [box.content.mean() for box in boxes] == numbers


@pytest.mark.parametrize("count", [1, 5000])
def test_thaw_reaches_a_frozen_container_in_an_instance(count):
    (box,) = dsm.thaw(dsm.freeze([Box(dsm.FrozenList(range(count)))]))
    assert (type(box.content), len(box.content)) == (list, count)


def create_format_sample():
    """Return the value in format_1.pickle. That file must never change."""
    keys = [
        "a", "é", b"b", None, -1, 2**70, 0.5, (1, "a"), frozenset({1, "a"}), uuid.SafeUUID.safe,
        uuid.UUID(int=1), datetime.date(2020, 1, 2), datetime.datetime(2020, 1, 2),
    ]  # fmt: skip
    holders = [types.SimpleNamespace(data=pickle.PickleBuffer(b"x" * 200)) for _ in range(2)]
    others = [{True}, collections.Counter("aab"), np.int16(3), np.array([7])]
    return [dict.fromkeys(keys, 1), *holders, *others]


def test_an_image_of_format_1_is_read():
    stored = pickle.loads(pathlib.Path(__file__).with_name("format_1.pickle").read_bytes())
    assert stored == create_format_sample() == dsm.thaw(stored)


def test_a_lookup_compares_only_keys_with_the_same_hash():
    # About one lookup in 2,000 meets a slot whose bits of the hash match.
    table = dsm.FrozenSet(np.arange(1 << 19))
    assert not any((number, 0) in table for number in range(50_000))


def test_str_and_format_give_the_complete_text():
    tags = ["x" * 99, *range(20)]
    record = {"tags": tags, (1, frozenset(range(9))): [(tags, {1})], "box": Box(np.arange(3))}
    for plain in tags, record, set(range(20)), frozenset("a"), collections.Counter("abb"), set():
        frozen = dsm.freeze(plain)
        assert str(frozen) == f"{frozen}" == str(plain)
    assert str(dsm.freeze(tags)[::-2]) == str(tags[::-2])
    for get_part in map(operator.methodcaller, ["keys", "values", "items"]):
        assert str(get_part(dsm.freeze(record))) == str(get_part(record))


def test_str_copies_no_array():
    frozen = dsm.freeze(plain := [np.zeros(1 << 21)])
    tracemalloc.start()
    try:
        assert str(frozen) == str(plain)
        assert tracemalloc.get_traced_memory()[1] < plain[0].nbytes
    finally:
        tracemalloc.stop()


def test_pandas_writes_frozen_cells_completely_or_raises():
    pd = pytest.importorskip("pandas")
    records = [{"tags": [*range(20)], "size": {"width": 1}}]
    plain, frame = pd.DataFrame(records), pd.DataFrame(dsm.freeze(records))
    assert frame.to_csv() == plain.to_csv()
    assert frame.to_json(default_handler=dsm.thaw) == plain.to_json()
    assert "index" in dir(frame.tags[0])
    for name in frame:
        with pytest.raises(TypeError, match="default_handler"):
            frame[[name]].to_json()
