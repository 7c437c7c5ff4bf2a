"""The warning about a read-modify-write of an eventual region under a lock."""

from __future__ import annotations

import pytest


def highest(siblings):
    return max(value for value, _ in siblings)


def open_region(cluster, label, **settings):
    region = cluster.region(label, **{"consistency": "eventual"} | settings)
    region["n"] = 0
    return region


def increment(region):
    region["n"] = region.get("n", 0) + 1


@pytest.mark.parametrize("kind", ["key", "named", "semaphore", "key at a node"])
def test_locked_increment_gets_one_warning(triple, label, caplog, kind):
    region = open_region(triple, label)
    if kind == "key at a node":
        region = region.at(1)
    locks = {"named": lambda: triple.lock(label), "semaphore": lambda: triple.semaphore(label, 1)}
    for _ in range(2):
        with locks.get(kind, lambda: region.lock("n"))():
            increment(region)
    (message,) = caplog.messages
    assert f"region {label!r} is eventual" in message


CORRECT = {
    "strong read": lambda region: region.put("n", region.get("n", consistency="strong") + 1),
    "strong put": lambda region: region.put("n", region.get("n", 0) + 1, consistency="strong"),
    "catch up": lambda region: (region.catch_up(), increment(region)),
    "add": lambda region: (region.get("n"), region.add("n")),
    "another key": lambda region: (region.get("n"), region.put("status", "done")),
    "put only": lambda region: region.put("n", 1),
}


@pytest.mark.parametrize("update", CORRECT)
def test_update_that_loses_nothing_gets_no_warning(triple, label, caplog, update):
    region = open_region(triple, label)
    with region.lock("n"):
        CORRECT[update](region)
    increment(region)  # without the lock, the program expects no exclusion
    assert not caplog.messages


@pytest.mark.parametrize(
    "settings", [{"consistency": "causal"}, {"conflict": highest}], ids=["causal", "merged"]
)
def test_region_that_loses_no_write_gets_no_warning(triple, label, caplog, settings):
    region = open_region(triple, label, **settings)
    with region.lock("n"):
        increment(region)
    assert not caplog.messages
