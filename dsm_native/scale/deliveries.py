"""Sends the values of a `HostsPool` so that they share their parts on a node as in the script.

A delivery is one pickle of values, which ends with a list of their parts. A node retains that
list, so each part has a place. A later delivery refers to that place instead of holding a copy,
if a *holder* of the part is unchanged. A holder is an entry whose value has the part, and its
digest shows that the node got the part's present content. No other value is sent again, so the
changes of the calls persist.

Two limits keep a loop from growing slower or larger. A new value gets copies of the parts

- of a holder that is not in the call and is much larger, if the script has changed the new value
  before. Checking that holder would dominate each iteration.
- of a holder whose references retain many outdated deliveries.

The first call that uses both then gets the copies replaced, as if the script had changed them.

The caller holds the lock of the `ScriptState`.
"""

from __future__ import annotations

import itertools
import weakref
from array import array
from collections.abc import Callable, Collection, Iterable
from typing import Any, NamedTuple

from dsm_native._native.tasks.object_graph import PickledParts
from dsm_native.scale.encoding import Needs
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Stored
from dsm_native.scale.node_state import PLACES, Key
from dsm_native.scale.stored_values import ValueStore
from dsm_native.shipping.pickling import Extension
from dsm_native.shipping.sharing import has_identity

OUTDATED_MAX, OUTDATED_BYTES_MAX = 16, 1 << 26  # of the deliveries that one holder retains
CHECK_RATIO_MAX = 4  # of the bytes of a holder that is not in the call, to those of the new values
_numbers = itertools.count(1)


class Delivery:
    """One pickle of values. A node loads its `parents` first.

    Attributes:
        sources: The ancestors that it needs for parts, directly or not, by number.
    """

    def __init__(self, stored: Stored, needs: Needs, size: int) -> None:
        self.number, self.stored, self.needs, self.size = next(_numbers), stored, needs, size
        self.parents: list[Delivery] = []
        self.sources: dict[int, Delivery] = {}


class Content(NamedTuple):
    """Describes the pickle of one value. The last two fields are those of `PickledParts`."""

    digest: object
    size: int
    positions: dict[int, int]
    objects: list[Any]  # while they are alive, no other object has one of their ids


class Entry:
    """One version of a key. It is at `index` in its delivery.

    It does not keep the parts alive, so their ids are valid only after `match` has succeeded.

    Attributes:
        places: The place of the part at each position, or 0 for a temporary object of the pickler.
        originals: The versions of the entries whose parts it has as copies.
    """

    def __init__(self, value: Any, content: Content, is_first: bool) -> None:
        self.version, self.is_first = next(_numbers), is_first
        self.digest, self.size, self.positions, _ = content
        self.delivery: Delivery | None = None
        self.index, self.places, self.originals = 0, array("Q"), set[int]()
        self.get_value: Callable[[], Any]
        try:
            self.get_value = weakref.ref(value)
        except TypeError:
            self.get_value = lambda: value

    def match(self, content: Content, entries: dict[Key, Entry]) -> bool:
        """Return whether the value is as it was. An equal object may replace an unshared part."""
        old, new = self.positions, content.positions
        if self.digest != content.digest or len(old) != len(new):
            return False
        if self.delivery and old is not new and old != new:
            moved = {address for address, at in old.items() ^ new.items() if self.places[at]}
            if moved and any(one.locate(moved) for one in entries.values() if one is not self):
                return False
        self.positions = new
        return True

    def locate(self, ids: Collection[int]) -> dict[int, int]:
        """Return the places of the objects among its delivered parts, by id."""
        positions, places = self.positions, self.places
        fewer, more = sorted((ids, positions), key=len) if self.delivery else ((), ())
        return {one: at for one in fewer if one in more and (at := places[positions[one]])}


