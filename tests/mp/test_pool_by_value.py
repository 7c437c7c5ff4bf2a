"""The pools of `dsm_native.mp` send the functions that their workers cannot find by name."""

import dataclasses
import gc
import mmap
import os
import threading
from functools import cache, partial
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import numpy as np
import pool_calls as calls
import pytest
from processes import TIMEOUT_S, eventually, run

import dsm_native as dsm
from dsm_native import mp

FORK = mp.get_context("fork")
METHODS = pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
LOCK, SETTINGS, DICE = threading.Lock(), {}, np.random.default_rng(1)
LOADED = None


def test_closures_carry_their_variables_and_share_their_cells():
    count = 0

    def add(step):
        nonlocal count
        count += step

    def total(number):
        return total(number - 1) if add(number) or number else count

    with FORK.Pool(2) as pool:
        assert pool.map(total, [3, 4], 1) == [6, 10]
        assert list(pool.imap(partial(map_list, lambda x: x + 1), [[1], [2]])) == [[2], [3]]
        assert pool.starmap(map_list, [(lambda x: -x, [1])]) == [[-1]]


def map_list(function, items):
    return [*map(function, items)]


def test_waiting_calls_have_the_globals_of_their_submission(tmp_path, monkeypatch):
    with FORK.ProcessPoolExecutor(1) as executor:
        executor.submit(calls.block, gate := tmp_path / "gate")
        futures = []
        for size in range(9):
            monkeypatch.setitem(SETTINGS, "size", size)
            futures.append(executor.submit(lambda: SETTINGS["size"]))
            futures.append(executor.submit(map_list, lambda _: SETTINGS["size"], [0]))
        eventually(gate.exists, "the first call starts")
        gate.unlink()
        results = [future.result(TIMEOUT_S) for future in futures]
    assert (results[::2], results[1::2]) == ([*range(9)], [[size] for size in range(9)])


def test_instances_of_a_local_class_return_as_that_class():
    @dataclasses.dataclass(slots=True)
    class Point:
        x: int

        def double(self):
            return Point(2 * self.x)

    method = Point.double
    with FORK.Pool(2) as pool:
        assert pool.map(Point.double, [Point(1), Point(2)]) == [Point(2), Point(4)]
        assert pool.apply(Point(3).double) == Point(6)
    assert Point.double is method


def test_global_that_cannot_be_pickled_is_named_at_submission():
    with FORK.Pool(1) as pool, pytest.raises(TypeError, match="global 'LOCK'.* initializer"):
        pool.apply_async(lambda: LOCK.locked())


def test_open_text_file_is_refused_and_not_copied(pool):
    with open(__file__) as file, pytest.raises(TypeError, match="pickle"):  # noqa: PTH123
        pool.map(lambda _: file.readline(), range(2))


def test_closure_is_sent_whatever_the_order_of_its_variables(pool):
    class Middle:
        pass

    early, last = SETTINGS.keys(), {"size": 1}.keys()
    assert pool.apply(lambda: ([*early], Middle.__name__, [*last])) == ([], "Middle", ["size"])


def test_writes_to_shared_mappings_arrive_or_are_refused(pool, tmp_path, monkeypatch):
    block = SharedMemory(create=True, size=2)
    try:
        arrays = [np.frombuffer(mp.RawArray("B", 2), "u1"), np.frombuffer(block.buf, "u1")]
        monkeypatch.setitem(SETTINGS, "output", np.memmap(tmp_path / "out", "u1", "w+", shape=2))
        pool.map(lambda at: [one.put(at, 7) for one in (*arrays, SETTINGS["output"])], range(2))
        assert [one.tolist() for one in (*arrays, SETTINGS["output"])] == [[7, 7]] * 3
    finally:
        block.unlink()
        arrays.clear()
    anonymous = mmap.mmap(-1, 8)
    with pytest.raises(dsm.UsageError, match="writes would be lost"):
        pool.apply_async(lambda: anonymous.write(b"x"))


def test_read_only_file_goes_by_reference_and_an_argument_by_copy(pool, tmp_path):
    (output := np.memmap(tmp_path / "table", "u1", "w+", shape=1 << 22)).fill(3)
    table = np.memmap(tmp_path / "table", "u1", "r")
    assert pool.map(lambda at: (table[at], table.flags.writeable), [0]) == [(3, False)]
    assert pool.report().bytes_sent < 10_000
    pool.map(partial(lambda array, at: array.put(at, 9), output), [0])
    assert output[0] == 3


