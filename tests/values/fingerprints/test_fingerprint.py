"""A stored result belongs to the code that has computed it, for `memoize` and for `build`."""

from __future__ import annotations

import importlib
import itertools
import linecache
import os
import sys
import textwrap
import types
import weakref
from functools import partial
from pathlib import Path

import hypothesis
import pytest
from hypothesis import strategies as st
from processes import run

import dsm_native as dsm
from dsm_native._values.fingerprints import accesses, bytecode
from dsm_native._values.fingerprints.fingerprint import Fingerprint

HEADER = """
import argparse, collections, configparser, dataclasses, datetime, decimal, enum, functools
import itertools, logging, os, pathlib, random, re, string, threading, time, types, typing
def scaled(factor):
    return lambda function: functools.wraps(function)(lambda: factor * function())
"""
# Each defines the expression `@()`. `#` is a number that an edit changes, and `$` uses other parts.
PARTS = [
    "def @(): return # + $",
    "def @(n=#): return n + $",
    "def @(*, n=[#]): return n[0] + $",
    "@_n = #\ndef @(): return @_n + $",
    "@_n = (1, frozenset({#}))\ndef @(): return sum(n + $ for n in @_n[1])",
    "@_n = decimal.Decimal(#)\ndef @(): return int(@_n) + $",
    "@_n = pathlib.Path('#')\ndef @(): return int(@_n.name) + $",
    "@_n = re.compile('#')\ndef @(): return int(@_n.pattern) + $",
    "@_n = datetime.timedelta(#)\ndef @(): return @_n.days + $",
    "@ = functools.partial(lambda n: n + $, #)",
    "@ = (lambda n: lambda: n + $)(#)",
    "def @_f(): return # + $\n@ = functools.cache(@_f)",
    "def @_f(): return 1 + $\n@ = scaled(#)(@_f)",
    "def @_f(n): return # + $\n@_d = functools.singledispatch(str)\n"
    "@_d.register(int, @_f)\n@ = lambda: @_d(0)",
    "class @_c:\n    N = #\n    def get(self): return self.N + $\n@ = @_c().get",
    "class @_b:\n    n = property(lambda self: # + $)\nclass @_c(@_b): pass\n@ = lambda: @_c().n",
    "class @_c:\n    def __call__(self): return # + $\n@ = @_c()",
    "class @_c: n: int = #\ndataclasses.dataclass(@_c)\ndef @(): return @_c().n + $",
    "class @_c: n: int\n@_n = dataclasses.dataclass(@_c, frozen=True)(#)\n@ = lambda: @_n.n + $",
    "class @_c(enum.Enum): N = #\ndef @(): return @_c.N.value + $",
    "class @_c(typing.NamedTuple): n: int = #\ndef @(): return @_c().n + $",
    "class @_c:\n    def __init__(self, f): self.f = f\n    def __call__(self): return self.f()\n"
    "@ = @_c(lambda: # + $)",
    "class @_d:\n    def __init__(self, f): self.f = f\n    def __get__(s, *_): return s.f()\n"
    "class @_c: n = @_d(lambda: # + $)\n@ = lambda: @_c().n",
    "class @_c:\n    n = #\n    def new(cls):\n        it = cls()\n        it.n = it.n + $\n"
    "        return it\n@ = lambda: @_c.new(@_c).n",
    "@_f = re.compile('#').sub\ndef @(): return int(@_f('', '123')) + $",
    "@_m = type(re)('settings')\n@_m.N = #\ndef @(): return @_m.N + $",
    "@_k = 0\ndef @():\n    global @_k\n    @_k += 1\n    return # + $",
    "class @_c:\n    count = 0\n    def __init__(self): type(self).count += 1\n"
    "@ = lambda: @_c() and # + $",
    "class @_c:\n    count = 0\n    def __init__(s): s.__class__.count = s.count + 1\n"
    "@ = lambda: @_c() and # + $",
    "class @_c:\n    n = #\n    def new(cls):\n        it = cls()\n        it.n += $\n"
    "        return it\n@ = lambda: @_c.new(@_c).n",
    "@_t = {'a': lambda: # + $}\ndef @(): return @_t['a']()",
    "def @_f(n): return # + $\n@_t = [('a', functools.partial(functools.cache(@_f), 0))]\n"
    "@ = lambda: @_t[0][1]()",
    "class @_c:\n    def get(self): return # + $\n@_t = {'a': @_c}\n@ = lambda: @_t['a']().get()",
    "class @_c: pass\n@_t = []\ndef @():\n    @_t.extend([@_c(), lambda: 0])\n    return # + $",
    "@_n = types.MappingProxyType({'a': #})\ndef @(): return @_n['a'] + $",
    "@_n = string.Template('#')\ndef @(): return int(@_n.substitute()) + $",
    "@_n = typing.Literal[#]\ndef @(): return typing.get_args(@_n)[0] + $",
    "class @_c: n: int = dataclasses.field(metadata={'n': #})\ndataclasses.dataclass(@_c)\n"
    "def @(): return dataclasses.fields(@_c)[0].metadata['n'] + $",
    "class @_c: count = 0\ndef @():\n    @_c.count += 1\n    return # + $",
]
# `!` is a number that differs in each run of the program, and does not affect the result.
CONTAINERS = [
    "@_t = [#]\ndef @(): return sum(@_t) + $",
    "@_t = [!, #]\ndef @(): return @_t[-1] + $",
    "@_t = (!, [#])\ndef @(): return sum(@_t[1]) + $",
    "@_t = {'a': {'b': #, 'pid': !}}\ndef @(): return @_t['a']['b'] + $",
    "@_t = {'a': #, 'pid': !}\ndef @(): return @_t.get('a', 0) + @_t.get('b', 0) + $",
    "@_t = dict.fromkeys({'a', 'b', 'c', 'd'}, #)\ndef @(k='a'): return @_t[k] + $",
    "@_t = {(#, 'a'), 'b', 'c'}\ndef @(): return sum(it[0] for it in @_t - {*'bc'}) + $",
    "@_t = {#: 0, 0: 0}\ndef @(): return next(iter(@_t)) + $",
    "@_t = [#]\n@_t.append(@_t)\ndef @(): return list(@_t)[0] + $",
    "@_t = collections.Counter(a=#)\ndef @(): return @_t.total() + $",
    "@_t = collections.defaultdict(lambda: #)\ndef @(): return @_t.copy()[0] + $",
    "class @_c:\n    T = [#]\n    def __init__(s):\n        s.T = [*s.T]\n        s.T.append(0)\n"
    "@ = lambda: sum(@_c().T) + $",
    "@_t = collections.deque([#])\ndef @(): return sum(@_t) + $",
    "@_t = bytearray([#])\ndef @(): return @_t[0] + $",
    "@_t = [0, #]\ndef @():\n    @_t.sort()\n    return max(@_t) + $",
    "@_t = {'a': #}\ndef @():\n    t = dict(@_t)\n    t['a'] += $\n    return t['a']",
    "class @_c: T = {'a': #}\ndef @(): return @_c.T['a'] + $",
    "@_t = {'a': #, 'n': 0}\ndef @():\n    @_t['n'] += 1\n    return dict(@_t)['a'] + $",
    "@_t = {0: 0}\ndef @(k=-1):\n    if k not in @_t: @_t[k] = #\n    return @_t[k] + $",
    "@_t = {0: 0}\ndef @(k=-1):\n    t = @_t\n    t[k or 1] = #\n    return @_t[k] + $",
    "@_t = [0]\ndef @_f(): @_t.append(1)\ndef @(): return @_f() or bool(@_t) * # + $",
    "def @(k=-1, memo={0: 0}): return memo.setdefault(k, #) + $",
]
SETTINGS = [
    "@_s = argparse.Namespace(n=#, rank=!)\ndef @(): return @_s.n + $",
    "@_s = argparse.Namespace(n=#, rank=!)\ndef @(): return getattr(@_s, 'n', 0) + $",
    "@_s = types.SimpleNamespace(n=#)\ndef @(): return vars(@_s)['n'] + $",
    "class @_c: n: int; t: int\n@_s = dataclasses.dataclass(@_c)(#, !)\n@ = lambda: @_s.n + $",
    "@_s = collections.namedtuple('S', 'n t')(#, !)\n@ = lambda: @_s.n + $",
    "@_s = configparser.ConfigParser()\n@_s['a'] = {'n': '#'}\n@ = lambda: int(@_s['a']['n']) + $",
    "@_m = type(re)('settings')\n@_m.T = {'a': #, 'b': !}\ndef @(): return @_m.T['a'] + $",
    "@_s = type('LazySettings', (), {'__getattr__': {'N': #}.get, '__module__': 'json'})()\n"
    "@ = lambda: @_s.N + $",
    "@_l = logging.Logger(''), threading.Lock(), itertools.count(1)\n"
    "def @():\n    with @_l[1]: return bool(@_l[0].level + next(@_l[2])) * # + $",
]
SETTINGS += [
    "class @_c:\n    KEY = !\n    N = #\ndef @(): return @_c.N + $",
    "class @_b:\n    KEY, N = !, #\n    get = classmethod(lambda cls: cls.N + $)\n"
    "class @_c(@_b): pass\n@ = lambda: @_c.get()",
    "class @_c: KEY, N = !, #\n@_s = @_c()\n@ = lambda: @_s.N + $",
    "os.environ['@'], os.environ['@_t'] = '#', str(!)\n@ = lambda: int(os.environ['@']) + $",
    "os.environ['@'], os.environ['@_t'] = '#', str(!)\n@ = lambda: int(os.getenv('@')) + $",
    "@_s = argparse.Namespace(n=#)\ndef @():\n    if @_s.n is None: @_s.n = 9\n"
    "    return @_s.n + $",
    "@_t = [#, 0]\ndef @():\n    global @_t\n    @_t = [it for it in @_t if it]\n"
    "    return @_t[0] + $",
    "@_t = [#, 0]\ndef @():\n    @_t[-1] = 9\n    return sum(@_t) + $",
    "@_m, @_n = None, #\ndef @():\n    global @_m\n"
    "    @_m = @_m or types.SimpleNamespace(n=[@_n])\n    return sum(@_m.n) + $",
    "class @_c:\n    t = functools.cached_property(lambda s: [s.n])\n@_s = @_c()\n"
    "@_s.n, @_s.pid = #, !\n@ = lambda: @_s.t[0] + $",
    "@_r = random.Random(#)\n@ = lambda: @_r.getstate()[1][1] + $",
    "@_s = argparse.Namespace(n=#, lock=threading.Lock())\n@ = lambda: vars(@_s)['n'] + $",
    "@_s = threading.Thread(name=str(!))\n@_s.n = #\n@ = lambda: bool(@_s) * @_s.n + $",
]
INSTANCES = [
    "class @_c:\n    def get(self): return # + $\n@_t = [@_c()]\n"
    "@ = lambda: sum(it.get() for it in @_t)",
    "class @_c:\n    def __init__(s, n): s.n = n\n@_t = {@_c(#), @_c(0), @_c(-9)}\n"
    "@ = lambda: max(it.n for it in @_t) + $",
    "class @_r:\n    def get(self): return # + $\nclass @_c:\n"
    "    def __init__(s, r): s.r, s.started = r, !\n    def get(s): return s.r.get()\n"
    "    def uptime(s): return time.time() - s.started\n@_s = @_c(@_r())\n@ = lambda: @_s.get()",
    "class @_b:\n    def get(s): return s.n\nclass @_c(@_b):\n"
    "    def get(s): return super().get() + $\n@_s = @_c()\n@_s.n, @_s.pid = #, !\n@ = @_s.get",
    "class @_c:\n    def update(s, n): s.n = n\n    def load(s): s.n = 0\n@_t = [@_c()]\n"
    "@_t[0].update(#)\ndef @():\n    set().update()\n    return sum(it.n for it in @_t) + $",
    "class @_c:\n    def get(s):\n        s.calls += 1\n        return s.n + $\n@_t = [@_c()]\n"
    "@_t[0].n, @_t[0].calls = #, 0\n@ = lambda: sum(it.get() for it in @_t)",
    "class @_c:\n    __slots__ = 'n', 'me'\n@_s = @_c()\n@_s.n, @_s.me = #, @_s\n"
    "@ = lambda: [@_s][0].n + $",
    "class @_c:\n    t = functools.cached_property(lambda s: os.getpid())\n@_t = [@_c()]\n"
    "@_t[0].n, @_t[0].t = #, 0\n@ = lambda: sum(it.n for it in @_t) + $",
    "class @_c:\n    T = {}\n    def add(k, f): @_c.T[k] = f\n    def get(s): return s.T['a']()\n"
    "@_c.add('a', lambda: # + $)\n@ = lambda: @_c().get()",
    "class @_c:\n    all = [0]\n    def __init__(s): s.all.append(s)\n@ = lambda: @_c() and # + $",
    "class @_c:\n    def get(s): return s.n + $ if s.n else s.again()\n@_s = @_c()\n"
    "@_s.n, @_s.again, @_s.pid = #, @_s.get, !\n@ = @_s.get",
    "class @_c(threading.Thread):\n    def get(s): return s.n + $\n@_t = [@_c(name=str(!))]\n"
    "@_t[0].n = #\n@ = lambda: sum(it.get() for it in @_t)",
    "class @_c:\n    def load(cls, n): cls.n = n\n@_c.load(@_c, #)\n@ = lambda: @_c.n + $",
    "class @_c:\n    def load(cls, n): cls.n = n\n@_c.load(@_c, #)\n@_s = @_c()\n"
    "@ = lambda: @_s.n + $",
    "class @_c:\n    def load(t): @_c._t = t\n    def get(s): return s._t['a'] + $\n"
    "@_c.load({'a': #})\n@ = lambda: @_c().get()",
    "class @_c:\n    def load(n):\n        global @_n\n        @_n = n\n"
    "    def get(s): return @_n + $\n@_c.load(#)\n@ = lambda: @_c().get()",
    "class @_c:\n    n = 0\n    def __init__(s): s.count()\n    def count(s): @_c.n += 1\n"
    "@ = lambda: @_c() and bool(@_c.n) * # + $",
    "class @_c:\n    def mark(cls): cls.t = 0\n    def show(s): return s.t\n"
    "@_c.mark(@_c)\n@ = lambda: @_c() and # + $",
    "class @_b: pass\nclass @_c(@_b): n = #\n@ = lambda: @_b.__subclasses__()[0].n + $",
    "def @(): return @.n + $\n@.n, @.pid = #, !",
    "@_t = [lambda: 0]\n@_t[0].n = #\n@ = lambda: sum(it.n for it in @_t) + $",
    "def @(k=-1):\n    @.calls += 1\n    @.memo[k] = #\n    return @.memo[k] + $\n"
    "@.calls, @.memo = 0, {0: 0}",
]
PARTS += CONTAINERS + SETTINGS + INSTANCES
COUNT = 5
PART = st.tuples(st.sampled_from(PARTS), st.integers(1, 3), st.sets(st.integers(1, COUNT - 1)))
EDIT = st.tuples(st.integers(0, COUNT - 1), PART | st.integers(1, 3) | st.none())
serials = itertools.count()


