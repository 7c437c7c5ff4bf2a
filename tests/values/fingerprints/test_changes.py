"""A stored function's own changes keep their earlier value, and every other change counts."""

from __future__ import annotations

import asyncio
import sys
import threading
import types

import pytest
from processes import eventually

import dsm_native as dsm
from dsm_native._values.fingerprints import changes

HEADER = "import argparse, os, random, threading\nruns = []\n"


@pytest.fixture
def start(shared, label, tmp_path, monkeypatch):
    """Return a function that stands for the start of a program."""

    def start_program(source):
        monkeypatch.setitem(sys.modules, "shop", program := types.ModuleType("shop"))
        program.memoize = dsm.memoize(label, cluster=shared)
        program.store = lambda build: dsm.open_frozen(tmp_path / build.__name__, build=build)
        exec(HEADER + source, vars(program))
        return program

    return start_program


@pytest.mark.parametrize(
    ("setup", "place"),
    [
        ("it = argparse.Namespace(vat=19)", "it.vat"),
        ("it = {'vat': 19}", "it['vat']"),
        ("class C(dict): pass\nit = C(vat=19)", "it['vat']"),
        ("it = [19]", "it[0]"),
        ("class it: vat = 19", "it.vat"),
        ("class C: vat = 19\nit = C()", "it.vat"),
        ("class C: __slots__ = 'vat',\nit = C()\nit.vat = 19", "it.vat"),
        ("it = threading.local()\nit.vat = 19", "it.vat"),
        ("os.environ['SHOP_VAT'] = '19'", "os.environ['SHOP_VAT']"),
    ],
)
def test_hit_notices_an_assigned_part(start, setup, place, monkeypatch):
    monkeypatch.setenv("SHOP_VAT", "")
    shop = start(f"{setup}\n@memoize\ndef vat(): runs.append(1); return int({place})")
    assert [shop.vat(), shop.vat()] == [19, 19]
    exec(f"{place} = '7'", vars(shop))
    assert ([shop.vat(), shop.vat()], len(shop.runs)) == ([7, 7], 2)


@pytest.mark.parametrize("place", ["it.vat", "it.tax.vat"])
@pytest.mark.parametrize("kind", ["argparse.Namespace", "type('C', (), {})"])
def test_hit_notices_an_attribute_of_an_object_that_is_passed_on(start, kind, place):
    source = f"it = {kind}()\nit.tax = {kind}()\n{place} = 19\ndef read(it): return {place}\n"
    shop = start(f"{source}@memoize\ndef vat(): runs.append(1); return read(it)")
    assert [shop.vat(), shop.vat()] == [19, 19]
    exec(f"{place} = 7", vars(shop))
    assert ([shop.vat(), shop.vat()], len(shop.runs)) == ([7, 7], 2)


@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize("argument", [int, float, lambda it: [it]])
def test_miss_after_a_change_in_place_stores_nothing_under_the_old_data(start, kind, argument):
    def call(shop, number):
        result = shop.total(argument(number))
        return result if kind == "def" else asyncio.run(result)

    source = f"FEES = [1]\n@memoize\n{kind} total(_): return sum(FEES)"
    assert call(shop := start(source), 1) == 1
    shop.FEES.append(2)
    assert [call(shop, 2), call(shop, 1), call(start(source), 2)] == [3, 3, 1]


def test_miss_notices_a_change_in_the_class_of_an_argument(start):
    shop = start("class Cart: FEES = [1]\n@memoize\ndef total(kind, _): return sum(kind.FEES)")
    assert shop.total(shop.Cart, 1) == 1
    shop.Cart.FEES.append(2)
    assert shop.total(shop.Cart, 2) == 3
    shop.Cart.FEES.pop()
    assert [shop.total(shop.Cart, 3), shop.total(shop.Cart, 2)] == [1, 1]


def test_native_field_that_gives_a_new_number_at_each_read_still_hits(start):
    source = "import datetime\nYEAR = datetime.timedelta(365)\n"
    shop = start(f"{source}@memoize\ndef days(): runs.append(1); return YEAR.days")
    assert ([shop.days(), shop.days()], shop.runs) == ([365, 365], [1])


def test_clearing_takes_the_fingerprint_again(start, monkeypatch):
    monkeypatch.setattr(changes.Watch, "_list_due", lambda *_: [])
    source = "FEES = [1]\n@memoize\ndef total(): return sum(FEES)"
    (shop := start(source)).total()
    shop.FEES.append(2)
    shop.total.cache_clear()
    assert [shop.total(), start(source).total()] == [3, 1]


