"""Chooses the globals that a pickle with local definitions carries to a `HostsPool`'s nodes.

The standard pool cannot send a local function or class. Here one runs on the node's globals, which
keep the changes of calls. It needs its own copies of those

- that the input has changed since the manifest got them, or
- that have a part in common with a pickle of functions, such as a row in a closure. A reference
  would let one call's changes reach the next, and a separate copy would not be the same object.

The pickle carries those globals and class attributes, and a node binds them only for the calls that
use it. The mapped function must keep its own. If it uses one of them, the item or the class table
is *isolated*: it gets a namespace of its own, with copies of all its globals and class attributes.
A local definition can still miss a change in three cases. The first two log a warning.

- The pool has an initializer, whose globals such a namespace would lack. Nothing is isolated then.
- The definition uses the change through a class of the mapped function, which must stay as it is.
- The definition is a class of a table. Only a new class updates that table's values. A local class
  with globals of PARCEL_BYTES_MIN or more stays out of the table of a lazy map.

An isolated item uses the classes of an isolated table, although their globals are not its own.
Copies of those classes would lose their state, such as a random generator, with each item.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import GenericAlias, UnionType
from typing import Any

from dsm_native._base.log import warn
from dsm_native._native.tasks.part_tables import PartFinder
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Deferred
from dsm_native.scale.node_state import ABSENT, CLASS, Carrier, Key, bind_carried
from dsm_native.scale.script_values import Inspector, ScriptState, Uses, reduce_function


class CarriedGlobals:
    """The choices for one call or map.

    Attributes:
        reserved: The keys that the function uses, once it is pickled.
    """

    def __init__(self, state: ScriptState, inspector: Inspector, is_lazy: bool) -> None:
        self._lock, self._inspector, self._is_lazy = state.lock, inspector, is_lazy
        self.reserved: set[Key] = set()
        self._roots: list[Key] = []  # those to which the function's pickle refers directly
        self._changed: set[Key] = set()  # which need no further check

    def reserve(self) -> None:
        """Note that the keys so far are those of the function."""
        self.reserved, self._roots = set(self._inspector.placed), [*self._inspector.roots]

    def list_used_by_function(self, uses: Uses) -> set[Key]:
        """Return the keys that the function uses, other than through the classes of a pickle."""
        keys = self._inspector.list_reachable(uses.list_keys())
        return self._inspector.list_reachable(self._roots, {key for key in keys if key[1] == CLASS})

    def find_changed(self, uses: Uses) -> set[Key]:
        """Return the keys that a pickle refers to, and that the input has changed."""
        if self._is_lazy:
            with self._lock:
                self._changed |= self._inspector.find_changed(uses, self._changed)
        return (
            self._changed & self._inspector.list_reachable(uses.list_keys())
            if self._changed
            else set()
        )

    def are_large(self, uses: Uses) -> bool:
        """Return whether a lazy map's pickle refers to values too large for a class table."""
        with self._lock:
            return self._is_lazy and self._inspector.count_bytes(uses) >= PARCEL_BYTES_MIN

    def forget(self, keys: Iterable[Key]) -> None:
        """Note that the manifest gets the present values of some keys."""
        self._changed.difference_update(keys)

    def find_sharing(self, finder: PartFinder, named: list[Any], keys: set[Key]) -> set[Key]:
        """Return the keys that have a part of a pickle, other than those that it only names."""
        with self._lock:
            if holders := self._inspector.find_holders(finder.table, keys):
                finder.table.exclude([*named, *filter(_is_interchangeable, finder.objects)])
                holders = self._inspector.find_holders(finder.table, holders)
        return set(holders)

    def can_replace(self, keys: set[Key], changed: set[Key]) -> bool:
        """Return whether an item may have its own values. Warn if it thus misses a change."""
        if changed and not self.reserved.isdisjoint(keys):
            _warn_of_missed(changed)
        return self.reserved.isdisjoint(keys)

    def warn_of_shared_classes(self, uses: Uses, changed: set[Key]) -> None:
        """Warn if an item uses a changed key through a class of the function."""
        keys = self._inspector.list_reachable(uses.list_keys()) & self.reserved
        classes = [key for key in keys if key[1] == CLASS]
        if missed := changed & self.reserved & self._inspector.list_reachable(classes):
            _warn_of_missed(missed)

    def warn_of_two_copies(self, uses: Uses, table_keys: set[Key]) -> None:
        """Warn if an isolated item and the table's classes use a global that a function assigns."""
        inspector, classes = self._inspector, {(token, CLASS) for token, _ in table_keys}
        assigned = inspector.assigned & inspector.list_reachable(uses.list_keys(), classes)
        if assigned and (common := assigned & inspector.list_reachable([*classes])):
            warn(
                "an item's functions and the classes of earlier items have separate copies of the "
                "global %r, and miss each other's assignments; change no global in the input of "
                "imap(), and pass the new values in the items",
                min(name for _, name in common), once="two copies of a global",
            )  # fmt: skip

    def list_attributes(self, uses: Uses, omitted: set[Key]) -> set[Key]:
        """Return the keys of the attributes of all classes that a pickle uses, except for some."""
        keys = self._inspector.list_reachable(uses.list_keys())
        return {key for key in keys - omitted if isinstance(key[0], bytes) and key[1] != CLASS}

    def attach(self, keys: Iterable[Key], part: Any) -> Carrier:
        """Return a function, an item or a class table with the present values of some keys."""
        ordered = sorted(keys, key=repr)  # so equal values have equal pickles
        values = {key: self._inspector.get_value(key) for key in ordered}
        bindings = {
            key: Deferred(bind_carried, key, one)
            for key, one in values.items()
            if one is not ABSENT
        }
        return Carrier(bindings, part)


def _warn_of_missed(keys: set[Key]) -> None:
    warn(
        "%r has changed since the start of a map, but the items get its earlier value, because the "
        "mapped function uses it, or data that it shares; pass the new value in the items",
        min(name for _, name in keys), once="global changed during a map",
    )  # fmt: skip


def reduce_isolated(function: Any, by_value: Any) -> Any:
    """Reduce a function with its globals, which on a node are not those of the pool."""
    if (reduction := reduce_function(function, by_value)) is None:
        return None
    _, (make, *arguments), (*state, _), *others = reduction
    return make, tuple(arguments), (*state, 0), *others  # without a number, it gets no name


def _is_interchangeable(value: Any) -> bool:
    """Return True for tuples and annotations, which unrelated code often has in common."""
    return type(value) in (tuple, GenericAlias, UnionType) or type(value).__module__ == "typing"