def list_used(parts, index):
    return sorted(other for other in parts[index][2] if other > index)


def write_program(parts, comments):
    lines = [HEADER]
    for index, (template, number, _) in reversed([*enumerate(parts)]):
        uses = " + ".join(["0", *(f"7 * p{other}()" for other in list_used(parts, index))])
        text = template.replace("#", str(number)).replace("$", uses).replace("@", f"p{index}")
        text = text.replace("!", "time.monotonic_ns()")
        lines += ["# a comment\n" * comments, text]
    return "\n".join([*lines, "def main():\n    runs.append(1)\n    return [p0()]"])


def describe_reach(parts, index=0):
    return parts[index][:2], [(it, describe_reach(parts, it)) for it in list_used(parts, index)]


def load(source):
    module = sys.modules["generated"] = types.ModuleType("generated")
    module.runs = []
    exec(compile(source, "<generated>", "exec"), vars(module))
    return module


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    for name in "generated", "late", "late.rules", "rates":
        sys.modules.pop(name, None)


def check_edits(cluster, parts, edits):
    name, known, last, comments = f"program{next(serials)}", [], None, 0
    for index, edit in [(0, None), *edits]:
        if edit is None:
            comments += 1
        else:
            parts[index] = edit if type(edit) is tuple else (parts[index][0], edit, parts[index][2])
        source, reach = write_program(parts, comments), describe_reach(parts)
        expected, program = load(source).main(), load(source)
        program.main.__qualname__ = name
        memoized = dsm.memoize("programs", cluster=cluster)(program.main)
        assert [memoized(), memoized()] == [expected] * 2
        assert len(program.runs) == (reach not in known)
        program.runs.clear()
        assert [dsm.open_frozen(name, build=program.main) for _ in range(2)] == [expected] * 2
        assert len(program.runs) == (reach != last)
        known.append(last := reach)


