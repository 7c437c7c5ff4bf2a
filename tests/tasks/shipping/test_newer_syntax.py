"""Scripts that use the syntax and types of Python 3.11 to 3.15 work on nodes and in pools."""

import pickle
import sys
import typing

import pytest
from processes import run

from dsm_native._tasks.shipping import pickling, symbols

HEAD = """
import dataclasses, functools, threading, typing
import dsm_native as dsm
unrelated = threading.Lock()
"""
TAIL = """
with dsm.Cluster(nodes=1, stripes=64) as cluster:
    check(lambda *call: cluster.submit(*call).result(), cluster)
    pool = dsm.Pool(cluster=cluster)
    check(lambda function, *arguments: pool.apply(function, arguments), None)
"""

ALIASES = """
type Vector = list[float]
type Tree = list[Tree] | int
type Pair[T] = tuple[T, T]
type Unknown = typing.no_such_name
SIZES = {Tree: 3}
def total(values: Vector, tree: Tree = 0, pair: Pair[int] = (), other: Unknown = None):
    return sum(values), Vector.__value__, repr(Tree.__value__), repr(Pair[int])
def check(call, cluster):
    assert call(total, [1.5, 2]) == total([1.5, 2])
    assert call(lambda: Vector) is Vector
    assert call(lambda alias: SIZES[alias], Tree) == 3
"""

TYPE_VARIABLES = """
P, Ts = typing.ParamSpec("P"), typing.TypeVarTuple("Ts")
Item = typing.TypeVar("Item", int, str, covariant=True)
def timed(function: typing.Callable[P, Item]) -> typing.Callable[P, Item]:
    def wrapper(*args: P.args, **kwargs: P.kwargs):
        return function(*args, **kwargs)
    return wrapper
class Row(typing.Generic[*Ts]):
    pass
def check(call, cluster):
    assert call(lambda: timed(abs)(-2)) == call(timed(abs), -2) == 2
    assert call(lambda: (P, Ts, Item, Row[int, str])) == (P, Ts, Item, Row[int, str])
    assert call(lambda: (Item.__constraints__, Item.__covariant__)) == ((int, str), True)
"""

CLASSES_IN_TASKS = """
from typing import ClassVar
LIMIT = 7
@dataclasses.dataclass
class Base:
    size: int
    tags: list = dataclasses.field(default_factory=list)
def define():
    @dataclasses.dataclass
    class Local(Base):
        kind: ClassVar[str] = "local"
        limit: int = LIMIT
        unrelated = 1
        twice = unrelated * 2
    return dataclasses.asdict(Local(1))
def check(call, cluster):
    assert call(define) == {"size": 1, "tags": [], "limit": 7}
"""

TYPE_PARAMETERS = """
if typing.TYPE_CHECKING:
    from decimal import Decimal
type Callback[**P, R] = typing.Callable[P, R]
def retry[**P, R](function: Callback[P, R]) -> Callback[P, R]:
    return function
def double[T: Decimal](value: T) -> T:
    return 2 * value
class Node[T: Node]:
    def __init__(self, next: T | None = None):
        self.next = next
class Row[*Ts]:
    pass
def check(call, cluster):
    assert call(lambda: retry(double)(2)) == 4
    assert type(call(lambda node: node.next, Node(Node()))) is Node
    assert call(lambda: Node.__type_params__[0].__bound__ is Node)
    assert call(lambda: Row[int, str]) == Row[int, str]
"""

PARAMETER_DEFAULTS = """
class Pair[A, B = int, C: float = float]:
    pass
def check(call, cluster):
    assert call(lambda: Pair[str].__args__) == (str, int, float)
"""

