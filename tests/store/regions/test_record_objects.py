"""Objects, dates, sets and shared references come back exactly as pickle would return them."""

from __future__ import annotations

import collections
import copyreg
import datetime
import enum
import gc
import importlib.machinery
import itertools
import os
import pickle
import random
import sys
import threading
import types
import uuid
import weakref

import pytest
import value_kinds as kinds
from processes import eventually, run
from value_kinds import describe, random_value, through_pickle

import dsm_native as dsm
from dsm_native._native.regions.mirror import encoded_key, encoded_value
from dsm_native._native.values import pickles
from dsm_native._native.values.keys import encoded
from dsm_native._native.values.record_codec import dumps, loads

SEED = int(os.environ.get("DSM_SEED", "32"))
ROUNDS = 100_000 if os.environ.get("DSM_LONG") else 1_000


@pytest.fixture
def draw():
    print("seed", SEED)
    kinds.prime()
    return random.Random(SEED)


@pytest.fixture
def new_class(monkeypatch):
    """An importable class that the codec already handles, and that a test may change."""
    kind = type("Changing", (), {"__module__": kinds.__name__})
    monkeypatch.setattr(kinds, "Changing", kind, raising=False)
    pickle.dumps(kind())
    assert dumps(kind()) is not None
    return kind


def test_random_values_come_back_as_from_pickle(draw):
    native = 0
    for _ in range(ROUNDS):
        value = random_value(draw)
        if (data := dumps(value)) is not None:
            native += 1
            expected = describe(through_pickle(value))
            assert describe(loads(data)) == expected
            assert describe(pickle.loads(data)) == expected
    # The rest are tuples that contain themselves. Early releases of 3.11 also pickle flags
    # with a reducer that the codec leaves to pickle.
    by_name = b"getattr" in pickle.dumps(kinds.Access.READ)
    assert native > ROUNDS * (0.85 if by_name else 0.98)


