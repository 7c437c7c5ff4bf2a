"""The globals of a `HostsPool` share their parts as in the script, and keep the calls' changes."""

from __future__ import annotations

import collections
import os
import pickle
import random
import signal
import sys
from functools import partial

import numpy as np
import pytest
from dask_hosts import shared_host

from dsm_native.scale import HostsPool, deliveries
from dsm_native.shipping.frames import FrameInternals

SCRIPT = """
import typing
import numpy as np

class Box:
    def __init__(self, parts=()):
        self.parts = list(parts)

def list_parts(value):
    if isinstance(value, Box):
        return [value.parts]
    return value.values() if isinstance(value, dict) else value

def describe(*roots, mark=None):
    seen, shape, waiting = {}, [], list(roots)
    while waiting:
        value = waiting.pop()
        if isinstance(value, (int, np.integer)):
            shape.append(int(value))
        elif id(value) in seen:
            shape.append(f"object {seen[id(value)]}")
        else:
            if type(value) is not tuple:
                seen[id(value)] = len(seen)
            shape.append(type(value).__name__)
            waiting.extend(list_parts(value))
            if mark and type(value) is list:
                value.append(mark)
            elif mark and type(value) is np.ndarray:
                value += mark
    return shape
"""


@pytest.fixture(scope="module")
def hosts():
    with shared_host() as started:
        yield started


@pytest.fixture
def create_pool(hosts):
    return partial(HostsPool, hosts.client, cluster=hosts.names[0], nodes=1, linger=0)


@pytest.fixture
def pool(create_pool):
    with create_pool() as opened:
        yield opened


def create_script():
    module = type(sys)("__main__")
    exec(SCRIPT, vars(module))
    return module


@pytest.fixture
def main():
    return create_script()


@pytest.fixture
def run(main):
    return lambda statements: exec(statements, vars(main))


@pytest.fixture
def call(pool, main):
    return lambda expression: pool.apply(eval(f"lambda: {expression}", vars(main)))


def list_deliveries(pool):
    entries = pool._session.open()[1].entries.values()
    return deliveries.list_ancestry(entry.delivery for entry in entries).values()


@pytest.mark.parametrize("count", [2, 20_000])
@pytest.mark.parametrize("make", ["[]", "Box()"])
def test_globals_share_their_parts_in_any_order_of_use(run, call, make, count):
    run(f"ROWS = [{make} for _ in range({count})]\nBY_ID, LAST = dict(enumerate(ROWS)), ROWS[-1:]")
    add = "getattr(row := {}, 'parts', row).append(0) or len(getattr(row, 'parts', row))".format
    assert [call(add(row)) for row in ("ROWS[-1]", "LAST[0]", "ROWS[-1]")] == [1, 2, 3]
    run("class Index: last = ROWS[-1]")
    for total in (4, 6):
        assert call(add("Index.last")) == total
        assert call("Index.last is BY_ID[len(ROWS) - 1] is ROWS[-1] is LAST[0]")
        assert call(add("LAST[0]")) == total + 1
        run("LAST.append(None)")


@pytest.mark.parametrize("value", ["np.zeros(3)", "[]", "Box()", "([], 1)", "object()", "Box"])
def test_aliases_are_one_object(run, call, value):
    run(f"FIRST = SECOND = {value}")
    for expression in ("FIRST is not None", "SECOND is not None", "FIRST is SECOND"):
        assert call(expression)


def test_part_that_the_script_has_changed_arrives_with_its_new_content(run, call):
    run("STATE = {'pending': [], 'done': []}")
    assert call("len(STATE)") == 2
    run("BATCH, STATE['pending'] = STATE['pending'], []\nBATCH.append(1)")
    assert call("BATCH") == [1]
    run("DONE = STATE['done']\nDONE.append(2)")
    assert call("DONE") == [2]
    assert call("DONE is STATE['done'] and BATCH is not STATE['pending']")


def test_equal_part_counts_as_a_change_only_if_globals_share_it(run, call):
    run("A, B = [[]], [[]]")
    for length in (2, 3):
        assert call("A.append(0) or (len(A), A[0] is B[0])") == (length, False)
        run("A[0] = []")
    run("B[0] = A[0]")
    assert call("A[0] is B[0]")
    run("B[0] = []")
    assert not call("A[0] is B[0]")


@pytest.mark.parametrize("names", ["SEEN, STATE", "STATE, SEEN", "STATE", "SEEN"])
def test_script_resets_a_common_part(run, call, names):
    run("STATE = {'seen': []}")
    assert call("STATE['seen'].append(0) or STATE") == {"seen": [0]}
    for step in range(3):
        run("STATE['seen'] = SEEN = []")
        assert call(f"({names}) is not None")
        assert call(f"SEEN.append({step}) or STATE") == {"seen": [step]}


@pytest.mark.parametrize("part", ["functools.partial(int)", "io.StringIO()", "ValueError()"])
def test_sending_a_global_does_not_count_as_a_change(run, call, part):
    run(f"import functools, io\nSTATE = [{part}]")
    assert [call("STATE.append(0) or len(STATE)") for _ in range(3)] == [2, 3, 4]


