"""A node runs the hooks of the script's classes, but they do not change a `HostsPool`'s state."""

import asyncio
import os
import signal
import sys
from operator import methodcaller

import pytest
from dask_hosts import shared_host

from dsm_native.scale import HostsPool, script_state
from dsm_native.scale.class_hooks import Record

TABLES = """
NAMES, INDEX, SCALES, COUNT, CALLS = [], {}, {}, 0, []
class Base:
    seen, count = [], 0
    def __init_subclass__(cls, scale=1):
        global COUNT
        NAMES.append(cls.__name__)
        INDEX[cls.__name__], SCALES[cls.__name__] = len(INDEX), scale
        cls.seen.append(cls.__name__)
        COUNT += 1
    def note(self):
        CALLS.append(INDEX[type(self).__name__])
        return CALLS
class A(Base, scale=10): pass
class B(Base): pass
SEEN = Base.seen
def describe(_): return NAMES, INDEX, SCALES, COUNT, SEEN, SEEN is Base.seen
"""


@pytest.fixture(scope="module")
def hosts():
    with shared_host() as started:
        yield started


@pytest.fixture
def pool(hosts):
    with HostsPool(hosts.client, cluster=hosts.names[0], nodes=1, linger=0) as opened:
        yield opened


@pytest.fixture
def main():
    return type(sys)("__main__")


@pytest.fixture
def run(main):
    return lambda statements: exec(statements, vars(main))


@pytest.fixture
def call(pool, main):
    return lambda expression: pool.apply(eval(f"lambda: {expression}", vars(main)))


@pytest.mark.parametrize("first", ["A", "B", "Base"])
@pytest.mark.parametrize("registry", ["KINDS", "Base.kinds", "NESTED['kinds'][0]"])
@pytest.mark.parametrize(
    "base",
    [
        "class Base:\n def __init_subclass__(cls): list_kinds().append(cls)",
        "class Base:\n def __init_subclass__(cls): cls.register()\n"
        " @classmethod\n def register(cls): list_kinds().append(cls)",
        "class Meta(type):\n def __init__(cls, _, bases, __): bases and list_kinds().append(cls)\n"
        "class Base(metaclass=Meta): pass",
    ],
)
def test_registry_holds_the_classes_themselves(run, call, base, registry, first):
    run(f"KINDS, NESTED = [], {{'kinds': [[]]}}\ndef list_kinds(): return {registry}")
    run(f"{base}\nBase.kinds = []\nclass A(Base): value = 1\nclass B(A): value = 2")
    assert call(f"bool({first})")
    assert call("list_kinds() == [A, B] and [one.value for one in list_kinds()]") == [1, 2]
    run("class C(B): value = 3")
    assert call("C.value and list_kinds() == [A, B, C]")


def test_hook_of_a_base_that_refers_to_its_subclass_runs_on_the_node(run, call):
    run("import logging\nKINDS = []")
    hook = "KINDS.append(cls); logging.getLogger(cls.__name__).setLevel(7)"
    run(f"class Base:\n def __init_subclass__(cls): {hook}\nclass Hooked(Base): pass")
    assert call("logging.getLogger(Hooked.__name__).level") == 7


@pytest.mark.parametrize("first", ["0", "NAMES", "Base.count", "A.count"])
def test_tables_that_a_hook_fills_are_the_scripts(pool, main, run, call, first):
    run(TABLES)
    call(first)
    assert pool.map(main.describe, [main.A(), main.B()]) == [main.describe(0)] * 2
    run("class C(B, scale=3): pass")
    assert pool.map(main.describe, [main.C()]) == [main.describe(0)]
    os.kill(call("__import__('os').getpid()"), signal.SIGKILL)
    assert pool.map(main.describe, [main.C(), main.A()]) == [main.describe(0)] * 2


def test_new_subclass_leaves_the_changes_of_calls(run, call):
    run(TABLES)
    assert call("A().note()") == [0]
    assert call("setattr(Base, 'count', 5) or B().note()") == [0, 1]
    run("class C(B): pass")
    assert call("(C().note(), CALLS, Base.count)") == ([0, 1, 2], [0, 1, 2], 5)


