"""A frozen file gives what `freeze` gives, in this process and in its workers."""

from __future__ import annotations

import collections
import datetime as dt
import enum
import multiprocessing
import operator
import os
import pickle
import sys
from decimal import Decimal
from fractions import Fraction
from types import SimpleNamespace
from uuid import UUID, uuid1
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from frozen_calls import identify, identify_array, identify_remembered, remember
from processes import run

import dsm_native as dsm
from dsm_native import mp

TABLE = {f"key {n}": {"id": n, "tags": ["a", "é"]} for n in range(2000)}


class Color(enum.Enum):
    RED = 1


@pytest.fixture
def path(tmp_path):
    return tmp_path / "value.frozen"


def reopen(path, value, *, attributes=False, **options):
    dsm.save_frozen(path, value, attributes=attributes)
    return dsm.open_frozen(path, **options)


PLAIN = [
    None, True, 2**80, 0.5, 1j, "é", b"\0", bytearray(b"a"), range(3), ..., (), (1, ([2], {3})),
    {}, [], {1, "a"}, frozenset({(1, 2)}), collections.Counter("aab"), TABLE,
    dt.date(2024, 5, 6), dt.time(7, fold=1), dt.timedelta(3), Decimal("1.50"), UUID(int=7), uuid1(),
    dt.datetime(2024, 5, 6, tzinfo=dt.timezone(dt.timedelta(hours=2), "summer")),
    dt.datetime(2024, 5, 6, tzinfo=dt.UTC), {dt.date(2024, 5, 6): {UUID(int=7)}},
    np.int16(3), np.complex64(2j), np.datetime64("2024-05"), np.timedelta64(3, "25ms"),
    np.longdouble(0.5), np.bytes_(b"a"), np.ones((), "i2,(2,)>f4")[()],
]  # fmt: skip


@pytest.mark.parametrize("value", PLAIN, ids=lambda value: type(value).__name__)
def test_plain_data_needs_no_pickle(path, value):
    for stored in value, [value], dsm.freeze([value]):
        found = reopen(path, stored, verify=True)
        assert type(found) is type(dsm.freeze(stored))
        assert found == stored
        assert type(dsm.thaw(found)) is type(dsm.thaw(stored))


def test_long_pickle_with_several_frames_needs_no_pickle(path):
    value = (*map(str, range(20_000)), bytes(70_000), "é" * 70_000, bytearray(70_000), 1 << 9000)
    assert reopen(path, (value, value)) == (value, value)


def test_time_zones_need_no_pickle(path):
    try:
        zone = ZoneInfo("Europe/Paris")
    except KeyError:
        pytest.skip("the system has no time zones")
    assert reopen(path, [dt.datetime(2024, 5, 6, tzinfo=zone)])[0].tzinfo is zone


@pytest.mark.parametrize("dtype", ["?", "<f8", ">i4", "M8[s]", "U3", "i2,(2,)>f4", "c16"])
@pytest.mark.parametrize("length", [0, 3, 40_000])
def test_arrays_need_no_pickle_and_are_read_only(path, dtype, length):
    array = np.asfortranarray(np.arange(2 * length).reshape(2, length).astype(dtype))
    equal = [array, array.copy("F")]
    for found in reopen(path, array), *reopen(path, equal), *reopen(path, tuple(equal)):
        assert (found.dtype, found.shape, found.tobytes()) == (dtype, (2, length), array.tobytes())
        with pytest.raises(ValueError, match="WRITEABLE"):
            found.flags.writeable = True


@pytest.mark.parametrize(
    "value",
    [
        Fraction(1, 3), Color.RED, SimpleNamespace(a=[1]), np.dtype("f4"), int, collections.Counter,
        collections.deque([1]), np.array([None]),
    ],
    ids=repr,
)  # fmt: skip
def test_other_instances_need_pickle_at_once(path, value):
    for stored in [[1], {"a": (value,)}], (1, (value,)):
        with pytest.raises(dsm.ValueTypeError, match=r"value\.frozen.*allow_pickle=True"):
            reopen(path, stored)
        assert dsm.open_frozen(path, allow_pickle=True) == stored


def test_key_that_is_an_instance_needs_pickle(path):
    for stored in {Color.RED: 1}, [{Color.RED: 1}], [{Color.RED}]:
        with pytest.raises(dsm.ValueTypeError, match="allow_pickle"):
            reopen(path, stored)


def test_repeated_arrays_open_with_the_module_names_of_numpy_1(path, monkeypatch):
    equal = [(array := np.zeros(10_000)), array[:]]
    dsm.save_frozen(path, [*equal, Fraction(1)])
    module = equal[0].__reduce_ex__(5)[0].__module__
    monkeypatch.setitem(sys.modules, "numpy.core.numeric", sys.modules[module])
    monkeypatch.setitem(sys.modules, "numpy._core.numeric", None)
    assert dsm.open_frozen(path, allow_pickle=True)[1].shape == (10_000,)


