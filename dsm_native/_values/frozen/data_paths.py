"""Follows the paths of accesses.py through the program's objects.

A step that would run code ends its path, and the object before it counts in full. The exceptions
are an attribute in capitals, which is read, and a method of the program, whose own paths from
`self` continue the path.
"""

from __future__ import annotations

import functools
import gc
from _thread import get_ident
from collections.abc import Iterable, Iterator
from types import FunctionType, MappingProxyType, MemberDescriptorType, ModuleType
from typing import Any, TypeGuard

from dsm_native._native.frozen.frozen import FrozenDict, FrozenList
from dsm_native._values.frozen.accesses import ANY_KEY, LOCAL, SUPER, Path, scan_accesses
from dsm_native._values.frozen.changes import ALL, Changes, Target
from dsm_native._values.frozen.plain_data import Layout, is_cached_property
from dsm_native._values.frozen.program import (
    ABSENT,
    FROZEN_DICT,
    MUTATORS,
    Program,
    find_in_class,
    is_current_app,
    is_indivisible,
    read_attributes,
)

STOP: Any = object()
_ITEMS_MAX = 1000  # of a container, among which a change is followed

_reading: set[tuple[int, int, str]] = set()  # the thread, the object and the attribute


class Parts:
    """The parts of one variable that a function reads.

    Attributes:
        values: By its steps, each part. The last step is `ANY_KEY` for a dict that serves lookups.
        classes: Likewise, the class of each instance of the program on the way.
        links: The identities of the methods that run, and the names of others that may.
    """

    def __init__(self) -> None:
        self.values: dict[Path, Any] = {}
        self.classes: dict[Path, type] = {}
        self.links: list[int | str] = []
        self.visited: set[tuple[int, int]] = set()  # an instance with a method