def test_table_is_right_if_it_arrives_before_a_class_that_the_base_refers_to(run, call):
    hook = "KINDS.append(cls); NAMES.append(cls.__name__)"
    run(f"KINDS, NAMES = [], []\nclass Base:\n def __init_subclass__(cls): {hook}")
    assert call("Base.__name__") == "Base"
    run("class A(Base): pass")
    assert call("NAMES") == ["A"]
    assert call("A and (NAMES, KINDS == [A])") == (["A"], True)


def test_input_may_define_the_classes(pool, main, run):
    run(f"{TABLES}\ndef find(item): return INDEX[type(item).__name__], len(NAMES) - len(INDEX)")
    items = (type(f"Kind{at}", (main.Base,), {"__module__": "__main__"})() for at in range(99))
    assert list(pool.imap(main.find, items)) == [(2 + at, 0) for at in range(99)]
    assert len(pool._session.open()[1].classes) < 2 * script_state.GROWTHS_MAX


def test_input_may_define_the_bases_too(pool, main, run):
    run(
        "NAMES = []\ndef create(at):\n class Base:\n"
        "  def __init_subclass__(cls): NAMES.append(at)\n"
        "  def find(self): return NAMES[at]\n class Kind(Base): pass\n return Kind()"
    )
    results = pool.imap(methodcaller("find"), map(main.create, range(60)))
    assert list(results) == list(range(60))


def test_hook_runs_once_for_a_class_that_many_items_carry(pool, main, run, call):
    hook = "vars(sys).get('kinds', []).append(cls)"
    run(f"import sys\nclass Base:\n def __init_subclass__(cls): {hook}")
    call("setattr(sys, 'kinds', [])")
    kinds = [type(f"Kind{at}", (main.Base,), {"__module__": "__main__"}) for at in range(40)]
    items = [(kind(), bytes(10_000)) for kind in kinds] * 2  # too large for the class table
    assert pool.map(len, items, chunksize=1) == [2] * 80
    names = call("[one.__name__ for one in vars(sys).pop('kinds')]")
    assert sorted(names) == sorted(one.__name__ for one in kinds)


def test_items_of_many_classes_neither_change_the_tables_nor_grow_the_manifest(pool, main, run):
    run(f"{TABLES}\ndef find(item): return item.note()[-1], len(NAMES)")
    kinds = [type(f"Kind{at}", (main.Base,), {"__module__": "__main__"}) for at in range(100)]
    results = pool.imap(main.find, (kind() for kind in kinds))
    assert list(results) == [(2 + at, 102) for at in range(100)]
    assert len(pool._session.open()[1].classes) < 2 * script_state.GROWTHS_MAX


def test_hook_gives_an_imported_module_the_class_itself(run, call):
    run("import logging\nKINDS = []")
    hook = "KINDS.append(cls); logging.getLogger(cls.__name__).kind = cls"
    run(f"class Base:\n def __init_subclass__(cls): {hook}")
    for name in "First", "Second":
        run(f"class {name}(Base): pass")
        assert call("[logging.getLogger(one.__name__).kind is one for one in KINDS]")[-1]


@pytest.mark.parametrize(
    ("table", "change"),
    [
        ("collections.OrderedDict(a=1, b=2)", "TABLE.move_to_end(next(iter(TABLE)))"),
        ("collections.Counter(a=1)", "TABLE['a'] += 1"),
        ("collections.defaultdict(list)", "TABLE['a'].append(1)"),
        ("collections.deque([1], 5)", "TABLE.append(2)"),
        ("{1}", "TABLE.add(len(TABLE) + 1)"),
        ("types.SimpleNamespace(count=0)", "TABLE.count += 1"),
        ("({'a': []},)", "TABLE[0]['a'].append(1)"),
        ("[0] * 50_000", "TABLE[-1] += 1"),
    ],
)
def test_changes_to_each_kind_of_table_are_undone(main, run, call, table, change):
    run(f"import collections, types\nTABLE = {table}")
    run(f"class Base:\n def __init_subclass__(cls): {change}\nclass A(Base): pass")
    assert call("TABLE") == main.TABLE
    assert call("A and TABLE") == main.TABLE


def test_changes_to_a_closure_and_to_the_base_are_undone(run, call):
    run(
        "def create():\n total = 0\n class Base:\n  count = 0\n"
        "  def __init_subclass__(cls):\n   nonlocal total\n   total += 1; Base.count += 1\n"
        "  def get_total(): return total\n return Base\n"
        "Base = create()\nclass A(Base): pass"
    )
    assert call("(A.count, A.get_total())") == (1, 1)