def test_worker_retains_globals_while_they_are_unchanged_but_no_closure(monkeypatch):
    def count(_):
        SETTINGS["seen"].append(0)
        fresh.append(0)
        return len(SETTINGS["seen"]), len(fresh)

    fresh = []
    monkeypatch.setitem(SETTINGS, "seen", [])
    with FORK.Pool(1) as pool:
        assert [*pool.imap(count, range(2)), pool.apply(count, [0])] == [(1, 1), (2, 1), (3, 1)]
        SETTINGS["seen"] += range(10)
        assert pool.map(count, range(2), 1) == [(11, 1), (12, 1)]


def test_global_that_a_task_assigns_serves_no_other_closure_or_code():
    def create(path):
        def predict(_):
            global LOADED  # noqa: PLW0603
            LOADED = LOADED or (path, os.urandom(8))
            return LOADED

        return predict

    with FORK.Pool(1) as pool:
        models = [one for path in "aba" for one in {*pool.imap(create(path), range(3))}]
    assert [path for path, _ in models] == [*"aba"]


@pytest.mark.parametrize("shares", ["nothing", "a list", "an item", "a connection"])
def test_helper_retains_its_cache(shares):
    options, (reader, writer) = [1], mp.Pipe(False)
    extra = {"a list": options, "a connection": writer}.get(shares)

    @cache
    def load():
        return options, os.urandom(8)

    def predict(_):
        return load()[1], bool(extra)

    items = [options if shares == "an item" else 0] * 4
    with FORK.Pool(1) as pool, reader, writer:
        assert len({*pool.map(predict, items, 1)}) == len({*pool.imap(predict, iter(items))}) == 1
        if extra is None:
            calls = [pool.apply_async(lambda number=number: predict(number)) for number in range(4)]
            assert len({call.get(TIMEOUT_S) for call in calls}) == 1
        earlier = pool.apply(predict, [0])
        options.append(2)
        assert pool.apply(predict, [0]) != earlier
    mp.resource_sharer.stop()


def test_new_cached_function_starts_empty_in_the_workers(tmp_path):
    def read(pool, text):
        @cache
        def load():
            return (tmp_path / "model").read_text()

        (tmp_path / "model").write_text(text)
        results = pool.map(lambda _: load(), [0])
        pool.map(abs, [0])
        return results[0]

    with FORK.Pool(1) as pool:
        texts = [read(pool, text) for text in "abcde" if gc.collect(1) >= 0]
    assert texts == [*"abcde"]


def count_shared_bytes():
    lines = [line.split() for line in Path("/proc/self/maps").read_text().splitlines()]
    ranges = [line[0].split("-") for line in lines if line[1].endswith("s")]
    return sum(int(end, 16) - int(start, 16) for start, end in ranges)


def test_worker_releases_a_large_shared_global_and_retains_the_others():
    def write(at):
        global LOADED  # noqa: PLW0603
        SETTINGS["output"][at] = 7
        return (LOADED := LOADED or os.urandom(8))

    with FORK.Pool(1) as pool:
        before = pool.apply(count_shared_bytes)
        SETTINGS["output"] = dsm.zeros(64 << 20, "u1")
        assert len({*pool.imap(write, range(3)), pool.apply(write, [3])}) == 1
        assert SETTINGS.pop("output")[:5].tolist() == [7, 7, 7, 7, 0]
        eventually(lambda: pool.apply(count_shared_bytes) < before + (32 << 20), "it is unmapped")


def test_worker_retains_no_connection_of_the_globals(monkeypatch):
    with FORK.Pool(1) as pool:
        reader, writer = mp.Pipe(False)
        monkeypatch.setitem(SETTINGS, "writer", writer)
        with reader:
            with writer:
                pool.apply(lambda: SETTINGS["writer"].send(1))
            assert (reader.recv(), reader.poll(TIMEOUT_S)) == (1, True)
            pytest.raises(EOFError, reader.recv)
    mp.resource_sharer.stop()


