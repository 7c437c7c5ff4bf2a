"""`memoize` computes once for all processes, also if it is applied before a cluster exists."""

from __future__ import annotations

import asyncio
import copyreg
import datetime
import functools
import inspect
import signal
import subprocess
import sys
import time
import uuid
from contextlib import ExitStack
from decimal import Decimal
from fractions import Fraction

import hypothesis
import pytest
from children import Child
from hypothesis import strategies as st
from processes import environment, eventually, expect_line, run, started

import dsm_native as dsm
from dsm_native._native.caches.cache import call_key
from dsm_native._store.cache import variants
from dsm_native._store.cache.settings import CacheSettings

calls = []


@dsm.memoize("results")
def double(number, *, plus=0):
    """Twice the number."""
    calls.append(number)
    if number is None:
        raise ValueError("nothing")
    return [number * 2 + plus]


@dsm.memoize("results", ttl=60)
async def later(number):
    calls.append(number)
    await asyncio.sleep(0.05)
    return number


@dsm.memoize("results")
def kind(value):
    calls.append(value)
    return type(value).__name__


@pytest.fixture(autouse=True)
def _reset_calls(shared):
    calls.clear()
    shared.cache("results").clear()


def test_a_result_is_computed_once():
    assert [double(2), double(2), double(2, plus=1), double(number=2)] == [[4], [4], [5], [4]]
    assert calls == [2, 2]
    double(2).append("mine")
    assert double(2) == [4]
    assert double.__wrapped__(2) == [4]
    assert double.__doc__ == "Twice the number."
    before = double.cache_info()
    double(2), double(3)
    after = double.cache_info()
    assert (after.hits - before.hits, after.misses - before.misses) == (1, 1)
    assert after.currsize == 3


def test_other_processes_share_the_result():
    double(2)
    with Child(lambda send: send((double(2), len(calls)))) as child:
        assert child.receive() == ([4], 1)


def test_arguments_are_distinguished_by_value():
    given = [1, True, 1.0, "1", b"1", (1,), [1], {1: 2}, None]
    assert [kind(one) for one in given * 2] == [type(one).__name__ for one in given * 2]
    assert len(calls) == len(given)


def test_errors_are_not_cached():
    for _ in range(2):
        with pytest.raises(ValueError, match="nothing"):
            double(None)
    assert len(calls) == 2


def test_any_error_and_any_int_is_passed_on():
    @dsm.memoize("results")
    def first(count):
        return next(iter(range(count)))

    assert first(10**5000) == 0
    with pytest.raises(StopIteration):
        first(0)


def test_process_local_result_is_never_stale():
    for count in (1, 2):
        assert [kind(1) for _ in range(5)] == ["int"] * 5
        assert len(calls) == count
        with Child(lambda send: send(kind.cache_clear())) as child:
            child.receive()


def test_clearing_affects_only_one_function():
    double(2)
    asyncio.run(later(3))
    double.cache_clear()
    double(2)
    asyncio.run(later(3))
    assert calls == [2, 3, 2]


def test_concurrent_coroutines_share_one_computation(monkeypatch):
    # Only the result can end a wait, because the wait for a loader outlasts the test.
    monkeypatch.setattr(CacheSettings, "load_timeout", 3600)

    @dsm.memoize("unhurried")
    async def compute(number):
        calls.append(number)
        while calls.count("asked") < 5:
            await asyncio.sleep(0)
        return number

    async def ask():
        calls.append("asked")
        return await compute(1)

    async def gather_calls():
        return await asyncio.gather(*(ask() for _ in range(5)))

    assert asyncio.run(gather_calls()) == [1] * 5
    assert calls.count(1) == 1


