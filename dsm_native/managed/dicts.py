"""Dictionaries that processes share, in the order in which their keys came.

    (dict,)               root: how many keys there are, and the numbers of the chunks of keys
    (dict, number)        a chunk: keys in their order
    (dict, "chunk", key)  in which chunk the key is
    (dict, "value", key)  its value, so that reading one is reading one object

Setting and deleting are transactions, so a kill leaves either state.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import pickle
from collections.abc import Iterable, Iterator, MutableMapping
from functools import partial
from typing import Any

from dsm_native._native.mirror import encoded_key
from dsm_native.exceptions import KeyTypeError
from dsm_native.managed.proxy import MISSING, Proxy, new_number
from dsm_native.regions.region import DirectRegion
from dsm_native.regions.transaction import Transaction

CHUNK_LEAST = 64
BATCH = 16  # keys that are set at once


class DictProxy(Proxy, MutableMapping[Any, Any]):
    """A `dict` that processes share; see `Manager.dict`.

    Each method that concerns one key is atomic. Iteration, copies and `update` are not: others may
    change other keys meanwhile, which ends no iteration. Keys that a region does not take are told
    apart by their parts if they are frozen sets or dataclasses, else by their pickles.
    """

    @classmethod
    def _made(cls, region: DirectRegion, items: Any = (), more: Any = None) -> Any:
        made = cls._at(region, new_number())
        region.put((made._number,), [0])
        made.update(items, **(more or {}))
        return made

    def _address(self, key: Any) -> Any:
        """What stands for the key within keys of the region."""
        if type(key) in (str, int, bytes):
            return key
        try:
            encoded_key(key)  # whether it can be one
        except KeyTypeError:
            hash(key)
        else:
            return key
        if isinstance(key, tuple):
            return tuple(map(self._address, key))
        if isinstance(key, frozenset):  # its order depends on its past, and on the process
            return ("\0set", *sorted(encoded_key((self._address(item),)) for item in key))
        if getattr(vars(type(key)).get("__dataclass_params__"), "eq", False):
            compared = [getattr(key, one.name) for one in dataclasses.fields(key) if one.compare]
            module = type(key).__module__.replace("__mp_main__", "__main__")
            with contextlib.suppress(TypeError):  # it has a hash of its own, and lists
                return ("\0record", module, type(key).__qualname__, *map(self._address, compared))
        return ("\0pickled", pickle.dumps(key))

    # ---- reading ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        count: int = self._region[(self._number,)][0]
        return count

    def keys(self) -> list[Any]:  # type: ignore[override]
        """The keys, as `multiprocessing` returns them."""
        chunks = self._region[(self._number,)][1:]
        found = self._region.get_many([(self._number, chunk) for chunk in chunks], ())
        return [key for keys in found for key in keys]

    def items(self) -> list[tuple[Any, Any]]:  # type: ignore[override]
        """Pairs of keys and values."""
        keys = self.keys()
        places = [(self._number, "value", self._address(key)) for key in keys]
        values = self._region.get_many(places, MISSING)
        return [pair for pair in zip(keys, values, strict=True) if pair[1] is not MISSING]

    def values(self) -> list[Any]:  # type: ignore[override]
        """The values."""
        return [value for _, value in self.items()]

    def copy(self) -> dict[Any, Any]:
        """A plain dict."""
        return dict(self.items())

    _getvalue = copy

    def __iter__(self) -> Iterator[Any]:
        return iter(self.keys())

    def __getitem__(self, key: Any) -> Any:
        value = self.get(key, MISSING)
        if value is MISSING:
            raise KeyError(key)
        return value

    def get(self, key: Any, default: Any = None) -> Any:
        """The value of the key, or `default`."""
        return self._region.get((self._number, "value", self._address(key)), default)

    def __contains__(self, key: object) -> bool:
        return (self._number, "value", self._address(key)) in self._region

    # ---- changing --------------------------------------------------------------------------------

    def _set(self, transaction: Transaction, key: Any, address: Any, value: Any) -> None:
        place = (self._number, "chunk", address)
        if transaction.get(place) is None:
            count, *chunks = transaction[(self._number,)]
            keys = transaction[(self._number, chunks[-1])] if chunks else []
            if not chunks or len(keys) >= max(CHUNK_LEAST, math.isqrt(count)):
                chunks, keys = [*chunks, new_number()], []
            transaction.put((self._number, chunks[-1]), [*keys, key])
            transaction.put(place, chunks[-1])
            transaction.put((self._number,), [count + 1, *chunks])
        transaction.put((self._number, "value", address), value)

    def _remove(self, transaction: Transaction, key: Any, address: Any) -> Any:
        value = transaction.pop((self._number, "value", address), MISSING)
        if value is MISSING:
            return value
        chunk = transaction.pop((self._number, "chunk", address))
        count, *chunks = transaction[(self._number,)]
        left = transaction[(self._number, chunk)]
        left.remove(key)
        if left:
            transaction.put((self._number, chunk), left)
        else:
            chunks.remove(chunk)
            transaction.delete((self._number, chunk))
        transaction.put((self._number,), [count - 1, *chunks])
        return value

    def __setitem__(self, key: Any, value: Any) -> None:
        address = self._address(key)
        self._transact(lambda transaction: self._set(transaction, key, address, value))

    def __delitem__(self, key: Any) -> None:
        self.pop(key)

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        """Removes the key and returns its value: whoever gets it, nobody else does."""
        address = self._address(key)
        value = self._transact(lambda transaction: self._remove(transaction, key, address))
        if value is not MISSING:
            return value
        if default is MISSING:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[Any, Any]:
        """Removes and returns the pair that came last. KeyError if there is none."""

        def last(transaction: Transaction) -> tuple[Any, Any]:
            count, *chunks = transaction[(self._number,)]
            if not count:
                raise KeyError("popitem(): dictionary is empty")
            key = transaction[(self._number, chunks[-1])][-1]
            return key, self._remove(transaction, key, self._address(key))

        return self._transact(last)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """The value of the key; if it is absent, stores and returns `default`."""
        address = self._address(key)

        def change(transaction: Transaction) -> Any:
            value = transaction.get((self._number, "value", address), MISSING)
            if value is MISSING:
                self._set(transaction, key, address, default)
                return default
            return value

        return self._transact(change)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Sets all items; each is atomic, the whole is not."""
        pairs: Iterable[Any] = dict(other, **more).items()
        left = iter(pairs)
        while batch := list(itertools.islice(left, BATCH)):
            self._transact(partial(self._set_all, batch))

    def _set_all(self, batch: list[tuple[Any, Any]], transaction: Transaction) -> None:
        for key, value in batch:
            self._set(transaction, key, self._address(key), value)

    def clear(self) -> None:
        """Removes every key that is present throughout the call."""
        for key in self.keys():
            self.pop(key, None)