def test_only_a_cheap_miss_skips_a_large_part(start, monkeypatch):
    for name in "_SMALL_S", "_CREDIT_S", "_CREDIT_SHARE":
        monkeypatch.setattr(changes, name, 0)
    monkeypatch.setattr(changes, "monotonic", lambda: shop.clock.now)
    source = "FEES = [1]\n@memoize\ndef total(seconds, _): wait(seconds); return sum(FEES)\n"
    shop = start(f"{source}clock = threading.Event()\ndef wait(n): setattr(clock, 'now', n)")
    shop.clock.now = 0
    shop.total(0, 1)
    shop.FEES.append(2)
    assert [shop.total(0, 2), shop.total(0, 1)] == [3, 1]
    assert [shop.total(60, 1), shop.total(0, 1)] == [3, 3]


@pytest.mark.parametrize(
    ("setup", "statement"),
    [
        ("count = 0", "global count; count += 1"),
        ("memo = {}", "memo[n] = len(memo)"),
        ("class C: count = 0", "C.count += 1"),
        ("model = None", "global model; model = model or {'n': [1]}; model['n']"),
        ("rng = random.Random(1)", "rng.random()"),
        ("rows = [1, 2, 3]\nturn = lambda it: it.append(it.pop(0))", "turn(rows)"),
    ],
)
def test_recursive_function_that_changes_its_data_still_hits(start, setup, statement):
    source = f"{setup}\n@memoize\ndef fib(n):\n {statement}\n runs.append(n)\n"
    source += " return n if n < 2 else fib(n - 1) + fib(n - 2)"
    first, second = start(source), start(source)
    assert [first.fib(9), first.fib(10), second.fib(10), second.fib(11)] == [34, 55, 55, 89]
    assert (len(first.runs), second.runs) == (11, [11])


def test_nested_functions_share_a_counter(start):
    source = "count = 0\n@memoize\ndef inner(n):\n global count; count += 1; runs.append(n)\n"
    source += "@memoize\ndef outer(n):\n global count; count += 1; runs.append(0)\n"
    shop = start(f"{source} inner(1), inner(n)")
    shop.outer(2), shop.outer(3), shop.inner(2), shop.outer(2)
    assert shop.runs == [0, 1, 2, 0, 3]


def test_two_builds_draw_from_one_generator(start):
    source = "rng = random.Random(%d)\ndef a(): runs.append(1); return [rng.random()]\n"
    source += "def b(): runs.append(1); return [rng.random()]\n"
    source += "found = [store(it)[0] for it in (a, b, a, b)]"
    first, same, other = (start(source % seed) for seed in (1, 1, 2))
    assert first.found == same.found != other.found
    assert [len(it.runs) for it in (first, same, other)] == [2, 0, 2]


def test_later_change_of_what_the_function_has_changed_counts(start):
    source = "args, model = argparse.Namespace(limit=None), None\ndef build():\n global model\n"
    source += " if args.limit is None: args.limit = 100\n"
    source += " model = model or argparse.Namespace(scale=1)\n return [args.limit * model.scale]\n"
    shop = start(f"{source}limit = memoize(build)")
    for edit, expected in ("", 100), ("args.limit = 5", 5), ("model.scale = 2", 10):
        exec(edit, vars(shop))
        assert [shop.limit(), shop.store(shop.build), shop.limit()] == [[expected]] * 3


def test_setting_that_a_build_assigns_counts_for_a_function_that_only_reads_it(start):
    source = "args = argparse.Namespace(vat=0)\n@memoize\ndef vat(): return args.vat\n"
    shop = start(f"{source}def build(): return [vat() for args.vat in (7, 19)]")
    assert (shop.store(shop.build), start(source).vat()) == ([7, 19], 0)


@pytest.mark.parametrize("edit", ["RATES = {'de': 7}", "RATES['de'] = 7"])
@pytest.mark.parametrize("call", ["memoize(rate)()", "store(rate)"])
@pytest.mark.parametrize("read", ["[RATES[key]]", "[RATES[it] * len(RATES) for it in RATES]"])
def test_result_is_not_stored_if_another_thread_changes_its_data(start, edit, call, read):
    def run(change):
        shop = start(source)
        shop.pause = threading.Thread(target=exec, args=(change, vars(shop)))
        return eval(call, vars(shop))

    source = "RATES = {'de': 19}\ndef rate(key='de'):\n pause.start(), pause.join()\n"
    source += f" return {read}"
    assert [run(edit), run("")] == [[7], [19]]


def test_failed_refresh_names_the_function_and_no_argument(start):
    shop = start("def user(token):\n if runs.append(1) or runs[1:]: raise KeyError(token)\n")
    user = dsm.memoize("refreshed", fresh=0.001, ttl=3600)(shop.user)
    user("secret")
    with pytest.warns(RuntimeWarning, match="a result of shop.user.*KeyError") as caught:
        eventually(lambda: user("secret") or shop.runs[1:], "the result is refreshed")
    assert "secret" not in str(caught[0].message)