def test_memoized_function_continues_in_the_next_cluster():
    """The first one was stopped by its owner, another process."""
    source = """
import dsm_native as dsm, sys
@dsm.memoize("results")
def double(number): return 2 * number
first = dsm.attach(sys.argv[1])
print(double(1), double(1), flush=True)
input()
with dsm.Cluster(1, stripes=64): print(double(1), double(1), flush=True)
"""
    with ExitStack() as stack:
        with dsm.Cluster(1, stripes=64) as first:
            child = stack.enter_context(started(source, first.name))
            expect_line(child, "2 2")
        child.stdin.write("go on\n")
        child.stdin.flush()
        expect_line(child, "2 2")


SCRIPT = """
import dsm_native as dsm


@dsm.memoize("squares")
def square(number):
    print(number, flush=True)
    return number**2


with dsm.Cluster(1) as cluster:
    square(2)
    print(cluster.map(square, [2, 3, 3]), square(3))
"""


def test_a_scripts_function_runs_in_tasks():
    """The function is pickled by value, and shares its results with the workers."""
    ran = run(SCRIPT)
    assert ran.stdout.splitlines() == ["2", "3", "[4, 9, 9] 9"], ran.stderr


def test_error_without_a_cluster_names_the_remedy():
    ran = run(
        "import dsm_native as dsm\n"
        "@dsm.memoize('results')\n"
        "def f(): pass\n"
        "try: f()\n"
        "except dsm.UsageError as error: print(error)"
    )
    assert "call dsm.open(...) first" in ran.stdout, ran.stderr


@pytest.mark.parametrize("function", [lambda: 1, functools.partial(print, 1)])
def test_functions_without_a_name_are_refused(function):
    with pytest.raises(dsm.UsageError, match="define it with `def`"):
        dsm.memoize("results")(function)


def test_equal_arguments_share_a_result_however_they_were_built():
    word, circle = "a word", []
    circle.append(circle)
    for one, other in [
        ([word, word], [word, " ".join(word.split())]),
        ({0, 8}, {8, 0}),
        ("x" * 100_000, "x" * 100_000),
        (circle, circle),
    ]:
        calls.clear()
        assert kind(one) == kind(other)
        assert len(calls) == 1


def test_functions_of_one_definition_have_results_of_their_own():
    def times(factor):
        @dsm.memoize("results")
        def multiplied(number):
            return factor * number

        return multiplied

    assert [times(2)(7), times(3)(7)] == [14, 21]
    rounded = [dsm.memoize("results")(Fraction(n).limit_denominator)(1) for n in (2, 3)]
    assert rounded == [2, 3]


def test_the_number_of_results_can_be_bounded():
    few = dsm.memoize("few", maxsize=5)(double.__wrapped__)
    assert [few(number) for number in range(20)][-1] == few(19) == [38]
    assert few.cache_info() == (1, 20, 5, 5)


def test_several_arguments_keep_their_types():
    @dsm.memoize("results")
    def written(*given):
        return repr(given)

    for given in [(), (None,), (1, 2), ((1, 2),), (True, 2), (1.0, 2), (1, None), ("1", 2)] * 3:
        assert written(*given) == repr(given)


def enclosing(held, read=repr):
    @dsm.memoize("results")
    def recursing(again=True):
        calls.append(again)
        return recursing(False) if again else read(late)

    late = held
    return recursing


def test_closures_are_distinguished_by_their_variables():
    given = [[1], [2], {"a": 1}, Fraction(1, 2), Fraction(1, 3), time, asyncio]
    assert [enclosing(one)() for one in given * 2] == [*map(repr, given * 2)]
    assert len(calls) == 2 * len(given)  # equal ones share
    assert [enclosing(3, read)() for read in (lambda n: n + 1, lambda n: n - 1)] == [4, 2]


def test_incomparable_values_never_share_a_result():
    assert [enclosing(memoryview(text), bytes)() for text in (b"a", b"b")] == [b"a", b"b"]


def test_one_result_can_be_invalidated():
    double(1), double(2), double(2, plus=1)
    double.cache_invalidate(2)
    double(1), double(2), double(2, plus=1)
    assert calls == [1, 2, 2, 2]


