"""The pools of `dsm_native.mp` send the functions that their workers cannot find by name."""

import dataclasses
import threading
from functools import partial

import numpy as np
import pool_calls as calls
import pytest
from processes import TIMEOUT_S, eventually, run

import dsm_native as dsm
from dsm_native import mp

FORK = mp.get_context("fork")
METHODS = pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
LOCK, SETTINGS, DICE = threading.Lock(), {}, np.random.default_rng(1)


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
    with FORK.Pool(1) as pool, pytest.raises(TypeError, match="global 'LOCK'"):
        pool.apply_async(lambda: LOCK.locked())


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
