"""The local classes and functions that a `HostsPool` sends run as they would in the script."""

from __future__ import annotations

import itertools
import os
import random
import signal
import sys
from functools import partial
from operator import attrgetter, call

import pytest
from dask_hosts import shared_host
from test_pool_parts import create_graph, create_script

from dsm_native._base import log
from dsm_native.scale import HostsPool, script_state
from dsm_native.scale.class_parts import CHECKS_MAX
from dsm_native.scale.script_state import GROWTHS_MAX

ENCODINGS = pytest.mark.parametrize("padding", [0, 10_000], ids=["class table", "general pickler"])
# Each creates a callable that evaluates an expression with `own`.
FACTORIES = {
    "function": "def create(own): return lambda: {}",
    "closure": "def create(own):\n class Kind(Padded):\n  def __call__(self): return {}\n"
    " return Kind()",
    "subclass": "class Base(Padded):\n def __call__(self):\n  own = self.own\n  return {}\n"
    "def create(own): return type('Kind', (Base,), dict(own=own))()",
}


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


@pytest.fixture
def first_warnings(caplog, monkeypatch):
    monkeypatch.setattr(log, "_reported", {})
    return caplog


def run_script(statements):
    exec(statements, vars(main := create_script()))
    return main


def add_factory(main, factory, expression, padding=0):
    exec(f"class Padded:\n def __init__(self): self.padding = bytes({padding})", vars(main))
    exec(FACTORIES[factory].format(expression), vars(main))
    return main


@ENCODINGS
@pytest.mark.parametrize("first", [0, 30])
def test_each_of_many_classes_shares_its_data_with_the_globals(pool, first, padding):
    main = run_script(
        "UNIT = Box()\nFACTORS = {UNIT: 7}\n"
        "def create(has_unit):\n class Kind:\n  unit = UNIT if has_unit else None\n return Kind()\n"
        "def look_up(item): return FACTORS.get(item[0].unit)"
    )
    items = ((main.create(at >= first), bytes(padding)) for at in range(150))
    assert list(pool.imap(main.look_up, items)) == [None] * first + [7] * (150 - first)


def test_each_of_many_classes_shares_a_local_function_with_the_globals(pool):
    main = run_script(
        "STEP = (lambda: lambda: 1)()\nCOSTS = {STEP: 3}\n"
        "def create(_): return type('Kind', (), {'step': staticmethod(STEP)})()\n"
        "def look_up(item): return COSTS.get(item.step)"
    )
    assert list(pool.imap(main.look_up, map(main.create, range(40)))) == [3] * 40


@pytest.mark.parametrize("value", ["[1]", "Box()"])
def test_classes_that_share_data_do_not_grow_the_manifest(pool, value):
    main = run_script(
        f"DATA = {value}\ndef create(_): return type('Kind', (), {{'data': DATA}})()\n"
        "def compare(item): return item.data is DATA"
    )
    assert list(pool.imap(main.compare, map(main.create, range(300)))) == [True] * 300
    assert sum(not name for _, name in pool._session.open()[1].entries) <= GROWTHS_MAX + 1


def test_many_classes_share_their_data_with_each_other(pool):
    main = run_script(
        "def create(unit): return type('Kind', (), {'unit': unit})()\n"
        "def compare(pair): return pair[0].unit is pair[1].unit"
    )
    for count in 60, 20:  # the first classes with the second unit are carried
        units = [main.Box()] * count + [main.Box()] * (60 - count)
        pairs = itertools.pairwise(map(main.create, units))
        assert list(pool.imap(main.compare, pairs)) == [at != count for at in range(1, 60)]


@pytest.mark.parametrize(
    "kind",
    [
        "collections.namedtuple('Row', 'x')",
        "dataclasses.make_dataclass('Row', [('x', typing.Optional[int])])",
        "attrs.make_class('Row', ['x'], slots=True, on_setattr=attrs.setters.validate)",
    ],
)
def test_classes_that_share_only_code_do_not_grow_the_manifest(pool, kind):
    pytest.importorskip(kind.partition(".")[0])
    main = run_script(f"import {kind.partition('.')[0]}\ndef create(x): return {kind}(x)")
    assert list(pool.imap(attrgetter("x"), map(main.create, range(60)))) == list(range(60))
    classes = [key for key in pool._session.open()[1].entries if not key[1]]
    assert len(classes) <= 2 * GROWTHS_MAX  # attrs creates two classes at a time