def test_repeated_lambda_has_the_current_value_of_each_constant(pool, monkeypatch):
    def submit(captured, default):
        return pool.apply_async(lambda item, last=default: (item, LOADED, captured, last), [[0]])

    rows = [(1, 1, 1), (1, 1, 1), (1.0, 1, 1), (1.0, True, 1), (1.0, True, -0.0), (1, 1, 1)]
    results = []
    for first, *others in rows:
        monkeypatch.setitem(globals(), "LOADED", first)
        results.append(submit(*others))
    assert [repr(one.get(TIMEOUT_S)) for one in results] == [repr(([0], *row)) for row in rows]


def test_object_of_both_a_global_and_the_call_stays_one_and_is_fresh(monkeypatch):
    monkeypatch.setitem(SETTINGS, "rows", rows := [[], []])

    def add(row):
        row.append(0)
        return SETTINGS["rows"]

    with FORK.Pool(1) as pool:
        for _ in range(2):
            expected = [[[0], []], [[], [0]]]
            assert pool.map(add, rows, 1) == list(pool.imap(add, iter(rows))) == expected
            assert pool.apply(add, [rows[0]]) == pool.apply(lambda: add(rows[0])) == expected[0]


def test_pool_with_named_functions_imports_no_pickler():
    ended = run("""
import functools, operator, sys, dsm_native.mp as mp
class Scorer:
    def __call__(self, x): return x
with mp.get_context("fork").Pool(1) as pool:
    pool.map(functools.partial(operator.getitem, [bytes(1 << 20)] * 99), range(99))
    pool.map(Scorer(), range(99))
    print("cloudpickle" in sys.modules)
""")
    assert ended.stdout == "False\n", ended.stderr


def test_global_generator_is_refused_at_submission():
    with FORK.Pool(1) as pool, pytest.raises(dsm.UsageError, match="'DICE'"):
        pool.imap(lambda _: DICE.random(), range(3))


def test_lambda_writes_to_a_shared_array():
    array = dsm.zeros(50_000)
    with FORK.Pool(2) as pool:
        pool.map(lambda at: array.put(at, at), range(4))
    assert np.array_equal(array[:5], [0, 1, 2, 3, 0])


SCRIPT = """
import threading, xml, dsm_native.mp as mp
size, name, state, local, count = 1, None, {{}}, threading.local(), 0
def prepare(value):
    global name, count
    name, count, state["model"], local.value = value, 0, [size], 5
def named(_): return size, count
def bump():
    global count
    count += 1
if __name__ == "__main__":
    context = mp.get_context({method!r})
    with context.Pool(1, prepare, ["worker"]) as pool:
        for size in 2, 3:
            print(pool.apply(lambda: (size, name, state, local.value, named(0))))
        import xml.dom.minidom
        def guarded(text):
            global count
            count += 1
            return xml.dom.minidom.parseString(text).documentElement.tagName
        print(pool.map(guarded, ["<a/>", "<b/>"], 1), pool.map(named, [0]))
    with context.ProcessPoolExecutor(1, initializer=lambda: prepare(size)) as executor:
        print(executor.submit(lambda: (name, state)).result())
"""


@pytest.mark.sampled(1)
@METHODS
def test_initializers_globals_stay_the_workers_and_named_functions_run_as_usual(method, tmp_path):
    (script := tmp_path / "program.py").write_text(SCRIPT.format(method=method))
    ended = run(f"import runpy; runpy.run_path({str(script)!r}, None, '__main__')")
    assert ended.stdout.splitlines() == [
        "(2, 'worker', {'model': [1]}, 5, (1, 0))",
        "(3, 'worker', {'model': [1]}, 5, (1, 0))",
        "['a', 'b'] [(1, 2)]",
        "(3, {'model': [3]})",
    ], ended.stderr


@pytest.mark.sampled(1)
@METHODS
def test_notebook_can_define_and_redefine_after_the_pools_start(method):
    ended = run(f"""
import dataclasses, enum, functools, dsm_native.mp as mp
def prepare():
    global offset
    offset = 100
def helper(x): return x
def work(x): return helper(x) + offset
with mp.get_context({method!r}).Pool(2, prepare) as pool:
    print(pool.map(work, [1]))
    @functools.cache
    def helper(x): return -x
    print(pool.map(work, [1]), pool.apply(helper, [2]))
    Color = enum.Enum("Color", "RED")
    @dataclasses.dataclass
    class Row:
        x: int
        color: Color = Color.RED
    def work(row): return Row(row.x + offset, row.color)
    [row] = pool.imap(functools.partial(work), [Row(2)])
    print(pool.map(work, [Row(1)]) == [Row(101)], [row])
""")
    expected = ["[101]", "[99] -2", "True [Row(x=102, color=<Color.RED: 1>)]"]
    assert ended.stdout.splitlines() == expected, ended.stderr