class Paths:
    """Follows the paths of one fingerprint, and notes the changes that it finds on them.

    Attributes:
        passed: The identities of the objects of which a part was read.
    """

    def __init__(self, program: Program) -> None:
        self._program, self.changes = program, Changes()
        self.passed: set[int] = set()
        self._layouts: dict[int, Layout] = {}
        self._changers: dict[type, list[tuple[FunctionType, set[Path], set[Path]]]] = {}

    def get_layout(self, value: Any) -> Layout:
        """Return the layout of an object's class."""
        if (layout := self._layouts.get(id(type(value)))) is None:
            layout = self._layouts[id(type(value))] = Layout(self._program, type(value))
        return layout

    # ---- steps ----------------------------------------------------------------------------------

    def read_step(self, value: Any, step: Any) -> Any:
        """Return an attribute or an item, ABSENT if it is missing, or STOP."""
        if is_indivisible(value) or step in (ANY_KEY, SUPER) or self.get_layout(value).is_live:
            return STOP
        return self._read_attribute(value, step) if type(step) is str else _read_item(value, step)

    def _read_attribute(self, value: Any, name: str) -> Any:
        kind, attributes = type(value), read_attributes(value)
        member = find_in_class(kind, name)
        is_descriptor = find_in_class(type(member), "__get__") is not ABSENT
        is_hooked = type(find_in_class(kind, "__getattribute__")) is FunctionType
        if type(member) is MemberDescriptorType or type(member).__name__ == "_tuplegetter":
            try:
                return member.__get__(value)
            except AttributeError:
                return ABSENT
        is_setter = is_descriptor and find_in_class(type(member), "__set__") is not ABSENT
        if not (is_hooked or is_setter or is_cached_property(member)):
            if name in attributes:
                return attributes[name]
            if member is not ABSENT and not is_descriptor:
                return member
        if name.isupper():
            return read_setting(value, name)
        is_dynamic = is_hooked or find_in_class(kind, "__getattr__") is not ABSENT
        return STOP if is_dynamic or member is not ABSENT or issubclass(kind, dict) else ABSENT

    def _find_methods(self, value: Any, steps: Path) -> list[FunctionType]:
        """Return the program's functions that the first steps may run with an object as `self`."""
        kind, name = type(value), _name_step(steps[0]) if steps else None
        if name is None or is_indivisible(value):
            return []
        if type(find_in_class(kind, "__getattribute__")) is FunctionType:
            return []
        members = [find_in_class(kind, name)]
        if name == SUPER and (name := _name_step(steps[1]) if steps[1:] else None):
            members = [vars(it)[name] for it in kind.__mro__ if name in vars(it)]
        methods = [*map(_unwrap_property, members)]
        return methods if all(map(self.is_own_method, methods)) else []

    def is_own_method(self, method: Any) -> TypeGuard[FunctionType]:
        """Return whether an object is a function of the program that can have a `self`."""
        return (
            type(method) is FunctionType
            and method.__code__.co_argcount > 0
            and self._program.is_own_namespace(method.__globals__)
        )

    # ---- reads ----------------------------------------------------------------------------------

    def list_parts(
        self, function: Any, root: Any, reads: Iterable[Path], writes: Iterable[Path] = ()
    ) -> Parts:
        """Return what a function reads of an object, without what it changes itself."""
        self._add_parts(parts := Parts(), (), function, root, reads, writes)
        if self.get_layout(root).is_own:
            parts.classes[()] = type(root)
        return parts

    def list_method_parts(self, instance: Any, method: FunctionType) -> Parts:
        """Return what a method reads of an instance."""
        return self.list_parts(method, instance, *_scan_self(method))

    def _add_parts(
        self,
        parts: Parts,
        start: Path,
        function: Any,
        root: Any,
        reads: Iterable[Path],
        writes: Iterable[Path],
    ) -> None:
        self.changes.note(function, targets := [*self.list_targets(root, reads, writes)])
        changed = {(id(value), key) for value, key in targets}

        def is_changed(value: Any, key: Any = ALL) -> bool:
            is_own_change = (id(value), ALL) in changed or (id(value), key) in changed
            return is_own_change or self.changes.has(value, key)

        for steps in sorted(reads, key=ascii):
            value, path = root, start
            for index, step in enumerate((*steps, None)):
                if not is_indivisible(value) and self.get_layout(value).is_own:
                    parts.classes[path] = type(value)
                if is_changed(value, step if type(step) is str else step[0] if step else ALL):
                    break
                if step is not None and (part := self.read_step(value, step)) is not STOP:
                    if path in parts.classes and self._is_in_class(value, step, part):
                        parts.links.append(step)
                        break
                    self.passed.add(id(value))
                    value, path = part, (*path, step[:1] if type(step) is tuple else step)
                    continue
                for method in (methods := self._find_methods(value, steps[index:])):
                    parts.links.append(id(method))
                    if (id(value), id(method)) not in parts.visited:
                        parts.visited.add((id(value), id(method)))
                        self._add_parts(parts, path, method, value, *_scan_self(method))
                if not methods:
                    is_lookup = type(value) is dict and step in (ANY_KEY, "get")
                    parts.values[(*path, ANY_KEY) if is_lookup else path] = value
                if path in parts.classes:
                    parts.links += filter(None, map(_name_step, steps[index + bool(methods) :]))
                break

    def _is_in_class(self, value: Any, step: Any, part: Any) -> bool:
        """Return whether a part is a constant of the program's class, with which it counts."""
        if type(step) is not str or step in read_attributes(value) or not is_indivisible(part):
            return False
        own = filter(self._program.is_own_class, type(value).__mro__)
        return step[0] != "_" and any(vars(it).get(step, STOP) is part for it in own)

    # ---- changes --------------------------------------------------------------------------------

    def list_targets(
        self, root: Any, reads: Iterable[Path], writes: Iterable[Path]
    ) -> Iterator[Target]:
        """Yield the parts that some paths assign, and the containers whose mutators they call."""
        for steps in writes:
            yield from self._find_targets(root, steps, is_write=True)
        for steps in reads:
            if not MUTATORS.isdisjoint(map(_name_step, steps)):
                yield from self._find_targets(root, steps, is_write=False)

    def _find_targets(self, value: Any, steps: Path, is_write: bool) -> Iterator[Target]:
        step, rest = steps[0], steps[1:]
        if issubclass(kind := type(value), ModuleType):
            if (
                rest
                and type(step) is str
                and self._program.is_own_namespace(read_attributes(value))
            ):
                yield from self._find_targets(read_attributes(value).get(step), rest, is_write)
            return
        if issubclass(kind, type):
            if rest and type(step) is str and self._program.is_own_class(value):
                yield from self._find_targets(find_in_class(value, step), rest, is_write)
            return
        if kind is FunctionType and rest and type(step) is str:
            yield from self._find_targets(vars(value).get(step), rest, is_write)
        if is_indivisible(value):
            return
        layout, is_dict = self.get_layout(value), issubclass(kind, dict)
        is_collection = layout.is_container or layout.is_sequence
        if is_write and not rest:
            if type(step) is str:
                yield value, step
            elif is_collection:
                has_key = step and (is_dict or (kind is list and type(step[0]) is int))
                key = (step[0] if is_dict else step[0] % max(len(value), 1)) if has_key else ALL
                yield value, key
        elif _name_step(step) in MUTATORS and not (is_dict and type(step) is tuple):
            if is_collection and not self._find_methods(value, steps):
                yield value, ALL
        elif rest and is_dict and type(step) is tuple and hasattr(kind, "__missing__"):
            if is_write or len(rest) == 1:
                yield value, step[0] if step else ALL
        elif rest and step == ANY_KEY and kind in (dict, list, tuple):
            if len(value) <= _ITEMS_MAX:
                for item in [*(value.values() if is_dict else value)]:
                    yield from self._find_targets(item, rest, is_write)
        elif rest and (part := self.read_step(value, step)) is not STOP:
            yield from self._find_targets(part, rest, is_write)

    def note_methods(self, value: Any) -> None:
        """Note what the methods of a class change in it, or in an instance that counts in full."""
        is_class = issubclass(type(value), type)
        if (changers := self._changers.get(kind := value if is_class else type(value))) is None:
            changers = self._changers[kind] = [*self._list_changers(kind)]
        # A method may replace the data of its class with a copy for the instance.
        hidden = {it for _, _, writes in changers for it in writes if is_class and len(it) == 1}
        for method, *paths in changers:
            if not is_class and method.__name__ in ("__init__", "__post_init__"):  # it has run
                continue
            if hidden:
                paths = [{it for it in some if it[:1] not in hidden} for some in paths]
            self.note_changes(method, value, *paths)

    def note_changes(self, function: Any, root: Any, reads: set[Path], writes: set[Path]) -> None:
        """Note what a function changes through one of its variables."""
        if not issubclass(type(root), type):
            self.changes.note(function, self.list_targets(root, reads, writes))
            return
        for steps in filter(None, reads | writes):
            targets = self.list_targets(root, reads & {steps}, writes & {steps})
            self.changes.note(function, targets, _name_step(steps[0]))

    def _list_changers(self, kind: type) -> Iterator[tuple[FunctionType, set[Path], set[Path]]]:
        for base in filter(self._program.is_own_class, kind.__mro__):
            for member in vars(base).copy().values():
                if type(member) in (property, classmethod):
                    member = member.fget if type(member) is property else member.__func__
                for method in member, read_attributes(member).get("__wrapped__"):
                    if self.is_own_method(method):
                        reads, writes = _scan_self(method)
                        reads = {it for it in reads if MUTATORS & {*map(_name_step, it)}}
                        if reads or writes:
                            yield method, reads, writes