def test_new_class_does_not_check_every_holder_of_its_data(pool, monkeypatch):
    monkeypatch.setattr(sys, "pickled", 0, raising=False)
    main = run_script(
        "import sys\nclass Unit:\n def __getstate__(self): sys.pickled += 1\nUNIT = Unit()\n"
        "def create(_): return type('Kind', (), {'unit': UNIT})()"
    )
    assert pool.map(bool, [*map(main.create, range(100))], chunksize=1) == [True] * 100
    assert 100 <= sys.pickled < 20 * 100


def test_node_unpickles_a_class_table_once_and_sees_the_scripts_changes(pool):
    main = run_script(
        "import sys\nclass Size:\n def __init__(self, value): self.value = value\n"
        " def __setstate__(self, state):\n"
        "  vars(self).update(state); sys.sizes = getattr(sys, 'sizes', 0) + 1\n"
        "def read(item): return item.size.value\ndef count(): return vars(sys).pop('sizes', 0)"
    )
    kinds = [type(f"Kind{at}", (), {"size": main.Size(1)}) for at in range(20)]
    items = [kind() for kind in kinds] * 200
    for value in 1, 2, 1:
        kinds[-1].size = main.Size(value)
        assert pool.apply(main.read, [items[-1]]) == value
        assert pool.map(main.read, items, chunksize=1) == ([1] * 19 + [value]) * 200
    assert 20 <= pool.apply(main.count) < 100  # at most once for each length of each table


@ENCODINGS
@pytest.mark.parametrize("factory", FACTORIES)
def test_definitions_share_a_librarys_objects_with_the_globals(pool, factory, padding):
    main = run_script("import graphlib\nUNITS = [graphlib.TopologicalSorter() for _ in range(60)]")
    main.FACTORS = {unit: number for number, unit in enumerate(main.UNITS)}
    add_factory(main, factory, "FACTORS[own]", padding)
    assert list(pool.imap(call, map(main.create, main.UNITS))) == list(range(60))
    assert pool.map(call, [*map(main.create, main.UNITS)], chunksize=1) == list(range(60))


def test_closure_of_the_mapped_function_shares_its_data_on_a_new_node(pool):
    main = run_script(
        "UNIT, WEIGHTS = Box(), np.ones(1 << 17)\nFACTORS = {UNIT: 7}\n"
        "def create(unit, weights): return lambda at: FACTORS[unit] + weights[at]"
    )
    function = main.create(main.UNIT, main.WEIGHTS)
    assert pool.map(function, range(3)) == [8] * 3
    os.kill(pool.apply(os.getpid), signal.SIGKILL)
    assert pool.apply(function, [0]) == 8


def test_argument_with_a_callback_is_a_copy_even_if_a_global_has_it(pool):
    main = run_script(
        "class Model:\n def __init__(self): self.steps, self.read = [], lambda: len(self.steps)\n"
        " def fit(self): return self.steps.append(len(MODELS)) or self.read()\n"
        "MODELS = [Model(), Model()]\ndef fit(model): return model.fit()"
    )
    assert [pool.map(main.fit, main.MODELS) for _ in range(2)] == [[1, 1]] * 2


def test_change_to_a_closures_part_of_a_global_reaches_no_other_pickle(pool):
    main = run_script(
        "DEFAULTS = {'rate': 1, 'depth': 3}\ndef read(): return DEFAULTS\n"
        "def create(options, name): return lambda *_: options.update({name: 9}) or read()"
    )
    tasks = [main.create(main.DEFAULTS, name) for name in ("rate", "depth")]
    expected = [{"rate": 9, "depth": 3}, {"rate": 1, "depth": 9}]
    assert pool.map(call, tasks * 2, chunksize=1) == expected * 2
    assert [pool.map(task, [0])[0] for task in tasks] == expected
    assert pool.apply(main.read) == main.DEFAULTS


def test_closure_of_the_initializer_shares_its_data_with_the_globals(create_pool):
    main = run_script(
        "ROW = []\nROWS = [ROW]\ndef read(): return ROW, ROWS\n"
        "def create(row): return lambda: row.append(len(ROWS))"
    )
    set_up = main.create(main.ROW)
    with create_pool(set_up) as pool:
        assert pool.apply(main.read) == ([1], [[1]])