@pytest.mark.parametrize("template", PARTS)
def test_each_kind_of_definition_counts_only_where_it_is_reached(shared, template):
    parts = [(PARTS[0], 1, {1}), (template, 1, {2}), (PARTS[0], 1, set()), (template, 1, set())]
    check_edits(shared, parts, [(1, 2), (2, 2), (3, 2), (0, None)])


@hypothesis.settings(
    max_examples=40, derandomize=True, deadline=None, suppress_health_check=hypothesis.HealthCheck
)
@hypothesis.given(st.lists(PART, min_size=COUNT, max_size=COUNT), st.lists(EDIT, min_size=3))
def test_result_of_an_edited_program_equals_that_of_a_fresh_run(shared, parts, edits):
    check_edits(shared, parts, edits)


def hash_main(source):
    return Fingerprint(load(source).main).digest


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("def main(): return 1", "def main(): 'A docstring.'; return 1", True),
        ("def main(): 'a'; return 'a'", "def main(): 'b'; return 'b'", False),
        ("def main(a, b): return a", "def main(b, a): return b", False),
        ("def main(): return 1", "def main(): return 1.0", False),
        ("def main(): return 1", "def main(): return '0x1'", False),
        ("def main():\n class A: pass", "\n\ndef main():\n class A: pass", True),
        ("n = 1\ndef main(it): return it.n", "n = 2\ndef main(it): return it.n", True),
        ("n = [1]\ndef main(): return n", "n = [1.0]\ndef main(): return n", False),
        ("n = [[1], []]\nmain = lambda: n", "n = [[], [1]]\nmain = lambda: n", False),
        ("n = {1: 0, 2: 0}\nmain = lambda: n", "n = {2: 0, 1: 0}\nmain = lambda: n", False),
        ("n = [[1]] * 2\nmain = lambda: n", "n = [[1], [1]]\nmain = lambda: n", True),
        ("n = {}\nmain = lambda: n.get('a')", "n = {'a': 0}\nmain = lambda: n.get('a')", False),
        ("from math import sin as main", "from math import cos as main", False),
        ("import json as m\nmain = lambda: m", "import pickle as m\nmain = lambda: m", False),
    ],
)  # fmt: skip
def test_fingerprint_changes_only_with_the_meaning(old, new, is_same):
    assert (hash_main(old) == hash_main(new)) == is_same


