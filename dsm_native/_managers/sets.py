"""Managed sets. A set is a managed dictionary whose keys are the members."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableSet
from collections.abc import Set as AbstractSet
from typing import Any, Self

from dsm_native._managers.addresses import address_of, is_set_view
from dsm_native._managers.dicts import DictProxy
from dsm_native._managers.proxy import Proxy
from dsm_native._store.regions.region import DirectRegion
from dsm_native._stored import stably_named


@stably_named
class SetProxy(Proxy, MutableSet[Any]):
    """A `set` that processes share. Create one with `Manager.set`.

    Each method for a single member is atomic and takes constant time. Methods for many members are
    not atomic, and a concurrent change never makes them raise. Operations that return a set return
    a plain one. `DictProxy` describes how members are compared.
    """

    _members: DictProxy

    @classmethod
    def _create(cls, region: DirectRegion, members: Iterable[Any]) -> Any:
        return cls._at(region, DictProxy._create(region, dict.fromkeys(members))._number)

    @classmethod
    def _at(cls, region: DirectRegion, number: int) -> Any:
        proxy = super()._at(region, number)
        proxy._members = DictProxy._at(region, number)
        return proxy

    @classmethod
    def _from_iterable(cls, members: Iterable[Any]) -> set[Any]:
        return set(members)

    # ---- reading ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._members)

    def __contains__(self, member: object) -> bool:
        return _freeze(member) in self._members

    def copy(self) -> set[Any]:
        """Return the members as a plain set."""
        return set(self)

    _getvalue = copy

    def union(self, *others: Iterable[Any]) -> set[Any]:
        """Return the members that are in this set or in any of the others."""
        return self.copy().union(*others)

    def intersection(self, *others: Iterable[Any]) -> set[Any]:
        """Return the members that are also in all of the others."""
        return self.copy().intersection(*others)

    def difference(self, *others: Iterable[Any]) -> set[Any]:
        """Return the members that are in none of the others."""
        return self.copy().difference(*others)

    def symmetric_difference(self, other: Iterable[Any], /) -> set[Any]:
        """Return the members that are in exactly one of this set and `other`."""
        return self.copy().symmetric_difference(other)

    def issubset(self, other: Iterable[Any], /) -> bool:
        """Return whether every member is in `other`."""
        return self.copy().issubset(other)

    def issuperset(self, other: Iterable[Any], /) -> bool:
        """Return whether every item of `other` is a member."""
        return all(item in self for item in other)

    # ---- changing --------------------------------------------------------------------------------

    def add(self, member: Any) -> None:
        """Add `member`, unless it is present."""
        if member not in self._members:
            self._members.setdefault(member)

    def discard(self, member: Any) -> None:
        """Remove `member` if it is present."""
        self._members.pop(_freeze(member), None)

    def remove(self, member: Any) -> None:
        """Remove `member`, or raise `KeyError`. Of concurrent calls for it, only one succeeds."""
        self._members.pop(_freeze(member))

    def pop(self) -> Any:
        """Remove and return any member, or raise `KeyError`. No other process receives it."""
        try:
            return self._members.popitem()[0]
        except KeyError:
            raise KeyError("pop from an empty set") from None

    def clear(self) -> None:
        """Remove every member that is present throughout the call."""
        self._members.clear()

    def update(self, *others: Iterable[Any]) -> None:
        """Add the items of all others."""
        self._members.update(dict.fromkeys(item for other in others for item in other))

    def difference_update(self, *others: Iterable[Any]) -> None:
        """Remove the items of all others."""
        self._members._discard([address_of(item) for other in others for item in other])

    def intersection_update(self, *others: Iterable[Any]) -> None:
        """Remove the members that are missing from any of the others."""
        kept = [set(map(address_of, other)) for other in others]
        addresses = set(self._members._list()[0])
        self._members._discard(addresses - addresses.intersection(*kept))

    def symmetric_difference_update(self, other: Iterable[Any], /) -> None:
        """Remove the items of `other` that are members, and add the rest."""
        items = set(other)
        present = {item for item in items if item in self}
        self._members._discard(map(address_of, present))
        self.update(items - present)

    def __ior__(self, other: AbstractSet[Any]) -> Self:  # type: ignore[misc]
        self.update(other)
        return self

    def __iand__(self, other: AbstractSet[Any]) -> Self:
        self.intersection_update(other)
        return self

    def __isub__(self, other: AbstractSet[Any]) -> Self:
        self.difference_update(other)
        return self

    def __ixor__(self, other: AbstractSet[Any]) -> Self:  # type: ignore[misc]
        self.symmetric_difference_update(other)
        return self


def _freeze(member: Any) -> Any:
    """Allow a set where a frozen set is looked up, as `set` does."""
    return frozenset(member) if isinstance(member, set) or is_set_view(member) else member
