"""A fingerprint covers plain data and the classes that libraries build, and no live object."""

from __future__ import annotations

import importlib
import logging
import os
import sys
import types
import weakref
from pathlib import Path

import pytest
from processes import run

import dsm_native as dsm
from dsm_native._values.fingerprints import buffers
from dsm_native._values.fingerprints.fingerprint import Fingerprint

MODULES = "generated", "models", "rates"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    for name in MODULES:
        sys.modules.pop(name, None)


def load(source):
    module = sys.modules["generated"] = types.ModuleType("generated")
    module.runs, module.dsm = [], dsm
    exec(source, vars(module))
    return module


def hash_it(source):
    return Fingerprint(load(f"{source}\ndef main(): return it").main).digest


@pytest.mark.parametrize(
    ("library", "source"),
    [
        ("array", "it = array.array('d', [#])"),
        ("collections", "it = collections.ChainMap({}, {'a': #})"),
        ("collections", "it = collections.defaultdict(list, a=[#])"),
        ("collections", "class C(dict): pass\nit = C()\nit.n = #"),
        ("collections", "class C(str): pass\nit = C()\nit.n = #"),
        ("collections", "it = [2**70 + #]"),
        ("collections", "it = {#: 0}.keys()"),
        ("dateutil.relativedelta", "it = dateutil.relativedelta.relativedelta(weekday=#)"),
        ("dsm_native", "it = dsm.freeze({'a': [{'b': #}], 'c': {1, 'a'}})"),
        ("dsm_native", "it = dsm.zeros(50_000)\nit[0] = #"),
        ("dsm_native", "it = dsm.HashTable(str)\nit.add([*'abc'], #)"),
        ("io", "it = io.StringIO('#')"),
        ("mmap", "it = mmap.mmap(-1, 9)\nit[0] = #"),
        ("os", "it = (n for n in [#])"),
        ("os", "it = [*range(200_000)]\nit[77] = -#"),
        ("numpy", "it = dsm.HashTable(int)\nit.add(range(2000), #)"),
        ("numpy", "it = dsm.HashTable(str)\nit.add(map(str, range(2000)), #)"),
        ("numpy", "it = numpy.random.default_rng(#)"),
        ("numpy", "numpy.random.seed(#)\nit = lambda: numpy.random.rand()"),
        ("random", "random.seed(#)\nit = lambda: random.choice('ab')"),
        ("numba", "N = #\nit = numba.njit(lambda: N)\nit()"),
        ("astropy.units", "it = 5 * astropy.units.Unit(['m', 'km'][# - 1])"),
        ("pandas", "it = pandas.offsets.CDay(holidays=['2024-01-0#'])"),
        ("scipy.sparse", "it = scipy.sparse.dok_array([[0, #]])"),
        ("scipy.stats", "it = scipy.stats.norm(#)"),
        ("sklearn.tree", "it = sklearn.tree.DecisionTreeRegressor().fit([[0], [1]], [0, #])"),
        ("numpy", "it = numpy.array([0, #])"),
        ("numpy", "it = numpy.zeros(2).reshape(#, -1)"),
        ("numpy", "it = (numpy.eye(4) * #)[::2, ::-1]"),
        ("numpy", "it = numpy.array([[#], None], object)"),
        ("numpy", "it = numpy.array([(1, #)], numpy.dtype('u1,f8', align=True))"),
        ("numpy", "it = numpy.array('2020-0#', 'M8[D]')"),
        ("numpy", "it = numpy.ma.array([0, 0], mask=[True, # == 1])"),
        ("numpy", "it = dsm.freeze(numpy.full(50_000, #))"),
        ("pandas", "it = pandas.DataFrame({'a': [#], 'b': ['x']})"),
        ("pandas", "it = pandas.DataFrame({'a': [1], 'b': ['#']})"),
        ("pandas", "it = pandas.DataFrame({'#': [1]})"),
        ("pandas", "it = pandas.DataFrame({'a': [1], 'b': [#], 'c': 0}).set_index(['a', 'b'])"),
        ("pandas", "it = pandas.Series(['#'], dtype='category')"),
        ("pandas", "it = pandas.Series([None, #], dtype='Int64')"),
        ("pandas", "it = pandas.date_range('2020-0#', periods=2, tz='UTC')"),
        ("pandas", "it = pandas.Categorical(['#'])"),
        ("pandas", "it = pandas.CategoricalDtype(['#'])"),
        ("pandas", "it = pandas.array([None, #])"),
        ("numpy", "it = numpy.poly1d([#, 0])"),
        ("xarray", "it = xarray.DataArray([#])"),
        ("xarray", "it = xarray.DataArray([0], {'x': [#]})"),
        ("xarray", "it = xarray.Dataset({'a': ('x', [#])})"),
        ("polars", "it = polars.DataFrame({'a': [#], 'b': ['x']})"),
        ("polars", "it = polars.Series([None, '#'])"),
        ("pyarrow", "it = pyarrow.table({'a': [#]})"),
        ("scipy.sparse", "it = scipy.sparse.csr_array([[0, #]])"),
        ("torch", "it = torch.tensor([[0, #]], dtype=torch.bfloat16).T"),
        ("torch", "it = torch.nn.Linear(1, 1, False)\ntorch.nn.init.constant_(it.weight, #)"),
        ("pydantic", "class C(pydantic.BaseModel): n: int\nit = C(n=#)"),
        ("pydantic", "class C(pydantic.BaseModel): n: int = #\nit = pydantic.TypeAdapter(list[C])"),
        ("flask", "app = flask.Flask('a')\napp.config['N'] = #\nit = lambda: app.config['N']"),
        ("wrapt", "call = wrapt.decorator(lambda f, *_: f())\nit = call(call(lambda: #))"),
        ("wrapt", "it = wrapt.decorator(lambda *_: #)(print)"),
    ],
)
def test_data_counts_by_value(library, source):
    pytest.importorskip(library)
    first, same, other = (hash_it(f"import {library}\n{source}".replace("#", it)) for it in "112")
    assert first == same != other


