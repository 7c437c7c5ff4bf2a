"""A memoized result follows the data of a module that its function imports as it runs."""

from __future__ import annotations

import asyncio
import importlib
import sys
import types

import pytest

import dsm_native as dsm

VARIABLE = "int(__import__('os').environ['LATE_VAT'])"
HELPER = "import late_settings as s\ncalls = 0\ndef vat():\n global calls; calls += 1; return s.VAT"
MODULES = "late_settings", "late_helper"


class Program:
    """Each `start` stands for a new process with the same code."""

    def __init__(self, cluster, folder, monkeypatch, label):
        self._folder, self._monkeypatch = folder, monkeypatch
        self._memoize = dsm.memoize(label, cluster=cluster)
        self.runs = []

    def write(self, settings, body, kind="def"):
        for name, text in zip(MODULES, (settings, HELPER), strict=True):
            (self._folder / f"{name}.py").write_text(text)
        importlib.invalidate_caches()
        lines = "".join(f"    {line}\n" for line in body.split("; "))
        self._source = f"{kind} price(n=0):\n{lines}    runs.append(1)\n    return vat\n"

    def start(self, vat=1):
        self.stop()
        self._monkeypatch.setenv("LATE_VAT", str(vat))
        module = types.ModuleType("late_program")
        module.runs = self.runs
        exec(self._source, vars(module))
        return self._memoize(module.price)

    def stop(self):
        for name in MODULES:
            sys.modules.pop(name, None)


@pytest.fixture
def program(shared, tmp_path, monkeypatch, label):
    monkeypatch.syspath_prepend(tmp_path)
    yield (program := Program(shared, tmp_path, monkeypatch, label))
    program.stop()


@pytest.mark.parametrize(
    ("settings", "body"),
    [
        (f"VAT = {VARIABLE}", "import late_settings; vat = late_settings.VAT"),
        (f"VAT = {VARIABLE}", "from late_settings import VAT as vat"),
        (f"VAT = {VARIABLE}", "import late_settings as s; vat = getattr(s, 'vat'.upper())"),
        (f"VAT = {VARIABLE}", "from late_helper import vat; vat = vat()"),
        (f"R = {{}}\nR.update(a={VARIABLE})", "from late_settings import R; vat = R['a']"),
        (f"class C:\n VAT = {VARIABLE}", "from late_settings import C; vat = C.VAT"),
        (f"def f(n={VARIABLE}): return n", "import late_settings; vat = late_settings.f()"),
        (f"VAT = {VARIABLE}\nN = 0", "import late_settings as s; s.N += 1; vat = s.VAT"),
        (f"VAT = {VARIABLE}\nL = []", "import late_settings as s; s.L.append(1); vat = s.VAT"),
        (f"VAT = {VARIABLE}", "import late_settings as s; o = lambda: 0; o.VAT = vat = s.VAT"),
    ],
)
def test_computed_setting_counts_and_an_equal_one_shares_the_result(program, settings, body):
    program.write(f"{settings}\nSTARTED = __import__('time').monotonic_ns()", body)
    if "getattr" in body:  # any variable may be read
        program.write(settings, body)
    for vat in 1, 2, 1:
        price = program.start(vat)
        assert [price(), price()] == [vat, vat]
    assert len(program.runs) == 2


@pytest.mark.parametrize(
    "body", ["from late_settings import VAT as vat", "import late_helper as h; vat = h.vat()"]
)
def test_literal_setting_needs_no_import_until_the_program_assigns_it(program, body):
    program.write("import logging\nlog = logging.getLogger()\nVAT = 1", body)
    assert [(price := program.start())(), price(), program.start()()] == [1, 1, 1]
    assert (len(program.runs), "late_settings" in sys.modules) == (1, False)
    for price in program.start(), program.start():
        price()
        importlib.import_module("late_settings").VAT = 2
        assert price() == 2
        importlib.import_module("late_settings").VAT = 3
        assert price() == 3
    assert len(program.runs) == 3


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_conditional_import_runs_only_in_the_call_that_needs_it(program, kind):
    def call(n):
        return price(n) if kind == "def" else asyncio.run(price(n))

    program.write(f"VAT = {VARIABLE}", "vat = 0; if n: from late_settings import VAT as vat", kind)
    for vat in 1, 2:
        price = program.start(vat)
        assert (call(0), "late_settings" in sys.modules) == (0, False)
        assert [call(1), call(1), call(1)] == [vat] * 3
    assert len(program.runs) == 1 + 2 * 2  # the call that imports the module is not stored


@pytest.mark.parametrize(
    ("body", "is_imported"),
    [
        ("import colorsys; from late_settings import VAT as vat; colorsys.ONE_THIRD", False),
        ("from colorsys import ONE_THIRD as t; from late_settings import VAT as vat; t + 1", False),
        ("from late_settings import VAT as vat; import colorsys", False),
        ("import colorsys; from late_settings import VAT as vat", True),
    ],
)
def test_hit_imports_a_library_only_for_its_effects_on_a_setting(program, body, is_imported):
    program.write(f"VAT = {VARIABLE}", body)
    assert program.start()() == 1
    del sys.modules["colorsys"]
    assert (program.start()(), len(program.runs), "colorsys" in sys.modules) == (1, 1, is_imported)


def test_arithmetic_and_a_pattern_count_as_literals(program):
    body = "n += 1; import late_settings as s; vat = len(s.WORD.findall('a b')) * s.DAY"
    program.write("import re\nWORD = re.compile('[a-z]')\nDAY = 24 * 3600", body)
    assert [program.start()(), (price := program.start())()] == [2 * 86400] * 2
    assert "late_settings" not in sys.modules
    settings = importlib.import_module("late_settings")
    assert (price(), len(program.runs)) == (2 * 86400, 1)
    settings.WORD = settings.re.compile("a")
    assert price() == 86400