@pytest.mark.parametrize(
    ("library", "source"),
    [
        ("numpy", "it = numpy.vectorize(lambda n: n + #)"),
        ("numpy", "it = numpy.frompyfunc(lambda n: n + #, 1, 1)"),
        ("pandas", "it = pandas.Period('2020-0#')"),
        ("pydantic", "class C(pydantic.BaseModel, frozen=True): n: int\nit = C(n=#)"),
        ("pandas", "it = pandas.DateOffset(months=#)"),
        ("pydantic", "class it(pydantic.BaseModel): n: int = pydantic.Field(gt=#)"),
        ("pydantic", "class it(pydantic.BaseModel): n: int = pydantic.Field(alias='n#')"),
        ("pydantic", "class it(pydantic.BaseModel, str_max_length=#): n: str"),
        ("pydantic", "class C(pydantic.BaseModel): n: int = #\nclass it(C.__base__): c: 'list[C]'"),
        ("typing", "it = typing.Annotated[int, lambda n: n + #]"),
        ("dsm_native", "@dsm_native.memoize('results', version='#')\ndef it(): pass"),
        ("attrs", "@attrs.frozen\nclass C: n: int\nit = C(#)"),
    ],
)
def test_wrapper_or_constant_of_a_library_counts(library, source):
    pytest.importorskip(library)
    source = f"import {library}\n{source}\ndef main(): return it"
    first, same, other = (hash_main(source.replace("#", digit)) for digit in "112")
    assert first == same != other