@pytest.mark.sampled(1)
@METHODS
def test_notebook_sends_redefined_items_of_an_unchanged_function_by_value(method):
    ended = run(f"""
import operator, dsm_native.mp as mp
def call(one): return one()
def version(): return 1
class Model:
    def __call__(self): return 1
context = mp.get_context({method!r})
with context.Pool(1) as pool, context.ProcessPoolExecutor(1) as executor:
    pool.apply(call, [Model()]), executor.submit(call, Model()).result()
    def version(): return 2
    class Model:
        def __call__(self): return 2
    for item in version, Model():
        print(
            *pool.map(call, [item]), *pool.map(operator.call, [item]),
            *pool.imap(call, iter([item])), *executor.map(call, [item]),
            pool.apply(call, (item,)), executor.submit(call, one=item).result(),
        )
""")
    assert ended.stdout.split() == ["2"] * 12, ended.stderr


def test_spawned_worker_gets_a_class_that_the_main_guard_assigns(tmp_path):
    (script := tmp_path / "program.py").write_text("""
import collections, dsm_native.mp as mp
if __name__ == "__main__":
    Row = collections.namedtuple("Row", "x")
    with mp.get_context("spawn").Pool(1) as pool:
        print(pool.map(lambda x: Row(x), [1]))
""")
    ended = run(f"import runpy; runpy.run_path({str(script)!r}, None, '__main__')")
    assert ended.stdout == "[Row(x=1)]\n", ended.stderr


def test_spawned_worker_gets_a_guarded_function_whose_name_was_a_variable(tmp_path):
    (script := tmp_path / "program.py").write_text("""
import dsm_native.mp as mp
names = [f for f in "ab"]
if __name__ == "__main__":
    def f(x): return x + 1
    with mp.get_context("spawn").Pool(1) as pool:
        print(pool.map(f, [1]))
""")
    ended = run(f"import runpy; runpy.run_path({str(script)!r}, None, '__main__')")
    assert ended.stdout == "[2]\n", ended.stderr


def test_notebook_sends_only_items_with_a_redefined_part_by_value():
    ended = run("""
import numpy as np, dsm_native.mp as mp
class Kept: pass
class Model: version = 1
def read(items): return getattr(items[0]["one"], "version", 0)
def measure(pool, items):
    before = pool.report().bytes_sent
    assert pool.apply(read, [items]) == pool.map(read, [items])[0] == next(pool.imap(read, [items]))
    return pool.report().bytes_sent - before
with mp.get_context("fork").Pool(1) as pool:
    kept = [{"one": Kept()}]
    kept.append(kept)
    size = measure(pool, kept)
    class Model: version = 2
    print(measure(pool, kept) < 1.2 * size)
    for items in [{"one": Model}], np.array([{"one": Model()}]):
        print(pool.apply(read, [items]), *pool.map(read, [items]), *pool.imap(read, [items]))
""")
    assert ended.stdout.split() == ["True"] + ["2"] * 6, ended.stderr


def test_notebook_gets_the_current_attributes_of_a_class_and_its_current_code():
    ended = run("""
import functools, os, dsm_native.mp as mp
with mp.get_context("fork").Pool(1) as pool:
    class Config:
        rate = 1
        def scale(self, x): return load()[0] * self.rate * x
    @functools.cache
    def load(): return 1, os.urandom(8)
    def first(config): return config.scale(1), load()[1]
    def second(_): return Config.rate
    results = {*pool.imap(first, [Config(), Config()])}
    Config.rate = 2
    print(pool.map(second, [0]))
    Config.rate = 1
    print(len(results | {*pool.imap(first, [Config()])}))
    model = None
    def predict(_):
        global model
        return (model := model or "old")
    pool.map(predict, [0])
    def predict(_):
        global model
        return (model := model or "new")
    print(pool.map(predict, [0]))
""")
    assert ended.stdout.splitlines() == ["[2]", "1", "['new']"], ended.stderr
