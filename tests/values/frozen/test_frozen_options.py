"""The options `by_path` and `readahead` of `open_frozen`."""

from __future__ import annotations

import copy
import gc
import multiprocessing
import operator
import os
import pickle
import resource
import shutil
import types
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import joblib
import numpy as np
import pytest
from processes import run

import dsm_native as dsm
import dsm_native.mp
from dsm_native._values.frozen import path_references

TABLE = {"rows": [[number, str(number) * 999] for number in range(200)], "set": {1, 2}}
PARTS = {
    "root": lambda table: table,
    "item": lambda table: table["rows"][7],
    "slice": lambda table: table["rows"][150:20:-3],
    "set": lambda table: table["set"],
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    path_references._retained.clear()


@pytest.fixture
def table():
    return dsm.open_frozen("t.frozen", build=lambda: TABLE, by_path=True)


def count_mappings():
    return Path("/proc/self/maps").read_text().count(os.path.abspath("t.frozen"))


@pytest.mark.parametrize("protocol", [0, 2, 5])
@pytest.mark.parametrize("select", PARTS.values(), ids=PARTS)
def test_pickle_is_small_and_maps_the_file_once(table, select, protocol):
    data = pickle.dumps(select(table), protocol)
    views = [pickle.loads(data) for _ in range(3)]
    assert views == [select(TABLE)] * 3
    assert (len(data) < 600, count_mappings()) == (True, 2)
    assert pickle.dumps(views[0], protocol) == data


def measure_pickle(view):
    return len(pickle.dumps(view)) < 600, view[0]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("module", [multiprocessing, dsm.mp], ids=["standard", "ours"])
def test_worker_reads_a_view_and_passes_it_on_by_path(table, module):
    with module.get_context("spawn").Pool(1) as pool:
        assert pool.map(measure_pickle, table["rows"][:3]) == [(True, it) for it in range(3)]


def test_joblib_and_the_standard_executor_read_a_view(table):
    calls = [joblib.delayed(operator.getitem)(table["rows"], index) for index in range(4)]
    assert joblib.Parallel(2, backend="multiprocessing")(calls) == TABLE["rows"][:4]
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        assert executor.submit(len, table).result() == 2


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (os.unlink, FileNotFoundError),
        (lambda path: dsm.save_frozen(path, {"rows": []}), dsm.UsageError),
        (lambda path: os.truncate(path, 99), dsm.CorruptError),
    ],
)
def test_missing_or_changed_file_raises_in_both_processes(table, change, error):
    data = pickle.dumps(table)
    os.rename(shutil.copyfile("t.frozen", "copy"), "t.frozen")
    assert pickle.dumps(table) == data
    change("t.frozen")
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        for call in lambda: pickle.loads(data), lambda: pool.apply(len, [table]):
            with pytest.raises(error, match=os.path.abspath("t.frozen")) as caught:
                call()
            assert isinstance(caught.value, dsm.DSMError)


def test_task_raises_if_only_its_worker_lacks_the_file(table):
    words = types.SimpleNamespace(words=[*map(str, range(9999))])
    dsm.save_frozen("words", words, attributes=True)
    words = dsm.open_frozen("words", allow_pickle=True, by_path=True)
    pickles = [Unpickled(it) for it in (table, words)]
    for path in "t.frozen", "words":
        os.unlink(path)
    uses = len, bool, list, operator.itemgetter(0), operator.methodcaller("get", 0), str, np.array
    with multiprocessing.get_context("fork").Pool(1) as pool:
        for use, value in [*((it, pickles[0]) for it in uses), (count_words, pickles[1])]:
            with pytest.raises(FileNotFoundError, match=os.getcwd()):
                pool.apply_async(use, [value]).get(60)


@pytest.mark.parametrize("wrap", [lambda it: it, lambda it: [it]])
def test_worker_that_lacks_the_file_stores_nothing_in_its_place(table, monkeypatch, wrap):
    data = pickle.dumps(table)
    os.unlink("t.frozen")
    monkeypatch.setattr(multiprocessing.process, "parent_process", object)
    missing = pickle.loads(pickle.dumps(pickle.loads(data)))  # it can still be passed on
    dsm.save_frozen("result", [1])
    with pytest.raises(dsm.DSMError, match=r"t\.frozen"):
        dsm.save_frozen("result", wrap(missing))
    assert dsm.open_frozen("result") == [1]
    with dsm.Cluster(1, stripes=64) as cluster:
        with pytest.raises(dsm.DSMError, match=r"t\.frozen"):
            cluster.default["key"] = wrap(missing)
        assert "key" not in cluster.default


@pytest.mark.parametrize("is_open", [True, False])
def test_view_that_returns_after_a_new_build_does_not_hang_a_standard_pool(is_open):
    dsm.save_frozen("t.frozen", [[1978]])
    tables = [dsm.open_frozen("t.frozen", by_path=True)]
    with multiprocessing.get_context("fork").Pool(1) as pool:
        data = pool.apply(pickle.dumps, [tables[0][0]])
    dsm.save_frozen("t.frozen", [[1979]])
    if is_open:
        assert pickle.loads(data) == [1978]
        return
    tables.clear()
    gc.collect()
    view = pickle.loads(data)
    with pytest.raises(dsm.UsageError, match="has been replaced"):
        len(view)


