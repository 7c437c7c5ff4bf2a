"""A managed dict or set treats equal keys as one, or refuses them."""

import dataclasses
import datetime
from decimal import Decimal
from pathlib import PureWindowsPath

import pytest

from dsm_native import KeyTypeError, mp

PARIS = datetime.timezone(datetime.timedelta(hours=1))


class ByFirstItem(tuple):
    def __eq__(self, other):
        return self[0] == other[0]

    def __hash__(self):
        return hash(self[0])


@dataclasses.dataclass(frozen=True)
class Customer:
    number: object
    name: str = dataclasses.field(compare=False)


class Subscriber(Customer):
    pass


@dataclasses.dataclass(frozen=True)
class Caseless:
    text: str

    def __eq__(self, other):
        return self.text.lower() == other.text.lower()


@pytest.fixture(scope="module")
def manager():
    with mp.Manager() as manager:
        yield manager


@pytest.mark.parametrize(
    ("key", "equal", "other"),
    [
        (Customer(7, "Acme"), Customer(7.0, "ACME"), Customer(8, "Acme")),
        (Subscriber(7, "Acme"), Subscriber(7, "ACME"), Customer(7, "Acme")),
        (0j, 0, 1j),
        (complex(0.0, 1), complex(-0.0, 1), 2j),
        (range(0), range(1, 1), range(1)),
        (range(0, 5, 2), range(0, 6, 2), range(0, 7, 2)),
        (Decimal("1e500"), Decimal("10e499"), Decimal("-1e500")),
        (Decimal("inf"), float("inf"), Decimal("0e500")),
        (datetime.time(1, tzinfo=PARIS), datetime.time(tzinfo=datetime.UTC), datetime.time()),
        (PureWindowsPath("A/b"), PureWindowsPath("a\\B"), PureWindowsPath("a")),
    ],
)
def test_equal_keys_share_one_entry(manager, key, equal, other):
    managed, plain = manager.dict(), {}
    for one in key, equal, other:
        managed[one], plain[one] = managed.get(one, 0) + 1, plain.get(one, 0) + 1
    assert managed.values() == [*plain.values()] == [2, 1]


@pytest.mark.parametrize(
    "key", [ByFirstItem((1, 2)), Caseless("a"), (1, Caseless("a")), Customer(Caseless("a"), "")]
)
def test_key_with_a_custom_equality_is_refused_and_nothing_is_stored(manager, key):
    table, members = manager.dict(a=1), manager.set()
    for use in lambda key: table.update({"b": 2, key: 3}), table.get, table.pop, members.add:
        with pytest.raises(KeyTypeError, match="as a key of a managed dict"):
            use(key)
    assert (key not in table.copy(), table["a"], len(members)) == (True, 1, 0)


def test_class_of_attrs_is_compared_by_its_fields(manager):
    attrs = pytest.importorskip("attrs")
    fields = {"text": attrs.field(eq=str.lower), "note": attrs.field(eq=False)}
    globals()["Tag"] = tag = attrs.make_class("Tag", fields, frozen=True)
    table = manager.dict({tag("a", 1): "found"})
    assert table[tag("A", 2)] == "found"