class Cart:
    """Equal to every cart, although their pickles differ."""

    def __init__(self, loaded=None):
        self.loaded = loaded

    def __eq__(self, other):
        return type(other) is Cart

    __hash__ = None


@pytest.mark.parametrize(
    "equal",
    [
        [1, 1.0, True, Fraction(1), signal.Signals(1)],
        [0, -0.0, False],
        [(1, ["a", 2.0]), (True, ["a", 2])],
        [Decimal("1.0"), Decimal("1.00")],
        [{"a": 1, "b": 2}, {"b": 2, "a": 1}],
        [Cart(), Cart("customer")],
        [(1,) * 9, (1.0,) * 9],
        [uuid.UUID(int=1), uuid.UUID(int=1, is_safe=uuid.SafeUUID.safe)],
    ],
)
@pytest.mark.parametrize("key", [None, lambda value: (value,)])
def test_invalidation_drops_the_results_of_equal_arguments(equal, key):
    function = dsm.memoize("results", key=key)(kind.__wrapped__)
    for dropped in equal:
        [*map(function, equal)]
        calls.clear()
        function.cache_invalidate(dropped)
        [*map(function, equal)]
        assert len(calls) == len(equal)


def test_invalidation_of_simple_arguments_leaves_the_other_results():
    @dsm.memoize("results")
    def show(value, factor=1):
        calls.append(value)

    given = [(2,), (2, 1.0), (3,), ((2, "a"),), ("x" * 300,), (datetime.date(2026, 1, 2),)]
    for dropped, expected in ((2,), [2, 2]), (((2.0, "a"),), [(2, "a")]):
        [show(*it) for it in given]
        calls.clear()
        show.cache_invalidate(*dropped)
        [show(*it) for it in given]
        assert calls == expected


def test_key_of_an_enum_member_does_not_depend_on_its_pickle(monkeypatch):
    kind(uuid.SafeUUID.safe)
    monkeypatch.setitem(copyreg.dispatch_table, uuid.SafeUUID, lambda it: (str, (it.name,)))
    kind(uuid.SafeUUID.safe)
    assert len(calls) == 1


def bind_all(a, b=1, /, c=(0.0,), *rest, d=True, **named):
    calls.append(None)
    return repr((a, b, c, rest, d, sorted(named.items())))


def bind_some(a, b=1, *, d=0.0):
    calls.append(None)
    return repr((a, b, d))


VALUES = st.sampled_from([1, True, 0.0, -0.0, (0.0,), (-0.0,), "_"])
CALLS = st.tuples(st.lists(VALUES, max_size=4), st.dictionaries(st.sampled_from("abcd"), VALUES))


@pytest.mark.parametrize("function", [bind_all, bind_some])
@hypothesis.settings(max_examples=30, derandomize=True)
@hypothesis.given(st.lists(CALLS, min_size=10, max_size=30))
def test_calls_share_a_result_exactly_if_they_bind_alike(function, spellings):
    (memoized := dsm.memoize("results")(function)).cache_clear()
    known = set()
    for arguments, named in spellings:
        try:
            expected = function(*arguments, **named)
        except TypeError:
            with pytest.raises(TypeError):
                memoized(*arguments, **named)
            continue
        calls.clear()
        assert memoized(*arguments, **named) == expected
        assert len(calls) == (expected not in known)
        known.add(expected)


def test_defaults_below_a_decorator_are_not_guessed():
    @dsm.memoize("results")
    @functools.wraps(bind_some)
    def with_first(*arguments, **named):
        return bind_some(0, *arguments, **named)

    assert [with_first(5), with_first(5, d=1)] == ["(0, 5, 0.0)", "(0, 5, 1)"]
    assert inspect.signature(with_first) == inspect.signature(bind_some)
    with pytest.raises(TypeError):
        with_first(5, 1)


def define(source, **names):
    names |= {"__name__": "shop", "dsm": dsm, "calls": calls}
    exec(source, names)
    return names


