"""Tracks the script's globals and classes that a `HostsPool` has sent to its nodes.

A node has one set of them until the pool ends (node_state.py). The pickle of a function or an item
therefore holds none of them, and only refers to the script's classes and top-level functions.

- Each global and each class attribute has a key. Its version changes when the script changes its
  content, or replaces it by another mutable object.
- A submission pickles the values that have no delivery of their present version into one new
  `Delivery`. They keep the objects that they have in common. A class or a global instance from an
  earlier delivery becomes a reference, so it keeps its identity too. A pickle cannot refer to
  anything else, so values that share another mutable object get new versions in one delivery.
  That discards the changes that calls have made to them.
- The manifest of a submission names the version and the delivery of each key that it uses. Any
  batch can therefore run on a host that has just joined.
- An input may create classes or namespaces without end, as `itertuples` and `exec` do. Once a
  manifest has grown GROWTHS_MAX times, the items carry new ones themselves.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import pickle
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from dsm_native._native.frozen.frozen import View
from dsm_native.scale.encoding import Needs
from dsm_native.scale.engines import Engine
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Deferred, Stored
from dsm_native.scale.node_state import (
    CLASS,
    NAMESAKES_MAX,
    Key,
    Manifest,
    find_class,
    find_delivered,
    find_received,
    name_class,
    register_class,
)
from dsm_native.scale.stored_values import ValueStore, digest_parts
from dsm_native.shipping.namespaces import ORIGIN
from dsm_native.shipping.packing import Parts
from dsm_native.shipping.pickling import is_dispatcher, is_pickled_by_value, known_by_name
from dsm_native.shipping.sharing import is_mutable, share_part
from dsm_native.shipping.tables import CONTAINERS
from dsm_native.shipping.unchanged import Memo

GROWTHS_MAX = 16
_ABSENT = object()
_CACHED = type(cache(int))
_CODE = (type, ModuleType, FunctionType, _CACHED, classmethod, staticmethod, property)
_CONSTANTS = (int, float, complex, str, bytes, bool, type(None))
_INLINED = (dict, list, set, frozenset, tuple, bytearray)  # these cannot become references
_SHORT_BYTES = 256  # of a constant whose text is its digest
_numbers = itertools.count(1)


class Delivery:
    """One pickle of values. A node loads its `parents` first."""

    def __init__(self, stored: Stored, needs: Needs, parents: Iterable[Delivery]) -> None:
        self.number, self.stored, self.needs = next(_numbers), stored, needs
        self.parents = list(parents)


class _Entry:
    """One version of a key. It is at `index` in its delivery."""

    def __init__(self, digest: object, value: Any, contained: list[tuple[int, str]]) -> None:
        self.version, self.digest, self.contained = next(_numbers), digest, contained
        self.delivery: Delivery | None = None
        self.index = 0
        self.disjoint: set[int] = set()  # older versions whose values share nothing with this one
        self.partners: set[Key] = set()  # globals that share a part, and so are sent with it
        self.get_value: Callable[[], Any]
        try:
            self.get_value = weakref.ref(value)
        except TypeError:
            self.get_value = lambda: value

    @property
    def delivery_number(self) -> float:
        """The number of the delivery, or infinity until there is one."""
        return self.delivery.number if self.delivery else math.inf


class _Uses(NamedTuple):
    """The globals and the classes that a pickle refers to."""

    names: list[tuple[dict[str, Any], str]]
    classes: dict[type, Callable[[Any], Any]]  # with the reducer that pickles them by value


class _Observed(Needs):
    """Also collects the ids of the instances that it pickles."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self.ids: set[int] = set()

    def _observe(self, value: Any) -> Any:
        self.ids.add(id(value))
        return super()._observe(value)