def test_model_behind_a_forward_reference_counts_before_and_after_its_first_use():
    pytest.importorskip("pydantic")
    source = "from pydantic import BaseModel\nclass Order(BaseModel): lines: 'list[Line]' = []\n"
    source += "class Line(BaseModel): n: int = %d\ndef main(): return Order()\n"
    assert hash_main(source % 1 + "main()") == hash_main(source % 1) != hash_main(source % 2)


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs lazy imports and frozendict")
def test_constant_behind_a_lazy_import_counts():
    for number in 1, 22:
        Path("rates.py").write_text(f"N = frozendict(a={number})")
        sys.modules.pop("rates", None)
        program = load("lazy from rates import N\ndef main(): return [N['a']]")
        assert dsm.open_frozen("t", build=program.main) == [number]


def test_names_are_found_beyond_the_first_256():
    many = "".join(f"n{it}.a{it}.call({it + 1000})\n" for it in range(300))  # with EXTENDED_ARG
    code = compile(f"def main():\n{textwrap.indent(many, ' ')}", "", "exec").co_consts[0]
    expected = {(accesses.GLOBAL, f"n{it}"): {(f"a{it}", "call")} for it in range(300)}
    assert accesses.scan_accesses(code).reads == expected


def test_fingerprint_is_the_same_under_every_hash_seed():
    parts = [(template, 1, {index + 1}) for index, template in enumerate(PARTS)]
    script = write_program([*parts, ("def @(): return 'a' in {'a', 'b', 'c'}", 1, set())], 0)
    script += "\nfrom dsm_native._values.fingerprints.fingerprint import Fingerprint"
    script += "\nprint(Fingerprint(main).digest)"
    assert int(run(script).stdout) == int(run(script).stdout)