def test_changes_to_slots_and_through_a_cached_function_are_undone(run, call):
    run("import functools\nclass Table: __slots__ = 'names', 'count', 'unset'")
    run("TABLE = Table()\nTABLE.names, TABLE.count = [], 0\nget = functools.cache(lambda: TABLE)")
    hook = "get().names.append(cls.__name__); get().count += 1"
    run(f"class Base:\n def __init_subclass__(cls): {hook}\nclass A(Base): pass")
    assert call("TABLE.count") == 1
    assert call("A and (TABLE.names, TABLE.count)") == (["A"], 1)


def test_changes_of_a_method_that_a_librarys_hook_calls_are_undone(main, run, call):
    main.pydantic = pytest.importorskip("pydantic")
    run(
        "NAMES = []\nclass Base(pydantic.BaseModel):\n @classmethod\n"
        " def __pydantic_init_subclass__(cls): NAMES.append(cls.__name__)\nclass A(Base): pass"
    )
    assert call("NAMES") == ["A"]
    assert call("A and NAMES") == ["A"]


def test_state_that_only_other_methods_use_is_not_restored(run, call):
    run("import logging\nROWS = []")
    run(
        "class Base:\n def __init_subclass__(cls): vars(logging).pop('rows', []).append(1)\n"
        " def add(self): ROWS.append(self)\nclass A(Base): pass"
    )
    call("Base and setattr(logging, 'rows', ROWS)")  # the hook stands in for another thread
    assert call("A and ROWS") == [1]


def test_container_of_a_library_is_not_restored_in_part():
    table = pytest.importorskip("sortedcontainers").SortedDict(a=1)
    record = Record([table], ())
    table["b"] = 2
    record.restore()
    assert [*table.items()] == [("a", 1), ("b", 2)]


def test_object_without_readable_attributes_is_passed_over():
    with asyncio.Runner() as runner:
        table = [runner.get_loop().create_future()]
        record = Record([table], ())
        table.append(1)
        record.restore()
    assert len(table) == 1


def test_read_only_member_is_passed_over(run, call):
    run("class Point(complex):\n __slots__ = ()\n x = complex.real\nORIGIN = Point(1, 2)")
    run("class Base:\n def __init_subclass__(cls): cls.x = ORIGIN.x\nclass A(Base): pass")
    assert call("A.x") == 1


def test_changes_of_a_constructor_that_a_hook_calls_are_undone(run, call):
    run("ROWS, TABLE = [[] for _ in range(2000)], {'names': [[]]}")
    run("class Base:\n def __init_subclass__(cls): cls()")
    run("Base.__init__ = lambda self: ROWS and TABLE['names'][0].append(1)\nclass A(Base): pass")
    assert call("TABLE") == {"names": [[1]]}
    assert call("A and TABLE") == {"names": [[1]]}


def test_data_of_a_constructor_is_not_searched_whole(run, call):
    run("from dsm_native.scale.class_hooks import Record\nROWS = [[] for _ in range(2000)]")
    run("class Base:\n def __init_subclass__(cls): pass\n def __init__(self): self.rows = ROWS")
    assert 100 < call("len(Record([Base], ())._seen)") < 1000


def test_callback_that_a_hook_hands_to_a_module_has_the_pools_globals(run, call):
    run("import logging\nUNIT = 1")
    run(
        "class Base:\n def __init_subclass__(cls): logging.getLogger('unit').get = cls.get\n"
        " def get(): return UNIT\nclass A(Base): pass"
    )
    assert call("A and logging.getLogger('unit').get()") == 1
    run("UNIT = 10")
    assert call("A and logging.getLogger('unit').get()") == 10


def test_instances_of_a_class_with_a_hook_are_unpickled_once(run, call):
    run("import sys\nclass Base:\n def __init_subclass__(cls): pass")
    run("class Row(Base):\n def __setstate__(self, _): sys.rows = getattr(sys, 'rows', 0) + 1")
    run("ROWS = [Row()]\nROWS[0].value = 1")
    assert call("(len(ROWS), vars(sys).pop('rows'))") == (1, 1)
