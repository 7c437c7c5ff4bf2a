"""The dict, set and namespace of `mp.Manager`. Each method is one operation on a `Table`."""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from itertools import chain, compress
from multiprocessing import managers as standard
from typing import Any, Self

from dsm_native._managers import dicts, sets, values
from dsm_native._managers.addresses import address_of
from dsm_native._managers.owned.owner import Owner, Stored, checked
from dsm_native._managers.owned.table import Table
from dsm_native._managers.proxy import MISSING, new_number
from dsm_native._native.managers.entries import (
    Batch,
    MissingPartError,
    Snapshot,
    are_plain_keys,
    decode_entries,
    decode_entry,
    encode_entries,
    encode_entry,
    look_up,
)
from dsm_native._native.values.hold import Hold
from dsm_native.exceptions import DSMError

# ruff: noqa: D102 - the base classes have the docstrings

_StandardDict: Any = standard.DictProxy
_StandardSet: Any = getattr(standard, "SetProxy", standard.BaseProxy)  # from Python 3.14
_StandardNamespace: Any = vars(standard)["NamespaceProxy"]
_COLLECTIONS: tuple[type, ...] = (set, frozenset, list, tuple, range, dict, type({}.keys()))


def _read_items(now: Snapshot) -> tuple[Snapshot, list[Any]]:
    return now, now.list_entries()  # the caller unpickles the keys, without the lock


def _pop_entry(now: Snapshot, batch: Batch) -> Any:
    entry = now.get(batch, MISSING)
    now.apply(batch, False, True)
    return entry


def _insert_absent(now: Snapshot, batch: Batch) -> Any:
    if (entry := now.get(batch, MISSING)) is MISSING:
        now.apply(batch)
    return entry


