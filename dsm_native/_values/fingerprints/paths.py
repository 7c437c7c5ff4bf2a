"""Follows the paths of accesses.py through the objects of a program, without running its code.

A step that would run code ends its path, and the object before it counts in full. There are two
exceptions. The paths of the program's method from its `self` continue the path, and the lazy
settings of a framework are read.
"""

from __future__ import annotations

import builtins
import functools
import gc
import os
import sys
from _thread import _local
from collections.abc import Collection, Iterable, Iterator
from operator import attrgetter, call, itemgetter
from types import (
    BuiltinFunctionType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any

from dsm_native._native.frozen.frozen import FrozenDict, FrozenList
from dsm_native._values.fingerprints.accesses import ANY_KEY, SCAN, SUPER, Path
from dsm_native._values.fingerprints.changes import LOOKED_UP, PASSED, WRITTEN, Watch
from dsm_native._values.fingerprints.contents import State
from dsm_native._values.fingerprints.program import (
    ABSENT,
    LITERALS,
    Program,
    find_in_class,
    is_current_app,
    is_lazy_settings,
    read_attributes,
)

# These name a place, which differs between a script and its import.
LOCATIONS = {"__file__", "__name__", "__doc__", "__package__", "__module__", "__qualname__"}
_MUTATORS = {"add", "append", "appendleft", "extend", "pop", "setdefault", "update"}
_READS = {ANY_KEY, SCAN, "get", "items", "keys", "values"}
_FROZEN_DICT = getattr(builtins, "frozendict", FrozenDict)  # of Python 3.15
_COMPILED_FUNCTIONS = "ufunc", "_ArrayFunctionDispatcher", "cython_function_or_method"
_SORTED_KEYS_MAX = 100_000
_WATCHED_OBJECTS_MAX = 32  # each hit checks them, and a linked structure may have millions
_STOP: Any = object()


class Found:
    """An object at which some paths end.

    Attributes:
        use: The most general use, if the object counts in full, and otherwise None.
        is_ordered: False for a dict that only serves lookups. Its order may come from a set.
        methods: The functions that run with the object as their first argument.
        is_of_library: Whether it is a variable of a library.
    """

    def __init__(self, value: Any, is_of_library: bool) -> None:
        self.value, self.is_of_library = value, is_of_library
        self.use: int | None = None
        self.is_ordered = False
        self.methods: list[tuple[Any, Any]] = []


class Paths:
    """Follows the paths of one fingerprint, and adds each slot on them to its watch."""

    def __init__(self, program: Program, watch: Watch) -> None:
        self._program, self._watch = program, watch

    def follow(
        self, root: Any, reads: Iterable[Path], writes: Collection[Path] = ()
    ) -> list[tuple[Path, Found]]:
        """Return the objects at which some paths end, with the steps that lead to each."""
        ends: dict[Path, Found] = {}
        for steps, is_write in sorted(
            [*((it, False) for it in reads), *((it, True) for it in writes)], key=ascii
        ):
            count, value, is_of_library = self._descend(root, steps[:-1] if is_write else steps)
            rest = steps[count:]
            if is_write and len(rest) == 1 and not _depends_on_write(value, rest[0]):
                self._watch.written.add(id(value))
                continue
            path = tuple(it[:1] if type(it) is tuple else it for it in steps[:count])
            found = ends.setdefault(path, Found(value, is_of_library))
            if not is_write and (methods := self._find_methods(value, rest)):
                found.methods += methods
                continue
            is_lookup = type(value) is dict and rest[:1] in ((ANY_KEY,), ("get",)) and not is_write
            found.is_ordered |= not is_lookup or len(value) > _SORTED_KEYS_MAX
            if is_write or not _MUTATORS.isdisjoint(map(_name_step, rest)):
                use = WRITTEN
            else:
                use = LOOKED_UP if _is_scalar_lookup(value, rest) else PASSED
            found.use = max(use, found.use or LOOKED_UP)
            if steps not in writes:  # as for a counter that processes share
                found.methods += self._list_properties(value, rest)
        return [*ends.items()]

    def watch_attributes(self, names: set[str]) -> None:
        """Add slots for the named attributes of objects that count in full, as in `price(args)`."""
        watch, seen = self._watch, set[int]()
        pending = [it.value for it in watch.parts.values() if it.earlier.digest is not None]
        for value in pending:  # which grows meanwhile
            is_record = type(value).__name__ in ("Namespace", "SimpleNamespace")
            if id(value) in seen or not (is_record or self._program.is_own_class(type(value))):
                continue
            if len(seen) == _WATCHED_OBJECTS_MAX:
                return
            seen.add(id(value))
            for name, it in (attributes := read_attributes(value)).copy().items():
                # A new fingerprint would follow each assignment of an object by the code itself.
                if name in names and (name not in watch.assigned or type(it) in LITERALS):
                    pending.append(watch.read(value, attributes, name))

    def _descend(self, value: Any, steps: Path) -> tuple[int, Any, bool]:
        is_of_library = False
        for count, step in enumerate(steps):
            if type(value) in LITERALS or type(value) is State or value is ABSENT:
                return count, value, is_of_library
            if (part := self._read_step(value, step)) is _STOP:
                return count, value, is_of_library
            is_of_library = issubclass(type(value), ModuleType) and not self._is_own(value)
            value = part
        return len(steps), value, is_of_library

    def _is_own(self, module: ModuleType) -> bool:
        return self._program.is_own_namespace(read_attributes(module))

    def _read_step(self, value: Any, step: Any) -> Any:
        """Return an attribute or an item, ABSENT if it is missing, or `_STOP`."""
        if value is sys.modules:
            return ABSENT
        if step in (ANY_KEY, SCAN, SUPER):
            return _STOP
        if type(step) is tuple:
            if not issubclass(type(value), ModuleType):
                return self._read_item(value, step)
            return _STOP if len(step) == 1 else self._read_global(value, step[1], is_called=True)
        if issubclass(type(value), ModuleType):
            return self._read_global(value, step)
        if issubclass(type(value), type):
            member = self._read_member(value, value, step) if self._has_parts(value) else _STOP
            return _STOP if member is ABSENT else _unwrap_member(member)
        if type(value) in (FunctionType, MethodType, BuiltinFunctionType):
            return _STOP
        return self._read_attribute(value, step)

    def _read_global(self, module: ModuleType, name: str, is_called: bool = False) -> Any:
        names, watch = read_attributes(module), self._watch
        if name in LOCATIONS:
            return ABSENT
        if self._is_own(module):
            value = watch.read(module, names, name)
            is_dynamic = value is ABSENT and (name == "__dict__" or "__getattr__" in names)
            return _STOP if is_dynamic or is_called else value
        if is_called:
            return _STOP
        if is_definition(value := names.get(name, ABSENT)) and not watch.is_rebound(names, name):
            return value  # which a hit need not check
        watch.assigned.update([name] if value is ABSENT or is_definition(value) else ())
        return watch.read(module, names, name)  # the library may load it on its first use

    def _has_parts(self, kind: type) -> bool:
        is_plain = type(kind) is type or type(kind).__name__ == "ABCMeta"
        return is_plain and self._program.is_own_class(kind)

    def _read_member(self, holder: Any, kind: type, name: str) -> Any:
        for base in kind.__mro__:
            if self._program.is_own_class(base):
                member = self._watch.read(holder, base, name)
            else:
                member = vars(base).get(name, ABSENT)
            if member is not ABSENT:
                return member
        return ABSENT

    def _read_attribute(self, value: Any, name: str) -> Any:
        kind, watch = type(value), self._watch
        if is_current_app(value):
            app = watch.read(None, object.__getattribute__(value, "_get_current_object"), "", call)
            return app if app is ABSENT else self._read_attribute(app, name)
        member, attributes = self._read_member(value, kind, name), read_attributes(value)
        if is_lazy_settings(kind) and member is ABSENT:
            return self._read_setting(value, name)
        if type(member) is MemberDescriptorType or type(member).__name__ == "_tuplegetter":
            owner = getattr(member, "__objclass__", kind)  # a native field may give new numbers
            is_slot = "__slots__" in vars(owner) or self._program.is_own_class(owner)
            return watch.read(value, value, name, member.__get__) if is_slot else _STOP
        if type(find_in_class(kind, "__dict__")) is property:
            return _STOP
        is_descriptor = find_in_class(type(member), "__get__") is not ABSENT
        if issubclass(kind, _local) and not is_descriptor:
            return watch.read(value, value, name, attrgetter(name))
        if type(find_in_class(kind, "__getattribute__")) is FunctionType or (
            is_descriptor and find_in_class(type(member), "__set__") is not ABSENT
        ):
            return _STOP
        if is_descriptor and type(member) not in (FunctionType, classmethod, staticmethod):
            if callable(member):  # a native method
                return attributes.get(name, _STOP)
            watch.assigned.add(name)  # it may be a cached property
        is_dynamic = find_in_class(kind, "__getattr__") is not ABSENT or issubclass(kind, dict)
        found = watch.read(value, attributes, name) if kind.__dictoffset__ else ABSENT
        if found is not ABSENT:
            return found
        if member is ABSENT:
            return _STOP if is_dynamic or not _has_plain_lookup(kind) else ABSENT
        return _unwrap_member(member)

    def _read_setting(self, settings: Any, name: str) -> Any:
        """Django stores a setting that was read in the dict, and clears that for an override."""
        try:
            value = getattr(settings, name)
        except Exception:  # the program may never read it
            return ABSENT
        if name in (attributes := read_attributes(settings)):
            return self._watch.read(settings, attributes, name)
        if getattr(settings, name, None) is not value:  # no hit could recognize it
            return value
        return self._watch.read(settings, settings, name, attrgetter(name))

    def _read_item(self, value: Any, step: Path) -> Any:
        key, method = step[0], step[1] if len(step) == 2 else "__getitem__"
        if (value is os.environ or value is os.getenv) and type(key) is str:
            variables = read_attributes(os.environ)["_data"]
            return self._watch.read(os.environ, variables, key, key=os.fsencode(key))
        if type(value) is MappingProxyType:
            value = gc.get_referents(value)[0]
        if (kind := type(value)) in (list, tuple, FrozenList):
            if method != "__getitem__" or type(key) is not int:
                return _STOP
            if kind is list:
                return self._watch.read(value, value, key, itemgetter(key))
            return value[key] if -len(value) <= key < len(value) else ABSENT
        if kind is FrozenDict or kind is _FROZEN_DICT:
            return value.get(key, _STOP)
        if not issubclass(kind, dict) or type(find_in_class(kind, method)) is FunctionType:
            return _STOP
        found = self._watch.read(value, value, key)
        return _STOP if found is ABSENT and hasattr(kind, "__missing__") else found

    def _find_methods(self, value: Any, steps: Path) -> list[tuple[Any, Any]]:
        """Return the program's functions that the first steps run, each with its first argument."""
        if type(value) is MethodType:
            return [(value.__func__, value.__self__)] * self._is_own_method(value.__func__)
        kind = value if (is_class := issubclass(type(value), type)) else type(value)
        if not steps or (name := _name_step(steps[0])) in (None, SCAN):
            return []
        if is_class and not self._has_parts(kind):
            return []
        if type(find_in_class(type(value), "__getattribute__")) is FunctionType:
            return []
        members = [self._read_member(value, kind, name)]
        if name == SUPER and (name := _name_step(steps[1]) if steps[1:] else None):
            members = [vars(it)[name] for it in kind.__mro__ if name in vars(it)]
        methods = [*_bind_members(members, value, kind)]
        return methods if all(self._is_own_method(it) for it, _ in methods) else []

    def _list_properties(self, value: Any, steps: Path) -> list[tuple[Any, Any]]:
        """A live object does not count, so a library's property must lead to its attributes."""
        member = find_in_class(type(value), steps[0]) if steps and type(steps[0]) is str else None
        if type(member) is not property or type(member.fget) is not FunctionType:
            return []
        is_handle = member.fget.__module__.startswith("dsm_native")
        return [] if is_handle or self._watch.hash(value).digest else [(member.fget, value)]

    def _is_own_method(self, method: Any) -> bool:
        return (
            type(method) is FunctionType
            and method.__code__.co_argcount > 0
            and self._program.is_own_namespace(method.__globals__)
        )


def is_definition(value: Any) -> bool:
    """Return whether an object is a class, a module, or a function that is bound to no object."""
    if issubclass(type(value), BuiltinFunctionType):
        return issubclass(type(value.__self__), ModuleType | type(None))
    return issubclass(kind := type(value), type | FunctionType | ModuleType) or (
        kind.__name__ in _COMPILED_FUNCTIONS
    )


def _has_plain_lookup(kind: type) -> bool:
    """Return whether no native class may compute an attribute that it does not declare."""
    lookup = find_in_class(kind, "__getattribute__")
    return getattr(lookup, "__objclass__", None) is object or kind.__name__ == "SimpleNamespace"


def _unwrap_member(member: Any) -> Any:
    """Return what a class's member gives without running code, or `_STOP`."""
    if type(member) is staticmethod:
        return member.__func__
    return member if find_in_class(type(member), "__get__") is ABSENT else _STOP


def _bind_members(members: list[Any], value: Any, kind: type) -> Iterator[tuple[Any, Any]]:
    for member in members:
        if type(member) is classmethod:
            yield member.__func__, kind
        elif value is kind:  # the caller passes the instance
            yield member, ABSENT
        elif type(member) is functools.cached_property:
            yield member.func, value
        else:
            yield member.fget if type(member) is property else member, value


def _depends_on_write(value: Any, step: Any) -> bool:
    """Return whether an assignment may read the object, or may change what its other paths read."""
    kind = type(value)
    if type(step) is tuple:
        return step == ANY_KEY or kind not in (dict, list, type(os.environ))
    member = find_in_class(kind, step)
    is_setter = find_in_class(type(member), "__set__") is not ABSENT
    is_hooked = type(find_in_class(kind, "__setattr__")) is FunctionType
    return (is_setter and type(member) is not MemberDescriptorType) or (
        is_hooked and not hasattr(kind, "__pydantic_fields__")
    )


def _is_scalar_lookup(value: Any, steps: Path) -> bool:
    if type(value) not in (dict, list) or _READS.isdisjoint(steps[:1]):
        return False
    return LITERALS.issuperset(map(type, value.copy().values() if type(value) is dict else value))


def _name_step(step: Any) -> str | None:
    """Return the attribute that a step reads."""
    return step if type(step) is str else step[1] if len(step) == 2 else None


def format_steps(steps: Path) -> str:
    """Return some steps as a program would write them."""
    return "".join(f".{it}" if type(it) is str else f"[{it[0]!r}]" for it in steps if it)