def test_every_container_returns_values_as_pickle_would(draw, cluster):
    region, cache, queue = cluster.region("r"), cluster.cache("c"), cluster.queue("q")
    causal = cluster.region("causal", consistency="causal")
    for number in range(ROUNDS // 4):
        value = random_value(draw, with_pickled=number % 2)
        if number % 10 == 0:
            value += [random_value(draw) for _ in range(60)]
        expected = describe(through_pickle(value))
        region["a"] = cache["a"] = causal["a"] = value
        queue.put(value)
        for found in (region["a"], cache["a"], causal["a"], queue.get()):
            assert describe(found) == expected
        region.transact(lambda each: each.put("a", value))  # noqa: B023
        assert describe(region.transact(lambda each: each["a"])) == expected


def test_outermost_objects_with_reducers_come_back_as_from_pickle(draw, region):
    for _ in range(ROUNDS):
        generator = kinds.Generator(draw, with_pickled=True)
        for value in (generator.instance(2), draw.choice(kinds.PICKLED_LEAVES)):
            region["a"] = value
            assert describe(region["a"]) == describe(through_pickle(value))


@pytest.mark.parametrize("state", [1, 1j])  # the second needs pickle after the reducer has run
def test_the_reducer_of_the_outermost_object_runs_once(region, new_class, state):
    calls = []
    new_class.__getstate__ = lambda self: calls.append(1) or {"a": state, "b": self}
    region["a"] = new_class()
    found = region["a"]
    assert (found.a, found.b, calls) == (state, found, [1])


def test_earlier_releases_take_a_record_for_an_ordinary_pickle():
    """They read protocol 4 with a reader that knows fewer opcodes, and the rest with pickle."""
    for value in ({"a": 1}, {uuid.UUID(int=1)}, ["x" * 9000]):
        data = encoded_value(value, True)
        assert data[:3] == b"\x09\x80\x05"
        assert pickle.loads(data[1:]) == value


@pytest.mark.parametrize("length", [1, 2, 700])
def test_a_cycle_through_the_outermost_container_has_its_length(length):
    first = last = []
    for _ in range(length - 1):
        last.append([])
        last = last[0]
    last.append(first)
    found = [loads(dumps(first))]
    for _ in range(length):
        found.append(found[-1][0])
    assert [at for at, one in enumerate(found) if one is found[0]] == [0, length]


def test_a_repeated_string_is_written_once_if_the_record_would_be_long():
    words = ["repeated" * 4] * 500
    assert len(dumps(words)) < 1100
    assert loads(dumps(words)) == words


def test_records_of_earlier_releases_are_read():
    data = b"\x80\4}(\x8c\1a(K\1\x8a\x08\0\0\0\0\0\1\0\0)l\x8c\1b}(u\x8c\1c(C\1x\x88tu."
    assert loads(data) == {"a": [1, 1 << 40, ()], "b": {}, "c": (b"x", True)}


def test_many_shared_parts_stay_shared():
    parts = [kind([str(n) * 2]) for n in range(1500) for kind in (list, tuple, set, "".join)]
    table = dict(enumerate(parts))
    first, second, third, fourth = loads(dumps([parts, table, parts[::-1], table]))
    assert first == parts
    assert second is fourth
    assert all(a is b is c for a, b, c in zip(first, second.values(), third[::-1], strict=True))


def test_instances_that_share_a_dict_come_back_as_from_pickle(draw):
    first, second = kinds.Plain(), kinds.Plain()
    first.__dict__ = second.__dict__ = {"a": []}
    for value in ([first, second], [vars(first), first], [first, vars(first)]):
        assert describe(loads(dumps(value))) == describe(through_pickle(value))


def test_a_tuple_that_contains_itself_is_preserved(region):
    value = ([],)
    value[0].append(value)
    region["a"] = value
    found = region["a"]
    assert found[0][0] is found


@pytest.mark.parametrize("where", ["class", "base", "instance", "copyreg"])
def test_a_reducer_that_is_added_later_takes_effect(region, new_class, monkeypatch, where):
    value = new_class()
    if where == "base":
        monkeypatch.setattr(kinds, "Derived", type("Derived", (new_class,), {}), raising=False)
        kinds.Derived.__module__ = kinds.__name__
        value = kinds.Derived()
    region["a"] = region["a"] = value
    if where == "copyreg":
        monkeypatch.setitem(copyreg.dispatch_table, new_class, lambda _: (str, ("reduced",)))
    else:
        owner = value if where == "instance" else new_class
        owner.__reduce_ex__ = lambda *_: (str, ("reduced",))
    region["a"] = value
    assert region["a"] == "reduced"


def test_copyreg_overrides_a_type_of_the_standard_library(region, monkeypatch):
    monkeypatch.setitem(copyreg.dispatch_table, datetime.date, lambda day: (str, (day.year,)))
    region["a"] = [datetime.date(2020, 1, 2)]
    assert region["a"] == ["2020"]


def test_a_class_that_lost_its_name_is_refused_as_by_pickle(region, new_class):
    region["a"] = new_class()
    kinds.Changing = kinds.Plain
    assert type(region["a"]) is kinds.Plain
    with pytest.raises(pickle.PicklingError, match="not the same object"):
        region["b"] = new_class()
    del kinds.Changing
    with pytest.raises(AttributeError, match="Changing"):
        region["a"]
    kinds.Changing = new_class


@pytest.mark.parametrize(
    ("body", "expected", "is_record"),
    [
        ("self.__class__, (self._value_,)", "State.OPEN", True),
        ("getattr, (self.__class__, self._name_)", "State.PAID", True),
        ("str, (self._name_,)", "PAID", False),
    ],
)
def test_a_member_is_stored_as_this_python_reduces_it(
    region, monkeypatch, body, expected, is_record
):
    exec(f"class Enum:\n def __reduce_ex__(self, _): return {body}", vars(enum), release := {})
    monkeypatch.setattr(enum.Enum, "__reduce_ex__", release["Enum"].__reduce_ex__)
    state = enum.Enum("State", "OPEN PAID", module=kinds.__name__)
    monkeypatch.setattr(kinds, "State", state, raising=False)
    assert (dumps([state.PAID]) is not None) == is_record
    region["a"] = [state.PAID]
    kinds.State = enum.Enum("State", "DRAFT OPEN PAID")
    assert str(region["a"][0]) == expected


def test_a_replaced_lookup_of_members_runs(monkeypatch):
    data = b"\x80\5\x80\5cvalue_kinds\nColor\n(K\1tR."
    monkeypatch.setattr(kinds.Color, "__new__", lambda kind, _: kind.BLUE)
    assert loads(data) is pickle.loads(data) is kinds.Color.BLUE


@pytest.mark.parametrize("read", ["keys", "values"])
def test_a_read_waits_for_an_import_in_another_thread(region, monkeypatch, read):
    module = types.ModuleType("slow")
    module.Kind = enum.Enum("Kind", "A", module="slow")
    monkeypatch.setitem(sys.modules, "slow", module)
    region.update({module.Kind.A: 1} if read == "keys" else {1: module.Kind.A})
    module.__spec__ = importlib.machinery.ModuleSpec("slow", None)
    module.__spec__._initializing = True
    found = []
    reader = threading.Thread(target=lambda: found.extend(getattr(region, read)()))
    with importlib._bootstrap._ModuleLockManager("slow"):
        reader.start()
        lock = importlib._bootstrap._get_module_lock("slow")
        eventually(lambda: found or lock.waiters, "the reader has reached the import")
        module.Kind = enum.Enum("Kind", "A", module="slow")
        module.__spec__._initializing = False
    reader.join()
    region.clear()
    assert found == [module.Kind.A]


def test_keys_and_values_are_stored_while_numpy_is_being_imported(region, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "numpy", types.ModuleType("numpy"))
        region[0.5] = 2
        assert None not in pickles.reducers()
        assert not pickles.is_read_only(pickle.PickleBuffer(b"a"))
    assert region[0.5] == 2


def test_computed_attributes_of_modules_and_classes_are_resolved_as_by_pickle(monkeypatch):
    data = dumps([kinds.Plain.Nested, kinds.Row])
    monkeypatch.setattr(kinds.Plain, "Nested", staticmethod(int))
    assert loads(data) == pickle.loads(data) == [int, kinds.Row]
    lazy = type("Lazy", (types.ModuleType,), {"Row": property(lambda _: str)})
    monkeypatch.setattr(kinds, "__class__", lazy)
    assert loads(data) == pickle.loads(data) == [int, str]


def test_an_error_of_setstate_reaches_the_reader(region, new_class):
    value = new_class()
    value.a = 1
    region["a"] = value
    new_class.__setstate__ = lambda self, state: len(self)
    with pytest.raises(TypeError, match="has no len"):
        region["a"]


def test_state_in_a_base_class_in_c_is_refused_as_by_pickle(region, monkeypatch):
    kind = type("Local", (threading.local,), {"__module__": kinds.__name__})
    other = type("Queue", (__import__("queue").SimpleQueue,), {"__module__": kinds.__name__})
    for each in (kind, other):
        monkeypatch.setattr(kinds, each.__name__, each, raising=False)
        for _ in range(2):
            with pytest.raises(TypeError, match="cannot pickle"):
                region["a"] = each()


def test_a_reducer_runs_once_and_may_store_other_values(region, new_class):
    calls = []

    def getstate(self):
        calls.append(region.put("inner", collections.deque([1])))
        return {"a": 1}

    new_class.__getstate__ = getstate
    value = new_class()
    region["outer"] = [kinds.Row(1, 2), value]
    assert len(calls) == 1
    assert (vars(region["outer"][1]), region["inner"]) == ({"a": 1}, collections.deque([1]))
    reference = weakref.ref(value)
    del value
    assert reference() is None


def test_writing_and_reading_leak_nothing_and_leave_the_collector_on(draw):
    values = [random_value(draw, with_pickled=n % 2) for n in range(60)] + [[{1}, "x" * 9000]]

    def convert_all():
        for data in filter(None, map(dumps, values)):
            loads(data)
        gc.collect()
        # Python's cache of attribute lookups retains the names that pickle has looked up.
        getattr(sys, "_clear_internal_caches", getattr(sys, "_clear_type_cache", None))()
        return sys.getallocatedblocks()

    # A leak shows in every round, unlike the allocations of other threads. Each count is one block.
    counts = [convert_all() for _ in range(8)]
    assert min(after - before for before, after in itertools.pairwise(counts)) <= 1
    assert gc.isenabled()


def test_attribute_names_are_interned_as_by_pickle(draw):
    value = kinds.Plain()
    vars(value)["".join(["not ", "interned"])] = 1
    (name,) = vars(loads(dumps(value), lambda *_: type("WithoutNames", (), {})))
    assert sys.intern("".join(["not ", "interned"])) is name


def test_common_keys_have_the_bytes_of_their_definition(draw):
    named = enum.Enum("Named", "name value", module=kinds.__name__)
    others = [named.name, kinds.Text("t"), kinds.Moment(2020, 1, 2), kinds.Point(1, "y")]
    covered = (*map(type, others), enum.Enum, uuid.UUID, datetime.date, datetime.timedelta)
    kinds.Named = named
    for key in [*others, *(kinds.random_hashable(draw) for _ in range(ROUNDS * 3))]:
        if isinstance(key, covered):
            kind, plain = encoded(key)
            assert encoded_key(key) == (bytes([kind]) + plain if kind else encoded_key(plain))
    assert encoded_key(uuid.UUID(int=171)) == b"\6UUID 00000000-0000-0000-0000-0000000000ab"
    assert encoded_key(kinds.Color.CRIMSON) == b"\6Enum value_kinds Color RED"


def test_a_member_of_a_replaced_enum_is_no_key(region, monkeypatch):
    for _ in range(2):
        assert region.get(kinds.Color.RED) is None
    member = kinds.Color.RED
    monkeypatch.setattr(kinds, "Color", kinds.Access)
    with pytest.raises(dsm.KeyTypeError, match="cannot import"):
        region[member] = 1


SCRIPT = """
import dataclasses, enum, dsm_native as dsm

@dataclasses.dataclass
class Order:
    total: int

class Color(enum.Enum):
    RED = 1

for _ in range(2):  # the second cluster must learn the classes too
    with dsm.Cluster(nodes=1, stripes=2) as cluster:
        region = cluster.region("orders")
        region[Color.RED] = region[Color.RED] = Order(3)
        print(cluster.submit(lambda r: repr(list(r.items())), region).result())
"""


def test_each_new_cluster_learns_the_classes_of_the_script():
    ran = run(SCRIPT)
    assert ran.stdout == "[(<Color.RED: 1>, Order(total=3))]\n" * 2, ran.stderr
