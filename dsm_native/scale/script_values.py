"""Finds the globals and class attributes that a pickle of a `HostsPool` uses, and their changes.

Each has a key, whose `Entry` (deliveries.py) describes its latest version. The version changes when
the script changes the value's content, or replaces it by another mutable object.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial
from types import FunctionType
from typing import Any, NamedTuple

from dsm_native._native.frozen.frozen import View
from dsm_native._native.tasks.part_tables import PartFinder, PartTable
from dsm_native.scale.deliveries import Content, Entry, Placed, list_ancestry, list_reachable
from dsm_native.scale.encoding import Needs
from dsm_native.scale.engines import Engine
from dsm_native.scale.node_state import ABSENT, CACHED, CLASS, Key, find_class, name_class
from dsm_native.scale.stored_values import ValueStore, digest_parts
from dsm_native.shipping.namespaces import ORIGIN, globals_assigned_by
from dsm_native.shipping.pickling import is_dispatcher, is_pickled_by_value, known_by_name
from dsm_native.shipping.sharing import has_identity, is_mutable
from dsm_native.shipping.tables import CONTAINERS
from dsm_native.shipping.unchanged import Memo

_CACHES = "_abc_impl", "__slotnames__"  # the attributes that Python adds to a class for itself
_CONSTANTS = (int, float, complex, str, bytes, bool, type(None))
_SHORT_BYTES = 256  # of a constant whose text is its digest


class Uses(NamedTuple):
    """The globals and the classes that a pickle refers to."""

    names: list[tuple[dict[str, Any], str]]
    classes: dict[type, Callable[[Any], Any]]  # with the reducer that pickles them by value

    def list_keys(self) -> list[Key]:
        """Return the keys of both."""
        return [*(key_of(*name) for name in self.names), *map(key_of_class, self.classes)]


class Found:
    """The values that a pickle refers to, directly or indirectly. `due` ones have no delivery."""

    def __init__(self) -> None:
        self.values: dict[Key, Any] = {}
        self.due: dict[Key, Content] = {}
        self.classes: set[type] = set()
        self._used: dict[Key, list[Key]] = {}

    def add(self, key: Key, value: Any, uses: Uses) -> None:
        """Record a value. A class must precede its attributes."""
        self.values[key], self._used[key] = value, uses.list_keys()
        if isinstance(key[0], bytes) and key[1] != CLASS:
            self._used[key[0], CLASS].append(key)

    def list_used(self, key: Key) -> list[Key]:
        """Return the keys to which a value refers. A class refers to its attributes."""
        return self._used.get(key, [])


class ScriptState:
    """The entries of one pool. An `Inspector` and a `Draft` change them under the lock."""

    def __init__(self, engine: Engine) -> None:
        self.engine, self.lock, self.store = engine, threading.RLock(), ValueStore(engine)
        self.entries: dict[Key, Entry] = {}
        self.measured = Memo()  # the digests of containers
        self.classes: dict[str, list[type]] = {}  # by qualified name; the latest is last

    def forget_deliveries(self, number: int) -> None:
        """Deliver the values of a delivery again, because a node could not unpickle one of them."""
        with self.lock:
            for entry in self.entries.values():
                if entry.delivery and number in list_ancestry([entry.delivery]):
                    entry.delivery, entry.table = None, PartTable()


class Inspector:
    """Compares the script's values with their entries, for one call or map.

    Attributes:
        placed: The keys of its manifest.
        roots: Those of them to which its pickles refer directly.
        classes: Those of its manifest.
        namespaces: The globals of the functions so far, by origin.
        assigned: The keys of the globals that those functions assign.
        checked: The keys whose entries are known to be current, with the `Uses` of their values.
            The caller clears it when the script may have run.
    """

    def __init__(self, state: ScriptState) -> None:
        self._state = state
        self.placed: Placed = {}
        self.roots: set[Key] = set()
        self.classes: set[type] = set()
        self.namespaces: dict[int, dict[str, Any]] = {}
        self.assigned: set[Key] = set()
        self.checked: dict[Key, Uses] = {}
        self._bases: dict[Key, tuple[Content, Uses]] = {}  # measured once for each class
        self._used: dict[Key, list[Key]] = {}
        self._functions: dict[Key, tuple[object, tuple[Content, Uses]]] = {}

    def reduce(self, uses: Uses, value: Any, by_value: Any) -> Any:
        """Reduce a class to a reference, and a function without its globals."""
        if isinstance(value, type):
            if value in uses.classes or value in self.classes or is_definition(by_value(value)):
                uses.classes[value] = by_value
                return find_class, (name_class(value),)
        elif type(value) is CACHED:
            if place := find_definition(value):  # nodes find its cache by that key
                uses.names.append(place)
        elif reduction := reduce_function(value, by_value):
            used = reduction[2][1][1]["__globals__"]
            self.namespaces[origin_of(value.__globals__)] = value.__globals__
            uses.names.extend((value.__globals__, name) for name in used)
            for name in globals_assigned_by(value.__code__) if used else ():
                self.assigned.add(key_of(value.__globals__, name))
            used.clear()
            return reduction
        return None

    def update_entries(self, uses: Uses, omitted: Container[Key], listed: Container[type]) -> Found:
        """Check all that a pickle refers to, except for some keys and classes."""
        found, waiting, entries = Found(), [uses], self._state.entries
        self.roots.update(uses.list_keys())
        while waiting:
            for key, value in self._list_values(waiting.pop(), found.classes, listed):
                if key not in found.values and key not in omitted:
                    content, used = self._measure_again(key, value)
                    if key not in entries or not self._matches(key, value, content):
                        entries[key] = Entry(value, content, is_first=key not in entries)
                    self.checked[key] = used
                    found.add(key, value, used)
                    self._used[key] = found.list_used(key)
                    waiting.append(used)
                    if entries[key].delivery is None:
                        found.due[key] = content
        return found

    def list_reachable(self, keys: list[Key], ends: Container[Key] = ()) -> set[Key]:
        """Return some keys of the manifest, and all that their values use, up to the `ends`."""
        return list_reachable(keys, lambda key: [] if key in ends else self._used.get(key, []))

    def count_bytes(self, uses: Uses) -> int:
        """Return the present pickled size of all that a pickle refers to."""
        entries, sizes = self._state.entries, dict[Key, int]()
        waiting, classes = [uses], set[type]()
        while waiting:
            for key, value in self._list_values(waiting.pop(), classes, ()):
                if key not in sizes:
                    if key in self.checked and key in entries:
                        sizes[key], used = entries[key].size, self.checked[key]
                    else:
                        content, used = self._measure_again(key, value)
                        sizes[key] = content.size
                    waiting.append(used)
        return sum(sizes.values())

    def find_changed(self, uses: Uses, omitted: Container[Key]) -> set[Key]:
        """Return the keys that a pickle refers to, and whose value the manifest lacks."""
        changed, waiting, seen, classes = set(), [uses], set[Key](), set[type]()
        while waiting:
            for key, value in self._list_values(waiting.pop(), classes, ()):
                if key not in seen and key not in omitted:
                    seen.add(key)
                    if (used := self.checked.get(key)) is None:
                        content, used = self._measure_again(key, value)
                        if self._get_entry(key) and self._matches(key, value, content):
                            self.checked[key] = used
                            if key[1] != CLASS:  # a function may use a new global
                                self._used[key] = used.list_keys()
                        else:
                            changed.add(key)
                    waiting.append(used)
        if added := changed - self.placed.keys():
            for key in added:
                if (key[0], CLASS) in self.placed:
                    self._used[key[0], CLASS].append(key)
            changed -= added - self.list_reachable(uses.list_keys())  # only changed values use them
        return changed

    def find_holders(self, table: PartTable, keys: Iterable[Key]) -> dict[Key, Entry]:
        """Return those keys of the manifest that had a part at one of a table's addresses."""
        entries = self._state.entries
        found = [key for key in keys if key in entries and entries[key].table.compare(table)[0]]
        return {key: entry for key in found if (entry := self._get_entry(key))}

    def _get_entry(self, key: Key) -> Entry | None:
        """Return the entry of a key in the manifest, unless another call has replaced it."""
        entry, place = self._state.entries.get(key), self.placed.get(key)
        return entry if entry and place and entry.delivery is place[1] else None

    def _measure_again(self, key: Key, value: Any) -> tuple[Content, Uses]:
        """Like `measure`, but only once for a function that holds nothing but constants."""
        if type(value) is not FunctionType or vars(value) or is_mutable(value):
            return self.measure(key, value)
        if set(value.__code__.co_freevars) - {"__class__"}:  # the script may assign those
            return self.measure(key, value)
        state = value, len(value.__globals__)  # its pickle omits the globals that do not exist
        if self._functions.get(key, (None,))[0] != state:
            self._functions[key] = state, self.measure(key, value)
        return self._functions[key][1]

    def _list_values(
        self, uses: Uses, seen: set[type], listed: Container[type]
    ) -> Iterable[tuple[Key, Any]]:
        for namespace, name in uses.names:
            self.namespaces[origin_of(namespace)] = namespace
            if (value := namespace.get(name, ABSENT)) is not ABSENT:
                yield key_of(namespace, name), value
        for kind, by_value in uses.classes.items():
            if kind not in seen and kind not in listed:
                seen.add(kind)
                token = name_class(kind)
                yield (token, CLASS), kind
                attributes = by_value(kind)[2][0]
                yield from (((token, n), one) for n, one in attributes.items() if n not in _CACHES)

    def get_value(self, key: Key) -> Any:
        """Return the present value of a key of the manifest, or `ABSENT`."""
        owner, name = key
        values = self.namespaces[owner] if isinstance(owner, int) else vars(find_class(owner))
        return values.get(name, ABSENT)

    def revalidate(self, key: Key) -> Content | None:
        """Check a delivered key that the pickle may not use. Return its content if unchanged."""
        (owner, name), value = key, self._state.entries[key].get_value()
        if isinstance(owner, int) and owner in self.namespaces:
            value = self.namespaces[owner].get(name)
        try:
            if _is_replaced(key, self._state.entries[key], value):
                return None
            content, _ = self.measure(key, value)
        except Exception:  # it is no longer picklable
            return None
        return content if self._matches(key, value, content) else None

    def _matches(self, key: Key, value: Any, content: Content) -> bool:
        entry, entries = self._state.entries[key], self._state.entries.values()
        return not _is_replaced(key, entry, value) and entry.revalidate(content, entries)

    def measure(self, key: Key, value: Any) -> tuple[Content, Uses]:
        """Describe the pickle of a key's value."""
        try:
            if key[1] == CLASS:  # its attributes have their own keys
                if key not in self._bases:
                    self._bases[key] = self._pickle((type(value), value.__bases__))
                return self._bases[key]
            if issubclass(type(value), CONTAINERS) and value:
                compute = partial(self._pickle, value)
                return self._state.measured.get(key, id(value), compute, [value])
            return self._pickle(value)
        except Exception as error:
            kind = "global" if type(key[0]) is int else "class attribute"
            with contextlib.suppress(Exception):
                error.add_note(
                    f"the call uses the {kind} {key[1]!r}, which cannot be pickled for the hosts; "
                    "create it in the function, or in the pool's initializer"
                )
            raise

    def _pickle(self, value: Any) -> tuple[Content, Uses]:
        uses, needs = Uses([], {}), Needs(self._state.engine)
        if type(value) in _CONSTANTS and sys.getsizeof(value) < _SHORT_BYTES:
            return Content(repr(value), 0, PartTable(), []), uses

        def reduce(part: Any, by_value: Any) -> Any:
            if isinstance(part, View):  # its reduction is final from its second use
                needs.split(part)
            return self.reduce(uses, part, by_value)

        if isinstance(value, View):
            needs.split(value)
        finder = PartFinder(has_identity)
        parts = needs.split(value, extension=reduce, references=finder.start)
        size = sum(map(len, parts))
        return Content(digest_parts(parts), size, finder.table, finder.objects), uses