def test_dict_of_an_instance_can_be_a_global(run, call):
    for statement in ("ARGS = Box()", "CONFIG = vars(ARGS)", "JOB = [ARGS]", "CONFIG = [CONFIG]"):
        run(statement)
        assert call(f"{statement.split()[0]} is not None")
    assert call("CONFIG") == [{"parts": []}]


@pytest.mark.parametrize("first", ["len(FRAME)", "len(FRAME) + len(COLUMN)"])
@pytest.mark.parametrize("dtype", ["category", "Int64", "float"])
def test_write_to_a_lazy_copy_does_not_change_its_frame(main, run, call, dtype, first):
    main.pd = pytest.importorskip("pandas")
    run(f"FRAME = pd.DataFrame({{'a': [1, 2]}}, dtype='{dtype}')")
    run("COLUMN = FRAME['a'].astype(FRAME['a'].dtype)\nFRAMES = [FRAME]")
    assert call(first)
    assert call("COLUMN.iloc.__setitem__(0, 2) or list(COLUMN)") == [2, 2]
    assert call("(list(FRAME['a']), FRAMES[0] is FRAME)") == ([1, 2], True)


@pytest.mark.parametrize("dtype", ["Int64", "str", "category"])
def test_series_of_one_column_are_sent_once_and_stay_apart(main, pool, run, call, dtype):
    main.pd = pytest.importorskip("pandas", minversion="3")
    run(f"FRAME = pd.DataFrame({{'a': np.arange(50_000) % 2}}).astype('{dtype}')")
    run("COLUMNS = [FRAME['a'] for _ in range(40)]")
    run("COLUMNS[2].name, COLUMNS[2].index = 'b', FRAME.index + 1\nCOLUMNS[2].attrs['unit'] = 'm'")
    assert call("COLUMNS[2].iloc.__setitem__(0, FRAME['a'][1]) or True")
    assert call("[int(one.iloc[0]) for one in (FRAME['a'], *COLUMNS[:4])]") == [0, 0, 0, 1, 0]
    labels = call("[(one.name, one.index[0], one.attrs) for one in COLUMNS[1:4]]")
    assert labels == [("a", 0, {}), ("b", 1, {"unit": "m"}), ("a", 0, {})]
    assert sum(one.size for one in list_deliveries(pool)) < 5 * len(pickle.dumps(main.FRAME))


def test_subclass_of_a_frame_keeps_its_type(main, run, call):
    main.pd = pytest.importorskip("pandas")
    run("class Sales(pd.DataFrame): pass\nRAW = pd.DataFrame({'a': [1, 2]}, dtype='Int64')")
    run("FIRST, SECOND = Sales(RAW), Sales(RAW)")
    assert call("type(FIRST) is type(SECOND) is Sales")


def test_groups_of_a_frame_are_examined_in_linear_time_and_not_copied():
    frame = pytest.importorskip("pandas").DataFrame({"key": np.arange(900) // 3, "value": 0.5})
    groups = [group for _, group in frame.groupby("key")]
    examined = FrameInternals([groups])
    assert not examined.copied
    assert len(examined.internals) < 40 * len(groups)


@pytest.mark.parametrize("size", [1, 1 << 21])
@pytest.mark.parametrize("root", ["ROOT", "CONFIG.parts", "Rooted.root"])
def test_unpickling_a_new_instance_sees_the_changed_globals(run, call, root, size):
    run(f"class Rooted(Box):\n def __setstate__(self, state): self.seen = {root}[0]")
    for step in range(3):
        run(f"Rooted.root = ROOT = [{step}]\nCONFIG, MODEL = Box(ROOT), Rooted([bytes({size})])")
        assert call("MODEL.seen") == step


def test_new_node_has_the_globals_that_unpickling_a_holder_uses(run, call):
    run("class Scaled(Box):\n def __setstate__(self, state): vars(self).update(state, by=SCALE)")
    run("SCALE, MODEL = [3], Scaled('ab')\nLABELS = MODEL.parts")
    assert call("SCALE") == call("MODEL.by") == [3]
    os.kill(call("__import__('os').getpid()"), signal.SIGKILL)
    assert call("LABELS") == ["a", "b"]


def test_part_that_a_pickle_omits_is_sent_with_its_own_global(run, call):
    run("class Cached(Box):\n def __getstate__(self): return {}\nMODEL = Cached()")
    run("CACHE = MODEL.parts")
    assert call("(vars(MODEL), CACHE)") == ({}, [])
    run("CACHE.append(1)")
    assert call("(vars(MODEL), CACHE)") == ({}, [1])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("pd.NA", "pd.NA"),
        ("typing.Optional[int]", "typing.Optional[int]"),
        ("(FRAME := pd.DataFrame({'a': [1, 2]}))", "FRAME[FRAME.a > 1]"),
        ("pd.Series([1], dtype='Int64')", "pd.Series([2], dtype='Int64')"),
    ],
)
def test_internals_of_a_library_do_not_reset_a_global(main, run, call, first, second):
    main.pd = pytest.importorskip("pandas")
    run(f"STATE = [{first}]")
    for step in range(3):
        run(f"CONFIG = [{step}, {second}]")
        assert call("STATE.append(CONFIG) or len(STATE)") == 2 + step


