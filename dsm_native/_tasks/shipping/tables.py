"""Pickles the large containers among a function's globals apart, so that each is pickled once.

A table is a built-in container that holds only such containers and constants. Whether a
global counts as one depends only on its value, and never on what is cached. An unchanged function
therefore always has the same pickle, by which a node recognizes it and retains its state.

Separate pickles share no object. If a table has a container, or a possible sentinel, in
common with the rest of the function, the caller must pickle the function again without tables.
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Collection
from functools import partial
from itertools import combinations
from typing import Any

from dsm_native._native.tasks.watch import Watch, find_constants
from dsm_native._tasks.shipping.pickling import has_modules_by_value, is_importable
from dsm_native._tasks.shipping.unchanged import Memo, list_constant_parts

CONTAINERS = (dict, list, tuple, set, frozenset, deque)
TABLE_BYTES_MIN = 4096


class _Table:
    """Unpickles as the container. `parts` are the objects within it, by address."""

    def __init__(self, data: Any, parts: dict[int, Any]) -> None:
        self.data, self.parts = data, parts

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self.data,)


def _pickle_table(container: Any) -> _Table | None:
    seen: dict[int, Any] = {}
    unique = {id(())}  # objects of which each process has only one

    def inspect(value: Any) -> Any:
        if isinstance(value, type) and is_importable(value):  # as in a defaultdict
            unique.add(id(value))
            return ()
        # The pickle of a descriptor names its class, which may be the script's.
        return None if hasattr(type(value), "__get__") else list_constant_parts(value)

    if not Watch().add([container], inspect, seen):
        return None
    try:
        data = pickle.dumps(container, 5)
    except Exception:  # the function's pickler reports it
        return None
    for address in unique:
        seen.pop(address, None)
    return _Table(data, seen) if len(data) >= TABLE_BYTES_MIN else None


class Tables:
    """The tables of one pickle.

    Args:
        memo: Holds their pickles from one call to the next.
        as_buffers: Whether those pickles may be out-of-band buffers.
    """

    def __init__(self, memo: Memo, as_buffers: bool = False) -> None:
        self._memo, self._as_buffers = memo, as_buffers
        self._written: set[int] = set()  # the addresses in the pickler's memo, with `as_buffers`
        self._found: dict[int, tuple[Any, _Table | None]] = {}  # with each container, by address
        self.are_apart = True

    def substitute(self, value: Any) -> Any:
        """Return the object to pickle for a global."""
        if not issubclass(type(value), CONTAINERS) or has_modules_by_value():
            return value
        if id(value) not in self._found:
            table = self._memo.get(id(value), None, partial(_pickle_table, value), [value])
            if table and self._as_buffers:
                table = _Table(pickle.PickleBuffer(table.data), table.parts)
            self._found[id(value)] = value, table
        return self._found[id(value)][1] or value

    def check_sharing(self, pickler: pickle.Pickler) -> None:
        """Set `are_apart`, once the pickler has written everything else."""
        if self._as_buffers:
            self._written = set(pickler.memo.copy())
        if tables := [table.parts for _, table in self._found.values() if table]:
            rest = pickler.memo.copy()
            # The names and constants of code are in tuples, and are no sentinels.
            constants = find_constants(one for _, one in rest.values() if type(one) is not tuple)
            addresses = [rest.keys(), *(parts.keys() for parts in tables)]
            self.are_apart = all(
                one.isdisjoint(other) for one, other in combinations(addresses, 2)
            ) and not any(find_constants(parts.values(), constants) for parts in tables)

    def has_any(self, addresses: Collection[int]) -> bool:
        """Return whether a finished pickle by value holds an object with one of these addresses."""
        parts = [table.parts for _, table in self._found.values() if table]
        return not all(one.isdisjoint(addresses) for one in (self._written, *map(dict.keys, parts)))
