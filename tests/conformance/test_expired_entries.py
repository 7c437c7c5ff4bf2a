"""An expired entry is absent for every call, also before its space is reclaimed."""

from __future__ import annotations

import asyncio
import math
import time

import numpy as np
import pytest
from mapping_kinds import MANUAL, kinds_with

import dsm_native as dsm
from dsm_native._etcd import expiry


@pytest.fixture
def advance(monkeypatch):
    """Move a mapping's clock. Nothing reclaims the entries that expire in this way."""

    def advance(mapping, seconds):
        if isinstance(mapping, dsm.Cache):
            mapping._shift -= seconds
        else:
            now = expiry.read_clock(mapping._application._gateway) + seconds - time.time()
            monkeypatch.setattr(expiry, "read_clock", lambda _: time.time() + now)

    return advance


def error_of(call, *arguments, **named):
    try:
        call(*arguments, **named)
    except dsm.DSMError as error:
        return type(error), getattr(error, "version", None)
    return None


ABSENT, CONFLICT = (dsm.KeyNotFoundError, None), (dsm.VersionConflictError, 0)
TIMEOUT = (dsm.WaitTimeoutError, None)

# Each gets a mapping with "b" and the expired "a", and the last version of "a".
CALLS = {
    "len": lambda m, v: len(m) == len(m.keys()) == 1,
    "iter": lambda m, v: list(m) == ["b"],
    "items": lambda m, v: list(m.items()) == [("b", 2)],
    "values": lambda m, v: list(m.values()) == [2],
    "in": lambda m, v: "a" not in m,
    "==": lambda m, v: m == {"b": 2},
    "get": lambda m, v: m.get("a", 7) == 7,
    "get_many": lambda m, v: m.get_many("ab") == [None, 2],
    "[]": lambda m, v: error_of(m.__getitem__, "a") == ABSENT,
    "get_versioned": lambda m, v: error_of(m.get_versioned, "a") == ABSENT,
    "delete": lambda m, v: error_of(m.delete, "a") == ABSENT,
    "delete if": lambda m, v: error_of(m.delete, "a", if_version=v) in (ABSENT, CONFLICT),
    "pop": lambda m, v: m.pop("a", 7) == 7,
    "popitem": lambda m, v: m.popitem() == ("b", 2) and not m,
    "setdefault": lambda m, v: m.setdefault("a", 7) == m["a"] == 7,
    "put if absent": lambda m, v: m.put("a", 7, if_version=0) > v,
    "put if": lambda m, v: error_of(m.put, "a", 7, if_version=v) == CONFLICT,
    "put if other": lambda m, v: error_of(m.put, "a", 7, if_version=v + 9) == CONFLICT,
    "add": lambda m, v: m.add("a") == m["a"] == 1,
    "apply": lambda m, v: error_of(m.apply, "a", abs) == ABSENT,
    "apply default": lambda m, v: m.apply("a", abs, default=-7)[0] == m["a"] == 7,
    "wait": lambda m, v: error_of(m.wait, "a", timeout=0.05) == TIMEOUT,
    "wait for any": lambda m, v: error_of(m.wait, "a", newer_than=0, timeout=0.05) == TIMEOUT,
    "wait for newer": lambda m, v: m.wait("a", newer_than=v, timeout=20) == (None, 0),
    "wait_async": lambda m, v: asyncio.run(m.wait_async("a", newer_than=v, timeout=20))[1] == 0,
}
CACHE_CALLS = {
    "view": lambda m, v: error_of(m.view, "a") == ABSENT,
    "remaining": lambda m, v: error_of(m.remaining, "a") == ABSENT,
    "increment": lambda m, v: error_of(m.increment, "a") == ABSENT,
    "touch": lambda m, v: not m.touch("a", 60),
    "put_if_absent": lambda m, v: m.put_if_absent("a", 7),
    "get_async": lambda m, v: asyncio.run(m.get_async("a")) is None,
    "get_or_load": lambda m, v: m.get_or_load("a", str.upper) == "A",
}


@kinds_with("expiry")
def test_an_expired_entry_is_absent_for_every_call(mapping, advance, monkeypatch):
    calls = CALLS | (CACHE_CALLS if isinstance(mapping, dsm.Cache) else {})
    wrong = []
    for name, is_right in calls.items():
        monkeypatch.undo()
        version = mapping.put("a", 41, ttl=100)
        mapping["b"] = 2
        assert mapping["a"] == 41  # which a live cache retains
        advance(mapping, 110)
        if not is_right(mapping, version):
            wrong.append(name)
    assert not wrong


@kinds_with("expiry", "transactions")
def test_a_transaction_does_not_find_an_expired_entry_in_its_snapshot(mapping, advance):
    mapping.put("a", 1, ttl=100)
    with mapping.transaction() as transaction:
        assert "b" not in transaction
        advance(mapping, 110)
        assert transaction.setdefault("a", 7) == 7
    assert mapping["a"] == 7


@kinds_with("expiry")
def test_apply_and_add_keep_an_entrys_own_ttl(mapping, advance):
    mapping.put("a", 1, ttl=100)
    advance(mapping, 60)
    for _ in range(2):
        mapping.apply("a", lambda value: value + 1)
        mapping.add("a")
    assert mapping["a"] == 5
    advance(mapping, 50)
    assert "a" not in mapping


