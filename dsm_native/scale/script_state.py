"""Tracks the script's globals and classes that a `HostsPool` has sent to its nodes.

A node has one set of them until the pool ends (node_state.py). The pickle of a function or an item
therefore holds none of them, and only refers to the script's classes and top-level functions.

- Each global and each class attribute has a key. Its version changes when the script changes its
  content, or replaces it by another mutable object.
- A submission pickles the values that have no delivery of their present version into new
  deliveries. Each refers to the classes and the parts that earlier ones have (deliveries.py).
- The manifest of a submission names the version and the delivery of each key that it uses. Any
  batch can therefore run on a host that has just joined.
- An input may create classes or namespaces without end, as `itertuples` and `exec` do. Once a
  manifest has grown GROWTHS_MAX times, the items carry new ones themselves.
"""

from __future__ import annotations

import contextlib
import pickle
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from types import FunctionType
from typing import Any, NamedTuple

from dsm_native._native.frozen.frozen import View
from dsm_native._native.tasks.part_tables import PartFinder, PartTable
from dsm_native.scale.deliveries import (
    Content,
    Delivery,
    Draft,
    Entry,
    group_keys,
    list_ancestry,
    list_reachable,
)
from dsm_native.scale.encoding import Needs
from dsm_native.scale.engines import Engine
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Deferred
from dsm_native.scale.node_state import (
    CLASS,
    NAMESAKES_MAX,
    Key,
    Manifest,
    find_class,
    find_received,
    name_class,
    register_class,
)
from dsm_native.scale.stored_values import ValueStore, digest_parts
from dsm_native.shipping.namespaces import ORIGIN
from dsm_native.shipping.packing import Parts
from dsm_native.shipping.pickling import is_dispatcher, is_pickled_by_value, known_by_name
from dsm_native.shipping.sharing import has_identity, is_mutable
from dsm_native.shipping.tables import CONTAINERS
from dsm_native.shipping.unchanged import Memo

GROWTHS_MAX = 16
_ABSENT = object()
_CACHED = type(cache(int))
_CONSTANTS = (int, float, complex, str, bytes, bool, type(None))
_SHORT_BYTES = 256  # of a constant whose text is its digest


class _Uses(NamedTuple):
    """The globals and the classes that a pickle refers to."""

    names: list[tuple[dict[str, Any], str]]
    classes: dict[type, Callable[[Any], Any]]  # with the reducer that pickles them by value