class ScriptState:
    """The entries of one pool. A `Snapshot` changes them under the lock."""

    def __init__(self, engine: Engine) -> None:
        self.engine, self.lock, self.store = engine, threading.RLock(), ValueStore(engine)
        self.entries: dict[Key, _Entry] = {}
        self.owned: set[Key] = set()  # by the initializer; a node ignores their later versions
        self.measured = Memo()  # the digests of containers
        self.classes: dict[str, list[type]] = {}  # by qualified name; the latest is last

    def forget_deliveries(self, number: int) -> None:
        """Deliver the values of a delivery again, because a node could not unpickle one of them."""
        with self.lock:
            for entry in self.entries.values():
                if entry.delivery and number in _list_ancestry([entry.delivery]):
                    entry.delivery = None


class Snapshot:
    """Pickles the parts of one call or map. Each global is checked when a part first uses it.

    Attributes:
        manifest: The pickled `Manifest` for all parts so far, and its `Needs`. Any thread may read
            it. Only one may call `split`.
    """

    def __init__(self, state: ScriptState) -> None:
        self._state = state
        self._placed: dict[Key, tuple[int, Delivery, int]] = {}
        self._classes: set[type] = set()  # results refer to them
        self._namespaces: dict[int, dict[str, Any]] = {}
        self._growths = 0
        self.manifest = pickle.dumps(Manifest([], {}, {})), Needs(state.engine)

    def split(self, value: Any, needs: Needs, bytes_min: int = PARCEL_BYTES_MIN) -> Parts:
        """Pickle a function, arguments or classes, and deliver the globals that they use."""
        uses = _Uses([], {})
        parts = needs.split(value, bytes_min, extension=partial(self._reduce_part, uses))
        if uses.names or not self._classes.issuperset(uses.classes):
            with self._state.lock:
                self._add(uses)
        return parts

    def split_initializer(self, call: Any, needs: Needs) -> Parts:
        """Like `split`, and note that the nodes never replace the globals that it uses."""
        parts = self.split(call, needs)
        self._state.owned.update(self._placed)
        return parts

    # ---- pickler extensions ----------------------------------------------------------------------

    def _reduce_part(self, uses: _Uses, value: Any, by_value: Any) -> Any:
        """Refer to top-level functions and sentinels by name, as the standard pool does."""
        place = None
        if self._growths >= GROWTHS_MAX and self._is_temporary(value):
            return by_value(value) if type(value) is FunctionType else None  # with private globals
        if type(value) in (FunctionType, _CACHED):
            place = _find_definition(value)
            if place and not is_pickled_by_value(str(place[0].get("__name__"))):
                place = None
        elif type(value) is object:
            place = next((one for one in self._list_globals() if one[0][one[1]] is value), None)
        if place is None:
            return self._reduce_bare(uses, value, by_value)
        uses.names.append(place)
        return find_received, (_key_of(*place),)

    def _is_temporary(self, value: Any) -> bool:
        """Return whether the value is a class or function that neither a module nor a node has."""
        if isinstance(value, type):
            module = getattr(sys.modules.get(value.__module__), "__dict__", {})
            is_known = value in self._classes or (name_class(value), CLASS) in self._state.entries
            return not is_known and module.get(value.__name__) is not value
        return (
            type(value) is FunctionType
            and value.__globals__.get("__name__") not in sys.modules
            and _origin_of(value.__globals__) not in self._namespaces
        )

    def _reduce_bare(self, uses: _Uses, value: Any, by_value: Any) -> Any:
        """Reduce a class to a reference, and a function without its globals."""
        if isinstance(value, type):
            if value in uses.classes or value in self._classes or _is_definition(by_value(value)):
                uses.classes[value] = by_value
                return find_class, (name_class(value),)
        elif reduction := _reduce_function(value, by_value):
            used = reduction[2][1][1]["__globals__"]
            self._namespaces[_origin_of(value.__globals__)] = value.__globals__
            uses.names.extend((value.__globals__, name) for name in used)
            used.clear()
            return reduction
        return None

    # ---- finding changes -------------------------------------------------------------------------

    def _add(self, uses: _Uses) -> None:
        values: dict[Key, Any] = {}
        classes: set[type] = set()
        waiting = [uses]
        while waiting:
            for key, value in self._list_values(waiting.pop(), classes):
                if key not in values and key not in self._placed:
                    values[key] = value
                    waiting.append(self._check(key, value))
        if values:
            entries = self._state.entries
            while separated := self._find_separated(values):
                for key in separated:
                    old = entries[key]
                    entries[key] = _Entry(old.digest, values[key], old.contained)
                    entries[key].partners = old.partners
            if due := {key: one for key, one in values.items() if entries[key].delivery is None}:
                self._deliver(due, values)
            for key in values:
                entry = entries[key]
                assert entry.delivery is not None
                self._placed[key] = entry.version, entry.delivery, entry.index
            self._classes |= classes
            self._forget_namesakes(classes)
            self._publish()

    def _list_values(self, uses: _Uses, classes: set[type]) -> Iterable[tuple[Key, Any]]:
        for namespace, name in uses.names:
            self._namespaces[_origin_of(namespace)] = namespace
            if (value := namespace.get(name, _ABSENT)) is not _ABSENT:
                yield _key_of(namespace, name), value
        for kind, by_value in uses.classes.items():
            if kind not in classes and kind not in self._classes:
                classes.add(kind)
                token = name_class(kind)
                yield (token, CLASS), kind
                attributes = by_value(kind)[2][0]
                yield from (((token, n), one) for n, one in attributes.items() if n != "_abc_impl")

    def _check(self, key: Key, value: Any) -> _Uses:
        """Give the key a new version if the script has changed it. Return what its value uses."""
        measure = partial(self._measure, (type(value), value.__bases__) if not key[1] else value)
        if issubclass(type(value), CONTAINERS) and value:
            measure = partial(self._state.measured.get, key, id(value), measure, [value])
        try:
            digest, uses, parts = measure()
        except Exception as error:
            kind = "global" if type(key[0]) is int else "class attribute"
            with contextlib.suppress(Exception):
                error.add_note(
                    f"the call uses the {kind} {key[1]!r}, which cannot be pickled for the hosts; "
                    "create it in the function, or in the pool's initializer"
                )
            raise
        entry = self._state.entries.get(key)
        if entry is None or entry.digest != digest or _is_replaced(key, entry, value):
            entry = _Entry(digest, value, self._find_contained(value, parts))
            self._state.entries[key] = entry
        partners = [(int(at), name) for at, name in entry.partners if self._is_bound((at, name))]
        contained = [(self._namespaces.get(at), name) for at, name in entry.contained + partners]
        return _Uses(uses.names + [(at, name) for at, name in contained if at], uses.classes)

    def _is_bound(self, key: Key) -> bool:
        """Return whether a key is a global that still names the object of its entry."""
        namespace = self._namespaces.get(key[0], {}) if isinstance(key[0], int) else {}
        return key[1] in namespace and namespace[key[1]] is self._state.entries[key].get_value()

    def _measure(self, value: Any) -> tuple[object, _Uses, set[int]]:
        uses, needs = _Uses([], {}), _Observed(self._state.engine)
        if type(value) in _CONSTANTS and sys.getsizeof(value) < _SHORT_BYTES:
            return repr(value), uses, needs.ids

        def reduce(part: Any, by_value: Any) -> Any:
            needs.ids.add(id(part))
            if isinstance(part, View):  # its reduction is final from its second use
                needs.split(part)
            return self._reduce_bare(uses, part, by_value)

        if isinstance(value, View):
            needs.split(value)
        return digest_parts(needs.split(value, extension=reduce)), uses, needs.ids

    def _find_separated(self, values: dict[Key, Any]) -> list[Key]:
        """Return the delivered keys whose values share an object with one of another delivery."""
        entries, owned = self._state.entries, self._state.owned
        keys = [key for key, value in values.items() if key not in owned and _is_data(key, value)]
        if len({entries[key].delivery for key in keys}) < 2:
            return []
        separated: dict[Key, None] = {}
        for pair in itertools.combinations(sorted(keys, key=lambda key: entries[key].version), 2):
            older, newer = entries[pair[0]], entries[pair[1]]
            if older.delivery is not newer.delivery and older.version not in newer.disjoint:
                if self._are_separated(*pair, values):
                    separated |= {key: None for key in pair if entries[key].delivery}
                    older.partners.add(pair[1])
                    newer.partners.add(pair[0])
                else:
                    newer.disjoint.add(older.version)
        return [*separated]

    def _are_separated(self, older: Key, newer: Key, values: dict[Key, Any]) -> bool:
        """Return whether a node would have two copies of an object that two values share."""
        entries, first, second = self._state.entries, values[older], values[newer]
        if first is second:  # a due value becomes a reference to a delivered global
            delivered = [key for key in (older, newer) if entries[key].delivery]
            return is_mutable(first) and (len(delivered) == 2 or type(delivered[0][0]) is not int)
        if self._state.measured.find_shared_constants(older, second) is not None:
            return False
        earliest = min(entries[older].delivery_number, entries[newer].delivery_number)
        referred = {
            id(value)
            for key, value in values.items()
            if type(key[0]) is int and type(value) not in _INLINED
            if entries[key].delivery_number <= earliest
        }
        return share_part(first, second, referred)

    def _list_globals(self) -> list[tuple[dict[str, Any], str]]:
        return [
            (namespace, name)
            for namespace in self._namespaces.values()
            if is_pickled_by_value(str(namespace.get("__name__")))
            for name in [*namespace]
            if not name.startswith("_") or name[1:2].isalpha()  # not a notebook's `_` or `_7`
        ]

    def _find_contained(self, value: Any, parts: set[int]) -> list[tuple[int, str]]:
        """Return the globals that are instances within a value. They must stay the same objects."""
        return [
            _key_of(namespace, name)
            for namespace, name in (self._list_globals() if parts else ())
            if id(part := namespace.get(name)) in parts
            and part is not value
            and _has_identity(part)
        ]

    def _forget_namesakes(self, classes: set[type]) -> None:
        """Drop old classes of the same name, because a function may define one in each call."""
        for kind in classes:
            others = self._state.classes.get(kind.__qualname__, [])
            known = self._state.classes[kind.__qualname__] = [
                *(one for one in others if one is not kind),
                kind,
            ]
            if len(known) > NAMESAKES_MAX and known[0] not in self._classes:
                token, entries = name_class(known.pop(0)), self._state.entries
                for key in [key for key in entries if key[0] == token]:
                    del entries[key]

    # ---- delivering ------------------------------------------------------------------------------

    def _deliver(self, due: dict[Key, Any], values: dict[Key, Any]) -> None:
        entries, needs, parents = self._state.entries, Needs(self._state.engine), set[Delivery]()
        places = {key: (one, index) for key, (_, one, index) in self._placed.items()}
        places |= {
            key: (delivery, entries[key].index)
            for key in values
            if (delivery := entries[key].delivery) is not None
        }
        earlier = {
            id(value): places[key]
            for key, value in values.items()
            if key in places and (not key[1] or (type(key[0]) is int and _has_identity(value)))
        }
        earlier |= {id(kind): places[name_class(kind), CLASS] for kind in self._classes}

        def refer(value: Any) -> Any:
            delivery, index = earlier[id(value)]
            parents.add(delivery)
            return find_delivered, (delivery.number, index)

        def reduce(value: Any, by_value: Any) -> Any:
            if id(value) in earlier:
                return refer(value)
            if reduction := _reduce_function(value, by_value):
                used = reduction[2][1][1]["__globals__"]
                for name in [name for name in used if _key_of(value.__globals__, name) in places]:
                    del used[name]
            return reduction

        listed = [
            Deferred(register_class, key[0], value) if not key[1]
            else Deferred(refer(value)[0], *refer(value)[1]) if id(value) in earlier
            else value
            for key, value in due.items()
        ]  # fmt: skip
        is_plain = not earlier or all(type(value) in _CONSTANTS for value in due.values())
        arrays = None if is_plain else lambda _: None  # this rules out the plain pickler
        parts = needs.split(listed, PARCEL_BYTES_MIN, extension=reduce, arrays=arrays)
        if any(not name for _, name in due):  # unpickling an instance may run the class's methods
            parents.update(delivery for delivery, _ in places.values())
        delivery = Delivery(self._state.store.store(parts, needs), needs, parents)
        for index, key in enumerate(due):
            entries[key].delivery, entries[key].index = delivery, index

    def _publish(self) -> None:
        deliveries = _list_ancestry(one for _, one, _ in self._placed.values())
        places = [
            (one.number, at, key, version) for key, (version, one, at) in self._placed.items()
        ]
        manifest = Manifest(
            sorted(places),
            {n: (one.stored, [it.number for it in one.parents]) for n, one in deliveries.items()},
            {origin: _describe_module(one) for origin, one in self._namespaces.items()},
        )
        needs = Needs(self._state.engine, *(one.needs for one in deliveries.values()))
        self.manifest, self._growths = (pickle.dumps(manifest, 5), needs), self._growths + 1


