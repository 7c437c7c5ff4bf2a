"""Sends the script's globals and classes to the nodes of a `HostsPool`.

A node has one set of them until the pool ends (node_state.py). The pickle of a function or an item
therefore holds none of them, and only refers to the script's classes and top-level functions.

- Each global and each class attribute has a key with a version (script_values.py).
- A submission pickles the values that have no delivery of their present version into new
  deliveries. Each refers to the classes and the parts that earlier ones have (deliveries.py).
- The manifest of a submission names the version and the delivery of each key that it uses. Any
  batch can therefore run on a host that has just joined.
- An input may create classes or namespaces without end, as `itertuples` and `exec` do. Once a
  manifest has grown GROWTHS_MAX times, the items carry new ones themselves (class_parts.py).
- A pickle with local functions or classes may carry some of their globals (carried_globals.py).
- A class that an input defines may have a hook that changes globals (class_hooks.py). Those are
  checked again when an item first uses the class.
"""

from __future__ import annotations

import itertools
import pickle
import sys
from collections.abc import Callable, Container, Mapping
from functools import cache, partial
from types import FunctionType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from dsm_native._native.tasks.part_tables import PartFinder, PartTable
from dsm_native.scale.carried_globals import CarriedGlobals, reduce_isolated
from dsm_native.scale.class_hooks import list_hook_owners
from dsm_native.scale.class_parts import ClassParts, split_referring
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
    CACHED,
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
    find_definition,
    is_definition,
    key_of,
    key_of_class,
    origin_of,
    reduce_function,
)
from dsm_native.scale.stale_caches import StaleCaches
from dsm_native.scale.stored_values import digest_parts
from dsm_native.shipping.namespaces import Globals
from dsm_native.shipping.packing import Parts
from dsm_native.shipping.pickling import is_pickled_by_value
from dsm_native.shipping.sharing import has_identity

GROWTHS_MAX, ATTEMPTS_MAX = 16, 20
CLASSES_MAX = 150  # that a table delivers instead of carrying them; each costs more than the last


class _Scan:
    """Describes one pickle.

    Attributes:
        inline: The keys whose values it must hold, instead of their names.
        is_isolated: Whether its functions have a namespace of their own.
        uses: The globals and the classes to which it refers.
        named: The top-level functions and the sentinels among those.
        functions: The local functions that it carries.
        classes: The classes that it carries, with the reducer that pickles them by value.
    """

    def __init__(self, inline: Container[Key], is_isolated: bool) -> None:
        self.inline, self.is_isolated, self.uses = inline, is_isolated, Uses([], {})
        self.named: list[Any] = []
        self.functions: list[Any] = []
        self.classes: dict[type, Callable[[Any], Any]] = {}

    def list_classes(self) -> list[type]:
        """Return the classes that it carries or refers to."""
        return [*self.classes, *self.uses.classes]


class _Referring(NamedTuple):
    """The classes that an item has carried, and their parts.

    The digest is of their pickle, if the input may change a part to which they refer.
    """

    classes: list[type]
    parts: PartFinder
    digest: object