def key_of_class(kind: type) -> Key:
    """Return the key whose value is the class itself."""
    return name_class(kind), CLASS


def origin_of(namespace: Mapping[str, Any]) -> int:
    """Return the number that identifies a function's globals in all processes."""
    return int(namespace.get(ORIGIN, id(namespace)))


def key_of(namespace: Mapping[str, Any], name: str) -> tuple[int, str]:
    """Return the key of a global."""
    return origin_of(namespace), name


def find_definition(function: Any) -> tuple[dict[str, Any], str] | None:
    """Return the globals and the name of a script's top-level function, which may be decorated."""
    name, inner, seen = getattr(function, "__qualname__", ""), function, set()
    while inner is not None and id(inner) not in seen:
        seen.add(id(inner))
        if type(inner) is FunctionType and inner.__globals__.get(name) is function:
            is_script = is_pickled_by_value(str(inner.__globals__.get("__name__")))
            return (inner.__globals__, name) if is_script else None
        inner = getattr(inner, "__dict__", {}).get("__wrapped__")
    return None


def is_definition(reduction: Any) -> bool:
    """Return whether cloudpickle has reduced a class or a function by value."""
    return type(reduction) is tuple and len(reduction) == 6


def reduce_function(value: Any, by_value: Any) -> Any:
    """Return the usual reduction of a function that is pickled by value, or None."""
    if type(value) is not FunctionType or is_dispatcher(value):
        return None
    reduction = by_value(value)
    return known_by_name(value, reduction, None) if is_definition(reduction) else None


def _is_replaced(key: Key, entry: Entry, value: Any) -> bool:
    """Return whether the script has bound a new object, which lacks the changes of the calls."""
    return not key[1].startswith("__") and entry.get_value() is not value and is_mutable(value)