def test_part_of_a_frozen_value_is_saved_alone(path):
    part = dsm.freeze({"part": [1, 2, 3], "secret": "hidden"})["part"]
    for stored in part, part[::2], (part,):
        assert reopen(path, stored) == stored
        assert b"hidden" not in path.read_bytes()


def test_writes_reach_neither_the_file_nor_another_mapping(path):
    for stored in [np.zeros(10_000)], (np.zeros(10_000),):
        array, before = reopen(path, stored)[0], path.read_bytes()
        try:
            np.add.at(array, [0], 1)
        except ValueError:
            pytest.skip("this numpy checks that an array is writable")
        assert dsm.open_frozen(path)[0][0] == 0
        assert path.read_bytes() == before


def test_file_beyond_the_data_limit_raises_at_once(path, monkeypatch):
    dsm.save_frozen(path, [bytes(1 << 16)])
    monkeypatch.setattr("resource.getrlimit", lambda _: (1 << 16, -1))
    with pytest.raises(dsm.SystemCallError, match=r"\.frozen.*ulimit -d"):
        dsm.open_frozen(path)


def test_tensors_are_private_and_separate(path):
    torch = pytest.importorskip("torch")
    tensors = [torch.zeros(20_000), torch.zeros(20_000)]
    for stored in tensors, tuple(tensors):
        first, second = reopen(path, stored, allow_pickle=True)
        first += 1
        assert (first[0], second[0], dsm.open_frozen(path, allow_pickle=True)[0][0]) == (1, 0, 0)


def test_call_gets_a_copy_of_a_changed_tensor(path):
    torch = pytest.importorskip("torch")
    stored = torch.zeros(50_000), torch.zeros(50_000)
    changed, other = reopen(path, stored, allow_pickle=True)
    changed[0] = 7
    with mp.get_context("fork").Pool(1) as pool:
        changed[1] = 8
        assert pool.apply(operator.methodcaller("tolist"), (changed[:3],)) == [7, 8, 0]
        assert pool.apply(operator.methodcaller("data_ptr"), (other,)) == other.data_ptr()


def test_frames_and_sparse_matrices_stay_in_the_file(path):
    pandas, sparse = pytest.importorskip("pandas"), pytest.importorskip("scipy.sparse")
    frame = pandas.DataFrame({"x": np.arange(5000.0), "name": ["a", "b"] * 2500})
    masked = np.ma.masked_less(np.arange(5), 2)
    found = reopen(path, (frame, sparse.eye(5000, format="csr"), masked), allow_pickle=True)
    assert found[0].equals(frame)
    assert (found[1].sum(), found[2].sum()) == (5000, 9)
    assert identify_array(found[0]["x"].to_numpy())[0] == identify_array(found[1].data)[0]


def test_corruption_shows_at_the_first_read_of_its_block(path):
    dsm.save_frozen(path, [[f"text {n}" for n in range(5000)], np.full(100_000, 7, "u1")])
    data = path.read_bytes()
    path.unlink()
    path.write_bytes(data.replace(b"text 2500", b"text 2501"))
    texts = dsm.open_frozen(path, verify=False)[0]
    assert texts[0] == "text 0"
    with pytest.raises(dsm.CorruptError, match=r"value\.frozen"):
        texts[2500]
    with mp.Pool(1) as pool, pytest.raises(dsm.CorruptError, match=r"value\.frozen"):
        pool.apply(list, (texts,))
    middle = data.index(b"\7" * 1000) + 50_000
    path.write_bytes(data[:middle] + b"\0" + data[middle + 1 :])
    with pytest.raises(dsm.CorruptError, match=r"value\.frozen"):
        dsm.open_frozen(path, verify=True)


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_calls_refer_to_the_opened_file_after_it_is_replaced(path, method):
    with mp.get_context(method).Pool(1) as pool:
        table = reopen(path, TABLE | {"array": np.arange(1000)})
        (array,) = reopen(path, (np.arange(1000),))
        dsm.save_frozen(path, [])
        for view in table, table["key 7"]:
            assert pool.apply(identify, (view,)) == identify(view)
        for part in array[5:], table["array"]:
            assert pool.apply(identify_array, (part,)) == identify_array(part)
        assert pool.apply(dsm.thaw, (table["key 7"],)) == TABLE["key 7"]


