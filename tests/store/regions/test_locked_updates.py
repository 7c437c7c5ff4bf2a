"""A read-modify-write of an eventual region under a lock is refused."""

from __future__ import annotations

import pytest

import dsm_native as dsm


def highest(siblings):
    return max(value for value, _ in siblings)


def open_region(cluster, label, **settings):
    region = cluster.region(label, **{"consistency": "eventual"} | settings)
    region["n"] = 0
    return region


def increment(region):
    region["n"] = region.get("n", 0) + 1


@pytest.mark.parametrize("kind", ["key", "named", "semaphore", "key at a node"])
def test_locked_increment_is_refused(triple, label, kind):
    region = open_region(triple, label)
    if kind == "key at a node":
        region = region.at(1)
    locks = {"named": lambda: triple.lock(label), "semaphore": lambda: triple.semaphore(label, 1)}
    for _ in range(2):
        with (
            locks.get(kind, lambda: region.lock("n"))(),
            pytest.raises(dsm.UsageError, match="eventual"),
        ):
            increment(region)
    assert region.get("n", consistency="strong") == 0


CORRECT = {
    "strong read": lambda region: region.put("n", region.get("n", consistency="strong") + 1),
    "strong put": lambda region: region.put("n", region.get("n", 0) + 1, consistency="strong"),
    "catch up": lambda region: (region.catch_up(), increment(region)),
    "add": lambda region: (region.get("n"), region.add("n")),
    "another key": lambda region: (region.get("n"), region.put("status", "done")),
    "put only": lambda region: region.put("n", 1),
}


@pytest.mark.parametrize("update", CORRECT)
def test_update_that_loses_nothing_is_accepted(triple, label, update):
    region = open_region(triple, label)
    with region.lock("n"):
        CORRECT[update](region)
    before = region["n"]
    increment(region)  # without the lock, the program expects no exclusion
    assert region["n"] == before + 1


@pytest.mark.parametrize(
    "settings", [{"consistency": "causal"}, {"conflict": highest}], ids=["causal", "merged"]
)
def test_region_that_loses_no_write_is_accepted(triple, label, settings):
    region = open_region(triple, label, **settings)
    with region.lock("n"):
        increment(region)
    assert region["n"] == 1
