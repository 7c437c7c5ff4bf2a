"""The `list` interface of a managed list. `tree.py` stores the entries and makes changes atomic.

An entry is a small value itself, or the number of the object that holds the value. An `int` in the
range of those numbers does not count as small. The object is stored before the list refers to it,
and deleted after the list has dropped it.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Iterable, Iterator, MutableSequence
from contextlib import contextmanager
from typing import Any

from dsm_native._managers import tree
from dsm_native._managers.proxy import MISSING, NUMBER_MIN, Proxy, new_number
from dsm_native._managers.tree import Snapshot, StaleSnapshotError, Tree
from dsm_native._store.regions.region import DirectRegion
from dsm_native._stored import stably_named
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    StoreFullError,
    VersionConflictError,
)

SMALL = 64  # characters or bytes
_SCALARS = frozenset({float, bool, type(None)})
# These prove that a change was not committed. An interrupt can also arrive after the commit.
_REFUSALS = (IndexError, TypeError, ValueError, StoreFullError, LockTimeoutError)


def _is_small(value: Any) -> bool:
    kind = type(value)
    if kind is int:
        return bool(value < NUMBER_MIN)
    return kind in _SCALARS or ((kind is str or kind is bytes) and len(value) <= SMALL)


def _is_reference(entry: Any) -> bool:
    return type(entry) is int and entry >= NUMBER_MIN


@stably_named
class ListProxy(Proxy, MutableSequence[Any]):
    """A `list` that processes share. Create one with `Manager.list`.

    Each method is atomic. An iteration, a slice or a copy shows the list at one instant. Access to
    one item takes logarithmic time, at any position.
    """

    _tree: Tree
    _decode: Callable[[Any], Any] | None = None  # for a subclass that stores values in another form
    _is_inline: Callable[[Any], bool] = staticmethod(_is_small)
    _load: Callable[[DirectRegion, int, Any], Any] = staticmethod(DirectRegion.get)

    @classmethod
    def _create(cls, region: DirectRegion, values: Iterable[Any] = ()) -> Any:
        proxy = cls._at(region, new_number())
        region.put(proxy._number, tree.EMPTY_ROOT)
        proxy.extend(values)
        return proxy

    @classmethod
    def _at(cls, region: DirectRegion, number: int) -> Any:
        proxy = super()._at(region, number)
        proxy._tree = Tree(region, number)
        return proxy

    # ---- reading ---------------------------------------------------------------------------------

    def _values(self, entries: list[Any]) -> list[Any]:
        numbers = [entry for entry in entries if type(entry) is int and entry >= NUMBER_MIN]
        if not numbers:
            return entries
        stored = iter(self._tree.fetch(numbers))
        return [next(stored) if _is_reference(entry) else entry for entry in entries]

    def _read(self, selection: slice) -> list[Any]:
        def read(snapshot: Snapshot) -> list[Any]:
            indices = range(len(snapshot))[selection]
            if abs(indices.step) > tree.LEAF_MAX:
                return self._values([snapshot.entry_at(index) for index in indices])
            return self._values(snapshot.entries(*_span(indices))[:: indices.step])

        return self._tree.run(read, writes=False)

    def _find(self, snapshot: Snapshot, value: Any, start: int, stop: int) -> int:
        """Search in growing windows, so that an early match does not read the whole list."""
        start, stop, _ = slice(start, stop).indices(len(snapshot))
        window = tree.LEAF_MAX
        while start < stop:
            values = self._values(snapshot.entries(start, min(start + window, stop)))
            if value in values:
                return start + values.index(value)
            start, window = start + window, window * 2
        return -1

    def copy(self) -> list[Any]:
        """Return the items as a plain list."""
        return self._read(slice(None))

    _getvalue = copy

    def __len__(self) -> int:
        root: tree.Root = self._region[self._number]
        return root[2] + len(root[3])

    def __iter__(self) -> Iterator[Any]:
        yield from self.copy()

    def __reversed__(self) -> Iterator[Any]:
        yield from reversed(self.copy())

    def __contains__(self, value: object) -> bool:
        return self._tree.run(lambda now: self._find(now, value, 0, len(now)), writes=False) >= 0

    def index(self, value: Any, start: int = 0, stop: int = sys.maxsize) -> int:
        """Return the position of the first item that equals `value`.

        Raises:
            ValueError: If there is no such item from `start` up to `stop`.
        """
        found = self._tree.run(lambda now: self._find(now, value, start, stop), writes=False)
        if found < 0:
            raise ValueError(f"{value!r} is not in list")
        return found

    def __getitem__(self, index: Any) -> Any:
        if type(index) is int:  # one attempt without a snapshot, which is most of the cost
            top, height, size, tail, _ = self._region[self._number]
            position = index + size + len(tail) if index < 0 else index
            if not 0 <= position < size + len(tail):
                raise IndexError("list index out of range")
            try:
                if position < size:
                    entry = self._tree.entry_at(top, height, position)
                else:
                    entry = tail[position - size]
                value = self._load(self._region, entry, MISSING) if _is_reference(entry) else entry
                if value is not MISSING:
                    return self._decode(value) if self._decode else value
            except StaleSnapshotError:
                pass
        elif isinstance(index, slice):
            return self._read(index)
        return self._tree.run(
            lambda now: self._values([now.entry_at(_position(now, index, "list"))]), writes=False
        )[0]

    # ---- changing --------------------------------------------------------------------------------

    def _release(self, entries: Iterable[Any]) -> None:
        self._tree.delete(filter(_is_reference, entries))

    def _split(self, values: Iterable[Any]) -> tuple[list[Any], list[tuple[int, Any]]]:
        """Return the entries for the values, and the objects to which they refer."""
        entries, objects = [], []
        for value in values:
            if _is_small(value):
                entries.append(value)
            else:
                objects.append((new_number(), value))
                entries.append(objects[-1][0])
        return entries, objects

    @contextmanager
    def _entries_for(self, values: Iterable[Any]) -> Iterator[list[Any]]:
        """Store the values for a change, and delete them again if the change is refused."""
        entries, objects = self._split(values)
        try:
            self._region.put_many(objects)
        except BaseException:
            self._release(entries)
            raise
        try:
            yield entries
        except _REFUSALS:
            self._release(entries)
            raise

    def _change(
        self, change: Callable[[Snapshot, list[Any]], list[Any]], values: Iterable[Any] = ()
    ) -> None:
        """Commit `change(snapshot, entries for the values)`, which returns the dropped entries."""
        with self._entries_for(values) as new:
            dropped = self._tree.run(lambda snapshot: change(snapshot, new))
        self._release(dropped)

    def append(self, value: Any) -> None:
        """Add an item at the end."""
        region, entry = self._region, value
        if not self._is_inline(value):
            entry = new_number()
            region.put(entry, value)
        try:
            root, version = region.get_versioned(self._number)
            if len(root[3]) < tree.LEAF_MAX and not root[4]:
                root[3].append(entry)
                try:
                    region.put(self._number, root, if_version=version)
                    return
                except VersionConflictError:
                    pass
            self._tree.run(lambda now: now.splice(len(now), len(now), [entry]))
        except _REFUSALS:
            self._release([entry])
            raise

    def extend(self, values: Iterable[Any]) -> None:
        """Add the items at the end, all at one instant."""
        self._change(lambda now, new: now.splice(len(now), len(now), new), values)

    def insert(self, index: int, value: Any) -> None:
        """Insert an item before position `index`."""

        def insert(snapshot: Snapshot, new: list[Any]) -> list[Any]:
            position = slice(operator.index(index), None).indices(len(snapshot))[0]
            return snapshot.splice(position, position, new)

        self._change(insert, (value,))

    def __setitem__(self, index: Any, value: Any) -> None:
        if isinstance(index, slice):
            self._change(lambda now, new: _replace_slice(now, index, new), value)
        elif _is_small(value):  # it needs no object of its own
            self._release(self._tree.run(lambda now: _replace_one(now, index, value)))
        else:
            self._change(lambda now, new: _replace_one(now, index, new[0]), (value,))

    def __delitem__(self, index: Any) -> None:
        if isinstance(index, slice):
            self._change(lambda now, _: _replace_slice(now, index, None))
        else:
            self._change(lambda now, _: _remove_one(now, index, "list assignment"))

    def pop(self, index: int = -1) -> Any:
        """Remove and return an item. No other process receives the same item.

        Raises:
            IndexError: If the list is empty, or `index` is out of range.
        """
        removed = self._tree.run(lambda now: _remove_one(now, index, "pop"))
        try:
            value = entry = removed[0]
            if _is_reference(entry):
                value = self._load(self._region, entry, MISSING)
            if value is MISSING:
                raise KeyNotFoundError(entry)
            return self._decode(value) if self._decode else value
        finally:
            self._release(removed)

    def remove(self, value: Any) -> None:
        """Remove the first item that equals `value`.

        Raises:
            ValueError: If there is no such item.
        """

        def remove(snapshot: Snapshot, _: list[Any]) -> list[Any]:
            position = self._find(snapshot, value, 0, len(snapshot))
            if position < 0:
                raise ValueError("list.remove(x): x not in list")
            return snapshot.splice(position, position + 1, [])

        self._change(remove)

    def clear(self) -> None:
        """Remove all items."""
        self._change(lambda now, _: now.splice(0, len(now), []))

    def _reorder(self, reorder: Callable[[list[Any]], list[Any]]) -> None:
        self._tree.run(lambda now: now.splice(0, len(now), reorder(now.entries(0, len(now)))))

    def reverse(self) -> None:
        """Reverse the order of the items."""
        self._reorder(lambda entries: entries[::-1])

    def sort(self, *, key: Callable[[Any], Any] | None = None, reverse: bool = False) -> None:
        """Sort the items, as `list.sort` does. `key` runs again if the list changes meanwhile."""
        self._reorder(lambda entries: self._sort_entries(entries, key, reverse))

    def _sort_entries(self, entries: list[Any], key: Any, reverse: bool) -> list[Any]:
        values = self._values(entries)
        if values is entries:
            entries.sort(key=key, reverse=reverse)
            return entries
        keys = values if key is None else [key(value) for value in values]
        order = sorted(range(len(keys)), key=keys.__getitem__, reverse=reverse)
        return [entries[position] for position in order]

    def __add__(self, other: Any) -> list[Any]:
        return self.copy() + [*other]

    def __mul__(self, times: int) -> list[Any]:
        return self.copy() * times

    __rmul__ = __mul__

    def __imul__(self, times: int) -> ListProxy:
        if times < 1:
            self.clear()
        else:
            self.extend(self.copy() * (times - 1))
        return self


def _position(snapshot: Snapshot, index: Any, operation: str) -> int:
    position, length = operator.index(index), len(snapshot)
    if not -length <= position < length:
        raise IndexError(f"{operation} index out of range")
    return position % length


def _span(indices: range) -> tuple[int, int]:
    """Return the start and stop of the shortest range that covers the indices."""
    if not indices:
        return 0, 0
    return min(indices[0], indices[-1]), max(indices[0], indices[-1]) + 1


def _replace_one(snapshot: Snapshot, index: Any, entry: Any) -> list[Any]:
    return [snapshot.replace(_position(snapshot, index, "list assignment"), entry)]


def _remove_one(snapshot: Snapshot, index: Any, operation: str) -> list[Any]:
    position = _position(snapshot, index, operation)
    return snapshot.splice(position, position + 1, [])


def _replace_slice(snapshot: Snapshot, selection: slice, new: list[Any] | None) -> list[Any]:
    """Assign to a slice, or delete it if `new` is None. Returns the dropped entries."""
    indices = range(len(snapshot))[selection]
    if indices.step == 1:
        return snapshot.splice(indices.start, indices.start + len(indices), new or [])
    entries = snapshot.entries(*_span(indices))
    dropped = entries[:: indices.step]
    if new is None:
        del entries[:: indices.step]
    else:
        entries[:: indices.step] = new
    snapshot.splice(*_span(indices), entries)
    return dropped