class ScriptState:
    """The entries of one pool. A `Snapshot` changes them under the lock."""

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
        entries = self._state.entries
        values: dict[Key, Any] = {}
        due: dict[Key, Content] = {}
        used: dict[Key, _Uses] = {}
        classes: set[type] = set()
        waiting = [uses]
        while waiting:
            for key, value in self._list_values(waiting.pop(), classes):
                if key not in values and key not in self._placed:
                    values[key] = value
                    content, used[key] = self._check(key, value)
                    waiting.append(used[key])
                    if entries[key].delivery is None:
                        due[key] = content
        if values:
            known = classes | self._classes
            registries = _list_registries(due, used, classes)
            for group in group_keys({key: entries[key] for key in due}, partial(_list_used, used)):
                self._deliver({key: due.pop(key) for key in group}, values, known)
            self._deliver_again(
                [key for key in registries if is_mutable(values[key])], values, known
            )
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

    def _check(self, key: Key, value: Any) -> tuple[Content, _Uses]:
        """Give the key a new version if the script has changed it."""
        try:
            content, uses = self._measure(key, value)
        except Exception as error:
            kind = "global" if type(key[0]) is int else "class attribute"
            with contextlib.suppress(Exception):
                error.add_note(
                    f"the call uses the {kind} {key[1]!r}, which cannot be pickled for the hosts; "
                    "create it in the function, or in the pool's initializer"
                )
            raise
        entries = self._state.entries
        entry = entries.get(key)
        if (
            entry is None
            or _is_replaced(key, entry, value)
            or not entry.revalidate(content, entries.values())
        ):
            entries[key] = Entry(value, content, is_first=entry is None)
        return content, uses

    def _is_unchanged(self, key: Key) -> bool:
        """Check a delivered key that the submission does not use."""
        (owner, name), entry = key, self._state.entries[key]
        value = entry.get_value()
        if isinstance(owner, int) and owner in self._namespaces:
            value = self._namespaces[owner].get(name)
        try:
            return not _is_replaced(key, entry, value) and entry.revalidate(
                self._measure(key, value)[0], self._state.entries.values()
            )
        except Exception:  # it is no longer picklable
            return False

    def _measure(self, key: Key, value: Any) -> tuple[Content, _Uses]:
        measure = partial(self._pickle, (type(value), value.__bases__) if not key[1] else value)
        if issubclass(type(value), CONTAINERS) and value:
            return self._state.measured.get(key, id(value), measure, [value])
        return measure()

    def _pickle(self, value: Any) -> tuple[Content, _Uses]:
        uses, needs = _Uses([], {}), Needs(self._state.engine)
        if type(value) in _CONSTANTS and sys.getsizeof(value) < _SHORT_BYTES:
            return Content(repr(value), 0, PartTable(), []), uses

        def reduce(part: Any, by_value: Any) -> Any:
            if isinstance(part, View):  # its reduction is final from its second use
                needs.split(part)
            return self._reduce_bare(uses, part, by_value)

        if isinstance(value, View):
            needs.split(value)
        finder = PartFinder(has_identity)
        parts = needs.split(value, extension=reduce, references=finder.start)
        size = sum(map(len, parts))
        return Content(digest_parts(parts), size, finder.table, finder.objects), uses

    def _list_globals(self) -> list[tuple[dict[str, Any], str]]:
        return [
            (namespace, name)
            for namespace in self._namespaces.values()
            if is_pickled_by_value(str(namespace.get("__name__")))
            for name in [*namespace]
            if not name.startswith("_") or name[1:2].isalpha()  # not a notebook's `_` or `_7`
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

    def _deliver(self, due: dict[Key, Content], values: dict[Key, Any], classes: set[type]) -> None:
        entries = self._state.entries
        draft = Draft(entries, values, due, self._is_unchanged)
        while outdated := draft.choose_holders():
            for key in outdated:
                due[key], _ = self._measure(key, values[key])
                entries[key] = Entry(values[key], due[key], is_first=False)
        if not due:
            return
        places = {key: (one, index) for key, (_, one, index) in self._placed.items()}
        places |= {
            key: (delivery, entries[key].index)
            for key in values
            if (delivery := entries[key].delivery) is not None
        }
        for kind in classes:
            if place := places.get((name_class(kind), CLASS)):
                draft.refer_to_class(kind, *place)
        if any(not name for _, name in due):  # unpickling an instance may run its methods
            draft.parents.update(delivery for delivery, _ in places.values())

        def reduce(value: Any, by_value: Any) -> Any:
            if reduction := _reduce_function(value, by_value):
                used = reduction[2][1][1]["__globals__"]
                for name in [name for name in used if _key_of(value.__globals__, name) in places]:
                    del used[name]
            return reduction

        listed = [
            values[key] if key[1] else Deferred(register_class, key[0], values[key]) for key in due
        ]
        draft.deliver(listed, Needs(self._state.engine), self._state.store, reduce)

    def _deliver_again(self, keys: list[Key], values: dict[Key, Any], classes: set[type]) -> None:
        """Replace the values that the hooks of new classes may have changed on a node.

        If a base refers to its subclass, as through a registry, cloudpickle creates that subclass
        twice. The hook then registers the empty duplicate.
        """
        entries, due = self._state.entries, {}
        for key in keys:
            due[key], _ = self._measure(key, values[key])
            entries[key] = Entry(values[key], due[key], entries[key].is_first)
        if due:
            self._deliver(due, values, classes)

    def _publish(self) -> None:
        deliveries = list_ancestry(one for _, one, _ in self._placed.values())
        places = [
            (one.number, at, key, version) for key, (version, one, at) in self._placed.items()
        ]
        manifest = Manifest(
            sorted(places),
            {
                number: (one.stored, [parent.number for parent in one.parents], one.keys)
                for number, one in deliveries.items()
            },
            {origin: _describe_module(one) for origin, one in self._namespaces.items()},
        )
        needs = Needs(self._state.engine, *(one.needs for one in deliveries.values()))
        self.manifest, self._growths = (pickle.dumps(manifest, 5), needs), self._growths + 1


def _list_used(used: dict[Key, _Uses], key: Key) -> list[Key]:
    """Return the keys to which a value refers. A class refers to its attributes."""
    names, classes = used.get(key, _Uses([], {}))
    keys: list[Key] = [_key_of(*name) for name in names]
    keys += [(name_class(kind), CLASS) for kind in classes]
    return keys + [other for other in (() if key[1] else used) if other[0] == key[0]]


def _list_registries(
    due: Mapping[Key, Content], used: dict[Key, _Uses], classes: set[type]
) -> list[Key]:
    """Return the due keys whose values refer to a new class, and which its hooks can reach."""
    hooked, hooks = set[type](), set[Key]()
    for kind in classes:
        if (name_class(kind), CLASS) in due:
            keys: set[Key] = {
                (name_class(base), "__init_subclass__") for base in classes & {*kind.__mro__[1:]}
            }
            keys |= {(name_class(meta), CLASS) for meta in classes & {type(kind)}}
            if found := keys & used.keys():
                hooked.add(kind)
                hooks |= found
    reached = {key for hook in hooks for key in list_reachable(hook, partial(_list_used, used))}
    return [
        key
        for key in due
        if key[1] != CLASS
        and (key in reached or isinstance(key[0], bytes))  # a hook gets the class as its argument
        and not hooked.isdisjoint(used[key].classes)
    ]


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


def _is_replaced(key: Key, entry: Entry, value: Any) -> bool:
    """Return whether the script has bound a new object, which lacks the changes of the calls."""
    return not key[1].startswith("__") and entry.get_value() is not value and is_mutable(value)