def test_nodes_refer_to_the_file_and_regions_hold_a_copy(path):
    table = reopen(path, TABLE)
    with dsm.Cluster(nodes=1) as cluster:
        assert cluster.submit(identify, table).result(60) == identify(table)
        cluster["table"], data = table, pickle.dumps(table["key 7"])
        path.unlink()
        del table
        assert cluster.default.view("table") == TABLE
    assert pickle.loads(data) == TABLE["key 7"]


def test_initializer_of_a_standard_pool_inherits_the_file(path):
    table = reopen(path, TABLE)
    with multiprocessing.get_context("spawn").Pool(1, remember, (table,)) as pool:
        assert pool.apply(identify_remembered) == identify(table)


def test_opening_imports_little_and_still_passes_references(path):
    dsm.save_frozen(path, TABLE)
    dsm.open_frozen(path, build=dict)  # records the origin
    script = """
import os, sys
os.getresuid = lambda: (1, 1, 1)  # root imports more from a private directory
before = set(sys.modules)
import dsm_native as dsm
table = dsm.open_frozen(sys.argv[1], build=dict)
assert table["key 7"]["id"] == 7
slow = "ast dis pickle json numpy multiprocessing logging dsm_native._cluster".split()
print(sorted(set(slow) & set(sys.modules) - before))

import multiprocessing
from frozen_calls import identify, send_identities
for method in "spawn", "forkserver":
    context = multiprocessing.get_context(method)
    own, other = context.Pipe()
    child = context.Process(target=send_identities, args=(other, table, table["key 7"]))
    child.start()
    other.close()
    print(own.recv() == [identify(table), identify(table["key 7"])])
    child.join()
"""
    result = run(script, str(path), cwd=os.path.dirname(__file__))
    assert (result.stdout, result.stderr) == ("[]\nTrue\nTrue\n", "")


def test_nodes_get_the_classes_of_the_script_from_an_earlier_run(path):
    script = """
import dataclasses, sys, dsm_native as dsm
@dataclasses.dataclass
class Row:
    number: int
def build():
    print("built")
    return [Row(number) for number in range(1000)]
rows = dsm.open_frozen(sys.argv[1], build=build, allow_pickle=True)
with dsm.Cluster(nodes=1) as cluster:
    print(cluster.submit(lambda rows: rows[7].number, rows).result(60))
"""
    results = [run(script, str(path)) for _ in range(2)]
    assert [it.stdout + it.stderr for it in results] == ["built\n7\n", "7\n"]


# ---- attributes=True -----------------------------------------------------------------------------


def test_attributes_share_one_image_in_the_file(path):
    edges = collections.defaultdict(list, {n: [n + 1] for n in range(2000)})
    graph = SimpleNamespace(edges=edges, first=edges[0], cache=dict(TABLE), weights=np.eye(3))
    options = {"attributes": True, "exclude": ["cache"]}
    found = dsm.open_frozen(path, build=lambda: graph, allow_pickle=True, **options)
    assert (type(found.edges), type(found.cache)) == (dsm.FrozenDict, dict)
    assert (found.edges, found.edges[-1], found.cache) == (edges, [], TABLE)
    assert identify(found.edges)[0] == identify(found.first)[0] == identify_array(found.weights)[0]
    for copy in dsm.thaw(found), dsm.thaw(pickle.loads(pickle.dumps(found))):
        assert copy.first is copy.edges[0]
        assert copy.edges.default_factory is list
    with mp.Pool(1) as pool:
        assert pool.apply(identify, (found.edges,)) == identify(found.edges)


def test_builtin_containers_around_attributes_need_no_pickle(path):
    small = {
        "counts": collections.Counter("aab"),
        "ordered": collections.OrderedDict(a=1),
        "lists": collections.defaultdict(list),
    }
    for stored in (TABLE, small), small, TABLE:
        found = reopen(path, stored, attributes=True)
        assert found == stored
        assert type(found) is type(dsm.freeze(stored, attributes=True))


def test_dict_of_frames_stays_a_dict(path):
    pandas = pytest.importorskip("pandas")
    frames = {"users": pandas.DataFrame({"x": np.arange(5000)}), "table": TABLE}
    found = reopen(path, frames, attributes=True, allow_pickle=True)
    assert (type(found), type(found["table"])) == (dict, dsm.FrozenDict)
    assert found["users"].equals(frames["users"])


def test_graph_of_networkx_gives_the_same_paths(path):
    networkx = pytest.importorskip("networkx")
    graph = networkx.grid_2d_graph(30, 30)
    found = reopen(path, graph, attributes=True, allow_pickle=True)
    assert any(type(part) is dsm.FrozenDict for part in vars(found).values())
    assert networkx.shortest_path(found, (0, 0)) == networkx.shortest_path(graph, (0, 0))
