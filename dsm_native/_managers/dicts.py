"""Managed dictionaries, which keep their keys in insertion order.

    (dict,)               root: the number of keys, and the highest chunk number ever used
    (dict, number)        chunk: [previous, next, addresses, originals]; chunk 0 closes the ring
    (dict, "chunk", at)   the number of the chunk that lists the address `at`
    (dict, "value", at)   the value, so that a read touches one object

A key's address is the key itself if a region accepts it. `originals` maps the other addresses to
their keys. An address is never computed from a stored key, whose copy may have another pickle.

Chunk numbers increase along the ring, and an empty chunk is unlinked. Every change is one
transaction over a constant number of objects, or one conditional put of an existing key's value.
A kill therefore leaves the old state or the new one.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, MutableMapping
from functools import partial
from typing import Any, Self

from dsm_native._managers.addresses import address_of
from dsm_native._managers.proxy import MISSING, Proxy, new_number
from dsm_native._native.waiting import version_of
from dsm_native._store.regions.region import DirectRegion
from dsm_native._store.regions.transaction import Transaction, await_commit
from dsm_native._stored import stably_named
from dsm_native.exceptions import (
    CorruptError,
    NoReplicasAvailableError,
    VersionConflictError,
)

CHUNK_MAX = 64
BATCH = 16  # keys per transaction in `update` and `clear`
PREVIOUS, NEXT, ADDRESSES, ORIGINALS = range(4)


@stably_named
class DictProxy(Proxy, MutableMapping[Any, Any]):
    """A `dict` that processes share. Create one with `Manager.dict`.

    Each method for a single key is atomic and takes constant time. Iteration, `copy`, `update` and
    `clear` are not atomic, and a concurrent change never makes them raise. Region keys, real
    numbers, paths, frozen sets, frozen dicts and dataclasses are compared by value. All other keys
    are compared by their pickles.
    """

    @classmethod
    def _create(cls, region: DirectRegion, items: Any = (), more: Any = None) -> Any:
        proxy = cls._at(region, new_number())
        region.put((proxy._number,), [0, 0])
        region.put((proxy._number, 0), [0, 0, [], {}])
        proxy.update(items, **(more or {}))
        return proxy

    # ---- reading ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        count: int = self._region[(self._number,)][0]
        return count

    def _list(self) -> tuple[list[Any], list[Any]]:
        """Return the addresses and the keys, in the same order."""
        addresses: list[Any] = []
        originals: dict[Any, Any] = {}
        path, latest = [0], 0
        missed: list[int] = []
        while True:
            chunk = self._region.get((self._number, path[-1]))
            if chunk is None:  # unlinked meanwhile, or its commit is still in progress
                gone = path.pop()
                if not path or missed.count(gone) == 2:  # once at its creation, once at its end
                    raise CorruptError(
                        "cannot list the managed dict: a part of it was lost with its last "
                        "replica; create a new dict"
                    )
                await_commit(self._region, (self._number, gone), (self._number, path[-1]))
                missed.append(gone)
                continue
            if path[-1] > latest:
                latest = path[-1]
                addresses += chunk[ADDRESSES]
                originals.update(chunk[ORIGINALS])
            if not chunk[NEXT]:
                break
            path.append(chunk[NEXT])
        addresses = list(dict.fromkeys(addresses))  # a key may have been deleted and added again
        return addresses, [*map(originals.get, addresses, addresses)] if originals else addresses

    def keys(self) -> list[Any]:  # type: ignore[override]
        """Return a list of the keys, as `multiprocessing` does."""
        return self._list()[1]

    def items(self) -> list[tuple[Any, Any]]:  # type: ignore[override]
        """Return a list of the (key, value) pairs."""
        addresses, keys = self._list()
        places = [(self._number, "value", address) for address in addresses]
        values = self._region.get_many(places, MISSING)
        return [pair for pair in zip(keys, values, strict=True) if pair[1] is not MISSING]

    def values(self) -> list[Any]:  # type: ignore[override]
        """Return a list of the values."""
        return [value for _, value in self.items()]

    def copy(self) -> dict[Any, Any]:
        """Return the items as a plain dict."""
        return dict(self.items())

    _getvalue = copy

    def __iter__(self) -> Iterator[Any]:
        return iter(self.keys())

    def __reversed__(self) -> Iterator[Any]:
        return iter(self.keys()[::-1])

    def __or__(self, other: Any) -> Any:
        return self.copy() | (other.copy() if isinstance(other, DictProxy) else other)

    def __ror__(self, other: Any) -> Any:
        return other | self.copy()

    def __ior__(self, other: Any) -> Self:
        self.update(other)
        return self

    @staticmethod
    def fromkeys(keys: Iterable[Any], value: Any = None) -> dict[Any, Any]:
        """Return a plain dict that maps each of the keys to `value`, as `multiprocessing` does."""
        return dict.fromkeys(keys, value)

    def __getitem__(self, key: Any) -> Any:
        value = self.get(key, MISSING)
        if value is MISSING:
            raise KeyError(key)
        return value

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if the key is absent."""
        return self._region.get((self._number, "value", address_of(key)), default)

    def __contains__(self, key: object) -> bool:
        return (self._number, "value", address_of(key)) in self._region

    # ---- changing --------------------------------------------------------------------------------

    def _set(self, transaction: Transaction, key: Any, address: Any, value: Any) -> None:
        place = (self._number, "chunk", address)
        if transaction.get(place) is None:
            count, highest = transaction[(self._number,)]
            last = transaction[(self._number, 0)][PREVIOUS]
            chunk = transaction[(self._number, last)]
            if not last or len(chunk[ADDRESSES]) >= CHUNK_MAX:
                highest += 1
                self._link(transaction, last, NEXT, highest)
                self._link(transaction, 0, PREVIOUS, highest)
                chunk, last = [last, 0, [], {}], highest
            chunk[ADDRESSES].append(address)
            if address is not key:
                chunk[ORIGINALS][address] = key
            transaction.put((self._number, last), chunk)
            transaction.put(place, last)
            transaction.put((self._number,), [count + 1, highest])
        transaction.put((self._number, "value", address), value)

    def _link(self, transaction: Transaction, number: int, direction: int, target: int) -> None:
        chunk = transaction[(self._number, number)]
        chunk[direction] = target
        transaction.put((self._number, number), chunk)

    def _remove(self, transaction: Transaction, address: Any) -> Any:
        value = transaction.pop((self._number, "value", address), MISSING)
        if value is MISSING:
            return value
        number = transaction.pop((self._number, "chunk", address))
        previous, following, addresses, originals = chunk = transaction[(self._number, number)]
        kept = dict.fromkeys(addresses)  # `list.remove` would compare numpy scalars with tuples
        del kept[address]
        originals.pop(address, None)
        if kept:
            chunk[ADDRESSES] = [*kept]
            transaction.put((self._number, number), chunk)
        else:
            transaction.delete((self._number, number))
            self._link(transaction, previous, NEXT, following)
            self._link(transaction, following, PREVIOUS, previous)
        count, highest = transaction[(self._number,)]
        transaction.put((self._number,), [count - 1, highest])
        return value

    def __setitem__(self, key: Any, value: Any) -> None:
        address = address_of(key)
        place = (self._number, "value", address)
        try:
            if version := version_of(self._region, place):
                self._region.put(place, value, if_version=version)
                return
        except (VersionConflictError, NoReplicasAvailableError, CorruptError):
            pass  # the key may have been deleted, and a lost value can still be replaced
        self._transact(lambda transaction: self._set(transaction, key, address, value))

    def __delitem__(self, key: Any) -> None:
        self.pop(key)

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        """Remove `key` and return its value. No other process receives the same value."""
        address = address_of(key)
        value = self._transact(lambda transaction: self._remove(transaction, address))
        if value is not MISSING:
            return value
        if default is MISSING:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[Any, Any]:
        """Remove and return the pair that was added last, or raise `KeyError` if there is none."""

        def last(transaction: Transaction) -> tuple[Any, Any]:
            number = transaction[(self._number, 0)][PREVIOUS]
            if not number:
                raise KeyError("popitem(): dictionary is empty")
            chunk = transaction[(self._number, number)]
            address = chunk[ADDRESSES][-1]
            return chunk[ORIGINALS].get(address, address), self._remove(transaction, address)

        return self._transact(last)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Return the value of `key`. If the key is absent, store and return `default`."""
        address = address_of(key)

        def change(transaction: Transaction) -> Any:
            value = transaction.get((self._number, "value", address), MISSING)
            if value is MISSING:
                self._set(transaction, key, address, default)
                return default
            return value

        return self._transact(change)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Set the given items. Each item is set atomically, but the whole update is not atomic."""
        pairs: Iterable[Any] = dict(other, **more).items()
        left = iter(pairs)
        while batch := list(itertools.islice(left, BATCH)):
            self._transact(partial(self._set_all, batch))

    def _set_all(self, batch: list[tuple[Any, Any]], transaction: Transaction) -> None:
        for key, value in batch:
            self._set(transaction, key, address_of(key), value)

    def clear(self) -> None:
        """Remove every key that is present throughout the call."""
        self._discard(self._list()[0])

    def _discard(self, addresses: Iterable[Any]) -> None:
        left = iter(addresses)
        while batch := list(itertools.islice(left, BATCH)):
            self._transact(partial(self._remove_all, batch))

    def _remove_all(self, batch: list[Any], transaction: Transaction) -> None:
        for address in batch:
            self._remove(transaction, address)