def test_shared_annotation_does_not_reset_a_cache(pool):
    main = run_script(
        "STATE = [typing.Optional[int]]\ndef create():\n"
        " def count(_: typing.Optional[int] = None): return STATE.append(0) or len(STATE)\n"
        " return count"
    )
    assert set(pool.map(call, [main.create() for _ in range(3)], chunksize=1)) == {2, 3, 4}


def test_function_shares_no_data_with_the_globals_of_other_code(pool):
    main = run_script(
        "ROWS = [[], []]\ndef create(row): return lambda: row.append(0) or len(row)\n"
        "def run(task): return task(), len(ROWS[0])"
    )
    assert pool.map(main.run, [*map(main.create, main.ROWS)], chunksize=1) == [(1, 0)] * 2


@ENCODINGS
@pytest.mark.parametrize("factory", FACTORIES)
@pytest.mark.parametrize("table", ["TABLE", "Tables.latest"])
def test_definitions_see_what_the_input_has_added(pool, table, factory, padding):
    main = run_script(
        "TABLE = {}\nclass Tables: latest = {}\n"
        "def read(_): return len(TABLE) + len(Tables.latest)\n"
        "def generate():\n for number in range(45):\n"
        f"  {table}[key := Box()] = number\n  yield create(key)"
    )
    add_factory(main, factory, f"{table}[own]", padding)
    assert list(pool.imap(call, main.generate())) == list(range(45))
    assert pool.map(main.read, [0]) == [45]


def test_late_change_of_a_global_does_not_separate_it_from_earlier_classes(pool):
    main = run_script(
        "TABLE = {Box(): number for number in range(40)}\ndef generate():\n"
        " yield from (tasks := [*map(create, TABLE)])\n"
        " TABLE[key := Box()] = 40\n yield create(key)\n yield from tasks"
    )
    add_factory(main, "subclass", "TABLE[own]")
    assert list(pool.imap(call, main.generate())) == [*range(41), *range(40)]