def _list_ancestry(deliveries: Iterable[Delivery]) -> dict[int, Delivery]:
    found, waiting = {}, list(deliveries)
    while waiting:
        if (delivery := waiting.pop()).number not in found:
            found[delivery.number] = delivery
            waiting += delivery.parents
    return dict(sorted(found.items()))


def _origin_of(namespace: Mapping[str, Any]) -> int:
    return int(namespace.get(ORIGIN, id(namespace)))


def _key_of(namespace: Mapping[str, Any], name: str) -> tuple[int, str]:
    return _origin_of(namespace), name


def _describe_module(namespace: Mapping[str, Any]) -> dict[str, Any]:
    names = "__package__", "__name__", "__path__", "__file__"
    return {name: namespace[name] for name in names if name in namespace}


def _is_definition(reduction: Any) -> bool:
    return type(reduction) is tuple and len(reduction) == 6


def _reduce_function(value: Any, by_value: Any) -> Any:
    """Return the usual reduction of a function that is pickled by value, or None."""
    if type(value) is not FunctionType or is_dispatcher(value):
        return None
    reduction = by_value(value)
    return known_by_name(value, reduction, None) if _is_definition(reduction) else None


def _find_definition(function: Any) -> tuple[dict[str, Any], str] | None:
    """Return the globals and the name of a top-level function, which may be decorated."""
    name, inner, seen = getattr(function, "__qualname__", ""), function, set()
    while inner is not None and id(inner) not in seen:
        seen.add(id(inner))
        if type(inner) is FunctionType and inner.__globals__.get(name) is function:
            return inner.__globals__, name
        inner = getattr(inner, "__dict__", {}).get("__wrapped__")
    return None


def _has_identity(value: Any) -> bool:
    return type(value) in (FunctionType, object) or is_mutable(value)


def _is_data(key: Key, value: Any) -> bool:
    """Return False for constants, code, and special names such as `__dataclass_fields__`."""
    is_special = key[1].startswith("_") and key[1].endswith("_")
    return not is_special and type(value) not in _CONSTANTS and not isinstance(value, _CODE)


def _is_replaced(key: Key, entry: _Entry, value: Any) -> bool:
    """Return whether the script has bound a new object, which lacks the changes of the calls."""
    return not key[1].startswith("__") and entry.get_value() is not value and is_mutable(value)