class Snapshot:
    """Pickles the parts of one call or map. Each global is checked when a part first uses it.

    Args:
        state: That of the pool.
        is_lazy: Whether the input runs between two parts, and may thus define classes.
        has_initializer: Whether the nodes may have globals that the script lacks.

    Attributes:
        encode_manifest: Returns the pickled `Manifest` for all parts so far, and its `Needs`. Any
            thread may call it. Only one may call the other methods.
    """

    def __init__(
        self, state: ScriptState, is_lazy: bool = False, has_initializer: bool = False
    ) -> None:
        self._has_initializer = has_initializer
        self._state, self._is_lazy, self._inspector = state, is_lazy, Inspector(state)
        self._placed, self._namespaces = self._inspector.placed, self._inspector.namespaces
        self._classes = self._inspector.classes  # results refer to them
        self._carried = WeakKeyDictionary[type, bool]()  # by the items; whether each has hooks
        self._parts = ClassParts(state, self._inspector, is_lazy)
        self._globals = CarriedGlobals(state, self._inspector, is_lazy)
        self._caches = StaleCaches(state.entries, self._inspector, not has_initializer)
        self._growths = self._table_length = 0
        # The class attributes that the table has, once it has its own namespace.
        self._table_keys: set[Key] | None = None
        # Items tend to repeat. These two describe the latest ones, to spare a second pickle.
        self._latest: _Referring | None = None
        self._had_functions = False
        self.encode_manifest = cache(partial(_encode_manifest, state.engine, {}, [], {}, {}))

    def split_function(self, function: Any, needs: Needs) -> Parts:
        """Pickle the function, before any item."""
        parts = self.split(function, needs)
        self._globals.reserve()
        self._had_functions = False
        return parts

    def split_initializer(self, call: Any, needs: Needs) -> Parts:
        """Pickle the initializer with its arguments. Its closures share as a class does."""
        parts, scan = self._pickle(call, needs)
        own, pickled = self._find_parts(scan.functions)
        self._parts.take_places(own.table, sum(map(len, pickled)))
        return self._pickle(call, needs, own.table)[0] if self._parts.sources else parts

    def split(self, value: Any, needs: Needs) -> Parts:
        """Pickle an item or arguments, and deliver the globals that they use."""
        return self._attempt(self._split, value, needs)

    def encode_table(self, classes: list[Any]) -> bytes | None:
        """Pickle a class table, which may only grow. Only its new classes are checked.

        Returns None if the items have to carry their classes from now on.
        """
        needs, keys = Needs(self._state.engine), self._table_keys
        try:
            parts = self._attempt(self._split_table, classes, needs)
            is_plain = len(parts) == 1 and not (needs.parcels or needs.handles)
            if is_plain and len(parts[0]) < PARCEL_BYTES_MIN:
                keys = self._table_keys
                return bytes(parts[0])
            return None
        finally:
            self._table_keys = keys  # those of the latest table that nodes get

    def _attempt(self, split: Callable[[Any, Needs], Parts], value: Any, needs: Needs) -> Parts:
        """Repeat if another thread resizes a container, as a loop over the results may."""
        attempts = itertools.count(1)
        while True:
            self._inspector.checked.clear()
            try:
                return split(value, needs)
            except RuntimeError as error:
                if next(attempts) == ATTEMPTS_MAX or "during iteration" not in str(error):
                    raise

    def _split(self, value: Any, needs: Needs) -> Parts:
        """Let carried classes refer to the manifest if they can. Otherwise carry the globals."""
        latest, self._latest = self._latest, None
        finder = PartFinder(has_identity) if self._had_functions and not latest else None
        parts, scan = self._pickle(value, needs, latest.parts.table if latest else finder)
        is_outdated = self._is_outdated(scan)
        if latest and (is_outdated or not scan.classes):
            return self._split(value, needs)  # without the references
        if latest and latest.classes == [*scan.classes] and self._is_unchanged(latest):
            self._latest = latest
            return parts
        self._had_functions = is_outdated or bool(scan.functions and not scan.classes)
        if self._had_functions:
            return self._add_globals(value, needs, (parts, scan), finder)
        if not scan.classes:
            return parts
        own, pickled = self._find_parts([*scan.classes])
        if not self._parts.take_places(own.table, sum(map(len, pickled))):
            return self._add_globals(value, needs, self._pickle(value, needs), None)
        digest = digest_parts(pickled) if self._is_lazy and self._parts.sources else None
        self._latest = _Referring([*scan.classes], own, digest)
        if own.table.list_places() == (latest.parts.table.list_places() if latest else {}):
            return parts  # it has the right references already
        return self._pickle(value, needs, own.table)[0]

    def _is_unchanged(self, latest: _Referring) -> bool:
        """Return whether the latest item's classes still have the data that they had."""
        digest = latest.digest
        return digest is None or digest == digest_parts(self._find_parts(latest.classes)[1])

    def _is_outdated(self, scan: _Scan) -> bool:
        """Return whether local definitions need the input's changes, and have a way to get them."""
        if not scan.functions and not any(map(_is_local_class, scan.list_classes())):
            return False
        changed = self._globals.find_changed(scan.uses)
        if changed and scan.classes and self._has_initializer:
            return self._globals.can_replace(changed, changed)
        return bool(changed)

    def _split_table(self, classes: list[Any], needs: Needs) -> Parts:
        finder, latest = PartFinder(has_identity), classes[self._table_length :]
        is_sent = any(kind in self._carried for kind in latest if isinstance(kind, type))
        parts, scan = self._pickle(latest, Needs(self._state.engine), finder)
        has_local = any(map(_is_local_class, scan.list_classes()))
        changed = self._globals.find_changed(scan.uses) if has_local else set()
        if has_local and self._globals.are_large(scan.uses):
            return []  # only items outside a table are each checked for the input's changes
        is_contested = changed and changed & self._globals.list_used_by_function(scan.uses)
        if self._table_keys is not None or (is_contested and not self._has_initializer):
            self._table_length = len(classes)
            parts, self._table_keys = self._isolate(classes, needs, scan, omitted=set())
            return parts
        if changed:  # small items carry nothing, so the manifest gets the input's changes
            if changed & self._parts.holders:
                return []  # earlier classes would keep the parts of the old version
            self._add(scan.uses, is_update=True)
        table = self._parts.extend_table(finder)
        if not self._parts.take_places(table, sum(map(len, parts))):
            # A delivery would replace the attributes of a class that a large item has carried.
            if is_sent or len(self._classes) >= CLASSES_MAX:
                return []
            self._add(Uses([], scan.classes))
        self._table_length = len(classes)
        return self._pickle(classes, needs, table)[0]

    def _find_parts(self, definitions: list[Any]) -> tuple[PartFinder, Parts]:
        """Return the parts of some definitions, and their pickle."""
        finder = PartFinder(has_identity)
        return finder, self._pickle(definitions, Needs(self._state.engine), finder)[0]

    def _add_globals(
        self, value: Any, needs: Needs, plain: tuple[Parts, _Scan], finder: PartFinder | None
    ) -> Parts:
        """Pickle a value again with its own globals, until it has all that it needs."""
        (parts, scan), carried = plain, set[Key]()
        if finder is None and self._inspector.list_reachable(scan.uses.list_keys()):
            parts, scan = self._pickle(value, needs, finder := PartFinder(has_identity))
        while finder and (keys := self._inspector.list_reachable(scan.uses.list_keys())):
            sharing = self._globals.find_sharing(finder, scan.named, keys)
            changed = self._globals.find_changed(scan.uses)
            if not self._has_initializer and self._globals.reserved & (changed | sharing):
                if changed:
                    self._globals.warn_of_shared_classes(self._find_local_uses(scan), changed)
                if self._table_keys:
                    self._globals.warn_of_two_copies(scan.uses, self._table_keys)
                omitted = self._globals.reserved.union(self._table_keys or ())
                return self._isolate(value, needs, scan, omitted)[0]
            if not carried:  # the value's own parts of these are copies, as an argument's are
                ignored = sharing & self._globals.reserved
            if (wanted := changed | (sharing - ignored)) <= carried:
                break
            if not self._globals.can_replace(wanted, changed):
                return plain[0]
            carried |= wanted
            whole = self._globals.attach(carried, value)
            parts, scan = self._pickle(whole, needs, finder := PartFinder(has_identity), carried)
        return parts

    def _find_local_uses(self, scan: _Scan) -> Uses:
        """Return what the local functions and classes of a pickle refer to."""
        local = [*scan.functions, *filter(_is_local_class, scan.list_classes())]
        return self._pickle(local, Needs(self._state.engine))[1].uses

    def _isolate(
        self, value: Any, needs: Needs, scan: _Scan, omitted: set[Key]
    ) -> tuple[Parts, set[Key]]:
        """Pickle a value with its own namespace and class attributes, except for the `omitted`.

        Returns the pickle, and the keys of the attributes in it.
        """
        keys = self._globals.list_attributes(scan.uses, omitted)
        while True:
            whole = self._globals.attach(keys, value)
            parts, scan = self._pickle(whole, needs, inline=keys, is_isolated=True)
            if (used := self._globals.list_attributes(scan.uses, omitted)) <= keys:
                return parts, keys
            keys |= used

    def _pickle(
        self,
        value: Any,
        needs: Needs,
        parts_to: PartFinder | PartTable | None = None,
        inline: Container[Key] = (),
        is_isolated: bool = False,
    ) -> tuple[Parts, _Scan]:
        """Pickle a value, and deliver what it uses. List its parts, or refer to a table's."""
        scan = _Scan(inline, is_isolated)

        def split(references: Any) -> Parts:
            extension = partial(self._reduce_part, scan)
            options = {"extension": extension, "creation": self._guard_hooks}
            arrays = (lambda _: None) if inline else None  # rules out the plain pickler
            return needs.split(
                value, PARCEL_BYTES_MIN, references=references, arrays=arrays, **options
            )

        if isinstance(parts_to, PartTable):
            parts = split_referring(split, parts_to) if self._parts.sources else split(None)
        else:
            parts = split(parts_to and parts_to.start)
        new = {kind: one for kind, one in scan.classes.items() if kind not in self._carried}
        if new or scan.uses.names or not self._classes.issuperset(scan.uses.classes):
            self._carried.update({kind: _has_script_hooks(kind, one) for kind, one in new.items()})
            self._add(scan.uses, has_new_hooks=any(self._carried[kind] for kind in new))
            if not self._classes.isdisjoint(scan.classes):  # a global has brought one of them
                return self._pickle(value, needs, parts_to, inline, is_isolated)
        return parts, scan

    # ---- pickler extensions ----------------------------------------------------------------------

    def _reduce_part(self, scan: _Scan, value: Any, by_value: Any) -> Any:
        """Refer to top-level functions and sentinels by name, as the standard pool does."""
        place = None
        if scan.is_isolated and not isinstance(value, type) and type(value) is not object:
            return reduce_isolated(value, by_value)
        if self._growths >= GROWTHS_MAX and self._is_temporary(value):
            if type(value) is FunctionType:
                return by_value(value)  # with private globals
            if value in self._carried or is_definition(by_value(value)):
                scan.classes[value] = by_value
            return None
        if type(value) in (FunctionType, CACHED):
            place = find_definition(value)
        elif type(value) is object:
            place = next((one for one in self._list_globals() if one[0][one[1]] is value), None)
        if place is not None and key_of(*place) not in scan.inline:
            scan.uses.names.append(place)
            scan.named.append(value)
            return find_received, (key_of(*place),)
        reduction = self._inspector.reduce(scan.uses, value, by_value)
        if reduction and type(value) is FunctionType and _is_local(value, value.__globals__):
            scan.functions.append(value)
        return reduction

    def _is_temporary(self, value: Any) -> bool:
        """Return whether the value is a class or function that neither a module nor a node has."""
        if isinstance(value, type):
            is_known = value in self._classes or key_of_class(value) in self._state.entries
            return not is_known and _get_module(value).get(value.__name__) is not value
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

    def _add(self, uses: Uses, has_new_hooks: bool = False, is_update: bool = False) -> None:
        """Add all that a pickle refers to. An update also replaces the values that have changed."""
        with self._state.lock:
            found = self._inspector.update_entries(uses, self._placed, self._classes)
            known = found.classes | self._classes if found.classes else found.classes
            has_new_hooks |= any(known.intersection(list_hook_owners(one)) for one in found.classes)
            # The input may have defined a class just now, and its hook has then changed globals.
            if is_update or (self._is_lazy and self._placed and has_new_hooks):
                found = self._inspector.update_entries(uses, (), ())
                self._globals.forget(found.values)
            entries, placed = self._state.entries, self._placed
            if any(placed.get(key, (0,))[0] != entries[key].version for key in found.values):
                self._place(found)

    def _place(self, found: Found) -> None:
        entries = self._state.entries
        for group in group_keys({key: entries[key] for key in found.due}, found.list_used):
            self._deliver({key: found.due.pop(key) for key in group}, found)
        for key in found.values:
            entry = entries[key]
            assert entry.delivery is not None
            if self._placed.get(key, (entry.version,))[0] != entry.version:
                self._parts.replaced.add(key)
            self._placed[key] = entry.version, entry.delivery, entry.index
        self._classes |= found.classes
        self._caches.add(found.values)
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
        unlimited = self._placed if self._parts.replaced else ()
        draft = Draft(entries, values, due, self._inspector.revalidate, unlimited)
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
        placed, sources = self._placed.copy(), [*self._parts.sources]
        caches = self._caches.list_inputs()
        encode = partial(_encode_manifest, self._state.engine, placed, sources, modules, caches)
        self.encode_manifest, self._growths = cache(encode), self._growths + 1