def test_fingerprint_is_the_same_whether_a_script_is_run_or_imported():
    source = "import contextlib\n@contextlib.contextmanager\ndef main(): yield __name__"
    namespaces = [{"__name__": name} for name in ("__main__", "__mp_main__", "app")]
    for names in namespaces:
        exec(source, names)
    assert len({Fingerprint(names["main"]).digest for names in namespaces}) == 1


@pytest.mark.parametrize("is_from_index", [False, True])
def test_installed_program_counts_by_its_code_and_a_release_by_its_version(is_from_index):
    digests = []
    for number, version in (1, "1.0"), (2, "1.0"), (2, "1.1"):
        (record := Path(f"site-packages/generated-{version}.dist-info")).mkdir(0o777, True, True)
        (record / "INSTALLER").write_text("pip\n")
        if not is_from_index:
            (record / "direct_url.json").touch()
        program = load(f"__version__ = {version!r}\nN = {number}\ndef main(): return N")
        program.__file__ = os.path.abspath("site-packages/generated.py")
        digests.append(Fingerprint(partial(program.main)).digest)
    assert [digests[0] == digests[1], digests[1] == digests[2]] == [
        is_from_index,
        not is_from_index,
    ]


def test_long_chain_of_calls_needs_no_recursion():
    chain = "".join(f"def f{n}(): return f{n + 1}()\n" for n in range(3000)) + "main = f0\n"
    assert hash_main(f"{chain}f3000 = 1") != hash_main(f"{chain}f3000 = 2")