def test_small_and_large_items_find_their_keys_in_a_growing_global(pool):
    main = run_script(
        "TABLE = {}\ndef generate():\n for number in range(40):\n"
        "  TABLE[key := Box()] = number\n"
        "  for size in 10_000, 0:\n   task = create(key)\n   task.padding = bytes(size)\n"
        "   yield task\n  yield from [task] * 3\n  task = create(key)\n"
        "  task.padding = bytes(10_000)\n  yield task"
    )
    add_factory(main, "subclass", "TABLE[own]")
    assert list(pool.imap(call, main.generate())) == [at // 6 for at in range(240)]


def test_node_restores_a_global_that_items_have_carried(pool):
    main = run_script(
        "MODE = 'first'\ndef read(): return MODE\ndef generate():\n global MODE\n"
        " for MODE in 'first', 'second', 'third': yield lambda: read()\n MODE = 'first'"
    )
    assert list(pool.imap(call, main.generate())) == ["first", "second", "third"]
    assert pool.apply(main.read) == "first"


PENDING = """
PENDING, MISSING, BOX = {0: 'a', 1: 'b'}, object(), Box()
class Queue:
    def count(self): return len(PENDING)
def run(item): return PENDING[item[0]], item[1]()
def count(default=MISSING): return len(PENDING) if default is MISSING else BOX
def generate(task):
    for key in 0, 1:
        del PENDING[key]
        yield key, task
"""


def test_mapped_function_and_an_item_each_see_their_own_version_of_a_global(pool, first_warnings):
    main = run_script(PENDING + "task = lambda: count()")
    assert list(pool.imap(main.run, main.generate(main.task))) == [("a", 1), ("b", 0)]
    assert "has changed" not in first_warnings.text


def test_mapped_function_and_a_method_each_see_their_own_version_of_a_global(pool):
    main = run_script(PENDING + "task = lambda: Queue().count()")
    assert list(pool.imap(main.run, main.generate(main.task))) == [("a", 1), ("b", 0)]
    main.PENDING[5] = "c"
    assert pool.apply(main.Queue().count) == 1


def test_item_keeps_the_mapped_functions_version_after_an_initializer(create_pool, first_warnings):
    main = run_script(PENDING + "task = lambda: count()")
    with create_pool(int) as pool:
        assert list(pool.imap(main.run, main.generate(main.task))) == [("a", 2), ("b", 2)]
    assert "'PENDING' has changed since the start of a map" in first_warnings.text


GROWING = """
TABLE = {}
def generate():
    for number in range(40):
        TABLE[key := Box()] = number
        yield create(key)
"""


@ENCODINGS
@pytest.mark.parametrize("factory", FACTORIES)
def test_definitions_see_additions_that_the_mapped_function_does_not(pool, factory, padding):
    main = run_script(GROWING + "def run(task): return task(), len(TABLE)")
    add_factory(main, factory, "TABLE[own]", padding)
    assert list(pool.imap(main.run, main.generate())) == [(at, 0) for at in range(40)]


def test_small_items_see_additions_if_the_mapped_function_names_their_base(pool):
    main = run_script(GROWING + "def run(task): return isinstance(task, Base) and task()")
    add_factory(main, "subclass", "TABLE[own]")
    assert list(pool.imap(main.run, main.generate())) == list(range(40))


def test_item_leaves_a_class_of_the_mapped_function_as_it_is(pool, first_warnings):
    main = run_script(
        PENDING + "Queue.calls = 0\ntask = lambda: (count(), Queue().count())\n"
        "def run(item):\n Queue.calls += 1\n return Queue.calls, item[1]()"
    )
    calls, counts = zip(*pool.imap(main.run, main.generate(main.task)), strict=True)
    assert (set(calls), counts) == ({1, 2}, ((1, 2), (0, 2)))  # batches run in any order
    assert "'PENDING' has changed since the start of a map" in first_warnings.text


def create_counting(counter, statements):
    return run_script(
        "SCALE, CALLS = 1, 0\nclass Base:\n calls = 0\n def __call__(self):\n"
        f"  global CALLS\n  {counter} += 1\n  return {counter} * SCALE\n"
        "def run(task): return task(), SCALE\n"
        f"def generate():\n global SCALE\n SCALE = 2\n class Kind(Base): pass\n {statements}"
    )


@ENCODINGS
@pytest.mark.parametrize("counter", ["CALLS", "Base.calls"])
def test_class_table_with_its_own_namespace_keeps_the_changes_of_calls(pool, counter, padding):
    main = create_counting(
        counter,
        "for at in range(3000):\n  task = Kind()\n"
        f"  if at % 100 == 9: task.padding = bytes({padding}), {padding} and Box()\n  yield task",
    )
    results = sorted(pool.imap(main.run, main.generate()))
    assert results == [(2 * calls, 1) for calls in range(1, 3001)]
    assert pool.apply(main.Base()) == 2


def test_class_table_keeps_its_own_namespace_while_other_maps_run(pool):
    main = create_counting("CALLS", "for _ in range(5): yield Kind()")
    results = []
    for result, _ in pool.imap(main.run, main.generate(), buffersize=1):
        results.append(result)
        assert pool.map(bool, [main.Box()]) == [True]
    assert results == [2, 4, 6, 8, 10]


def test_class_table_keeps_its_own_namespace_if_the_script_reloads_equal_settings(pool):
    main = run_script(
        "CALLS = []\ndef run(task): return task(), STEP\ndef create():\n class Kind:\n"
        "  def __call__(self): return CALLS.append(STEP) or len(CALLS) * SETTINGS['scale']\n"
        " return Kind()\ndef generate(task):\n global STEP\n STEP = 1\n yield task"
    )
    task, results = main.create(), []
    for _ in range(3):
        main.STEP, main.SETTINGS = 0, {"scale": 2}
        results += pool.imap(main.run, main.generate(task))
    assert results == [(2, 0), (4, 0), (6, 0)]


def test_class_table_keeps_its_own_namespace_if_the_input_reloads_equal_settings(pool):
    main = run_script(
        "CALLS, SETTINGS = [], {}\ndef run(task): return task(), len(SETTINGS)\n"
        "def create():\n class Kind:\n"
        "  def __call__(self): return CALLS.append(0) or len(CALLS) * SETTINGS['scale']\n"
        " return Kind()\n"
        "def generate(task):\n global SETTINGS\n SETTINGS = dict(scale=2)\n yield task"
    )
    task = main.create()
    results = [next(pool.imap(main.run, main.generate(task)))[0] for _ in range(4)]
    assert results == [2, 4, 6, 8]


@pytest.fixture(params=[0, GROWTHS_MAX], ids=["carried", "delivered"])
def run_main(request, monkeypatch):
    """Runs a script as `__main__`, once for each way in which new classes reach a node."""
    monkeypatch.setattr(script_state, "GROWTHS_MAX", request.param)

    def run(statements):
        monkeypatch.setitem(sys.modules, "__main__", main := run_script(statements))
        return main

    return run


@pytest.mark.parametrize("item", ["create()()", "kind()"], ids=["new classes", "one class"])
def test_small_items_see_each_change_of_a_large_global(pool, run_main, item):
    main = run_main(
        "MODEL = {'weights': bytes(200_000)}\n"
        "def create():\n class Kind:\n  def __call__(self): return MODEL['step']\n return Kind\n"
        f"def generate(kind):\n for MODEL['step'] in range(6): yield {item}"
    )
    assert list(pool.imap(call, main.generate(main.create()))) == list(range(6))


def test_global_that_becomes_large_changes_no_earlier_item(pool, run_main):
    main = run_main(
        "def create():\n class Kind:\n  def __call__(self): return len(DATA)\n return Kind()\n"
        "def generate(sizes):\n global DATA\n for DATA in map(bytes, sizes): yield create()"
    )
    sizes = [1, 1, 1, 200_000, 300_000]
    assert list(pool.imap(call, main.generate(sizes))) == sizes


def test_function_that_brings_a_large_global_changes_no_earlier_item(pool, run_main):
    main = run_main(
        "DATA = bytes(200_000)\ndef small(): return 1\ndef large(): return len(DATA)\n"
        "def create():\n class Kind:\n  def __call__(self): return read()\n return Kind()\n"
        "def generate():\n global read\n for read in [small] * 3 + [large] * 2: yield create()"
    )
    assert list(pool.imap(call, main.generate())) == [1] * 3 + [200_000] * 2


def test_large_item_that_assigns_a_global_of_its_base_logs_a_warning(
    pool, first_warnings, run_main
):
    main = run_main(
        "SCALE, SIZE = 1, 0\ndef run(task): return SCALE and task()\n"
        "class Base:\n def read(self): return SIZE * SCALE\n"
        "def create(size):\n class Kind(Base):\n  def __call__(self):\n"
        "   global SIZE\n   SIZE = len(self.padding)\n   return self.read()\n"
        " (task := Kind()).padding = bytes(size)\n return task\n"
        "def generate(sizes):\n global SCALE\n SCALE = 2\n yield from map(create, sizes)"
    )
    list(pool.imap(main.run, main.generate([1, 20_000, 2, 30_000])))
    assert first_warnings.text.count("separate copies of the global 'SIZE'") == 1


def test_base_keeps_its_state_for_large_items_of_new_subclasses(pool, first_warnings, run_main):
    main = run_main(
        "SETTINGS, STEPS, CALLS = {'scale': 1}, [1], 0\n"
        "def run(task): return SETTINGS and task()\n"
        "class Base:\n def count(self):\n  global CALLS\n"
        "  CALLS += STEPS[0]\n  return CALLS * SETTINGS['scale']\n"
        "def create(size):\n class Kind(Base):\n"
        "  def __call__(self): return self.count() * STEPS[0] * SETTINGS['scale']\n"
        " (task := Kind()).padding = bytes(size)\n return task\n"
        "def generate(sizes):\n SETTINGS['scale'] = 2\n yield from map(create, sizes)"
    )
    results = pool.imap(main.run, main.generate([1, 20_000, 20_000, 20_000]))
    assert sorted(results) == [4, 8, 12, 16]
    assert "separate copies" not in first_warnings.text


def test_change_that_no_local_definition_uses_logs_no_warning(pool, first_warnings, monkeypatch):
    main = run_script(
        "class Page:\n count = 0\n def __init__(self):\n"
        "  Page.count += 1\n  self.number, self.default = Page.count, lambda: 0\n"
        "def read(page): return isinstance(page, Page) and page.number"
    )
    monkeypatch.setitem(sys.modules, "__main__", main)  # or Page would count as a local class
    assert list(pool.imap(main.read, (main.Page() for _ in range(3)))) == [1, 2, 3]
    assert "has changed" not in first_warnings.text


def test_small_items_see_additions_after_an_initializer(create_pool):
    main = run_script(GROWING + "def run(task): return task(), task() in TABLE.values()")
    add_factory(main, "subclass", "TABLE[own]")
    with create_pool(int) as pool:
        assert list(pool.imap(main.run, main.generate())) == [(at, True) for at in range(40)]


def test_item_with_its_own_namespace_keeps_the_scripts_sentinels(pool):
    main = run_script(
        PENDING + "def compare(item): return item[1]() is MISSING, len(PENDING)\n"
        "task = lambda: [MISSING, PENDING][0]"
    )
    assert list(pool.imap(main.compare, main.generate(main.task))) == [(True, 2)] * 2


@pytest.mark.parametrize("name", ["STEP", "Steps.latest"])
def test_function_sees_a_name_that_the_input_has_defined(pool, name):
    main = run_script(
        f"class Steps: pass\ndef read():\n try: return {name}\n"
        " except (NameError, AttributeError): return None\n"
        "def generate():\n global STEP\n yield lambda: read()\n"
        f" for {name} in range(3): yield lambda: read()\n del {name}"
    )
    assert list(pool.imap(call, main.generate())) == [None, 0, 1, 2]
    assert pool.apply(main.read) is None


def test_large_items_of_one_class_see_each_change_of_its_data(pool):
    main = run_script(
        "ROW = [0]\nROWS = [ROW]\ndef run(task): return task(), len(ROWS)\n"
        "def generate():\n yield from (tasks := [*map(create, [ROW] * 30)])\n"
        " for ROW[0] in range(5): yield tasks[-1]"
    )
    add_factory(main, "subclass", "own[0]", 10_000)
    expected = [(value, 1) for value in [0] * 30 + [*range(5)]]
    assert list(pool.imap(main.run, main.generate())) == expected


def test_closure_shares_a_key_with_a_global_that_the_mapped_function_uses_too(pool):
    main = run_script(
        "UNIT = Box()\nFACTORS = {UNIT: 7}\ndef run(task): return task() * FACTORS[UNIT]\n"
        "def create(unit): return lambda: FACTORS.pop(unit)"
    )
    assert pool.map(main.run, [main.create(main.UNIT)] * 3, chunksize=1) == [49] * 3


@pytest.mark.parametrize(
    "member", ["def get(self, value=UNSET): return value", "def get(self): return find()"]
)
def test_function_keeps_the_objects_that_a_class_has_too(pool, member):
    main = run_script(
        f"ROWS, UNSET = [[1]], object()\ndef find(): return UNSET\nclass Option:\n {member}\n"
        "def create(row): return lambda: (row in ROWS, Option().get() is UNSET)\n"
        "def run(task): return task(), len(ROWS)"
    )
    assert pool.map(main.run, [main.create(main.ROWS[0])]) == [((True, True), 1)]


def test_function_that_the_standard_pool_can_send_sees_no_change_by_the_input(pool):
    main = run_script(
        "STEP = 0\nclass Steps:\n @staticmethod\n def read(): return STEP\n"
        "def generate():\n global STEP\n for STEP in range(3): yield Steps.read"
    )
    assert list(pool.imap(call, main.generate())) == [0, 0, 0]


def test_unpickling_an_item_sees_the_globals_that_it_carries(pool):
    main = run_script(
        "NAMES = {}\nclass Word(Box):\n"
        " def __setstate__(self, state): self.name = NAMES[state['parts'][0]]\n"
        "def generate():\n for number, name in enumerate('abc'):\n"
        "  NAMES[number] = name\n  yield lambda word=Word([number]): word.name"
    )
    assert list(pool.imap(call, main.generate())) == ["a", "b", "c"]


def test_argument_from_the_functions_global_does_not_hide_another_change(pool):
    main = run_script(
        "ROWS, STEP = [[]], 0\ndef run(item): return item[1]() + len(ROWS)\n"
        "def generate():\n global STEP\n"
        " for STEP in range(3): yield ROWS[0], lambda: STEP * len(ROWS)"
    )
    assert list(pool.imap(main.run, main.generate())) == [1, 2, 3]


def test_only_items_that_use_a_changed_global_carry_it(pool):
    main = run_script(
        "LOG = []\ndef generate():\n for step in range(100):\n"
        "  LOG.append(str(step) * 5000)\n  yield (lambda: len(LOG)) if step < 3 else lambda: 0"
    )
    assert list(pool.imap(call, main.generate())) == [1, 2, 3] + [0] * 97
    assert pool.report().bytes_sent < 1 << 21


def test_item_is_pickled_again_if_a_container_is_resized_meanwhile(pool):
    main = run_script(
        "class Resizing:\n def __getstate__(self):\n"
        "  if len(RESULTS) < 5: RESULTS[len(RESULTS)] = None\n"
        "RESULTS = {}\ndef generate():\n RESULTS.update(a=Resizing(), b=None)\n"
        " yield lambda: len(RESULTS)"
    )
    assert list(pool.imap(call, main.generate())) == [5]


def test_classes_with_their_own_keys_do_not_grow_the_manifest_without_end(pool, monkeypatch):
    monkeypatch.setattr(script_state, "CLASSES_MAX", 40)
    main = run_script(
        "TABLE = {}\ndef generate():\n for number in range(60):\n"
        "  TABLE[key := Box()] = number\n  yield create(key)"
    )
    add_factory(main, "subclass", "TABLE[own]")
    assert list(pool.imap(call, main.generate())) == list(range(60))
    assert sum(not name for _, name in pool._session.open()[1].entries) == 40


def test_carried_global_does_not_replace_that_of_the_initializer(create_pool):
    main = run_script(
        "MODE = STEP = 0\ndef set_up():\n global MODE\n MODE = 'own'\n"
        "def generate():\n global MODE, STEP\n"
        " for STEP in range(3):\n  MODE = STEP\n  yield lambda: (MODE, STEP)"
    )
    with create_pool(main.set_up) as pool:
        assert list(pool.imap(call, main.generate())) == [("own", step) for step in range(3)]


@ENCODINGS
def test_class_gets_the_new_content_of_a_part_that_the_input_has_changed(pool, padding):
    main = run_script(
        "ROWS = [[] for _ in range(60)]\ndef run(task): return task(), len(ROWS)\n"
        "def generate():\n for number, row in enumerate(ROWS):\n"
        "  row += [number] * (number > 30)\n  yield create(row)"
    )
    add_factory(main, "subclass", "own", padding)
    expected = [([number] * (number > 30), 60) for number in range(60)]
    assert list(pool.imap(main.run, main.generate())) == expected


@pytest.mark.parametrize(("collect", "checks_max"), [(list, 1), (iter, CHECKS_MAX)])
def test_classes_check_a_large_holder_few_times(pool, monkeypatch, collect, checks_max):
    monkeypatch.setattr(sys, "pickled", 0, raising=False)
    main = run_script(
        "import sys\nclass Probe:\n def __getstate__(self): sys.pickled += 1\n"
        "ROWS = [*([number] for number in range(10_000)), Probe()]\n"
        "def read(item): return item.row[0] + len(ROWS)"
    )
    items = [type("Kind", (), {"row": row})() for row in main.ROWS[:200]]
    assert list(pool.imap(main.read, collect(items))) == list(range(10_001, 10_201))
    assert 0 < sys.pickled <= 2 * (checks_max + GROWTHS_MAX + 2)  # by name, and then by value


def test_hook_may_register_the_data_of_each_of_many_classes(pool):
    main = run_script(
        "OWNERS = {}\nclass Base:\n def __init_subclass__(cls):\n"
        "  if hasattr(cls, 'token'): OWNERS[cls.token] = len(OWNERS)\n"
        " def __call__(self): return OWNERS[self.token]\n"
        "def create(_): return type('Kind', (Base,), {'token': Box()})()"
    )
    assert list(pool.imap(call, map(main.create, range(60)))) == list(range(60))


def generate_tasks(seed, expected):
    """Yield definitions over a graph that changes between them, and note their results."""
    main, generator = create_script(), random.Random(seed)
    objects = create_graph(main, generator)
    lists = [one for one in objects if type(one) is list] or [[0]]
    names = [f"G{number}" for number in generator.sample(range(6), generator.randint(1, 3))]
    factory = generator.choice([*FACTORIES])
    add_factory(main, factory, f"describe(own, {', '.join(names)})", 10_000)
    for step in range(40):
        choice = generator.randrange(20)
        if choice == 0:
            generator.choice(lists).append(step)
        elif choice == 1:
            vars(main)[generator.choice(names)] = generator.choice(objects)
        elif choice == 2:
            objects.append([generator.choice(objects)])
        task = main.create(generator.choice(objects))
        expected.append(task())
        yield task


def test_generated_definitions_give_the_results_that_they_gave_in_the_script(pool):
    for seed in range(15):
        expected = []
        assert list(pool.imap(call, generate_tasks(seed, expected))) == expected, seed