ANNOTATIONS = """
if typing.TYPE_CHECKING:
    from decimal import Decimal
@dataclasses.dataclass
class Link:
    next: Link | None = None
    price: Decimal | None = None
class Config:
    size: int
    def scale(self, factor: Decimal, *, offset=1) -> int:
        return factor + offset
@functools.cache
def double(value: Decimal, other: typing.no_such_name = 0):
    return 2 * value
def check(call, cluster):
    assert call(lambda link: link.next, Link(Link())) == Link()
    assert call(typing.get_type_hints, Config) == {"size": int}
    assert call(Config().scale, 2) == 3
    assert call(double, 2) == 4
    assert double.__wrapped__.__annotate__ is not None  # the original is unchanged
    if cluster:
        cluster["link"] = Link(Link(), 5)
        assert call(lambda: dsm.current()["link"].price) == 5
        assert cluster.actor(Config).scale(4).result() == 5
"""

LAZY_IMPORTS_AND_SENTINELS = """
lazy import json
lazy from fractions import Fraction
MISSING, OTHER = sentinel("MISSING"), sentinel("another name", repr="<other>")
class Options:
    UNSET = sentinel("Options.UNSET")
def describe(value=MISSING):
    return json.dumps(value is MISSING), Fraction(1, 2) * 2, MISSING
def check(call, cluster):
    assert call(describe) == call(describe, MISSING) == ("true", 1, MISSING)
    assert call(describe, None)[0] == "false"
    assert call(lambda: (Options.UNSET, OTHER)) == (Options.UNSET, OTHER)
    assert call(lambda unset: unset is Options.UNSET, Options.UNSET)
    assert call(lambda other=OTHER: (other is OTHER, repr(other))) == (True, "<other>")
"""


@pytest.mark.parametrize(
    ("since", "source"),
    [
        pytest.param((3, 11), TYPE_VARIABLES, id="type variables"),
        pytest.param((3, 11), CLASSES_IN_TASKS, id="classes in tasks"),
        pytest.param((3, 12), ALIASES, id="type aliases"),
        pytest.param((3, 12), TYPE_PARAMETERS, id="type parameters"),
        pytest.param((3, 13), PARAMETER_DEFAULTS, id="defaults of type parameters"),
        pytest.param((3, 14), ANNOTATIONS, id="deferred annotations"),
        pytest.param((3, 15), LAZY_IMPORTS_AND_SENTINELS, id="lazy imports and sentinels"),
    ],
)
def test_definitions_reach_the_workers(since, source):
    if sys.version_info < since:
        pytest.skip("this Python lacks the syntax")
    done = run(HEAD + source + TAIL)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(sys.version_info < (3, 15), reason="this Python has no frozendict")
def test_equal_frozen_dicts_are_one_key_of_a_managed_dict():
    source = """
from dsm_native import mp
with mp.Manager() as manager:
    shared = manager.dict({frozendict(a=1, b=(2, 3)): "found"})
    print(shared.get(frozendict(b=(2, 3), a=1)), shared.get(frozendict(a=1, b=2)))
"""
    done = run(HEAD + source)
    assert done.stdout == "found None\n", done.stderr


def test_inlined_comprehension_submits_tasks_while_its_module_is_imported(tmp_path):
    (tmp_path / "squares.py").write_text("""
import dsm_native as dsm
def square(number):
    return number * number
with dsm.Cluster(nodes=1, stripes=64) as cluster:
    futures = [cluster.submit(square, number) for number in range(3)]
    print([future.result() for future in futures])
""")
    done = run("import sys; sys.path.insert(0, sys.argv[1]); import squares", str(tmp_path))
    assert done.stdout == "[0, 1, 4]\n", done.stderr


def test_only_the_symbols_in_use_are_remembered():
    kept = typing.TypeVar("kept")
    data = pickling.pickled(kept)
    for _ in range(20 * symbols.SWEEP_MIN):
        pickling.pickled(typing.ParamSpec("dropped"))
    dropped = [symbol for symbol in [*symbols._by_token.values()] if symbol.__name__ == "dropped"]
    assert len(dropped) < 10 * symbols.SWEEP_MIN
    assert pickle.loads(data) is kept
