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
        self._started = []  # the list `runs` of each start

    @property
    def runs(self):
        return [it for runs in self._started for it in runs]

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
        module.runs = []
        self._started.append(module.runs)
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
def test_assigned_setting_counts_at_once(program, body):
    program.write("VAT = 1", body)
    for _ in range(2):
        assert (price := program.start())() == 1
        importlib.import_module("late_settings").VAT = 2
        assert price() == 2
    assert len(program.runs) == 2


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_module_of_a_conditional_import_counts_by_its_source(program, kind):
    def call(n):
        return price(n) if kind == "def" else asyncio.run(price(n))

    for vat in 1, 22:
        program.write(f"VAT = {vat}", "vat = 0; if n: from late_settings import VAT as vat", kind)
        price = program.start()
        assert (call(0), "late_settings" in sys.modules) == (0, False)
        assert [call(1), call(1)] == [vat] * 2
    assert len(program.runs) == 4


def test_hit_imports_no_library(program):
    program.write(f"VAT = {VARIABLE}", "import colorsys; from late_settings import VAT as vat")
    assert program.start()() == 1
    del sys.modules["colorsys"]
    assert (program.start()(), len(program.runs), "colorsys" in sys.modules) == (1, 1, False)
