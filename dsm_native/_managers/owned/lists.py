"""The list, array and value of `mp.Manager`. A list stores entries in a `PackedTree`."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from multiprocessing import managers as standard
from typing import Any, Self

from dsm_native._managers import lists, tree, values
from dsm_native._managers.owned.owner import Owner, Stored, checked
from dsm_native._managers.owned.packed_tree import PackedTree
from dsm_native._managers.owned.spare import require_spare
from dsm_native._managers.proxy import MISSING, new_numbers
from dsm_native._native.managers import entries as codec
from dsm_native._native.values.hold import Hold
from dsm_native._native.waiting import version_of
from dsm_native.exceptions import ClosedError, DSMError

# ruff: noqa: D102 - the base classes have the docstrings

WINDOW_MAX = 1024  # entries that an iteration reads at once
INLINE_MAX = 256  # as in entries.pyx

_StandardList: Any = standard.ListProxy
_StandardArray: Any = vars(standard)["ArrayProxy"]
_StandardValue: Any = standard.ValueProxy


class ListProxy(Stored, lists.ListProxy, _StandardList):  # type: ignore[misc]
    """A `list` that processes share. Each method is atomic, and an iteration sees changes."""

    _tree: PackedTree
    _checked = "__len__ __contains__ __getitem__ index pop _change _read"
    _decode = staticmethod(codec.decode_entry)
    _is_inline = staticmethod(codec.is_inline)
    _load = staticmethod(codec.load_referent)

    def __init__(self, owner: Owner, number: int, hold: Hold | None = None) -> None:
        super().__init__(owner, number, hold)
        self._tree = PackedTree(owner.region, number)

    @classmethod
    def _build(cls, owner: Owner, items: Iterable[Any]) -> Self:
        proxy = cls._allocate(owner)
        owner.region.put(proxy._number, tree.EMPTY_ROOT)
        proxy.extend(items)
        return proxy

    @staticmethod
    def _free(owner: Owner, number: int) -> None:
        proxy = ListProxy(owner, number)
        last = tree.Snapshot(proxy._tree, owner.region.pop(number))
        with suppress(tree.StaleSnapshotError):
            proxy._release(last.splice(0, len(last), []))
        proxy._tree.delete(last.retired + last.created)

    def _values(self, entries: list[Any]) -> list[Any]:
        if codec.are_values(entries):
            return entries
        try:
            entries = codec.load_shelved(self._region, entries)
        except codec.MissingPartError:
            raise tree.StaleSnapshotError from None
        if positions := codec.find_references(entries):
            large = self._tree.fetch([entries[at] for at in positions])
            for at, entry in zip(positions, large, strict=True):
                entries[at] = entry
        return codec.decode_entries(entries)

    def _release(self, entries: Iterable[Any]) -> None:
        if objects := self._owner.shelves.release(entries):
            self._tree.delete_values(objects)

    def _split(self, items: Iterable[Any]) -> tuple[list[Any], list[tuple[int, Any]]]:
        items = items.copy() if isinstance(items, ListProxy) else items
        entries = codec.encode_entries(items, self._owner)
        objects: list[tuple[int, Any]] = []
        if len(entries) > tree.LEAF_MAX:
            objects += self._owner.build_shelves(entries, INLINE_MAX, len(self)).items()
        large = codec.find_large(entries)
        for at, number in zip(large, new_numbers(len(large)), strict=True):
            objects.append((number, entries[at]))
            entries[at] = number
        if objects:
            require_spare(self._region)
        return entries, objects

    @checked
    def append(self, value: Any) -> None:
        if not codec.is_inline(entry := codec.encode_entry(value, self._owner)):
            require_spare(self._region)
        super().append(entry)

    @checked
    def __setitem__(self, index: Any, value: Any) -> None:
        if type(value) is bytes and not isinstance(index, slice):  # it may resemble a pickle
            self._change(lambda now, new: lists._replace_one(now, index, new[0]), (value,))
        else:
            super().__setitem__(index, value)

    def __delitem__(self, index: Any) -> None:
        def remove(now: tree.Snapshot, _: list[Any]) -> list[Any]:
            positions = range(len(now))[index]
            start, stop = lists._span(positions)
            # `remove_range` rebuilds all inner nodes, which only a long range justifies.
            if positions.step == 1 or stop - start <= tree.LEAF_MAX + len(now) // tree.CHILDREN_MAX:
                return lists._replace_slice(now, index, None)
            return self._tree.remove_range(now, range(start, stop, abs(positions.step)))

        if isinstance(index, slice):
            self._change(remove)
        else:
            super().__delitem__(index)

    def _find(self, snapshot: tree.Snapshot, value: Any, start: int, stop: int) -> int:
        start, stop, _ = slice(start, stop).indices(len(snapshot))
        for offset, position in self._tree.search(snapshot, value, start, stop, counts=False):
            if position >= 0:
                return offset + position
        return -1

    @checked
    def count(self, value: Any) -> int:
        def count(now: tree.Snapshot) -> int:
            return sum(found for _, found in self._tree.search(now, value, 0, len(now), True))

        return self._tree.run(count, writes=False)

    @checked
    def reverse(self) -> None:
        def mirror(now: tree.Snapshot) -> None:
            now.flush_tail()
            now.top = -now.top

        self._tree.run(mirror)

    @checked
    def sort(self, *, key: Callable[[Any], Any] | None = None, reverse: bool = False) -> None:
        def reorder(now: tree.Snapshot) -> None:
            old = now.entries(0, len(now))
            new = self._sort_entries(old.copy(), key, reverse)
            if key is not None or new != old:  # only a key can swap equal items, such as 1 and 1.0
                now.splice(0, len(now), new)

        self._tree.run(reorder)

    def __imul__(self, times: int) -> Self:
        times = operator.index(times)
        unused: list[Any] = []  # the objects of attempts that were not committed
        latest: list[Any] = []

        def repeat(now: tree.Snapshot, _: list[Any]) -> list[Any]:
            unused.extend(latest)
            latest.clear()
            if times < 1:
                return now.splice(0, len(now), []) + unused
            is_long = len(now) >= self._tree.leaf_max
            if is_long and not codec.find_references(now.entries(0, len(now), True)):
                now.repeat(times)
                return unused
            with self._entries_for(self._values(now.entries(0, len(now))) * (times - 1)) as new:
                latest.extend(new)
                return now.splice(len(now), len(now), new) + unused

        self._change(repeat)
        return self

    @checked
    def _read_window(self, start: int, length: int) -> tuple[int, list[Any]]:
        version = version_of(self._region, self._number)
        return version, self._tree.run(lambda now: now.entries(start, start + length), writes=False)

    def __iter__(self) -> Iterator[Any]:
        position, length, region = 0, tree.LEAF_MAX, self._region
        while True:
            version, window = self._read_window(position, length)
            if not window:
                return
            length = min(2 * length, WINDOW_MAX)
            try:
                for entry in window:
                    is_stored = lists._is_reference(entry)
                    loaded = codec.load_referent(region, entry, MISSING) if is_stored else entry
                    if loaded is MISSING:
                        raise tree.StaleSnapshotError
                    yield codec.decode_entry(loaded)
                    position += 1
                    if version_of(region, self._number) != version:
                        raise tree.StaleSnapshotError
            except (tree.StaleSnapshotError, ClosedError):
                length = 1


class ArrayProxy(Stored, values.ArrayProxy, _StandardArray):  # type: ignore[misc]
    """A shared `array.array` of fixed length."""

    def __init__(self, owner: Owner, number: int, hold: Hold, typecode: str) -> None:
        super().__init__(owner, number, hold)
        self._typecode, self._items = typecode, self._recast(ListProxy)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._owner, self._number, self._hold, self._typecode)


class ValueProxy(Stored, values.ValueProxy, _StandardValue):  # type: ignore[misc]
    """One shared value. `value += 1` is a read and a write, so it needs a lock."""

    def get(self) -> Any:
        try:
            entry = self._region[self._number]
        except DSMError:
            self._owner.check()
            raise
        return codec.decode_entry(entry)

    def set(self, value: Any) -> None:
        self._owner.check()
        try:
            self._region.put(self._number, codec.encode_entry(value, self._owner))
        except DSMError as error:
            self._owner.report_failure(error)
            raise

    _getvalue = get