class Draft:
    """Prepares the delivery for the keys of a submission.

    Attributes:
        due: The keys to deliver, of which there may be none.
        parents: The deliveries to load first, in addition to those to which the pickle refers.
    """

    def __init__(
        self,
        entries: dict[Key, Entry],
        values: dict[Key, Any],
        due: dict[Key, Content],
        measure: Callable[[Key, Any], tuple[Content, Any]],
        is_unchanged: Callable[[Key], bool],
    ) -> None:
        self._entries, self._values, self._is_unchanged = entries, values, is_unchanged
        self.due, self.parents = due, set[Delivery]()
        self._ids: set[int] = set()  # of the parts of the due values
        self._holders: dict[Key, dict[int, int]] = {}  # the places of those that each key has
        self._checked = set(values)
        self._references: dict[int, int] = {}
        self._sources: dict[int, Delivery] = {}
        self._classes: dict[int, Delivery] = {}  # by place
        while outdated := self._list_outdated(usable := self._find_holders()):
            for key in outdated:
                due[key], _ = measure(key, values[key])
                entries[key] = Entry(values[key], due[key], is_first=False)
        for key in usable:
            self._references |= self._holders[key]
            if delivery := entries[key].delivery:
                self._sources |= {delivery.number: delivery, **delivery.sources}

    def _find_holders(self) -> list[Key]:
        """Return the holders to which the delivery can refer. They agree on each place."""
        entries = self._entries
        self._ids = ids = set().union(*(content.positions for content in self.due.values()))
        self._holders = {
            key: places for key in (entries if ids else ()) if (places := entries[key].locate(ids))
        }
        usable = [
            key
            for key in [*self._holders]
            if not self._retains_too_much(entries[key]) and self._check_holder(key)
        ]
        versions = {entries[key].version for key in (*usable, *self._values)}
        return [key for key in usable if versions.isdisjoint(entries[key].originals)]

    def _retains_too_much(self, holder: Entry) -> bool:
        if not holder.delivery or len(holder.delivery.sources) < 2:
            return False
        current = {entry.delivery for entry in self._entries.values()}
        sizes = [one.size for one in holder.delivery.sources.values() if one not in current]
        return len(sizes) > OUTDATED_MAX or (len(sizes) > 1 and sum(sizes) > OUTDATED_BYTES_MAX)

    def _check_holder(self, key: Key) -> bool:
        """Return whether a holder is known to be unchanged. Check it if that is affordable."""
        if key in self._checked:
            return True
        entry, common = self._entries[key], self._holders[key].keys()
        limit = max(PARCEL_BYTES_MIN, CHECK_RATIO_MAX * sum(one.size for one in self.due.values()))
        if entry.size > limit and all(
            common.isdisjoint(content.positions.keys())
            for other, content in self.due.items()
            if self._entries[other].is_first
        ):
            return False
        if not self._is_unchanged(key):
            entry.digest, entry.positions = None, {}  # its next use makes a new version
        self._holders[key] = entry.locate(self._ids)
        self._checked.add(key)
        return bool(self._holders[key])

    def _list_outdated(self, usable: list[Key]) -> list[Key]:
        """Return the delivered keys of the submission that would not share a part with the rest."""
        entries = self._entries
        versions = {entries[key].version for key in (*usable, *self._values)}
        copies = [key for key in self._values if not versions.isdisjoint(entries[key].originals)]
        return copies or [key for key in self._holders if key in self._values and key not in usable]

    def refer_to_class(self, kind: type, delivery: Delivery, index: int) -> None:
        """Let the pickle refer to a class of an earlier delivery."""
        place = self._references[id(kind)] = delivery.number * PLACES + index
        self._classes[place] = delivery

    def deliver(
        self, listed: list[Any], needs: Needs, store: ValueStore, reduce: Extension
    ) -> None:
        """Pickle and store one object for each due key, and record the places in the entries."""
        met = PickledParts(has_identity, self._references)
        ending = _Ending(met, self._ids)
        parts = needs.split(
            [*listed, ending], PARCEL_BYTES_MIN, extension=reduce, references=met.start
        )
        delivery = Delivery(store.store(parts, needs), needs, sum(map(len, parts)))
        for number in {place // PLACES for place in met.referred - self._classes.keys()}:
            self.parents.add(source := self._sources[number])
            delivery.sources |= {number: source, **source.sources}
        self.parents.update(self._classes[place] for place in met.referred & self._classes.keys())
        delivery.parents = [*self.parents]

        first = delivery.number * PLACES + len(listed)
        places = dict(zip(map(id, ending.parts), itertools.count(first))) | self._references
        for index, (key, content) in enumerate(self.due.items()):
            entry = self._entries[key]
            entry.delivery, entry.index, entry.positions = delivery, index, content.positions
            entry.places = array("Q", map(places.get, content.positions, itertools.repeat(0)))
        for key, held in self._holders.items():
            if not held.items() <= places.items():
                self._note_copies(self._entries[key], held)

    def _note_copies(self, holder: Entry, held: dict[int, int]) -> None:
        """Of two entries with different places for a part, the later place is the copy."""
        for entry in (self._entries[key] for key in self.due):
            places = entry.locate(held)
            if any(held[address] > place for address, place in places.items()):
                holder.originals.add(entry.version)
            elif not places.items() <= held.items():
                entry.originals.add(holder.version)


class _Ending:
    """Is pickled as the list of the wanted objects that the pickler has met before it."""

    def __init__(self, met: PickledParts, wanted: set[int]) -> None:
        self._met, self._wanted = met, wanted
        self.parts: list[Any] = []

    def __reduce__(self) -> tuple[Any, ...]:
        self.parts = self._met.select(self._wanted)
        return list, (self.parts,)


def list_ancestry(deliveries: Iterable[Delivery]) -> dict[int, Delivery]:
    """Return the deliveries and all their ancestors, by ascending number."""
    found, waiting = {}, list(deliveries)
    while waiting:
        if (delivery := waiting.pop()).number not in found:
            found[delivery.number] = delivery
            waiting += delivery.parents
    return dict(sorted(found.items()))