@pytest.mark.parametrize(
    "source",
    [
        "from flask import current_app\nit = lambda: current_app.config['VAT']",
        "import flask\nit = lambda: flask.current_app.config['VAT']",
        "def it():\n from flask import current_app\n return current_app.config.get('VAT')",
    ],
)
def test_named_setting_of_the_current_flask_application_counts(source):
    digests = []
    for rate in 1, 1, 2:
        app = pytest.importorskip("flask").Flask("shop")
        app.config.update(VAT=rate, SECRET_KEY=os.urandom(8))
        with app.app_context():
            digests.append(hash_it(source))
    assert digests[0] == digests[1] != digests[2] != hash_it(source)


def test_django_setting_that_a_helper_gets_as_a_string_counts():
    pytest.importorskip("django")
    source = "import django.conf\nsettings = django.conf.LazySettings()\nsettings.configure(N=%d)\n"
    source += "read = lambda name: getattr(settings, name)\nit = lambda: read('N')"
    assert hash_it(source % 1) == hash_it(source % 1) != hash_it(source % 2)


@pytest.mark.parametrize(
    "source",
    [
        "import queue\nit = queue.Queue(#)",
        "import sqlite3\nit = sqlite3.connect(':memory:')\nit.execute('select #')",
        "import threading\nclass C(threading.local): pass\nit = C()\nit.n = #",
        "import logging\nit = logging.StreamHandler()\nit.level = #",
        "import random\nrandom.seed(#)\ndef it(): random.seed(0); return random.random()",
    ],
)
def test_live_object_or_overwritten_seed_does_not_count(source):
    assert hash_it(source.replace("#", "1")) == hash_it(source.replace("#", "2"))


@pytest.mark.parametrize(
    ("body", "is_shared"),
    [
        ("time.sleep(n + random.SystemRandom().random())", True),
        ("return random.SystemRandom().random(), secrets.choice('ab')", True),
        ("time.sleep(n + random.random())", False),
        ("return n.sleep(random.uniform(6, 9))", False),
        ("wait = random.random(); time.sleep(wait); return n.error(wait)", False),
        ("\n if n: return random.random()\n wait = 2**n\n time.sleep(wait)", False),
        ("numpy.random.seed(0); return random.random()", False),
    ],
)
def test_global_generator_counts_wherever_its_draw_goes(body, is_shared):
    source = f"import numpy, random, secrets, time\nrandom.seed(#)\ndef it(n): {body}"
    first, same, other = (hash_it(source.replace("#", it)) for it in "112")
    assert (first == same, first == other) == (True, is_shared)