def test_objects_that_are_pickled_by_name_connect_no_deliveries(pool, run, call):
    run("A, B = ([np.mean, np.ones(2), np.mean, np.ones(2)] for _ in range(2))")
    assert call("len(A)") == call("len(B)") == 4
    assert [one.parents for one in list_deliveries(pool)] == [[], []]


def test_parts_have_the_changes_of_the_initializer(create_pool, main, run):
    run("MODEL = Box()\nPARTS, MODELS = MODEL.parts, [MODEL]")
    with create_pool(eval("lambda: MODEL.parts.append(1)", vars(main))) as pool:
        assert pool.apply(eval("lambda: (PARTS, MODELS[0] is MODEL)", vars(main))) == ([1], True)


def test_new_functions_do_not_retain_replaced_data(pool, main, run):
    for step in range(4):
        run(f"DATA = np.full(1 << 18, {step}.0)\ndef read_{step}(): return DATA[0]")
        assert pool.apply(getattr(main, f"read_{step}")) == step
    assert sum(one.size for one in list_deliveries(pool)) < 1.5 * main.DATA.nbytes


class Counted:
    pickles = 0

    def __reduce__(self):
        Counted.pickles += 1
        return list, ()


def test_loop_over_a_large_global_checks_it_once(main, call):
    main.TABLE = [*([number] for number in range(30_000)), Counted()]
    assert call("TABLE[-1].append(0) or len(TABLE)") == 30_001
    before = Counted.pickles
    for number in range(5):
        main.ROW = main.TABLE[number]
        assert call("ROW") == [number]
    assert Counted.pickles == before + 1
    assert call("(ROW is TABLE[4], TABLE[-1])") == (True, [0])


@pytest.mark.parametrize("check", ["True", "{older}[-1] is {newer}[0]"])
def test_globals_that_pass_parts_back_and_forth_retain_few_deliveries(pool, run, call, check):
    run("B = [[0]]")
    for step in range(4 * deliveries.OUTDATED_MAX):
        newer, older = "BA" if step % 2 else "AB"
        run(f"{newer} = [{older}[-1], [{step}]]")
        assert call(f"{check.format(newer=newer, older=older)} and {newer}[-1]") == [step]
        assert len(list_deliveries(pool)) < deliveries.OUTDATED_MAX + 5


def test_classes_that_pass_on_a_part_retain_few_deliveries(pool, run, call):
    run("A = [[]]")
    for step in range(4 * deliveries.OUTDATED_MAX):
        run(f"class Step:\n part = [{step}]\n def count(self): return len(A)")
        assert call("Step().count()") == 1
        run("A = [Step.part]")
        assert call("A") == [[step]]
    assert len(list_deliveries(pool)) < 4 * deliveries.OUTDATED_MAX


def create_graph(main, generator):
    kinds = [list, list, lambda parts: dict(enumerate(parts)), main.Box, tuple, collections.deque]
    objects = [np.arange(2), np.arange(2)]
    for number in range(12):
        parts = [number, *generator.sample(objects, generator.choice([0, 0, 1, 2]))]
        objects.append(generator.choice(kinds)(parts))
    vars(main).update({f"G{number}": generator.choice(objects) for number in range(6)})
    return objects


def create_call(generator, mark=None):
    names = [f"G{number}" for number in generator.sample(range(6), generator.randint(1, 3))]
    return f"lambda: describe({', '.join(names)}, mark={mark})"


def test_generated_calls_change_a_node_as_they_would_change_the_script(create_pool):
    for seed in range(12):
        sent, local = create_script(), create_script()
        for main in (sent, local):
            create_graph(main, generator := random.Random(seed))
        with create_pool() as pool:
            for step in range(8):
                source = create_call(generator, step)
                assert pool.apply(eval(source, vars(sent))) == eval(source, vars(local))(), seed


def test_generated_changes_of_the_script_arrive_with_their_identities(create_pool):
    for seed in range(12):
        main, generator = create_script(), random.Random(seed)
        objects = create_graph(main, generator)
        lists = [one for one in objects if type(one) is list] or [[0]]
        with create_pool() as pool:
            for step in range(10):
                target, choice = generator.choice(lists), generator.randrange(5)
                if choice == 0:
                    target.append(step)
                elif choice == 1:
                    vars(main)[f"G{generator.randrange(6)}"] = generator.choice(objects)
                elif choice == 2:
                    target[:] = [[*part] if type(part) is list else part for part in target]
                function = eval(create_call(generator), vars(main))
                assert pool.apply(function) == function(), seed