def test_replaced_table_of_handlers_counts_at_once():
    source = "@dsm.memoize('results')\ndef price(): return RULES['a']()\nRULES = {'a': lambda: 1}"
    assert (shop := define(source))["price"]() == 1
    exec("RULES = {'a': lambda: 2}", shop)
    assert shop["price"]() == 2


SHOP = """
def shipping(): return 5
class Cart:
    RATE = 1
@dsm.memoize("results", version=VERSION)
def price(net, rebate=0):
    calls.append(net)
    return net - rebate + TAX + shipping() * Cart.RATE
"""


@pytest.mark.parametrize(
    "edit",
    [
        "TAX = 8",
        "def shipping(): return 6",
        "shipping.__code__ = (lambda: 6).__code__",
        "Cart.RATE = 1.2",
    ],
)
@pytest.mark.parametrize(("version", "expected"), [(None, 113), ("1", 112)])
def test_later_definition_counts_at_once_unless_there_is_a_version(edit, version, expected):
    shop = define(SHOP, TAX=7, VERSION=version)
    assert [shop["price"](100) for _ in range(3)] == [112] * 3
    exec(edit, shop)
    assert shop["price"](100) == expected
    assert define(SHOP, TAX=7, VERSION=version)["price"](100) == 112
    assert len(calls) == 1 + (version is None)


def test_later_value_of_a_closure_variable_counts_at_once():
    @dsm.memoize("results")
    def price(net):
        return net + tax

    prices = []
    for tax in 7, 7, 19:  # noqa: B007 - `price` reads it
        prices.append(price(100))
    assert prices == [107, 107, 119]


def test_another_version_has_its_own_results():
    prices = [define(SHOP, TAX=7, VERSION=version)["price"](1) for version in "121"]
    assert (prices, calls) == ([13] * 3, [1, 1])
    with pytest.raises(dsm.ArgumentTypeError, match="version"):
        dsm.memoize("results", version=1)


@pytest.mark.parametrize("count", [3, variants.VARIANTS_MAX + 2])
def test_invalidation_reaches_a_call_under_every_fingerprint(count):
    source = SHOP.replace("price", name := f"price{count}")
    prices = [define(source, TAX=tax, VERSION=None)[name] for tax in range(count)]
    for drop, expected in (
        (lambda: None, [100, 200]),
        (lambda: prices[0].cache_invalidate(net=100, rebate=0), [100]),
        (prices[0].cache_clear, [100, 200]),
    ):
        calls.clear()
        drop()
        assert [price(100) + price(200) for price in prices] == [*range(310, 310 + 2 * count, 2)]
        assert calls == expected * count


class Order:
    FEE = 1

    @dsm.memoize("results")
    def total(self):
        calls.append(None)
        return self.FEE


def test_class_of_an_argument_counts_and_is_reached_by_an_invalidation(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Order, "FEE", 2)
        assert Order().total() == 2
    assert [Order().total(), Order().total(), len(calls)] == [1, 1, 2]
    Order.total.cache_invalidate(Order())
    monkeypatch.setattr(Order, "FEE", 2)
    assert [Order().total(), len(calls)] == [2, 3]


def test_a_key_function_leaves_arguments_out():
    @dsm.memoize("results", key=lambda connection, user: user)
    def name_of(connection, user):
        calls.append(user)
        return f"user {user}"

    assert name_of(memoryview(b"1"), 7) == name_of(memoryview(b"2"), user=7) == "user 7"
    assert name_of(None, 8) == "user 8"
    name_of.cache_invalidate(None, 7)
    name_of(None, 7)
    assert calls == [7, 8, 7]


@hypothesis.given(
    st.lists(
        st.integers() | st.floats() | st.none() | st.text(st.characters(max_codepoint=130)),
        max_size=5,
    )
)
def test_native_keys_are_the_calls_as_written(arguments):
    for prefix in ("f@1", "f" * 230):
        written = f"{prefix}{tuple(arguments)}"
        key = call_key(prefix, tuple(arguments))
        assert key is None or (key == written and len(key) <= 240)
    assert call_key("f", (-(1 << 63), "a b", None)) == f"f({-(1 << 63)}, 'a b', None)"