def _encode_manifest(
    engine: Engine,
    placed: Placed,
    sources: list[Delivery],
    modules: dict[int, Globals],
    caches: dict[Key, list[Key]],
) -> tuple[bytes, Needs]:
    deliveries = list_ancestry([*sources, *(one for _, one, _ in placed.values())])
    manifest = Manifest(
        sorted((one.number, at, key, version) for key, (version, one, at) in placed.items()),
        {
            number: (one.stored, [parent.number for parent in one.parents], one.keys)
            for number, one in deliveries.items()
        },
        modules,
        caches,
    )
    return pickle.dumps(manifest, 5), Needs(engine, *(one.needs for one in deliveries.values()))


def _has_script_hooks(kind: type, by_value: Any) -> bool:
    """Return whether code of the script's classes may run when this one is created."""
    return any(is_definition(by_value(owner)) for owner in list_hook_owners(kind))


def _get_module(kind: type) -> Mapping[str, Any]:
    return getattr(sys.modules.get(kind.__module__), "__dict__", {})


def _is_local_class(kind: type) -> bool:
    return _is_local(kind, _get_module(kind))


def _is_local(definition: Any, namespace: Mapping[str, Any]) -> bool:
    """Return whether a class or a function cannot be found by its name, as `pickle` requires."""
    first, *others = definition.__qualname__.split(".")
    found = namespace.get(first)
    for name in others:
        found = getattr(found, name, None)
    return found is not definition


def _describe_module(namespace: Mapping[str, Any]) -> dict[str, Any]:
    names = "__package__", "__name__", "__path__", "__file__"
    return {name: namespace[name] for name in names if name in namespace}