def test_named_property_of_a_live_object_counts():
    source = "import threading\nthread = threading.Thread(name='#')\nit = lambda: thread.name"
    first, same, other = (hash_it(source.replace("#", it)) for it in "112")
    assert first == same != other


def test_object_whose_state_cannot_be_read_equals_only_itself():
    program = load("import hashlib\nit = hashlib.md5(b'1')\ndef main(): return it")
    first, same = (Fingerprint(program.main).digest for _ in range(2))
    program.it = program.hashlib.md5(b"2")
    assert first == same != Fingerprint(program.main).digest


@pytest.mark.parametrize("opening", ["numpy.load('a.npy', 'r')[1:]", "dsm.open_frozen('a.frozen')"])
def test_large_mapped_file_counts_without_being_read(opening, monkeypatch):
    numpy = pytest.importorskip("numpy")
    monkeypatch.setattr(buffers, "_MAPPED_BYTES_MIN", 0)
    digests = []
    for time_ns in 1, None, 2:
        if time_ns:
            numpy.save("a.npy", numpy.zeros(9))
            os.utime("a.npy", ns=(time_ns, time_ns))
            dsm.save_frozen("a.frozen", [0])
        digests.append(hash_it(f"import numpy\nit = {opening}"))
    assert digests[0] == digests[1] != digests[2]


@pytest.mark.parametrize("ending", ["", "\nit.flags.writeable = False"])
def test_private_mapping_counts_by_its_bytes(ending, monkeypatch):
    pytest.importorskip("numpy").save("a.npy", [0] * 9)
    monkeypatch.setattr(buffers, "_MAPPED_BYTES_MIN", 0)
    source = f"import numpy\nit = numpy.load('a.npy', 'c')\nit[0] = #{ending}"
    first, same, other = (hash_it(source.replace("#", it)) for it in "112")
    assert first == same != other


@pytest.mark.parametrize(
    "link",
    [
        "[it]",
        "(it,)",
        "[it, it]",
        "types.SimpleNamespace(next=it)",
        "Frozen(it)",
        "collections.deque([it])",
    ],
)
def test_deep_data_counts_without_recursion(link):
    source = "import collections, dataclasses, types\nit = #\n"
    source += "Frozen = dataclasses.make_dataclass('Frozen', ['next'], frozen=True)\n"
    source += f"for _ in range(1500): it = {link}"
    first, same, other = (hash_it(source.replace("#", it)) for it in "112")
    assert first == same != other


def test_no_attribute_or_pickle_of_a_lazy_object_runs_its_code():
    program = load(
        "class Settings:\n def __getattr__(self, name): runs.append(name); raise KeyError\n"
        " rate = property(lambda self: runs.append('rate'))\n"
        " __class__ = property(lambda self: runs.append('class'))\n"
        "it = Settings()\ndef main(): return [1] or [it.VAT, it.vat, it.rate]\n"
        "def other(): return it.VAT, it.vat, it.rate"
    )
    Fingerprint(program.other)
    assert program.runs == []


def test_object_that_fails_as_it_is_read_raises_nothing():
    program = load(
        "import decimal\nclass Odd(decimal.Decimal):\n def __str__(self): raise OSError\n"
        "view = memoryview(b'')\nview.release()\nit = [Odd(), view, N := 1]\n"
        "def main(): return [len(it)]"
    )
    assert dsm.open_frozen("t", build=program.main) == [3]


def test_each_open_notices_a_change_in_place_but_not_that_of_the_build():
    source = "def bump(counts): counts.append(1)\ndef main(): bump(runs); return [sum(N)]"
    program = load(f"N = [1]\n{source}")
    for edit, expected, builds in (
        ("", 1, 1),
        ("", 1, 1),
        ("N[0] = 2", 2, 2),
        (source, 2, 2),
        ("N = [3]", 3, 3),
    ):
        exec(edit, vars(program))
        assert (dsm.open_frozen("t", build=program.main), len(program.runs)) == ([expected], builds)