class DictProxy(Stored, dicts.DictProxy, _StandardDict):  # type: ignore[misc]
    """A `dict` that processes share. Each method is atomic."""

    def __init__(self, owner: Owner, number: int, hold: Hold | None = None) -> None:
        super().__init__(owner, number, hold)
        self._table = Table(owner, number)

    @classmethod
    def _build(cls, owner: Owner, items: Any, more: dict[str, Any]) -> Self:
        proxy = cls._allocate(owner)
        proxy._table.create()
        proxy.update(items, **more)
        return proxy

    @staticmethod
    def _free(owner: Owner, number: int) -> None:
        Table(owner, number).free()

    def _build_batch(self, keys: list[Any], entries: list[Any] | None = None) -> Batch:
        try:
            return Batch(
                self._region, keys, entries, self._owner, self._table, address_of, new_number
            )
        except DSMError as error:
            self._owner.report_failure(error)
            raise

    @checked
    def __len__(self) -> int:
        return self._table.count_keys()

    def keys(self) -> list[Any]:  # type: ignore[override]
        return self._table.read(Snapshot.merge_all).list_keys()

    def values(self) -> list[Any]:  # type: ignore[override]
        return decode_entries(self._table.read(Snapshot.list_entries))

    def _pair_items(self) -> Iterable[tuple[Any, Any]]:
        now, entries = self._table.read(_read_items)
        return zip(now.list_keys(), decode_entries(entries), strict=True)

    def items(self) -> list[tuple[Any, Any]]:  # type: ignore[override]
        return [*self._pair_items()]

    def copy(self) -> dict[Any, Any]:
        return dict(self._pair_items())

    _getvalue = copy

    def get(self, key: Any, default: Any = None) -> Any:
        try:
            entry = look_up(self._region, self._number, key, address_of, MISSING, True)
        except (MissingPartError, DSMError):
            entry = self._table.read(Snapshot.get, self._build_batch([key]), MISSING)
        return default if entry is MISSING else decode_entry(entry)

    def __contains__(self, key: object) -> bool:
        try:
            return look_up(self._region, self._number, key, address_of, MISSING, False) is None
        except (MissingPartError, DSMError):
            return self._find_all([key])[0]

    def _find_all(self, keys: Iterable[Any]) -> list[bool]:
        return self._table.read(Snapshot.find_all, self._build_batch([*keys]))

    def __setitem__(self, key: Any, value: Any) -> None:
        self._table.change(
            Snapshot.apply, self._build_batch([key], [encode_entry(value, self._owner)])
        )

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        if (entry := self._table.change(_pop_entry, self._build_batch([key]))) is not MISSING:
            return decode_entry(entry)
        if default is MISSING:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[Any, Any]:
        if (item := self._table.change(Snapshot.pop_last)) is None:
            raise KeyError("popitem(): dictionary is empty")
        key, is_encoded, entry = item
        return decode_entry(key) if is_encoded else key, decode_entry(entry)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        if (value := self.get(key, MISSING)) is not MISSING:
            return value
        batch = self._build_batch([key], [encode_entry(default, self._owner)])
        entry = self._table.change(_insert_absent, batch)
        return default if entry is MISSING else decode_entry(entry)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Set the given items, all at one instant."""
        items = dict(other.copy() if isinstance(other, dicts.DictProxy) else other, **more)
        batch = self._build_batch([*items], encode_entries(items.values(), self._owner))
        self._table.change(Snapshot.apply, batch)

    def clear(self) -> None:
        """Remove all keys at one instant."""
        self._table.change(Snapshot.clear)


class SetProxy(Stored, sets.SetProxy, _StandardSet):  # type: ignore[misc]
    """A `set` that processes share. Each method is atomic."""

    _members: DictProxy

    def __init__(self, owner: Owner, number: int, hold: Hold | None = None) -> None:
        super().__init__(owner, number, hold)
        self._members = self._recast(DictProxy)

    def _find_few(self, other: Any, is_operator: bool = False) -> set[Any] | None:
        """Return the intersection with a smaller collection, if lookups can determine it.

        They can if both sides have only plain keys. A lookup of 1 misses an equal member, 1+0j.
        An operator looks up strings, bytes and integers in any set, as `in` does.
        """
        if type(other) not in _COLLECTIONS or len(other) >= len(self):
            return None
        if not are_plain_keys(keys := [*other]):
            return None
        batch = self._members._build_batch(keys)
        is_final = is_operator and {*map(type, keys)} <= {str, int, bytes}

        def find(now: Snapshot) -> set[Any] | None:
            found = now.find_all(batch)
            if now.length <= len(keys) or (now.has_other_keys and not (is_final or all(found))):
                return None
            return {*compress(keys, found)}

        return self._members._table.read(find)

    def intersection(self, *others: Iterable[Any]) -> set[Any]:
        if not others or (common := self._find_few(others[0])) is None:
            return super().intersection(*others)
        return common.intersection(*others[1:])

    def issubset(self, other: Iterable[Any], /) -> bool:
        return self <= (other if type(other) is set else set(other))

    def issuperset(self, other: Iterable[Any], /) -> bool:
        return all(self._members._find_all(other))

    def isdisjoint(self, other: Iterable[Any]) -> bool:
        return not any(self._members._find_all(other))

    def _add_all(self, others: Iterable[Iterable[Any]], toggles: bool) -> None:
        keys = [*dict.fromkeys(chain(*others))]
        batch = self._members._build_batch(keys, [None] * len(keys))
        self._members._table.change(Snapshot.apply, batch, True, toggles)

    def update(self, *others: Iterable[Any]) -> None:
        self._add_all(others, toggles=False)

    def symmetric_difference_update(self, other: Iterable[Any], /) -> None:
        self._add_all([other], toggles=True)

    def difference_update(self, *others: Iterable[Any]) -> None:
        batch = self._members._build_batch([*chain(*others)])
        self._members._table.change(Snapshot.apply, batch, False, True)

    def intersection_update(self, *others: Iterable[Any]) -> None:
        batches = [self._members._build_batch([*other]) for other in others]
        self._members._table.change(lambda now: [*map(now.retain, batches)])


def _define_operator(name: str) -> None:
    """Apply an operator to one copy. That of `collections.abc` would read the set many times."""
    inherited = getattr(AbstractSet, name)

    def apply(self: SetProxy, other: Any) -> Any:
        plain = other.copy() if isinstance(other, sets.SetProxy) else other
        is_set = type(plain) in (set, frozenset)
        if name in ("__eq__", "__le__", "__lt__") and is_set and len(self) > len(plain):
            return False
        needs_common = is_set and name in ("__and__", "__rand__", "__rsub__", "__ge__", "__gt__")
        members = self._find_few(plain, name != "__gt__") if needs_common else None
        if members is not None and name == "__gt__":
            return len(members) == len(plain)
        result = getattr(self.copy() if members is None else members, name)(plain)
        return inherited(self, other) if result is NotImplemented else result

    setattr(SetProxy, name, apply)


for _name in (
    "eq",
    "le",
    "lt",
    "ge",
    "gt",
    "and",
    "rand",
    "or",
    "ror",
    "sub",
    "rsub",
    "xor",
    "rxor",
):
    _define_operator(f"__{_name}__")


class NamespaceProxy(Stored, values.NamespaceProxy, _StandardNamespace):  # type: ignore[misc]
    """Attributes that processes share. Names that start with an underscore stay local."""

    def __init__(self, owner: Owner, number: int, hold: Hold | None = None) -> None:
        super().__init__(owner, number, hold)
        self._attributes = self._recast(DictProxy)

    __str__ = values.NamespaceProxy.__str__