@kinds_with("cache")
def test_remaining_reports_the_time_until_expiry(mapping, advance):
    mapping.put("a", 1, ttl=1000)
    mapping.put("b", None, ttl=math.inf)
    advance(mapping, 400)
    assert 500 < mapping.remaining("a") <= 600
    mapping.apply("a", str)
    mapping.flush()
    mapping.apply("a", int)
    assert 500 < mapping.remaining("a") <= 600
    assert mapping.remaining("b") is None
    assert mapping.get("absent") is None
    with pytest.raises(dsm.KeyNotFoundError):
        mapping.remaining("absent")


def test_apply_renews_only_the_caches_default_ttl(shared, label, advance):
    cache = shared.cache(label, ttl=1000)
    cache.update(default=1, touched=1)
    cache.touch("touched", 1000)
    cache.put("put", 1, ttl=1000)
    cache.put("forever", 1, ttl=math.inf)
    cache.put_many({"many": 1}, ttl=1000)
    cache.add("added", ttl=1000)
    cache.get_or_load("loaded", len, ttl=1000)
    advance(cache, 600)
    for key in list(cache):
        cache.add(key, ttl=5)
        cache.apply(key, abs)
    assert cache.remaining("default") > 900
    assert cache.remaining("forever") is None
    assert all(cache.remaining(key) <= 400 for key in ("touched", "put", "many", "added", "loaded"))


def test_an_entrys_own_ttl_survives_a_checkpoint(cluster, tmp_path):
    cluster.cache("codes", ttl=9000).put("a", 1, ttl=1000)
    cluster.checkpoint(tmp_path)
    with dsm.restore(tmp_path) as restored:
        cache = restored.cache("codes", ttl=9000)
        cache.apply("a", abs)
        assert cache.remaining("a") <= 1001


def test_apply_does_not_revive_an_entry_that_expires_meanwhile(shared, label, advance):
    cache = shared.cache(label, ttl=100)
    cache["a"] = 1
    with pytest.raises(dsm.KeyNotFoundError):
        cache.apply("a", lambda value: advance(cache, 110))
    assert not cache


class Store(dict):
    is_down = False

    def __setitem__(self, key, value):
        self.update({key: value})

    def update(self, items):
        if self.is_down:
            raise ConnectionError("down")
        super().update(items)

    def load_many(self, keys):
        return {key: self[key] for key in keys if key in self}


@pytest.fixture
def unsaved(shared, label, advance):
    """A write-back cache whose value 41 has expired while its store still has 10."""
    store = Store(a=10)
    cache = shared.cache(label, store=store, **MANUAL)
    cache.put("a", 41, ttl=100)
    advance(cache, 110)
    assert ("a" in cache, len(cache), list(cache.items()), store) == (False, 0, [], {"a": 10})
    yield cache, store
    store.is_down = False


READS = [
    lambda cache: cache.get("a"),
    lambda cache: cache.get_many(["a", "b"])[0],
    lambda cache: asyncio.run(cache.get_async("a")),
    lambda cache: None if error_of(cache.view, "a") == ABSENT else cache.view("a"),
    lambda cache: None if error_of(cache.get_versioned, "a") == ABSENT else cache["a"],
]
CHANGES = [
    lambda cache: cache.add("a", 0),
    lambda cache: cache.apply("a", abs, default=0)[0],
    lambda cache: cache.put_if_absent("a", 0) or cache["a"],
]


@pytest.mark.parametrize("call", READS + CHANGES)
def test_an_expired_write_back_entry_is_saved_before_its_key_is_loaded(unsaved, call):
    cache, store = unsaved
    assert call(cache) == store["a"] == 41
    assert cache.remaining("a") is None  # that of a loaded value


def test_an_expired_write_back_entry_is_still_saved(unsaved):
    cache, store = unsaved
    cache.clear()
    cache._sweep(True)
    assert cache.flush() == {}
    assert store == {"a": 41}


def test_calls_raise_while_the_store_refuses_an_expired_value(unsaved):
    cache, store = unsaved
    store.is_down = True
    others = [
        lambda cache: cache["a"],
        lambda cache: cache.pop("a", None),
        lambda cache: cache.setdefault("a", 0),
        lambda cache: cache.get_or_load("a", len),
        lambda cache: cache.wait("a", newer_than=0, timeout=1),
    ]
    for call in READS + CHANGES + others:
        with pytest.raises(ConnectionError):
            call(cache)
    store.is_down = False
    assert cache["a"] == store["a"] == 41


def test_an_unsaved_deletion_never_expires(shared, label, advance):
    store = Store(a=10)
    cache = shared.cache(label, store=store, ttl=100, **MANUAL)
    del cache["a"]
    advance(cache, 110)
    assert (cache.get("a"), cache.flush(), store) == (None, {}, {})


@kinds_with("expiry", "views")
def test_a_large_expired_value_has_no_view(mapping, advance):
    mapping.put("a", np.arange(5000), ttl=100)
    advance(mapping, 110)
    assert error_of(mapping.view, "a") == ABSENT