def _scan_self(method: FunctionType) -> tuple[set[Path], set[Path]]:
    accesses, key = scan_accesses(method.__code__), (LOCAL, method.__code__.co_varnames[0])
    return accesses.reads.get(key, set()), accesses.writes.get(key, set())


def _unwrap_property(member: Any) -> Any:
    if type(member) is functools.cached_property:
        return member.func
    return member.fget if type(member) is property else member


def _name_step(step: Any) -> str | None:
    """Return the attribute that a step reads."""
    return step if type(step) is str else step[1] if step and len(step) == 2 else None


def _read_item(value: Any, step: Path) -> Any:
    key, method = step[0], step[1] if len(step) == 2 else "__getitem__"
    if type(value) is MappingProxyType:
        value = gc.get_referents(value)[0]
    if (kind := type(value)) in (list, tuple, FrozenList):
        if method != "__getitem__" or type(key) is not int:
            return STOP
        return value[key] if -len(value) <= key < len(value) else ABSENT
    if kind is FrozenDict or kind is FROZEN_DICT:
        return value.get(key, STOP)
    if not issubclass(kind, dict) or type(find_in_class(kind, method)) is FunctionType:
        return STOP
    return dict.get(value, key, STOP if hasattr(kind, "__missing__") else ABSENT)


def read_setting(value: Any, name: str) -> Any:
    """Return a setting whose read runs code, or ABSENT. That code may call a memoized function."""
    if (key := (get_ident(), id(value), name)) in _reading:
        return ABSENT
    _reading.add(key)
    try:
        return value.config[name] if is_current_app(value) else getattr(value, name)
    except Exception:  # the program may never read it
        return ABSENT
    finally:
        _reading.discard(key)


def format_steps(steps: Path) -> str:
    """Return some steps as a program would write them."""
    return "".join(f".{it}" if type(it) is str else f"[{it[0]!r}]" for it in steps if it)
