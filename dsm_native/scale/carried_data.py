"""Connects the local classes and functions in a pickle of a `HostsPool` to the script's state.

A local definition has no name in a module, so the pickle carries it with its attributes, closures
and defaults. It must still run as it would have in the script when it was pickled:

- For a part that it has in common with a value of the manifest, the pickle refers to the place of
  that part (deliveries.py). This takes no delivery, however many definitions a map has.
- A class shares its parts with all of the manifest, as a delivered one does. A function shares them
  only with the values that its pickle uses, and only if those have no part of the arguments. A call
  may change its arguments, so a callback within them must refer to the same copy.
- If the input has changed a value that a definition uses, the later pickles of the map carry that
  value. A node binds it when it unpickles them.

A reference needs a holder that is unchanged. An iterator may change one between any two items, so
each pickle checks it again. After CHECKS_MAX checks of much larger holders that the definitions do
not use, those get copies of the parts.
"""

from __future__ import annotations

import operator
import pickle
from collections.abc import Iterable
from typing import Any

from dsm_native._native.tasks.part_tables import PartFinder, PartTable
from dsm_native.scale.deliveries import CHECK_RATIO_MAX, Content, Delivery, Entry, Placed
from dsm_native.scale.messages import Deferred
from dsm_native.scale.node_state import Key, bind_carried, load_referring
from dsm_native.scale.script_values import ABSENT, Inspector, ScriptState, Uses
from dsm_native.shipping.packing import Parts

CHECKS_MAX = 100
SMALL_BYTES = 1 << 12  # of a holder whose check costs about as much as an item


class CarriedData:
    """The references and the changed values of one call or map.

    Attributes:
        changed: The keys whose values the pickles carry.
        sources: The deliveries to which the pickles refer. Each later manifest must list them.
        replaced: The keys that have had several versions in the manifest. References would retain
            all of those.
    """

    def __init__(
        self, state: ScriptState, inspector: Inspector, placed: Placed, is_lazy: bool
    ) -> None:
        self._entries, self._inspector, self._placed = state.entries, inspector, placed
        self.changed: dict[Key, None] = {}
        self.sources: set[Delivery] = set()
        self.replaced: set[Key] = set()
        self._is_lazy, self._check_count = is_lazy, 0
        self._lock = state.lock
        self._table, self._table_objects = PartTable(), dict[int, Any]()  # of the class table
        self._outdated: set[Key] = set()
        self._pinned: dict[Key, Content] = {}  # whose addresses stay valid, if the input is a list

    def add_changed(self, part: Any) -> Any:
        """Return an object that binds the changed values on a node, and unpickles as the part."""
        if not self.changed:
            return part
        values = [(key, self._inspector.get_value(key)) for key in self.changed]
        bindings = [Deferred(bind_carried, *one) for one in values if one[1] is not ABSENT]
        return Deferred(operator.getitem, [*bindings, part], -1)

    def find_changes(self, uses: Uses) -> None:
        """Check the values that some definitions use."""
        if self._is_lazy:
            with self._lock:
                changed = self._inspector.list_changed(uses, self.changed)
                # Another call of the pool may have given a changed value its new entry already.
                changed += [key for key in self._inspector.checked if not self._get_entry(key)]
            self.changed |= {key: None for key in changed if key in self._placed}

    def take_table_places(self, latest: PartFinder) -> PartTable:
        """Return the parts of a class table with their places, given those of its new classes."""
        earlier, self._table = self._table, PartTable(latest.table, self._table)
        self._table_objects |= {id(one): one for one in latest.objects}
        known = PartTable(earlier)
        known.exclude(latest.objects)
        known.take_places(earlier)
        self._table.take_places(known)
        self.take_places(self._table, self._placed, 0)
        return self._table

    def list_holders(self, table: PartTable, keys: Iterable[Key]) -> list[tuple[Key, Entry]]:
        """Return those of some keys of the manifest that seem to have one of the parts."""
        with self._lock:
            return [
                (key, entry)
                for key in keys
                if (entry := self._entries.get(key)) and entry.table.compare(table)[0]
                if self._get_entry(key) and key not in self.changed and key not in self._outdated
            ]

    def take_places(self, table: PartTable, keys: Iterable[Key], size: int) -> bool:
        """Fill in the places that some keys have, for a pickle of `size` bytes.

        Returns whether there are any.
        """
        has_any = False
        with self._lock:
            for key, entry in sorted(self.list_holders(table, keys), key=self._rank):
                if entry.overlap(table).is_covered:
                    continue
                if key in self.replaced:
                    self.changed[key] = None
                elif self._is_unchanged(key, entry, size) and table.take_places(entry.table):
                    self.sources.add(self._placed[key][1])
                    has_any = True
        return has_any

    def _rank(self, holder: tuple[Key, Entry]) -> tuple[bool, bool, int]:
        key, entry = holder
        return key in self.replaced, key not in self._inspector.checked, entry.size

    def _get_entry(self, key: Key) -> Entry | None:
        """Return the entry of a key, if that has the manifest's version and delivery."""
        entry, place = self._entries.get(key), self._placed.get(key)
        return entry if entry and place and entry.delivery is place[1] else None

    def _is_unchanged(self, key: Key, entry: Entry, size: int) -> bool:
        if key in self._inspector.checked or key in self._pinned:
            return True
        if self._is_lazy and entry.size > max(SMALL_BYTES, CHECK_RATIO_MAX * size):
            if self._check_count == CHECKS_MAX:
                return False
            self._check_count += 1
        if (content := self._inspector.revalidate(key)) is None:
            self._outdated.add(key)
        elif not self._is_lazy:
            self._pinned[key] = content
        return content is not None


def wrap_references(parts: Parts) -> Parts:
    """Convert a pickle with references to places into one that any unpickler can read."""
    data, *buffers = parts
    outer = Deferred(load_referring, data, *(pickle.PickleBuffer(bytearray()) for _ in buffers))
    return [pickle.dumps(outer, 5, buffer_callback=lambda _: False), *buffers]
