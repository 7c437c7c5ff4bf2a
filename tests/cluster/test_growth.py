"""The work of a call does not grow with the number of earlier ones."""

from __future__ import annotations

import asyncio
import sys
import threading

import pytest
from processes import TIMEOUT_S

import dsm_native as dsm
from dsm_native._store.cache import coroutines

STRIPE_KEYS_MAX = 14 * ((1 << 22) // 16 - 1)


def count_calls(function, *arguments, **keywords):
    events = []
    sys.setprofile(lambda *event: events.append(event[1]))
    try:
        function(*arguments, **keywords)
    finally:
        sys.setprofile(None)
    return len(events)


@pytest.mark.parametrize("settings", [{}, {"ttl": 60}], ids=["plain", "expiring"])
def test_opening_a_region_does_not_scan_the_others(nodeless, settings):
    counts = [count_calls(nodeless.region, f"customer {n}", **settings) for n in range(300)]
    counts += [count_calls(nodeless.region, f"supplier {n}") for n in range(10)]
    assert min(counts[-20:-10]) <= max(counts[10:20])
    assert min(counts[-10:]) <= max(counts[10:20])


def test_backlog_of_one_key_keeps_its_order_with_few_waits(nodeless, monkeypatch):
    saved, awaited, is_available, wait = [], [], threading.Event(), coroutines.wait

    def save(key, value):
        assert is_available.wait(TIMEOUT_S)
        saved.append(value)

    def count_wait(writes, timeout):
        awaited.extend(writes)
        return wait(writes, timeout)

    async def write_backlog():
        calls = []
        for value in range(300):
            calls += map(asyncio.ensure_future, [cache.put_async(0, value), cache.delete_async(0)])
        await asyncio.sleep(0)
        is_available.set()
        await asyncio.gather(*calls)

    monkeypatch.setattr(coroutines, "wait", count_wait)
    cache = nodeless.cache("rows", save=save, delete=lambda _: saved.append(None), maxsize=10)
    asyncio.run(write_backlog())
    assert saved == [one for value in range(300) for one in (value, None)]
    assert len(awaited) <= 2 * len(saved)


@pytest.mark.needs(shm_mib=400)
def test_full_stripe_refuses_a_new_key_and_accepts_it_after_a_delete(name):
    with dsm.open(name, nodes=1, stripes=1) as cluster:
        region = cluster.default
        with pytest.raises(dsm.StoreFullError, match="more stripes"):
            region.put_many((key, None) for key in range(1 << 22))
        assert STRIPE_KEYS_MAX - 100 < len(region) <= STRIPE_KEYS_MAX
        region[1] = "replaced"
        del region[0]
        region["new"] = 1
        assert (region[1], region["new"]) == ("replaced", 1)
