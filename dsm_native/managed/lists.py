"""Lists that processes share: chunks of entries, and a root that says which they are.

    (list,)          root: number and length of each chunk, in order; never without any
    (list, number)   a chunk: small values themselves, and (number,) for others
    (list, number)   … each of which is an object of its own

Every change is one transaction over the root and the chunks that it touches, so a kill leaves the
list before or after it, and an append costs the same however long the list is. A chunk only ever
grows at its end; any other change puts a new one in its place. So whoever has read a root finds the
list of that moment in its chunks; or finds one missing, or shorter than the root says, and reads
again once the commit that is changing them is through.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, MutableSequence
from typing import Any

from dsm_native.exceptions import KeyNotFoundError, StoreFullError
from dsm_native.managed.proxy import MISSING, Proxy, new_number
from dsm_native.regions.region import DirectRegion
from dsm_native.regions.transaction import Transaction, await_commit, pause

CHUNK_LEAST = 64
SMALL = 64  # characters or bytes
Where = Callable[[int], tuple[int, int]]  # of how many entries there are


class _ChangedError(Exception):
    """The list is no longer what a change was worked out for."""


def _is_small(value: Any) -> bool:
    kind = type(value)
    if kind is str or kind is bytes:
        return len(value) <= SMALL
    return kind is int or kind is float or kind is bool or value is None


class ListProxy(Proxy, MutableSequence[Any]):
    """A `list` that processes share; see `Manager.list`.

    Each method is atomic. Iteration, slices and copies are of one moment.
    """

    @classmethod
    def _made(cls, region: DirectRegion, values: Iterable[Any] = ()) -> Any:
        made = cls._at(region, new_number())
        first = new_number()
        region.put((made._number, first), [])
        region.put((made._number,), [first, 0])
        made.extend(values)
        return made

    # ---- reading ---------------------------------------------------------------------------------

    def _entries(self) -> tuple[list[int], list[Any]]:
        """The root, and the entries of that moment."""
        while True:
            root = self._region[(self._number,)]
            places = [(self._number, chunk) for chunk in root[::2]]
            chunks = self._region.get_many(places, ())
            whole = list(zip(chunks, root[1::2], places, strict=True))
            torn = [place for chunk, length, place in whole if len(chunk) < length]
            if not torn:
                return root, [entry for chunk, length, _ in whole for entry in chunk[:length]]
            await_commit(self._region, (self._number,), torn[0])

    def _values(self, entries: list[Any]) -> list[Any] | None:
        """What the entries stand for; None if some of it is no longer there."""
        apart = [(self._number, *entry) for entry in entries if type(entry) is tuple]
        if not apart:
            return entries
        found = iter(self._region.get_many(apart, MISSING))
        values = [next(found) if type(entry) is tuple else entry for entry in entries]
        return None if any(value is MISSING for value in values) else values

    def _read(self) -> tuple[list[int], list[Any], list[Any]]:
        """Root, entries and values of one moment."""
        while True:
            root, entries = self._entries()
            values = self._values(entries)
            if values is not None:
                return root, entries, values

    def _getvalue(self) -> list[Any]:
        return self._read()[2]

    copy = _getvalue

    def __len__(self) -> int:
        return sum(self._region[(self._number,)][1::2])

    def __iter__(self) -> Iterator[Any]:
        yield from self._getvalue()

    def __reversed__(self) -> Iterator[Any]:
        yield from reversed(self._getvalue())

    def index(self, value: Any, *bounds: int) -> int:
        """As a list's. ValueError."""
        return self._getvalue().index(value, *bounds)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return self._getvalue()[index]
        while True:
            root = self._region[(self._number,)]
            ends = list(itertools.accumulate(root[1::2]))
            at = range(ends[-1])[index]
            place = bisect_right(ends, at)
            chunk = self._region.get((self._number, root[2 * place]), ())
            at -= ends[place] - root[2 * place + 1]
            if at >= len(chunk):
                await_commit(self._region, (self._number,), (self._number, root[2 * place]))
            elif (values := self._values([chunk[at]])) is not None:
                return values[0]

    # ---- changing --------------------------------------------------------------------------------

    def _store(self, values: Iterable[Any]) -> list[Any]:
        """Entries for the values; what is not small has its object before the list refers to it."""
        entries, apart = [], []
        for value in values:
            if not _is_small(value):
                apart.append(((self._number, new_number()), value))
                value = apart[-1][0][1:]
            entries.append(value)
        self._region.put_many(apart)
        return entries

    def _forget(self, entries: Iterable[Any]) -> None:
        for entry in entries:
            if type(entry) is tuple:
                with contextlib.suppress(KeyNotFoundError):
                    self._region.delete((self._number, *entry))

    def _splice(self, where: Where, new: list[Any], root: list[int] | None = None) -> list[Any]:
        """Puts the new entries in the place of others, which it returns.

        root: the change was worked out for that one; _ChangedError if it is no more.
        """

        def change(transaction: Transaction) -> list[Any]:
            now = transaction[(self._number,)]
            if root is not None and root != now:
                raise _ChangedError
            chunks, lengths = now[::2], now[1::2]
            ends = list(itertools.accumulate(lengths))
            total = ends[-1]
            start, stop = where(total)
            size = max(CHUNK_LEAST, 4 * math.isqrt(total), len(new) // 500)
            first = min(bisect_right(ends, start), len(ends) - 1)
            last = max(first, min(bisect_left(ends, stop), len(ends) - 1))
            if start == total and lengths[-1] + len(new) > size:
                first = last + 1  # the last chunk is full, and stays as it is
            touched = chunks[first : last + 1]
            begin = ends[first] - lengths[first] if touched else total
            held = [entry for chunk in touched for entry in transaction[(self._number, chunk)]]
            removed = held[start - begin : stop - begin]
            held[start - begin : stop - begin] = new
            pieces = [held[at : at + size] for at in range(0, len(held), size)]
            numbers = [new_number() for _ in pieces]
            if new and start == total and touched:
                numbers[:1] = touched
            else:
                for chunk in touched:
                    transaction.delete((self._number, chunk))
            changed = list(zip(numbers, pieces, strict=True))
            if not changed and len(touched) == len(chunks):
                changed = [(new_number(), [])]
            for number, piece in changed:
                transaction.put((self._number, number), piece)
            pairs = [number for name, piece in changed for number in (name, len(piece))]
            now[2 * first : 2 * last + 2] = pairs
            transaction.put((self._number,), now)
            return removed

        return self._transact(change)

    def _rework(self, work: Callable[[list[Any], list[Any]], list[Any]]) -> None:
        """Replaces all entries by work(entries, values), as one change."""
        for attempt in itertools.count():
            root, entries, values = self._read()
            now = work([*entries], values)
            try:
                self._splice(lambda total: (0, total), now, root)
            except _ChangedError:
                pause(attempt)
                continue
            kept = {entry for entry in now if type(entry) is tuple}
            self._forget(entry for entry in entries if type(entry) is tuple and entry not in kept)
            return

    def _put(self, where: Where, values: Iterable[Any]) -> None:
        """Puts new values there; what was there goes."""
        with self._stored(values) as new:
            removed = self._splice(where, new)
        self._forget(removed)

    @contextlib.contextmanager
    def _stored(self, values: Iterable[Any]) -> Iterator[list[Any]]:
        """Entries for the values, for a change that may fail."""
        new = self._store(values)
        try:
            yield new
        except (IndexError, TypeError, ValueError, StoreFullError):
            # Not at an interrupt, which may come when the list refers to them already.
            self._forget(new)
            raise

    def __setitem__(self, index: Any, value: Any) -> None:
        if not isinstance(index, slice):
            self._put(_one(index), (value,))
            return
        with self._stored([*value]) as new:

            def put(entries: list[Any], _: list[Any]) -> list[Any]:
                entries[index] = new
                return entries

            self._rework(put)

    def __delitem__(self, index: Any) -> None:
        if isinstance(index, slice):

            def delete(entries: list[Any], _: list[Any]) -> list[Any]:
                del entries[index]
                return entries

            self._rework(delete)
        else:
            self._forget(self._splice(_one(index), []))

    def insert(self, index: int, value: Any) -> None:
        """As a list's."""

        def where(total: int) -> tuple[int, int]:
            at = slice(index, None).indices(total)[0]
            return at, at

        self._put(where, (value,))

    def append(self, value: Any) -> None:
        """As a list's."""
        self.extend((value,))

    def extend(self, values: Iterable[Any]) -> None:
        """As a list's; all of it is there at once."""
        self._put(lambda total: (total, total), values)

    def pop(self, index: int = -1) -> Any:
        """As a list's: whoever gets it, nobody else does."""
        removed = self._splice(_one(index, "pop"), [])
        values = self._values(removed)
        assert values is not None  # nobody else refers to them
        self._forget(removed)
        return values[0]

    def remove(self, value: Any) -> None:
        """As a list's. ValueError."""

        def work(entries: list[Any], values: list[Any]) -> list[Any]:
            del entries[values.index(value)]
            return entries

        self._rework(work)

    def clear(self) -> None:
        """As a list's."""
        self._forget(self._splice(lambda total: (0, total), []))

    def reverse(self) -> None:
        """As a list's."""
        self._rework(lambda entries, _: entries[::-1])

    def sort(self, *, key: Callable[[Any], Any] | None = None, reverse: bool = False) -> None:
        """As a list's."""

        def work(entries: list[Any], values: list[Any]) -> list[Any]:
            keys = values if key is None else [key(value) for value in values]
            order = sorted(range(len(keys)), key=keys.__getitem__, reverse=reverse)
            return [entries[at] for at in order]

        self._rework(work)

    def __add__(self, other: Any) -> list[Any]:
        return self._getvalue() + [*other]

    def __mul__(self, times: int) -> list[Any]:
        return self._getvalue() * times

    __rmul__ = __mul__

    def __imul__(self, times: int) -> ListProxy:
        if times < 1:
            self.clear()
        else:
            self.extend(self._getvalue() * (times - 1))
        return self


def _one(index: int, what: str = "list assignment") -> Where:
    def where(total: int) -> tuple[int, int]:
        if not -total <= index < total:
            raise IndexError(f"{what} index out of range")
        at = index % total
        return at, at + 1

    return where
