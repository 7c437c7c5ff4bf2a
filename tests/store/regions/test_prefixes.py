"""Listing and clearing by prefix, and listing a small region beside a large one."""

from __future__ import annotations

import random

import pytest
from processes import eventually

import dsm_native as dsm

KEYS = [
    *("user:7:name", "user:7:", "user:7", "user:70:name", "", "ü:1", "ü", "u" * 300),
    *(b"user:7:name", b"user:7", b"", b"\xff\x00", 7, 7.5, None),
    *(("user", 7), ("user", 7, "name"), ("user", 70), ("user:7:",), ("use",), ()),
    *((("user", 7), 1), (("user", 7, 1),), (b"user", 7)),
]
PREFIXES = [
    *("user:7:", "user:7", "", "ü", "u" * 299, "u" * 70_000, "absent", b"user:7", b"", b"\xff"),
    *(("user",), ("user", 7), ("user", 7.0), ("use",), (), (("user", 7),), ("user", 7, "name", 1)),
]
KINDS = {
    "strong": lambda cluster, name: cluster.region(name),
    "expiring": lambda cluster, name: cluster.region(name, ttl=600),
    "cache": lambda cluster, name: cluster.cache(name, maxsize=1000),
    "causal": lambda cluster, name: cluster.region(name, consistency="causal"),
}


@pytest.fixture(params=KINDS)
def mapping(request, shared):
    return KINDS[request.param](shared, f"{request.node.name}"[-40:])


def test_prefix_selects_the_keys_of_its_type_that_start_with_it(mapping):
    stored = {key: number for number, key in enumerate(KEYS)}
    for prefix in PREFIXES:
        mapping.put_many(stored)
        wanted = {
            key: value
            for key, value in stored.items()
            if type(key) is type(prefix) and key[: len(prefix)] == prefix
        }
        assert mapping.keys(prefix=prefix) == wanted.keys(), prefix
        items = mapping.items(prefix=prefix)
        assert (len(items), dict(items)) == (len(wanted), wanted)
        assert {item for item in stored.items() if item in items} == set(wanted.items())
        mapping.clear(prefix=prefix)
        assert set(mapping) == stored.keys() - wanted.keys()
        assert list(items) == []


@pytest.mark.parametrize("prefix", [7, 0, False, ["a"], bytearray(b"a"), 1.5])
def test_prefix_of_another_type_is_refused_and_clears_nothing(mapping, prefix):
    mapping["a"] = 1
    for method in (mapping.keys, mapping.items, mapping.clear):
        with pytest.raises(dsm.UsageError, match="prefix must be"):
            method(prefix=prefix)
    assert dict(mapping) == {"a": 1}


def test_keys_longer_than_the_first_buffer_are_listed(region):
    keys = {"u" * 60_000 + str(number) for number in range(40)}
    region.put_many(dict.fromkeys([*keys, "u"]))
    assert region.keys(prefix="u" * 60_000) == keys
    assert set(region) == {*keys, "u"}


def test_slow_iteration_omits_keys_that_were_deleted_before_their_stripe(region):
    region.put_many(dict.fromkeys(range(300)))
    order = list(region)
    keys = iter(region)
    assert [next(keys) for _ in range(100)] == order[:100]
    for key in order[120:]:
        del region[key]
    assert list(keys) == order[100:120]


def test_prefix_listing_of_a_cache_omits_expired_entries_and_loads_nothing(shared):
    cache = shared.cache("prefix expiry", load=lambda key: pytest.fail(f"loaded {key}"))
    cache.put("a:1", 1)
    cache.put("a:2", 2)
    items = cache.items(prefix="a:")
    cache.touch("a:2", 0.001)
    eventually(lambda: list(cache.keys(prefix="a:")) == ["a:1"], "the entry expires")
    assert list(items) == [("a:1", 1)]


@pytest.mark.parametrize("stripes", [1, 16])
def test_small_regions_beside_a_large_one_list_exactly_their_keys(name, stripes):
    seed = random.randrange(2**32)
    print("seed", seed)
    chance = random.Random(seed)
    with dsm.Cluster(nodes=2, name=name, stripes=stripes) as cluster:
        large = cluster.region("large")
        large.put_many(dict.fromkeys(range(20_000)))
        for number in range(254):  # the next region's slots have the same tag as the large one's
            small = cluster.region(f"filler {number}")
        for region in (small, cluster.region("same tag")):
            model = set()
            for size in (1, 3, 40, 1100, 5, 0, 20, 2):
                added = {chance.randrange(10**6) for _ in range(size)}
                removed = model - added
                region.put_many(dict.fromkeys(list(added)[3:]))
                with region.transaction() as changes:
                    for key in list(added)[:3]:
                        changes[key] = None
                    if removed:
                        del changes[removed.pop()]
                for key in removed:
                    del region[key]
                model = added
                assert sorted(region) == sorted(region) == sorted(model)
                assert len(region) == len(model)
                assert cluster.check().clean
        assert sorted(large) == list(range(20_000))