SIMPLE = st.integers() | st.none() | st.booleans() | st.text("ab' é", max_size=4)


@hypothesis.given(st.lists(SIMPLE, max_size=2), st.dictionaries(st.text("abé", max_size=3), SIMPLE))
def test_native_keys_with_keywords_are_the_calls_as_written(arguments, named):
    for prefix in ("f@1", "f" * 220):
        written = f"{prefix}{tuple(arguments)}{sorted(named.items()) if named else ''}"
        key = call_key(prefix, tuple(arguments), named)
        assert key is None or (key == written and len(key) <= 240)
    assert call_key("f", (), {"b": True, "a": "x"}) == "f()[('a', 'x'), ('b', True)]"


def test_calls_that_differ_only_in_keywords_or_types_have_their_own_results(cluster):
    runs = []

    @dsm.memoize("keywords", cluster=cluster)
    def show(*arguments, **named):
        runs.append(1)
        return repr((arguments, sorted(named.items())))

    calls = [((1,), {}), ((True,), {}), ((1.0,), {}), (("a", 1), {}), ((), {"a": 1})]
    calls += [((), {"a": True}), ((), {"b": 1}), ((1,), {"a": 1}), ((), {"a": 1, "b": 2})]
    for arguments, named in calls * 4:
        assert show(*arguments, **named) == repr((arguments, sorted(named.items())))
    assert show(b=2, a=1) == show(a=1, b=2)
    assert len(runs) == len(calls)
    show.cache_invalidate(b=2, a=1)
    show(a=1, b=2)
    assert len(runs) == len(calls) + 1


def test_a_process_local_result_expires():
    @dsm.memoize("results", ttl=0.05)
    def number(_key):
        calls.append(None)
        return len(calls)

    first = [number(1) for _ in range(3)][-1]
    eventually(lambda: number(1) > first, "it is computed again")


WORKERS_SCRIPT = """
import os, sys
import dsm_native as dsm
import dsm_native.mp as mp

@dsm.memoize("pids", cluster={name!r})
def find_pid(number):
    return os.getpid()

def map_in_workers():
    if sys.argv[1] == "joblib":
        from joblib import Parallel, delayed
        return Parallel(2)(map(delayed(find_pid), range(4)))
    with mp.get_context(sys.argv[1]).Pool(2) as pool:
        return pool.map(find_pid, range(4))

if __name__ == "__main__":
    for start in (lambda name: dsm.Cluster(nodes=1, name=name), dsm.open):
        with start({name!r}):  # joblib's workers outlive the first cluster
            pids = map_in_workers()
            assert os.getpid() not in pids
            assert [*map(find_pid, range(4))] == pids
"""


@pytest.mark.parametrize("workers", ["forkserver", "joblib"])
def test_workers_that_are_not_forked_attach_to_the_named_cluster(workers, name, tmp_path):
    (script := tmp_path / "script.py").write_text(WORKERS_SCRIPT.format(name=name))
    command = [sys.executable, script, workers]
    ran = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=100)
    assert (ran.returncode, ran.stderr) == (0, "")


def test_named_cluster_that_is_not_running_is_not_started(name):
    with pytest.raises(dsm.UsageError, match="it is not running"):
        dsm.memoize("results", cluster=name)(abs)(-1)


def test_equal_tensors_share_a_result(nodeless):
    torch = pytest.importorskip("torch")
    numbers = torch.arange(4.0)
    tensors = numbers, numbers.clone(), numbers[:2], numbers[2:], numbers + 1, numbers.bfloat16()

    @dsm.memoize("totals", cluster=nodeless)
    def total(tensor):
        return int(tensor.sum())

    assert [*map(total, tensors)] == [6, 6, 1, 5, 10, 6]
    assert [*map(total, (numbers[::2], numbers[3], numbers[:0]))] == [2, 3, 0]
    assert total.cache_info().currsize == 8
