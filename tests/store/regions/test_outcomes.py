"""The `outcome` of a failed write says what became of it."""

from __future__ import annotations

import asyncio
import os
import pickle
import signal

import pytest
from processes import TIMEOUT_S, stop

import dsm_native as dsm
from dsm_native import exceptions

BRIEF_S = 0.05


@pytest.fixture(autouse=True)
def healed(linked):
    yield
    linked.links.heal()


def outcome_of(function, *arguments, **keywords):
    with pytest.raises(dsm.DSMError) as caught:
        function(*arguments, **keywords)
    return pickle.loads(pickle.dumps(caught.value)).outcome


@pytest.mark.parametrize("name", exceptions.__all__)
def test_every_error_has_an_outcome_that_survives_pickling(name):
    error = getattr(exceptions, name)("text")
    is_open = name in ("OutcomeUnknownError", "WorkerLostError", "TaskTimeoutError")
    assert error.outcome == ("unknown" if is_open else "unchanged")
    error.outcome = "partial"
    assert pickle.loads(pickle.dumps(error)).outcome == "partial"


@pytest.mark.parametrize("level", ["sequential", "causal", "eventual"])
def test_strong_write_that_misses_a_replica_is_committed(linked, label, level):
    region = linked.region(label, consistency=level).at(0)
    linked.links.partition([0, 1], [2])
    strong = {"consistency": "strong", "timeout": BRIEF_S}
    assert outcome_of(region.add, "count", **strong) == "committed"
    assert outcome_of(region.put_many, {"a": 1, "b": 2}, **strong) == "partial"
    assert outcome_of(region.at(2).put, "c", 3, **strong) == "unchanged"
    linked.links.heal()
    assert dict(region.at(2).items(consistency="strong")) == {"count": 1, "a": 1}


def test_logged_write_is_committed_unless_its_condition_may_fail(linked, label):
    region = linked.region(label, consistency="sequential").at(1)
    linked.links.delay(0, 1, ms=60_000, one_way=True)
    assert outcome_of(region.put, "key", 1, timeout=BRIEF_S) == "committed"
    assert outcome_of(region.put, "key", 2, if_version=0, timeout=BRIEF_S) == "unknown"
    linked.links.heal()
    assert region.get("key", consistency="strong") == 1


def test_writes_without_a_majority_change_nothing(linked, label):
    region = linked.region(label, protocol="paxos").at(0)
    linked.links.partition([0], [1, 2])

    def commit():
        with region.transaction(timeout=BRIEF_S) as change:
            change["e"] = 5

    assert outcome_of(region.put, "a", 1, timeout=BRIEF_S) == "unchanged"
    assert outcome_of(region.put_many, {"b": 2, "c": 3}, timeout=BRIEF_S) == "unchanged"
    assert outcome_of(asyncio.run, region.put_async("d", 4, timeout=BRIEF_S)) == "unchanged"
    assert outcome_of(commit) == "unchanged"
    linked.links.heal()
    region.put("flush", 0, timeout=TIMEOUT_S)
    assert list(region) == ["flush"]


OPENERS = {
    "strong": lambda cluster, name: cluster.region(name),
    "causal": lambda cluster, name: cluster.region(name, consistency="causal"),
    "consensus": lambda cluster, name: cluster.region(name, protocol="paxos"),
    "expiring": lambda cluster, name: cluster.region(name, ttl=3600),
    "cache": lambda cluster, name: cluster.cache(name),
}


@pytest.mark.parametrize("kind", OPENERS)
@pytest.mark.parametrize("form", [dict, list, iter])
@pytest.mark.parametrize("stored", [0, 1, 16, 40])
def test_put_many_is_partial_exactly_if_it_stored_an_item(linked, kind, form, stored):
    region = OPENERS[kind](linked, f"batch-{kind}")
    region.clear()
    items = form([*((key, key) for key in range(stored)), (object(), "invalid key"), ("last", 0)])
    assert outcome_of(region.put_many, items) == ("partial" if stored else "unchanged")
    assert sorted(region) == list(range(stored))


def test_write_without_a_majority_names_the_stopped_members(linked, label):
    region = linked.region(label, protocol="paxos").at(0)
    region.put("key", 0, timeout=TIMEOUT_S)
    pids = [node.pid for node in linked.nodes[1:]]
    stop(*pids)
    try:
        with pytest.raises(dsm.UnreachableError) as caught:
            region.put("key", 1, timeout=BRIEF_S)
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
    assert all(f"`kill -CONT {pid}`" in str(caught.value) for pid in pids)