def test_rebound_name_or_argument_causes_a_build_in_the_same_process():
    program = load("N = 1\ndef main(columns): return [N, *columns]")
    for program.N, columns in (1, ["a"]), (1, ["b"]), (2, ["b"]), (None, ["b"]):
        assert dsm.open_frozen("t", build=partial(program.main, columns)) == [program.N, *columns]


def test_replaced_handler_causes_a_build_in_the_same_process():
    program = load("handlers = {'a': lambda: 1}\ndef main(): return [handlers['a']()]")
    for number, edit in enumerate(["", "handlers = {'a': lambda: 2}", "handlers['a'] = lambda: 3"]):
        exec(edit, vars(program))
        assert [dsm.open_frozen("t", build=program.main) for _ in range(2)] == [[number + 1]] * 2


def test_code_that_an_object_of_a_library_holds_does_not_count():
    source = "import logging\nlog = logging.Logger('')\nlog.addFilter(lambda _: #)\n"
    source += "def main(): log.info('')"
    assert hash_main(source.replace("#", "1")) == hash_main(source.replace("#", "2"))


def test_opening_keeps_no_data_of_the_program_alive():
    program = load("class Model: pass\nmodel = Model()\ndef main(): return [bool(model)]")
    reference = weakref.ref(program.model)
    for _ in range(2):
        dsm.open_frozen("t", build=program.main)
    del program.model
    assert reference() is None


def test_module_that_the_build_may_import_counts_without_being_imported():
    source = "def main():\n if runs.append(1): return\n from late import rules\n return [rules.N]"
    program = load(source)
    os.mkdir("late")
    Path("late/__init__.py").touch()
    Path("late/rules.py").write_text("from rates import N")
    for text, expected, builds in ("N = 1", 1, 1), ("# new\nN = 1", 1, 1), ("N = 22", 22, 2):
        Path("rates.py").write_text(text)
        for name in "late", "late.rules", "rates":
            sys.modules.pop(name, None)
        importlib.invalidate_caches()
        before = len(program.runs)
        assert [dsm.open_frozen("t", build=program.main) for _ in range(2)] == [[expected]] * 2
        assert (len(program.runs), "rates" in sys.modules) == (builds, builds > before)


def test_result_of_a_module_that_was_edited_after_its_import_is_not_current():
    program = load("def main():\n import rates\n return [rates.N]")
    Path("rates.py").write_text("N = 1")
    importlib.import_module("rates")
    Path("rates.py").write_text("N = 22")
    assert dsm.open_frozen("t", build=program.main) == [1]
    del sys.modules["rates"]
    assert dsm.open_frozen("t", build=program.main) == [22]


@pytest.mark.parametrize("is_edited_after_import", [False, True])
def test_other_version_of_python_keeps_the_file_if_the_source_matches(
    monkeypatch, is_edited_after_import
):
    source = "runs = []\ndef main():\n    runs.append(1)\n    return [%d]\n"
    Path("rates.py").write_text(source % 1)
    module = importlib.import_module("rates")
    if is_edited_after_import:
        Path("rates.py").write_text(source % 22)
    dsm.open_frozen("t", build=module.main)
    monkeypatch.setattr(bytecode, "_FLAGS_MASK", 0)  # changes the hash of all compiled code
    monkeypatch.setattr(bytecode, "_summaries", {})
    module = importlib.reload(module)
    assert dsm.open_frozen("t", build=module.main) == [22 if is_edited_after_import else 1]
    monkeypatch.delattr(linecache, "checkcache")  # the next open parses nothing
    dsm.open_frozen("t", build=module.main)
    monkeypatch.undo()
    assert len(module.runs) == is_edited_after_import


def test_only_the_folders_of_installers_mark_a_library():
    from dsm_native._values.fingerprints.program import is_installed

    folders = "site-packages", "dist-packages", "dist-packer", "my-site-packages"
    found = [is_installed("shop", f"/srv/{folder}/shop.py") for folder in folders]
    assert found == [True, True, False, False]
