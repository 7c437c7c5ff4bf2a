"""Sends the values of a `HostsPool` so that they share their parts on a node as in the script.

A delivery is one pickle of values, which ends with a list of their parts. A node retains that
list, so each part has a place. A later delivery refers to that place instead of holding a copy,
if a *holder* of the part is unchanged. A holder is an entry whose value has the part, and its
digest shows that the node got the part's present content. No other value is sent again, so the
changes of the calls persist.

Two limits keep a loop from growing slower or larger. A new value gets copies of the parts

- of a much larger holder that is not in the call, if the script has changed the new value.
  Checking that holder would dominate each iteration.
- of a holder that the script has changed, and whose references retain many outdated deliveries.

The first call that uses both then gets a new version of the one with the copies.

The caller holds the lock of the `ScriptState`.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Container, Iterable
from typing import Any, NamedTuple

from dsm_native._native.tasks.part_tables import PLACES, PartPlacer, PartTable
from dsm_native.scale.encoding import Needs
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Stored
from dsm_native.scale.node_state import CLASS, Key
from dsm_native.scale.stored_values import ValueStore
from dsm_native.shipping.frames import FrameInternals
from dsm_native.shipping.pickling import Extension

OUTDATED_MAX, OUTDATED_BYTES_MAX = 16, 1 << 26  # of the deliveries that one holder retains
CHECK_RATIO_MAX = 2  # of the bytes of a holder that is not in the call, to those of the new values
ALONE_BYTES_MIN = 1 << 20  # of a value that gets its own delivery
_numbers = itertools.count(1)


class Delivery:
    """One pickle of the values of `keys`. A node loads its `parents` first.

    Attributes:
        sources: The ancestors that it or another ancestor needs for parts, by number.
    """

    def __init__(self, number: int, stored: Stored, needs: Needs, size: int) -> None:
        self.number, self.stored, self.needs, self.size = number, stored, needs, size
        self.keys: list[Key] = []
        self.parents: list[Delivery] = []
        self.sources: dict[int, Delivery] = {}


Placed = dict[Key, tuple[int, Delivery, int]]  # the version, the delivery, and the index in it


class Content(NamedTuple):
    """Describes the pickle of one value. The last two fields are those of a `PartFinder`."""

    digest: object
    size: int
    table: PartTable
    objects: list[Any]


class _Overlap(NamedTuple):
    """The result of `PartTable.compare`."""

    exists: bool
    has_moved: bool
    has_earlier: bool
    has_later: bool
    is_covered: bool


class Entry:
    """One version of a key. It is at `index` in its delivery.

    It does not keep the parts alive, so their addresses are valid only after `revalidate`.

    Attributes:
        is_first: Whether this is the first version of its key.
        originals: The versions of the entries whose parts it has as copies.
        input_versions: The first versions of the keys from which calls fill it (stale_caches.py).
    """

    def __init__(self, value: Any, content: Content, is_first: bool) -> None:
        self.version, self.is_first = next(_numbers), is_first
        self.digest, self.size = content.digest, content.size
        self.delivery: Delivery | None = None
        self.index, self.table, self.originals = 0, PartTable(), set[int]()
        self.input_versions: dict[Key, int] = {}
        self.get_value: Callable[[], Any]
        try:
            self.get_value = weakref.ref(value)
        except TypeError:
            self.get_value = lambda: value

    def revalidate(self, content: Content, entries: Iterable[Entry]) -> bool:
        """Update the addresses, and return whether the value is as it was delivered.

        An equal object may replace a part for as long as no other value has either of the two.
        """
        if self.digest != content.digest or not self.delivery:
            return self.digest == content.digest
        if len(self.table) != len(content.table):
            return False
        moved = self.table.update_addresses(content.table)
        return not moved or not any(one.overlap(moved).exists for one in entries if one is not self)

    def invalidate(self) -> None:
        """Refer to none of its parts again, and let the next use of its key make a new version."""
        self.digest, self.table = None, PartTable()

    def overlap(self, table: PartTable) -> _Overlap:
        """Compare its delivered parts with those of a table."""
        return _Overlap(*self.table.compare(table))


class Draft:
    """Prepares a delivery for the `due` keys among the `values` of a submission.

    The `unlimited` keys may retain any number of outdated deliveries. Their map does so too.

    Attributes:
        parents: The deliveries to load first, in addition to those to which the pickle refers.
    """

    def __init__(
        self,
        entries: dict[Key, Entry],
        values: dict[Key, Any],
        due: dict[Key, Content],
        revalidate: Callable[[Key], Content | None],
        unlimited: Container[Key],
    ) -> None:
        self._entries, self._values, self._revalidate = entries, values, revalidate
        self._due, self._unlimited, self.parents = due, unlimited, set[Delivery]()
        self._checked = set(values)
        self._classes: dict[int, tuple[int, Delivery]] = {}  # the place of each, by id

    def choose_holders(self) -> list[Key]:
        """Find the holders to refer to. Return the keys that need new versions before that."""
        entries, contents = self._entries, self._due.values()
        self._table = table = PartTable(*(content.table for content in contents))
        self._frames = FrameInternals(content.objects for content in contents)
        table.exclude(self._frames.internals)
        usable = self._find_usable()
        versions = {entries[key].version for key in (*usable, *self._values)}
        self._usable = [key for key in usable if versions.isdisjoint(entries[key].originals)]
        unusable = set(self._holders).difference(self._usable)
        return [key for key in self._values if key in unusable or versions & entries[key].originals]

    def _find_usable(self) -> list[Key]:
        """List the holders, and return the usable ones. Skip those that would add no place."""
        entries, usable, covered = self._entries, list[Key](), None
        self._holders = list[Key]()
        for key in [key for key in (entries if self._table else ()) if self._is_holder(key)]:
            if covered and key not in self._checked and entries[key].overlap(covered).is_covered:
                continue
            self._holders.append(key)
            if self._is_usable(key):
                usable.append(key)
                if not entries[key].originals:
                    covered = covered or PartTable(self._table)
                    covered.take_places(entries[key].table)
        return usable

    def _is_holder(self, key: Key) -> bool:
        return self._entries[key].overlap(self._table).exists

    def _is_usable(self, key: Key) -> bool:
        """Return whether a holder is known to be unchanged. Check it if that is affordable."""
        holder = self._entries[key]
        if self._retains_too_much(key):
            return False
        if key not in self._checked:
            if self._is_too_large(holder):
                return False
            self._checked.add(key)
            if self._revalidate(key) is None:
                holder.invalidate()
        if holder.overlap(self._table).has_moved:
            holder.invalidate()
        return self._is_holder(key)

    def _retains_too_much(self, key: Key) -> bool:
        holder = self._entries[key]
        is_static = holder.is_first and type(key[0]) is int  # a loop may define new classes
        if is_static or key in self._unlimited:
            return False
        if not holder.delivery or len(holder.delivery.sources) < 2:
            return False
        current = {entry.delivery for entry in self._entries.values()}
        sizes = [one.size for one in holder.delivery.sources.values() if one not in current]
        return len(sizes) > OUTDATED_MAX or (len(sizes) > 1 and sum(sizes) > OUTDATED_BYTES_MAX)

    def _is_too_large(self, holder: Entry) -> bool:
        limit = max(PARCEL_BYTES_MIN, CHECK_RATIO_MAX * sum(one.size for one in self._due.values()))
        return holder.size > limit and not any(
            self._entries[key].is_first and holder.overlap(content.table).exists
            for key, content in self._due.items()
        )

    def refer_to_class(self, kind: type, delivery: Delivery, index: int) -> None:
        """Let the pickle refer to a class of an earlier delivery."""
        self._classes[id(kind)] = delivery.number * PLACES + index, delivery

    def deliver(
        self, listed: list[Any], needs: Needs, store: ValueStore, reduce: Extension, **options: Any
    ) -> None:
        """Pickle and store one object for each due key, and record the places in the entries."""
        sources, number = self._take_places(), next(_numbers)
        classes = {address: place for address, (place, _) in self._classes.items()}
        placer = PartPlacer(self._table, classes, number * PLACES + len(listed))
        parts = needs.split(
            [*listed, placer.objects],
            PARCEL_BYTES_MIN,
            extension=lambda value, by_value: self._frames.reduce(value) or reduce(value, by_value),
            arrays=(lambda _: None) if self._frames.copied else None,  # rules out the plain pickler
            references=placer.start,
            **options,
        )
        delivery = Delivery(number, store.store(parts, needs), needs, sum(map(len, parts)))
        self.parents.update(
            one for place, one in self._classes.values() if place in placer.referred
        )
        parents = self.parents.union(sources.values())
        # Every manifest lists all parents, so omit those that another parent already loads.
        implied = {one for parent in parents for one in parent.parents}
        delivery.keys, delivery.parents = [*self._due], [*parents - implied]
        for parent in delivery.parents:
            sources |= parent.sources
        delivery.sources = sources
        for index, (key, content) in enumerate(self._due.items()):
            entry = self._entries[key]
            entry.delivery, entry.index, entry.table = delivery, index, PartTable(content.table)
            entry.table.take_places(self._table)
            self._note_copies(entry)

    def _take_places(self) -> dict[int, Delivery]:
        """Fill in the places that the usable holders have, and return their deliveries."""
        sources: dict[int, Delivery] = {}
        for key in self._usable:
            holder = self._entries[key]
            assert holder.delivery is not None
            known = {holder.delivery.number: holder.delivery, **holder.delivery.sources}
            sources |= {number: known[number] for number in self._table.take_places(holder.table)}
        return sources

    def _note_copies(self, entry: Entry) -> None:
        """Of two entries with different places for a part, the later place is the copy."""
        for holder in (self._entries[key] for key in self._holders if key not in self._usable):
            if (overlap := holder.overlap(entry.table)).has_later:
                holder.originals.add(entry.version)
            elif overlap.has_earlier:
                entry.originals.add(holder.version)


def group_keys(due: dict[Key, Entry], list_used: Callable[[Key], list[Key]]) -> list[list[Key]]:
    """Divide keys into deliveries, which a node binds in their order.

    A changed value precedes the values that use it, because unpickling those may run methods. A
    large one is alone, so that no other value retains it once it is replaced. New classes come
    last, with all values that use them. The last group may be empty.
    """
    groups: dict[tuple[int, int], list[Key]] = {}
    last = []
    for key, entry in due.items():
        is_large = entry.size >= ALONE_BYTES_MIN
        is_early = len(due) > 1 and (is_large or not entry.is_first)
        needed = due.keys() & list_reachable([key], list_used) if is_early else ()
        if needed and not any((owner, CLASS) in due for owner, _ in needed):
            groups.setdefault((len(needed), entry.version if is_large else 0), []).append(key)
        else:
            last.append(key)
    return [*(groups[rank] for rank in sorted(groups)), last]


def list_reachable(keys: list[Key], list_used: Callable[[Key], list[Key]]) -> set[Key]:
    """Return the keys and all that their values use, directly or indirectly."""
    found, waiting = set(), [*keys]
    while waiting:
        if (one := waiting.pop()) not in found:
            found.add(one)
            waiting += list_used(one)
    return found


def list_ancestry(deliveries: Iterable[Delivery]) -> dict[int, Delivery]:
    """Return the deliveries and all their ancestors, by ascending number."""
    found, waiting = {}, list(deliveries)
    while waiting:
        if (delivery := waiting.pop()).number not in found:
            found[delivery.number] = delivery
            waiting += delivery.parents
    return dict(sorted(found.items()))
