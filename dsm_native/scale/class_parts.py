"""Lets the classes that a `HostsPool`'s items carry share their parts with the manifest.

A delivered class shares its attributes and closures with the globals, as in the script. A carried
one must do the same, so its pickle refers to the places of those parts (deliveries.py). That takes
no delivery, however many classes a map has.

A reference needs a holder that is unchanged, and an iterator may change one between two classes.
A map checks large holders that its classes do not use at most CHECKS_MAX times. Later classes get
copies of their parts.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from dsm_native._native.tasks.part_tables import PLACES, PartFinder, PartPlacer, PartTable
from dsm_native.scale.deliveries import CHECK_RATIO_MAX, Content, Delivery, Entry
from dsm_native.scale.messages import Deferred
from dsm_native.scale.node_state import Key, load_referring
from dsm_native.scale.script_values import Inspector, ScriptState
from dsm_native.shipping.packing import Parts

CHECKS_MAX = 100
SMALL_BYTES = 1 << 12  # of a holder whose check costs about as much as an item
_UNUSED_PLACES = (PLACES - 1) * PLACES


class ClassParts:
    """Finds the places of parts for one call or map.

    Attributes:
        sources: The deliveries to which its pickles refer. Each later manifest must list them.
        holders: The keys whose places those are.
        table: The parts of the class table.
        replaced: The keys that have had several versions in the manifest.
    """

    def __init__(self, state: ScriptState, inspector: Inspector, is_lazy: bool) -> None:
        self._lock, self._inspector, self._is_lazy = state.lock, inspector, is_lazy
        self.sources: set[Delivery] = set()
        self.holders: set[Key] = set()
        self.replaced: set[Key] = set()
        self._check_count = 0
        self._outdated: set[Key] = set()
        # The objects in these two stay alive, so their addresses stay valid.
        self._checked: dict[Key, Content] = {}  # once, if the input is a list
        self._table_objects: dict[int, Any] = {}
        self.table = PartTable()

    def extend_table(self, latest: PartFinder) -> PartTable:
        """Return the parts of the class table. Those that its new classes have are unplaced."""
        earlier, self.table = self.table, PartTable(latest.table, self.table)
        self._table_objects |= {id(one): one for one in latest.objects}
        kept = PartTable(earlier)
        kept.exclude(latest.objects)
        kept.take_places(earlier)
        self.table.take_places(kept)
        return self.table

    def take_places(self, table: PartTable, size: int) -> bool:
        """Fill in the places that the manifest has, for a pickle of `size` bytes.

        Returns False if only a replaced key has one of the parts. That part has another place in
        each version, so a reference would not last.
        """
        with self._lock:
            holders = self._inspector.find_holders(table, self._inspector.placed)
            for key in sorted(
                holders.keys() - self._outdated, key=lambda k: self._rank(k, holders)
            ):
                if (entry := holders[key]).overlap(table).is_covered:
                    continue
                if key in self.replaced:
                    return False
                if self._is_unchanged(key, entry, size) and table.take_places(entry.table):
                    self.sources.add(self._inspector.placed[key][1])
                    self.holders.add(key)
        return True

    def _rank(self, key: Key, holders: dict[Key, Entry]) -> tuple[bool, bool, int, int]:
        entry = holders[key]
        return key in self.replaced, key not in self._inspector.checked, entry.size, entry.version

    def _is_unchanged(self, key: Key, entry: Entry, size: int) -> bool:
        if key in self._inspector.checked or key in self._checked:
            return True
        if self._is_lazy and entry.size > max(SMALL_BYTES, CHECK_RATIO_MAX * size):
            if self._check_count == CHECKS_MAX:
                return False
            self._check_count += 1
        if (content := self._inspector.revalidate(key)) is None:
            self._outdated.add(key)
        elif not self._is_lazy:
            self._checked[key] = content
        return content is not None


def split_referring(split: Callable[[Any], Parts], table: PartTable) -> Parts:
    """Pickle with references to the parts that have a place. `split` takes the `references`."""
    placer = PartPlacer(table, {}, _UNUSED_PLACES)
    try:
        data, *buffers = split(placer.start)
    finally:
        placer.start()  # removes the places that it has given
    outer = Deferred(load_referring, data, *(pickle.PickleBuffer(bytearray()) for _ in buffers))
    return [pickle.dumps(outer, 5, buffer_callback=lambda _: False), *buffers]