def test_opening_keeps_no_large_data_alive():
    program = load("class Row: pass\nrows = [Row(), *range(50_000)]\nmain = lambda: [len(rows)]")
    reference = weakref.ref(program.rows[0])
    dsm.open_frozen("t", build=program.main)
    del program.rows
    assert reference() is None


@pytest.mark.parametrize(
    ("old", "new", "label"),
    [
        ("RANK = 1", "RANK = 2", "the global `RANK`"),
        ("'de': 1", "'de': 2", "the global `RATES['de']`"),
        ("return 1", "return 2", "the function `shipping`"),
        ("FEE = 1", "FEE = 2", "the global `Cart.FEE`"),
    ],
)
def test_log_names_what_has_changed(caplog, old, new, label):
    source = "RANK = 1\nRATES = {'de': 1}\nclass Cart: FEE = 1\ndef shipping(): return 1\n"
    source += "def main(): return [RANK, RATES['de'], shipping(), Cart.FEE]"
    dsm.open_frozen("t", build=load(source).main)
    with caplog.at_level(logging.INFO, "dsm_native"):
        dsm.open_frozen("t", build=load(source.replace(old, new)).main)
    assert caplog.messages[0].endswith(f"because {label} has changed")


def test_version_replaces_the_modules_of_stored_classes():
    for text, version, builds in ("", "1", 1), ("N = 1", "1", 0), ("N = 1", "2", 1):
        Path("models.py").write_text(f"class Row: pass\n{text}")
        sys.modules.pop("models", None)
        program = load("import models\ndef main(): runs.append(1); return [models.Row()]")
        dsm.open_frozen("t", build=program.main, version=version, allow_pickle=True)
        assert len(program.runs) == builds


MODEL = """
import pydantic, typing
from rates import LIMIT, Price, clean

class Line(pydantic.BaseModel):
    price: Price
    count: int = pydantic.Field(1, le=LIMIT)
    text: typing.Annotated[str, pydantic.AfterValidator(clean)]

class Order(pydantic.BaseModel):
    lines: "list[Line]"
"""
RATES = """
import pydantic, typing
LIMIT, UNUSED, Price = 5, 0, typing.Annotated[int, pydantic.Field(gt=3)]
def clean(text): return text.strip()
"""


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("\nclass Line", "# A comment.\nimport os\nclass Line", True),
        ("5, 0", "5, 1", True),
        ("Field(1", "Field(2", False),
        ("5, 0", "6, 0", False),
        ("gt=3", "gt=4", False),
        ("strip", "lower", False),
    ],
)
def test_built_class_counts_by_its_module_and_by_the_names_in_its_body(old, new, is_same):
    pytest.importorskip("pydantic")
    digests = []
    for edit in (old, old), (old, new):
        for name, text in ("models", MODEL), ("rates", RATES):
            Path(f"{name}.py").write_text(text.replace(*edit))
            sys.modules.pop(name, None)
        importlib.invalidate_caches()
        digests.append(hash_it("from models import Order as it"))
    assert (digests[0] == digests[1]) == is_same


def test_class_that_is_older_than_its_source_stores_no_result_for_the_new_one(shared):
    pytest.importorskip("pydantic")
    source = "import pydantic\nclass Rate(pydantic.BaseModel):\n    n: int = %d\n"
    Path("models.py").write_text(source % 1)
    script = f"""
import sys, time, pathlib
sys.path.insert(0, {os.getcwd()!r})
sys.dont_write_bytecode = True
import models, dsm_native as dsm
if text := %r:
    pathlib.Path(models.__file__).write_text(text)
def rate(): return models.Rate().n
print(dsm.memoize("late", cluster={shared.name!r})(rate)())
print(dsm.open_frozen({os.path.abspath("t")!r}, build=lambda: [rate()])[0])
"""
    runs = [run(script % text) for text in (source % 22, "")]
    assert [it.stdout.split() for it in runs] == [["1", "1"], ["22", "22"]], runs[0].stderr
