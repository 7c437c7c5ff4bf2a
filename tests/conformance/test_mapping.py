"""The mapping interface behaves alike on every kind of region and cache."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import MutableMapping

import numpy as np
import pytest
from mapping_kinds import kinds_with

import dsm_native as dsm

KEYS = ["a", "", "é", b"a", 0, -1, 1 << 70, 2.5, None, ("a", 1), ()]
VALUES = [None, False, 0, -(1 << 63), 1 << 70, 1.5, "", "é" * 3000, b"", b"x" * 70_000]
VALUES += [bytearray(b"x"), (1, [2]), {"b": 1, "a": {2}}, frozenset({1}), 1j]


def outcome(call, mapping):
    try:
        return call(mapping)
    except KeyError:
        return KeyError


def test_random_calls_agree_with_a_dict(mapping):
    seed = 30
    print("seed", seed)
    chance, model = random.Random(seed), {}
    calls = [
        lambda m: m.__setitem__(key, value),
        lambda m: m.update({key: value}, extra=value),
        lambda m: m.setdefault(key, value),
        lambda m: m.__delitem__(key),
        lambda m: m.pop(key),
        lambda m: m.pop(key, "default"),
        lambda m: m[key],
        lambda m: m.get(key),
        lambda m: m.get(key, "default"),
        lambda m: (key in m, key in m.keys(), (key, value) in m.items()),  # noqa: SIM118
        lambda m: (len(m), bool(m), len(m.items()), value in m.values()),
        lambda m: (set(m), dict(m.items()), sorted(map(repr, m.values()))),
    ]
    for step in range(120):
        key, value = chance.choice(KEYS), chance.choice([None, 0, "text", [step]])
        call = calls[step % len(calls)]
        assert outcome(call, mapping) == outcome(call, model), (step, key, value)
    assert mapping == model
    while model:
        key, value = mapping.popitem()
        assert model.pop(key) == value
    with pytest.raises(KeyError):
        mapping.popitem()


def test_an_absent_key_is_absent_for_every_call(mapping):
    assert isinstance(mapping, dsm.Region)
    assert isinstance(mapping, MutableMapping)
    for call in (mapping.__getitem__, mapping.get_versioned, mapping.delete, mapping.pop):
        with pytest.raises(dsm.KeyNotFoundError):
            call("absent")
    assert mapping.get_many(iter(["absent"] * 2), 7) == [7, 7]
    assert mapping.pop("absent", default=7) == 7
    assert (len(mapping), list(mapping), "absent" in mapping) == (0, [], False)


def test_equal_keys_are_one_key_and_other_types_are_refused(mapping):
    mapping[1] = "one"
    assert mapping.get_many([1.0, True, np.int64(1), "1"]) == ["one", "one", "one", None]
    with pytest.raises(dsm.KeyTypeError):
        mapping[[1]] = 2
    assert [1] not in mapping
    assert len(mapping) == 1


def test_a_value_comes_back_as_it_was_stored(mapping):
    mapping.put_many(enumerate(VALUES))
    items = dict(mapping.items())
    for key, (value, together) in enumerate(zip(VALUES, mapping.get_many(range(99)), strict=False)):
        for found in (mapping[key], mapping.get_versioned(key)[0], items[key], together):
            assert repr(found) == repr(value)


def test_a_stored_value_is_a_private_copy(mapping, kind):
    value = {"list": [1], "array": np.asfortranarray(np.arange(6000.0).reshape(2, -1))}
    mapping["value"] = value
    value["list"].append(2)
    if kind != "live":
        mapping["value"]["array"][0, 0] = 7
    found = mapping["value"]
    assert (found["list"], found["array"][0, 0]) == ([1], 0)
    assert found["array"].flags.f_contiguous


def reusing(count=40):
    value = [0]
    for value[0] in range(count):
        yield value[0], value


class WithItems:
    items = staticmethod(reusing)


class WithKeys:
    def __init__(self):
        self.value = [0]

    def keys(self):
        return range(40)

    def __getitem__(self, key):
        self.value[0] = key
        return self.value


def zipped():
    return zip(range(40), (value for _key, value in reusing()), strict=True)


SOURCES = [reusing, WithItems, WithKeys, zipped, lambda: enumerate(v for _, v in reusing())]


@pytest.mark.parametrize("method", ["put_many", "update"])
def test_a_source_may_reuse_its_value(mapping, method):
    for source in SOURCES:
        mapping.put_many(dict.fromkeys([0, 17, 39]))
        getattr(mapping, method)(source())
        assert dict(mapping.items()) == {key: [key] for key in range(40)}, source


@kinds_with("transactions")
def test_a_source_may_reuse_its_value_in_a_transaction(mapping):
    for source in SOURCES:
        mapping.clear()
        with mapping.transaction() as transaction:
            transaction.update(source())
            transaction.update((word, transaction.get(word, 0) + 1) for word in "aba")
        assert dict(mapping.items()) == {"a": 2, "b": 1} | {key: [key] for key in range(40)}


def test_a_generator_reads_the_items_that_it_has_yielded(mapping):
    mapping.update((word, mapping.get(word, 0) + 1) for word in "abaabc")
    assert dict(mapping.items()) == {"a": 3, "b": 2, "c": 1}
    mapping.update((word, index) for index, word in enumerate("xyxy") if word not in mapping)
    assert mapping.get_many("xy") == [0, 1]


def test_a_generator_writes_after_the_items_that_it_has_yielded(mapping):
    def items():
        yield from {"a": 1, "b": 1}.items()
        mapping["a"] = 2
        del mapping["b"]

    mapping.put_many(items())
    assert dict(mapping.items()) == {"a": 2}


def test_the_last_of_repeated_keys_wins(mapping):
    mapping.put_many([("a", 1), ("b", 2), ("a", 3)])
    assert dict(mapping.items()) == {"a": 3, "b": 2}


def test_items_before_an_error_stay_stored(mapping):
    def failing():
        yield "a", 1
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        mapping.put_many(failing())
    with pytest.raises(dsm.KeyTypeError):
        mapping.put_many([("b", 2), ([], 3), ("c", 4)])
    assert dict(mapping.items()) == {"a": 1, "b": 2}


def test_versions_grow_and_end_waits(mapping):
    first = mapping.put("a", 1)
    second = mapping.put("a", 2)
    assert 0 < first < second
    assert mapping.get_versioned("a") == (2, second)
    assert mapping.wait("a", newer_than=first, timeout=60) == (2, second)
    assert asyncio.run(mapping.wait_async("a", newer_than=0, timeout=60)) == (2, second)
    for key, version in (("a", second), ("a", None), ("b", 0), ("b", None)):
        with pytest.raises(dsm.WaitTimeoutError):
            mapping.wait(key, newer_than=version, timeout=0.001)
    del mapping["a"]
    assert mapping.wait("a", newer_than=second, timeout=60) == (None, 0)
    assert mapping.put("a", 3) > second


@kinds_with("versions")
def test_a_conditional_write_needs_the_current_version(mapping):
    first = mapping.put("a", 1, if_version=0)
    second = mapping.put("a", 2, if_version=first)
    for stale in (0, first):
        with pytest.raises(dsm.VersionConflictError) as caught:
            mapping.put("a", 3, if_version=stale)
        assert caught.value.version == second
        with pytest.raises(dsm.VersionConflictError):
            mapping.delete("a", if_version=stale)
    assert mapping["a"] == 2
    mapping.delete("a", if_version=second)
    with pytest.raises(dsm.VersionConflictError):
        mapping.put("a", 3, if_version=second)
    assert mapping.put("a", 4, if_version=0) > second


@kinds_with("versions")
def test_apply_runs_again_after_another_write(mapping):
    def double(value):
        if value == 2:
            mapping["a"] = 10
        return 2 * value

    with pytest.raises(dsm.KeyNotFoundError):
        mapping.apply("a", double)
    assert mapping.apply("a", double, default=1) == mapping.get_versioned("a")
    with pytest.raises(ZeroDivisionError):
        mapping.apply("a", lambda value: value / 0)
    assert mapping.apply("a", double)[0] == mapping["a"] == 20


@kinds_with(without="versions")
def test_a_region_without_an_order_refuses_conditions(mapping):
    with pytest.raises(dsm.UsageError):
        mapping.put("a", 1, if_version=0)
    with pytest.raises(dsm.UsageError):
        mapping.apply("a", abs, default=1)
    assert not mapping


def check_amounts(add):
    assert [add(), add(2), add(delta=3), add(delta=0)] == [1, 3, 6, 6]


@kinds_with("counters")
def test_add_takes_an_amount(mapping):
    check_amounts(lambda *amount, **named: mapping.add("n", *amount, **named))
    mapping["text"] = "1"
    for key, amount in (("text", 1), ("n", 1.0)):
        with pytest.raises(dsm.ValueTypeError):
            mapping.add(key, amount)
    assert dict(mapping.items()) == {"n": 6, "text": "1"}


@kinds_with("transactions")
def test_add_takes_an_amount_in_a_transaction(mapping):
    with mapping.transaction() as transaction:
        check_amounts(lambda *amount, **named: transaction.add("n", *amount, **named))
    assert mapping["n"] == 6


def test_a_named_counter_takes_an_amount(shared):
    check_amounts(shared.counter("amounts").add)


@kinds_with("versions", without="cache")
def test_a_counter_of_a_region_refuses_to_overflow(mapping):
    mapping["n"] = (1 << 63) - 1
    with pytest.raises(dsm.CounterOverflowError):
        mapping.add("n")
    assert mapping["n"] == (1 << 63) - 1


@kinds_with("cache")
def test_a_counter_of_a_cache_grows_beyond_64_bits(mapping):
    mapping["n"] = (1 << 63) - 1
    assert mapping.add("n") == mapping["n"] == 1 << 63


@kinds_with("views")
def test_a_view_keeps_its_value(mapping):
    mapping["a"] = np.arange(5000)
    view = mapping.view("a")
    mapping["a"] = b"other"
    assert view.sum() == sum(range(5000))
    assert bytes(mapping.view("a")) == b"other"
    with pytest.raises(dsm.KeyNotFoundError):
        mapping.view("absent")


@kinds_with("transactions")
def test_a_transaction_commits_all_or_nothing(mapping):
    mapping.update(a=1, b=2)

    def move(transaction, fails):
        transaction["c"] = transaction.pop("a") + transaction.setdefault("b", 9)
        assert (transaction.get("a"), "a" in transaction, transaction["c"]) == (None, False, 3)
        return 1 / (not fails)

    with pytest.raises(ZeroDivisionError):
        mapping.transact(lambda transaction: move(transaction, True))
    assert dict(mapping.items()) == {"a": 1, "b": 2}
    assert mapping.transact(lambda transaction: move(transaction, False)) == 1
    assert dict(mapping.items()) == {"b": 2, "c": 3}


def test_an_invalid_option_is_refused_and_changes_nothing(mapping):
    mapping["a"] = 1
    writes = [
        ("put", "a", 2),
        ("put_many", {"a": 2}),
        ("delete", "a"),
        ("add", "a"),
        ("apply", "a", lambda value: 2),
        ("wait", "a"),
    ]
    reads = [("get", "a"), ("get_versioned", "a"), ("get_many", ["a"]), ("view", "a")]
    reads += [("pop", "a"), ("setdefault", "a"), ("keys",), ("values",), ("items",)]
    for calls, option in (
        (writes + reads, {"consistency": "strnog"}),
        (writes, {"timeout": -1}),
        ([("put", "a", 2), ("delete", "a")], {"if_version": -1}),
    ):
        for method, *arguments in calls:
            print(method, option)
            with pytest.raises(dsm.UsageError):
                getattr(mapping, method)(*arguments, **option)
    for method, *arguments in writes + reads:
        with pytest.raises(TypeError):
            getattr(mapping, method)(*arguments, unknown=1)
    assert dict(mapping.items()) == {"a": 1}


def test_a_source_may_reuse_its_value_in_a_backing_store(tmp_path):
    store = dsm.stores.SQLite(tmp_path / "store.db")
    for source in SOURCES:
        store.clear()
        store.update(source())
        assert dict(store) == {key: [key] for key in range(40)}, source


def test_awaited_calls_agree_with_plain_ones(mapping):
    async def main():
        for value in VALUES:
            result = await mapping.put_async("a", value)
            assert (result is None) != isinstance(mapping, dsm.Cache)
            assert await mapping.get_async("a") == mapping["a"] == value
        for level in ("strong", "sequential", "causal", "eventual"):
            await mapping.put_async("a", np.arange(2000), timeout=60, consistency=level)
            assert (await mapping.get_async("a", consistency=level)).tolist() == [*range(2000)]
            assert await mapping.get_async("absent", 7, consistency=level) == 7
        for call in (mapping.get_async, mapping.put_async):
            with pytest.raises(dsm.KeyTypeError):
                await call([], 1)
            with pytest.raises(dsm.UsageError, match="consistency"):
                await call("a", 1, consistency="firm")
        with pytest.raises(dsm.UsageError, match="timeout"):
            await mapping.put_async("a", 1, timeout=-1)

    asyncio.run(main())


@kinds_with("versions")
def test_one_of_concurrent_awaited_puts_meets_its_condition(mapping):
    async def main(version):
        puts = [mapping.put_async("a", number, if_version=version) for number in range(4)]
        return await asyncio.gather(*puts, return_exceptions=True)

    results = asyncio.run(main(mapping.put("a", None)))
    refused = [isinstance(result, dsm.VersionConflictError) for result in results]
    assert refused == [number != mapping["a"] for number in range(4)]
    assert sum(refused) == 3


def test_awaited_delete_agrees_with_the_plain_one(mapping):
    async def main():
        for level in (None, "strong", "sequential", "causal", "eventual"):
            version = mapping.put("a", 1)
            assert await mapping.delete_async("a", timeout=60, consistency=level) > version
            assert "a" not in mapping
            with pytest.raises(dsm.KeyNotFoundError):
                await mapping.delete_async("a", consistency=level)
        with pytest.raises(dsm.KeyTypeError):
            await mapping.delete_async([])
        for option, value in {"consistency": "firm", "timeout": -1}.items():
            with pytest.raises(dsm.UsageError, match=option):
                await mapping.delete_async("a", **{option: value})

    asyncio.run(main())


@kinds_with("versions")
def test_awaited_delete_checks_its_condition(mapping):
    old, new = mapping.put("a", 1), mapping.put("a", 2)
    with pytest.raises(dsm.VersionConflictError):
        asyncio.run(mapping.delete_async("a", if_version=old))
    asyncio.run(mapping.delete_async("a", if_version=new))
    assert "a" not in mapping


@pytest.mark.parametrize("options", [{}, {"timeout": 60, "consistency": "strong"}])
def test_awaited_delete_follows_a_canceled_put(mapping, options):
    async def serve(key):
        try:
            await mapping.put_async(key, True, **options)
        finally:
            deleting.add(key)
            with contextlib.suppress(KeyError):
                await mapping.delete_async(key)

    async def main():
        handlers = []
        for key in range(30):
            handlers.append(asyncio.create_task(serve(key)))
            await asyncio.sleep(0)
            if key not in deleting:  # a quick thread can finish the put before it is awaited
                handlers[-1].cancel()
        await asyncio.wait(handlers)
        await mapping.put_async("last", True, **options)

    deleting = set()
    asyncio.run(main())
    assert list(mapping) == ["last"]