class Unpickled:
    def __init__(self, value):
        self.data = pickle.dumps(value)

    def __reduce__(self):
        return pickle.loads, (self.data,)


def count_words(holder):
    return len(holder.words)


def test_receiver_distinguishes_two_versions_at_one_path(table):
    old = pickle.loads(pickle.dumps(table))
    dsm.save_frozen("t.frozen", [2])
    assert pickle.loads(pickle.dumps(dsm.open_frozen("t.frozen", by_path=True))) == [2]
    assert old == TABLE


def test_stores_get_a_copy(table, shared):
    holder = types.SimpleNamespace(rows=table["rows"])
    stores = [shared.region("by_path"), dsm.stores.SQLite("store.db"), {}]
    for store in stores[:2]:
        store.update(view=table, holder=holder)
    dsm.save_frozen("other", {"view": table, "holder": holder})
    dsm.save_frozen("holder", holder)
    stores[2] |= {"view": copy.deepcopy(table), "holder": dsm.freeze([holder])[0]}
    assert len(pickle.dumps(table)) < 600
    os.unlink("t.frozen")
    for store in *stores, dsm.open_frozen("other", allow_pickle=True):
        assert (store["view"], store["holder"].rows) == (TABLE, TABLE["rows"])
    assert dsm.open_frozen("holder", allow_pickle=True).rows == TABLE["rows"]


def test_receiver_needs_allow_pickle_as_the_sender_does():
    dsm.save_frozen("t.frozen", [Path("a")])
    view = dsm.open_frozen("t.frozen", allow_pickle=True, by_path=True)
    function, (location, code, _, *others) = view.__reduce_ex__(5)[1][0].__reduce__()
    with pytest.raises(dsm.ValueTypeError, match="allow_pickle"):
        function(location, code, False, *others)
    assert pickle.loads(pickle.dumps(view)) == [Path("a")]


def test_attributes_go_by_path(caplog):
    def open_value(name, value, **options):
        return dsm.open_frozen(name, build=lambda: value, by_path=True, **options)

    words = types.SimpleNamespace(words=[*map(str, range(9999))])
    data = pickle.dumps(open_value("t.frozen", words, attributes=True, allow_pickle=True))
    assert (len(data) < 900, pickle.loads(data), caplog.text) == (True, words, "")


def test_worker_of_joblib_gets_the_classes_of_the_script():
    script = """
import os, sys, joblib, dsm_native as dsm
class Point:
    def __init__(self): self.x = 3
os.chdir(sys.argv[1])
points = dsm.open_frozen("t", build=lambda: [Point()], allow_pickle=True, by_path=True)
print(joblib.Parallel(2)(joblib.delayed(lambda it: it[0].x)(points) for _ in range(2)))
"""
    assert run(script, os.getcwd()).stdout == "[3, 3]\n"


@pytest.mark.parametrize("option", ["by_path", "readahead"])
def test_option_must_be_a_bool_and_causes_no_build(table, option):
    with pytest.raises(dsm.ArgumentTypeError, match=option):
        dsm.open_frozen("t.frozen", **{option: "no"})
    inode = os.stat("t.frozen").st_ino
    for value in True, False:
        assert dsm.open_frozen("t.frozen", build=lambda: TABLE, **{option: value}) == TABLE
        assert os.stat("t.frozen").st_ino == inode


def list_advice(view):
    """Return whether each mapping of the file is marked for random reads."""
    assert view
    entries = Path("/proc/self/smaps").read_text().split(f"{os.getcwd()}/t.frozen\n")[1:]
    return {"rr" in it.partition("VmFlags:")[2].partition("\n")[0].split() for it in entries}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("readahead", [True, False])
@pytest.mark.parametrize("module", [multiprocessing, dsm.mp], ids=["standard", "ours"])
def test_workers_map_the_file_as_the_sender_does(module, readahead):
    by_path = module is multiprocessing
    table = dsm.open_frozen("t.frozen", build=lambda: TABLE, by_path=by_path, readahead=readahead)
    with module.get_context("spawn").Pool(1) as pool:
        assert list_advice(table) == pool.apply(list_advice, [table]) == {not readahead}


@pytest.mark.parametrize("size", [20_000, 2_000_000])
@pytest.mark.parametrize("convert", [bytes, lambda data: np.frombuffer(data, "u1")])
def test_cold_value_is_read_alone_and_without_a_fault_per_page(size, convert):
    dsm.save_frozen("t.frozen", {key: convert(os.urandom(size)) for key in range(8)})
    with open("t.frozen", "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    table = dsm.open_frozen("t.frozen", readahead=False)
    bytes(table[0])
    before = resource.getrusage(resource.RUSAGE_THREAD)
    bytes(table[4])
    after = resource.getrusage(resource.RUSAGE_THREAD)
    if after.ru_inblock == before.ru_inblock:
        pytest.skip("the temporary directory has no disk")
    page = resource.getpagesize()
    assert 512 * (after.ru_inblock - before.ru_inblock) <= size + 6 * page
    assert after.ru_majflt - before.ru_majflt <= 4 + size // page // 16
