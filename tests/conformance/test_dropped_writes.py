"""A change in place that would be lost raises, in `apply` and in every kind of transaction."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import decimal
import functools
import math
import types
from typing import ClassVar

import numpy as np
import pytest
from mapping_kinds import kinds_with

import dsm_native as dsm


@dataclasses.dataclass
class Account:
    balance: int

    @functools.cached_property
    def doubled(self):
        return 2 * self.balance


@dataclasses.dataclass
class Order:
    """Reading an instance or creating another changes attributes that are not its value."""

    created: ClassVar[int] = 0
    weights: np.ndarray = property(lambda _self: np.zeros(3), lambda _self, _weights: None)
    cached: int = dataclasses.field(default=0, compare=False)

    def __post_init__(self):
        Order.created += 1


@dataclasses.dataclass(slots=True)
class Basket:
    items: list


def create_tree():
    return collections.defaultdict(create_tree)


class Incomparable:
    __hash__ = object.__hash__

    def __eq__(self, other):
        raise AssertionError("an unchanged value was compared")


CHANGES = [
    ({"balance": 100}, lambda value: value.update(balance=70)),
    ({"balance": decimal.Decimal(1)}, lambda value: value.update(balance=decimal.Decimal(2))),
    ({"weights": np.zeros(3)}, lambda value: value.update(weights=np.ones(3))),
    ([2, 1], list.sort),
    ({1}, set.clear),
    ({"a": [{"b": {1}}]}, lambda value: value["a"][0]["b"].add(2)),
    ((1, ["tea"]), lambda value: value[1].append("milk")),
    (collections.Counter("a"), lambda value: value.update("a")),
    (collections.OrderedDict(a=1, b=2), lambda value: value.move_to_end("a")),
    (collections.defaultdict(list), lambda value: value["new"].append(1)),
    (create_tree(), lambda value: value["new"].update(leaf=1)),
    (Basket([]), lambda value: value.items.append(1)),
    (collections.deque([1]), lambda value: value.append(2)),
    (Account(100), lambda value: setattr(value, "balance", 70)),
]


@kinds_with("versions")
def test_apply_refuses_none_for_a_mutable_value(mapping):
    for value in ["tea"], {"a": 1}, {1}, (1, []), Account(1), types.SimpleNamespace(a=1):
        version = mapping.put("a", value)
        with pytest.raises(dsm.UsageError, match="'a': it returned None") as caught:
            mapping.apply("a", lambda _value: None)
        assert caught.value.outcome == "unchanged"
        assert mapping.get_versioned("a") == (value, version)
    with pytest.raises(dsm.UsageError, match="returned None"):
        mapping.apply("b", lambda items: items.append(1), default=[])
    assert "b" not in mapping


@kinds_with("versions")
def test_apply_replaces_an_immutable_value_by_none(mapping):
    for value in None, 1, "owner", (1, "a"), decimal.Decimal(1), datetime.date(2020, 1, 1):
        mapping["a"] = value
        assert mapping.apply("a", lambda _value: None)[0] is mapping["a"] is None


@kinds_with("transactions")
def test_commit_refuses_a_change_that_was_not_stored(mapping):
    for value, change in CHANGES:
        version = mapping.put("ada", value)
        transaction = mapping.transaction()
        change(transaction["ada"])
        transaction["order"] = 30
        with pytest.raises(dsm.UsageError, match=r"'ada' of region .* assign .* copy") as caught:
            transaction.commit()
        assert (caught.value.outcome, transaction.state) == ("unchanged", "discarded")
        assert mapping.get_versioned("ada")[1] == version
        assert "order" not in mapping


@kinds_with("transactions")
def test_commit_refuses_a_change_of_any_read(mapping):
    def change_own_write(transaction):
        transaction["new"] = []
        transaction["new"].append(1)

    def change_one_of_many(transaction, changed):
        for number in range(40):
            transaction["a"].extend([1] * (number == changed))

    def store_another_read(transaction):
        transaction["a"].append(1)
        transaction["a"] += [2]

    mapping["a"] = []
    for function in (
        change_own_write,
        store_another_read,
        lambda transaction: transaction.setdefault("new", []).append(1),
        lambda transaction: transaction.region(mapping).get("a").append(1),
        *(functools.partial(change_one_of_many, changed=number) for number in (0, 20, 39)),
    ):
        with pytest.raises(dsm.UsageError, match="changed in place"):
            mapping.transact(function)
    assert dict(mapping.items()) == {"a": []}


@kinds_with("transactions")
def test_commit_accepts_a_change_that_was_stored_or_deleted(mapping):
    mapping.update({key: [0] for key in (1, "deleted", "popped", "template", "copied")})
    with mapping.transaction() as transaction:
        (items := transaction[1]).append(2)
        assert transaction[1] == [0]
        transaction[1.0] = list(items)
        transaction["deleted"].clear()
        del transaction["deleted"]
        transaction.pop("popped").clear()
        (job := transaction["template"]).append(3)
        transaction["job"] = job
        transaction["copied"].copy().clear()
    assert dict(mapping.items()) == {1: [0, 2], "template": [0], "job": [0, 3], "copied": [0]}


@kinds_with("transactions")
def test_commit_accepts_every_unchanged_value(mapping):
    cycle = [math.nan]
    cycle.append(cycle)
    mapping["a"] = {
        "odd": [cycle, {math.nan}, np.full(3, math.nan), Incomparable(), {Incomparable(): 1}],
        "account": Account(math.nan),
        "counts": collections.defaultdict(int),
        "nested": [collections.defaultdict(collections.Counter), create_tree()],
        "order": Order(),
        "balance": 1000,
    }
    with mapping.transaction() as transaction:
        value = transaction["a"]
        value["balance"] += 0
        value["order"].cached = Order().created
        assert not any(lookup["missing"]["too"] for lookup in value["nested"])
        transaction["b"] = math.isnan(value["account"].doubled), value["counts"]["missing"]
    assert mapping["b"] == (True, 0)
