"""Sends the script's globals and classes to the nodes of a `HostsPool`.

A node has one set of them until the pool ends (node_state.py). The pickle of a function or an item
therefore holds none of them, and only refers to the script's classes and top-level functions.

- Each global and each class attribute has a key with a version (script_values.py).
- A submission pickles the values that have no delivery of their present version into new
  deliveries. Each refers to the classes and the parts that earlier ones have (deliveries.py).
- The manifest of a submission names the version and the delivery of each key that it uses. Any
  batch can therefore run on a host that has just joined.
- An input may create classes or namespaces without end, as `itertuples` and `exec` do. Once a
  manifest has grown GROWTHS_MAX times, the items carry new ones themselves, as they always do
  with local functions (carried_data.py).
- A class that an input defines may have a hook that changes globals (class_hooks.py). Those are
  checked again when an item first uses the class.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Mapping
from functools import cache, partial
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from dsm_native._native.tasks.part_tables import PLACES, PartFinder, PartPlacer, PartTable
from dsm_native.scale.carried_data import CarriedData, wrap_references
from dsm_native.scale.class_hooks import list_hook_owners
from dsm_native.scale.deliveries import (
    Content,
    Delivery,
    Draft,
    Entry,
    Placed,
    group_keys,
    list_ancestry,
)
from dsm_native.scale.encoding import Needs
from dsm_native.scale.engines import Engine
from dsm_native.scale.messages import PARCEL_BYTES_MIN, Deferred
from dsm_native.scale.node_state import (
    NAMESAKES_MAX,
    Key,
    Manifest,
    create_hooked,
    find_received,
    name_class,
    register_class,
)
from dsm_native.scale.script_values import (
    Found,
    Inspector,
    ScriptState,
    Uses,
    is_definition,
    key_of,
    key_of_class,
    origin_of,
    reduce_function,
)
from dsm_native.shipping.namespaces import Globals
from dsm_native.shipping.packing import Parts
from dsm_native.shipping.pickling import is_pickled_by_value
from dsm_native.shipping.sharing import has_identity

GROWTHS_MAX = 16
_CACHED = type(cache(int))
_LAST_PLACES = (PLACES - 1) * PLACES  # those of no delivery


class _Scan:
    """Describes one pickle.

    Attributes:
        uses: The globals and the classes to which it refers.
        definitions: The classes and the functions that it carries.
        new: Those of the classes that no earlier pickle has carried, with their reducer.
        added: The local classes that it has added to the manifest.
        is_outdated: Whether it carries a class that one of its globals has added.
    """

    def __init__(self) -> None:
        self.uses = Uses([], {})
        self.definitions: list[Any] = []
        self.new: dict[type, Callable[[Any], Any]] = {}
        self.added: list[type] = []
        self.is_outdated = False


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
        self._state, self._is_lazy, self._inspector = state, is_lazy, Inspector(state)
        self._placed: Placed = {}
        self._classes = self._inspector.classes  # results refer to them
        self._namespaces = self._inspector.namespaces
        self._carried = WeakKeyDictionary[type, bool]()  # by the items; whether each has hooks
        self._data = CarriedData(state, self._inspector, self._placed, is_lazy)
        self._growths = self._table_length = 0
        self._streak = 0  # of the latest pickles of `split` that have carried anything
        self.encode_manifest = cache(partial(_encode_manifest, state.engine, {}, [], {}))

    def split(self, value: Any, needs: Needs) -> Parts:
        """Pickle a function or arguments, and deliver the globals that they use."""
        self._inspector.checked.clear()
        data = self._data
        while True:
            count, whole = len(data.changed), data.add_changed(value)
            # Listing all parts slows a pickle, but it usually spares `_find_places`.
            finder = PartFinder(has_identity) if self._streak > 1 else None
            parts = self._pickle(whole, needs, scan := _Scan(), finder and finder.start)
            self._streak = self._streak + 1 if count or scan.definitions else 0
            if scan.is_outdated:
                continue
            if scan.definitions or scan.added:
                data.find_changes(scan.uses)
            if self._streak and (own := self._find_places(value, scan, finder, parts)):
                parts = self._pickle_with(own.table, whole, needs)
            if len(data.changed) == count:
                return parts

    def split_table(self, classes: list[Any], needs: Needs) -> Parts:
        """Pickle a class table, which may only grow. Only its new classes are checked."""
        self._inspector.checked.clear()
        data = self._data
        while True:
            count = len(data.changed)
            latest = self._find_parts(classes[self._table_length :], scan := _Scan())
            if scan.definitions or scan.added:
                data.find_changes(scan.uses)
            table = data.take_table_places(latest)
            if len(data.changed) == count:
                self._table_length = len(classes)
                return self._pickle_with(table, data.add_changed(classes), needs)

    def _find_places(
        self, value: Any, scan: _Scan, finder: PartFinder | None, parts: Parts
    ) -> PartFinder | None:
        """Return the parts that a pickle carries with its definitions, if any has a place."""
        has_class = any(isinstance(one, type) for one in scan.definitions)
        keys = self._placed if has_class else self._inspector.list_reachable(scan.uses)
        if not keys or (finder and not self._data.list_holders(finder.table, keys)):
            return None
        own = self._find_parts(scan.definitions, _Scan())
        if not has_class and self._data.list_holders(own.table, keys):
            arguments = _find_arguments(self._state.engine, value)
            if self._data.list_holders(arguments.table, keys):
                return None
        return own if self._data.take_places(own.table, keys, sum(map(len, parts))) else None

    def _find_parts(self, definitions: list[Any], scan: _Scan) -> PartFinder:
        """List the parts that a pickle carries with some definitions."""
        finder, whole = PartFinder(has_identity), self._data.add_changed(definitions)
        self._pickle(whole, Needs(self._state.engine), scan, finder.start)
        return finder

    def _pickle_with(self, table: PartTable, value: Any, needs: Needs) -> Parts:
        """Pickle with references to the parts that have a place."""
        if not self._data.sources:
            return self._pickle(value, needs, _Scan())
        placer = PartPlacer(table, {}, _LAST_PLACES)
        try:
            return wrap_references(self._pickle(value, needs, _Scan(), placer.start))
        finally:
            placer.start()  # removes the places that it has given

    def _pickle(self, value: Any, needs: Needs, scan: _Scan, references: Any = None) -> Parts:
        """Pickle a value, and add all that it refers to to the manifest."""
        parts = needs.split(
            value,
            PARCEL_BYTES_MIN,
            extension=partial(self._reduce_part, scan),
            creation=self._guard_hooks,
            references=references,
        )
        added = [kind for kind in scan.uses.classes if kind not in self._classes]
        if added or scan.new or scan.uses.names:
            self._carried.update({k: _has_script_hooks(k, v) for k, v in scan.new.items()})
            with self._state.lock:
                self._add(scan.uses, any(self._carried[kind] for kind in scan.new))
            scan.added = [*filter(_is_local, added)]
            scan.is_outdated = not self._classes.isdisjoint(scan.definitions)
        return parts

    # ---- pickler extensions ----------------------------------------------------------------------

    def _reduce_part(self, scan: _Scan, value: Any, by_value: Any) -> Any:
        """Refer to top-level functions and sentinels by name, as the standard pool does."""
        place = None
        if self._growths >= GROWTHS_MAX and self._is_temporary(value):
            if type(value) is FunctionType:
                scan.definitions.append(value)
                return by_value(value)  # with private globals
            if value not in self._carried:
                if not is_definition(by_value(value)):
                    return None
                scan.new[value] = by_value
            scan.definitions.append(value)
            return None
        if type(value) in (FunctionType, _CACHED):
            place = _find_definition(value)
            if place and not is_pickled_by_value(str(place[0].get("__name__"))):
                place = None
        elif type(value) is object:
            place = next((one for one in self._list_globals() if one[0][one[1]] is value), None)
        if place is not None:
            scan.uses.names.append(place)
            return find_received, (key_of(*place),)
        reduction = self._inspector.reduce(scan.uses, value, by_value)
        if reduction and type(value) is FunctionType:
            scan.definitions.append(value)
        return reduction

    def _is_temporary(self, value: Any) -> bool:
        """Return whether the value is a class or function that neither a module nor a node has."""
        if isinstance(value, type):
            return _is_local(value) and not (
                value in self._classes or key_of_class(value) in self._state.entries
            )
        return (
            type(value) is FunctionType
            and value.__globals__.get("__name__") not in sys.modules
            and origin_of(value.__globals__) not in self._namespaces
        )

    def _guard_hooks(self, kind: type, create: Callable[..., type], by_value: Any) -> Any:
        if (is_hooked := self._carried.get(kind)) is None:
            is_hooked = _has_script_hooks(kind, by_value)
        return partial(create_hooked, name_class(kind), create) if is_hooked else create

    # ---- the manifest ----------------------------------------------------------------------------

    def _add(self, uses: Uses, has_new_hooks: bool) -> None:
        entries = self._state.entries
        found = self._inspector.update_entries(uses, self._placed, self._classes)
        known = found.classes | self._classes
        has_new_hooks |= any(known.intersection(list_hook_owners(one)) for one in found.classes)
        if self._is_lazy and self._placed and has_new_hooks:
            # The input may have defined a class just now, and its hook has then changed globals.
            found = self._inspector.update_entries(uses, (), ())
        if all(self._placed.get(key, (0,))[0] == entries[key].version for key in found.values):
            return
        for group in group_keys({key: entries[key] for key in found.due}, found.list_used):
            self._deliver({key: found.due.pop(key) for key in group}, found)
        for key in found.values:
            entry = entries[key]
            assert entry.delivery is not None
            if self._placed.get(key, (entry.version,))[0] != entry.version:
                self._data.replaced.add(key)
            self._placed[key] = entry.version, entry.delivery, entry.index
        self._classes |= found.classes
        self._forget_namesakes(found.classes)
        self._publish()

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

    def _deliver(self, due: dict[Key, Content], found: Found) -> None:
        entries, values = self._state.entries, found.values
        draft = Draft(entries, values, due, self._inspector.revalidate)
        while outdated := draft.choose_holders():
            for key in outdated:
                due[key], _ = self._inspector.measure(key, values[key])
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
            if place := places.get(key_of_class(kind)):
                draft.refer_to_class(kind, *place)
        if any(not name for _, name in due):  # unpickling an instance may run its methods
            draft.parents.update(delivery for delivery, _ in places.values())

        def reduce(value: Any, by_value: Any) -> Any:
            if reduction := reduce_function(value, by_value):
                used = reduction[2][1][1]["__globals__"]
                for name in [name for name in used if key_of(value.__globals__, name) in places]:
                    del used[name]
            return reduction

        listed = [
            values[key] if key[1] else Deferred(register_class, key[0], values[key]) for key in due
        ]
        needs = Needs(self._state.engine)
        draft.deliver(listed, needs, self._state.store, reduce, creation=self._guard_hooks)

    def _publish(self) -> None:
        modules = {origin: _describe_module(one) for origin, one in self._namespaces.items()}
        placed, sources = self._placed.copy(), [*self._data.sources]
        encode = partial(_encode_manifest, self._state.engine, placed, sources, modules)
        self.encode_manifest, self._growths = cache(encode), self._growths + 1


def _encode_manifest(
    engine: Engine, placed: Placed, sources: list[Delivery], modules: dict[int, Globals]
) -> tuple[bytes, Needs]:
    deliveries = list_ancestry([*sources, *(one for _, one, _ in placed.values())])
    manifest = Manifest(
        sorted((one.number, at, key, version) for key, (version, one, at) in placed.items()),
        {
            number: (one.stored, [parent.number for parent in one.parents], one.keys)
            for number, one in deliveries.items()
        },
        modules,
    )
    return pickle.dumps(manifest, 5), Needs(engine, *(one.needs for one in deliveries.values()))


def _find_arguments(engine: Engine, value: Any) -> PartFinder:
    """List the parts of a value, except those within its functions and classes."""

    def omit(part: Any, by_value: Any) -> Any:
        is_omitted = isinstance(part, type | FunctionType) and is_definition(by_value(part))
        return (type, (None,)) if is_omitted else None

    finder = PartFinder(has_identity)
    Needs(engine).split(value, PARCEL_BYTES_MIN, extension=omit, references=finder.start)
    return finder


def _has_script_hooks(kind: type, by_value: Any) -> bool:
    """Return whether code of the script's classes may run when this one is created."""
    return any(is_definition(by_value(owner)) for owner in list_hook_owners(kind))


def _is_local(kind: type) -> bool:
    return getattr(sys.modules.get(kind.__module__), "__dict__", {}).get(kind.__name__) is not kind


def _describe_module(namespace: Mapping[str, Any]) -> dict[str, Any]:
    names = "__package__", "__name__", "__path__", "__file__"
    return {name: namespace[name] for name in names if name in namespace}


def _find_definition(function: Any) -> tuple[dict[str, Any], str] | None:
    """Return the globals and the name of a top-level function, which may be decorated."""
    name, inner, seen = getattr(function, "__qualname__", ""), function, set()
    while inner is not None and id(inner) not in seen:
        seen.add(id(inner))
        if type(inner) is FunctionType and inner.__globals__.get(name) is function:
            return inner.__globals__, name
        inner = getattr(inner, "__dict__", {}).get("__wrapped__")
    return None
