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
  manifest has grown GROWTHS_MAX times, the items carry new ones themselves. They would copy the
  data that a class shares with the manifest, so such a class is still delivered. Each delivery
  costs more than the last. After CLASSES_MAX classes, only data whose copy would be unequal counts.
- A class that an input defines may have a hook that changes globals (class_hooks.py). Those are
  checked again when an item first uses the class.
"""

from __future__ import annotations

import contextlib
import pickle
import sys
import threading
from collections.abc import Callable, Container, Iterable, Mapping
from functools import cache, partial
from itertools import filterfalse
from types import FunctionType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from dsm_native._native.frozen.frozen import View
from dsm_native._native.tasks.part_tables import PartFinder, PartTable
from dsm_native.scale.class_hooks import list_hook_owners
from dsm_native.scale.deliveries import (
    Content,
    Delivery,
    Draft,
    Entry,
    group_keys,
    list_ancestry,
)
from dsm_native.scale.encoding import Needs
from dsm_native.scale.engines import Engine
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Deferred
from dsm_native.scale.node_state import (
    CLASS,
    NAMESAKES_MAX,
    Key,
    Manifest,
    create_hooked,
    find_class,
    find_received,
    name_class,
    register_class,
)
from dsm_native.scale.stored_values import ValueStore, digest_parts
from dsm_native.shipping.namespaces import ORIGIN, Globals
from dsm_native.shipping.packing import Parts
from dsm_native.shipping.pickling import is_dispatcher, is_pickled_by_value, known_by_name
from dsm_native.shipping.sharing import has_identity, is_mutable, list_code_parts
from dsm_native.shipping.tables import CONTAINERS
from dsm_native.shipping.unchanged import Memo

GROWTHS_MAX, CLASSES_MAX = 16, 100
_ABSENT = object()
_CACHED = type(cache(int))
_CACHES = "_abc_impl", "__slotnames__"  # the attributes that Python adds to a class for itself
_CONSTANTS = (int, float, complex, str, bytes, bool, type(None))
_SHORT_BYTES = 256  # of a constant whose text is its digest


class _Uses(NamedTuple):
    """The globals and the classes that a pickle refers to."""

    names: list[tuple[dict[str, Any], str]]
    classes: dict[type, Callable[[Any], Any]]  # with the reducer that pickles them by value

    def list_keys(self) -> list[Key]:
        return [*(_key_of(*name) for name in self.names), *map(_key_of_class, self.classes)]


class _Found:
    """The values that a pickle refers to, directly or indirectly. `due` ones have no delivery."""

    def __init__(self) -> None:
        self.values: dict[Key, Any] = {}
        self.due: dict[Key, Content] = {}
        self.classes: set[type] = set()
        self._used: dict[Key, list[Key]] = {}

    def add(self, key: Key, value: Any, uses: _Uses) -> None:
        self.values[key], self._used[key] = value, uses.list_keys()
        if isinstance(key[0], bytes) and key[1] != CLASS:
            self._used[key[0], CLASS].append(key)

    def list_used(self, key: Key) -> list[Key]:
        """Return the keys to which a value refers. A class refers to its attributes."""
        return self._used.get(key, [])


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

    Args:
        state: That of the pool.
        is_lazy: Whether the input runs between two parts, and may thus define classes.

    Attributes:
        encode_manifest: Returns the pickled `Manifest` for all parts so far, and its `Needs`. Any
            thread may call it. Only one may call `split`.
    """

    def __init__(self, state: ScriptState, is_lazy: bool = False) -> None:
        self._state, self._is_lazy = state, is_lazy
        self._placed: dict[Key, tuple[int, Delivery, int]] = {}
        self._classes: set[type] = set()  # results refer to them
        self._carried = WeakKeyDictionary[type, bool]()  # by the items; whether each has hooks
        self._bases: dict[Key, tuple[Content, _Uses]] = {}  # measured once for each class
        self._namespaces: dict[int, dict[str, Any]] = {}
        self._growths = 0
        self.encode_manifest = cache(partial(_encode_manifest, state.engine, {}, {}))

    def split(self, value: Any, needs: Needs, bytes_min: int = PARCEL_BYTES_MIN) -> Parts:
        """Pickle a function, arguments or classes, and deliver the globals that they use."""
        uses, new = _Uses([], {}), _Uses([], {})
        extension = partial(self._reduce_part, uses, new)
        parts = needs.split(value, bytes_min, extension=extension, creation=self._guard_hooks)
        if new.classes or uses.names or not self._classes.issuperset(uses.classes):
            for known in self._classes.intersection(uses.classes):  # a class table repeats them
                del uses.classes[known]
            data = self._find_data([*new.classes], uses) if new.classes else None
            self._carried.update({k: _has_script_hooks(k, v) for k, v in new.classes.items()})
            with self._state.lock:
                self._add(uses, any(self._carried[kind] for kind in new.classes))
                if data is not None and self._has_any(data.table):
                    self._add(new, has_new_hooks=False)
            if not self._classes.isdisjoint(new.classes):  # the items need not carry those
                return self.split(value, needs, bytes_min)
        return parts

    def _find_data(self, classes: list[type], uses: _Uses) -> PartFinder:
        """Find the parts that an item carries with classes. Add their references to `uses`."""
        finder, needs = PartFinder(has_identity), Needs(self._state.engine)
        extension = partial(self._reduce_part, uses, _Uses([], {}))
        needs.split(classes, extension=extension, references=finder.start)
        if len(self._classes) < CLASSES_MAX:
            finder.table.exclude(list_code_parts(finder.objects))
        else:
            finder.table.exclude(filterfalse(_is_unique, finder.objects))
        return finder

    def _has_any(self, parts: PartTable) -> bool:
        """Return whether the manifest has one of the parts."""
        entries = self._state.entries
        return any(entries[key].overlap(parts).exists for key in self._placed.keys() & entries)

    # ---- pickler extensions ----------------------------------------------------------------------

    def _reduce_part(self, uses: _Uses, new: _Uses, value: Any, by_value: Any) -> Any:
        """Refer to top-level functions and sentinels by name, as the standard pool does.

        `new` receives the classes that an item carries for the first time.
        """
        place = None
        if self._growths >= GROWTHS_MAX and self._is_temporary(value):
            if type(value) is FunctionType:
                return by_value(value)  # with private globals
            if value not in self._carried and _is_definition(by_value(value)):
                new.classes[value] = by_value
            return None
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
            is_known = value in self._classes or _key_of_class(value) in self._state.entries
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

    def _guard_hooks(self, kind: type, create: Callable[..., type], by_value: Any) -> Any:
        if (is_hooked := self._carried.get(kind)) is None:
            is_hooked = _has_script_hooks(kind, by_value)
        return partial(create_hooked, name_class(kind), create) if is_hooked else create

    # ---- finding changes -------------------------------------------------------------------------

    def _add(self, uses: _Uses, has_new_hooks: bool) -> None:
        entries = self._state.entries
        found = self._walk(uses, self._placed, self._classes)
        known = found.classes | self._classes
        has_new_hooks |= any(known.intersection(list_hook_owners(one)) for one in found.classes)
        if self._is_lazy and self._placed and has_new_hooks:
            # The input may have defined a class just now, and its hook has then changed globals.
            found = self._walk(uses, (), ())
        if all(self._placed.get(key, (0,))[0] == entries[key].version for key in found.values):
            return
        for group in group_keys({key: entries[key] for key in found.due}, found.list_used):
            self._deliver({key: found.due.pop(key) for key in group}, found)
        for key in found.values:
            entry = entries[key]
            assert entry.delivery is not None
            self._placed[key] = entry.version, entry.delivery, entry.index
        self._classes |= found.classes
        self._forget_namesakes(found.classes)
        self._publish()

    def _walk(self, uses: _Uses, omitted: Container[Key], listed: Container[type]) -> _Found:
        """Check all that a pickle refers to, except for some keys and classes."""
        found, waiting = _Found(), [uses]
        while waiting:
            for key, value in self._list_values(waiting.pop(), found, listed):
                if key not in found.values and key not in omitted:
                    content, used = self._check(key, value)
                    found.add(key, value, used)
                    waiting.append(used)
                    if self._state.entries[key].delivery is None:
                        found.due[key] = content
        return found

    def _list_values(
        self, uses: _Uses, found: _Found, listed: Container[type]
    ) -> Iterable[tuple[Key, Any]]:
        for namespace, name in uses.names:
            self._namespaces[_origin_of(namespace)] = namespace
            if (value := namespace.get(name, _ABSENT)) is not _ABSENT:
                yield _key_of(namespace, name), value
        for kind, by_value in uses.classes.items():
            if kind not in found.classes and kind not in listed:
                found.classes.add(kind)
                token = name_class(kind)
                yield (token, CLASS), kind
                attributes = by_value(kind)[2][0]
                yield from (((token, n), one) for n, one in attributes.items() if n not in _CACHES)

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
        if key[1] == CLASS:  # its attributes have their own keys
            if key not in self._bases:
                self._bases[key] = self._pickle((type(value), value.__bases__))
            return self._bases[key]
        if issubclass(type(value), CONTAINERS) and value:
            return self._state.measured.get(key, id(value), partial(self._pickle, value), [value])
        return self._pickle(value)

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

    def _deliver(self, due: dict[Key, Content], found: _Found) -> None:
        entries, values = self._state.entries, found.values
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
        for kind in found.classes | self._classes:
            if place := places.get(_key_of_class(kind)):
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
        needs = Needs(self._state.engine)
        draft.deliver(listed, needs, self._state.store, reduce, creation=self._guard_hooks)

    def _publish(self) -> None:
        modules = {origin: _describe_module(one) for origin, one in self._namespaces.items()}
        encode = partial(_encode_manifest, self._state.engine, self._placed.copy(), modules)
        self.encode_manifest, self._growths = cache(encode), self._growths + 1


def _encode_manifest(
    engine: Engine, placed: dict[Key, tuple[int, Delivery, int]], modules: dict[int, Globals]
) -> tuple[bytes, Needs]:
    deliveries = list_ancestry(one for _, one, _ in placed.values())
    manifest = Manifest(
        sorted((one.number, at, key, version) for key, (version, one, at) in placed.items()),
        {
            number: (one.stored, [parent.number for parent in one.parents], one.keys)
            for number, one in deliveries.items()
        },
        modules,
    )
    return pickle.dumps(manifest, 5), Needs(engine, *(one.needs for one in deliveries.values()))


def _has_script_hooks(kind: type, by_value: Any) -> bool:
    """Return whether code of the script's classes may run when this one is created."""
    return any(_is_definition(by_value(owner)) for owner in list_hook_owners(kind))


def _is_unique(value: Any) -> bool:
    """Return whether the value is a sentinel or a script's object that equals only itself."""
    kind: Any = type(value)
    is_own = kind is object or is_pickled_by_value(str(kind.__module__))
    return is_own and kind.__eq__ is object.__eq__


def _key_of_class(kind: type) -> Key:
    return name_class(kind), CLASS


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
