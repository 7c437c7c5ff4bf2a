"""Undoes what the hooks of a script's classes write to the state of a `HostsPool` on a node.

A hook is a metaclass or `__init_subclass__`. The script has run it, so the globals and the class
attributes hold its effects already. A node runs it again when it creates the class, sometimes
for an empty duplicate. It must run there, and with the real globals, because it may hand classes
or callbacks to imported modules.

So a node records the state that the hook can reach, and restores that in place afterwards. It
covers globals, closures, attributes and built-in containers. The search ends at modules and at
libraries' objects with their own reduction, such as loggers, which may belong to a module. It
follows only the class attributes that the hook's code names, because other threads may be using
the rest. A hook may also create an instance, so a search from the constructors follows. Those often
read large tables, of whose items it covers few.
"""

from __future__ import annotations

import contextlib
import operator
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Container, Iterable
from functools import cache, partial
from types import (
    CellType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

from dsm_native.shipping.namespaces import ORIGIN, globals_of
from dsm_native.shipping.pickling import is_importable, is_received

# Each class costs one search, which these limits keep short if its hook names large data.
ITEMS_MAX = 2000  # of a container whose items are searched too
OBJECTS_MAX = 20_000  # the nearest ones
TABLE_ITEMS_MIN = 64  # of a container whose items are searched last
TABLE_OBJECTS_MAX = 500  # within the tables of constructors
_CONTAINERS = (OrderedDict, dict, list, set, deque)
_STANDARD = (*_CONTAINERS, tuple, Counter, defaultdict, SimpleNamespace)
_CONSTANTS = {int, float, str, bytes, bool, type(None)}
_CONSTRUCTORS = "__new__", "__init__"
_METHODS = (FunctionType, classmethod, staticmethod)
_CACHED = type(cache(int))
_ABSENT = object()


def list_hook_owners(kind: type) -> list[type]:
    """Return the classes whose code may run when this one is created."""
    bases = [base for base in kind.__mro__[1:-1] if "__init_subclass__" in vars(base)]
    owners = bases if type(kind) is type else [type(kind), *bases]
    packages = {str(owner.__module__).partition(".")[0] for owner in owners}
    if packages <= sys.stdlib_module_names:
        return owners
    return [type(kind), *kind.__mro__[1:-1]]  # a library's hook may call a method of any base


def has_complete_bases(kind: type) -> bool:
    """Return whether its bases and metaclass have their hooks. In a cycle, those arrive later."""
    return all(is_received(one) or is_importable(one) for one in (type(kind), *kind.__mro__[1:]))


class Record:
    """The state that is reachable from some objects, except the `omitted` globals and classes."""

    def __init__(self, roots: Iterable[Any], omitted: Container[object]) -> None:
        self._omitted, self._restorers = omitted, list[Callable[[], None]]()
        self._names = {"__init_subclass__", "__prepare__", *_CONSTRUCTORS}  # attributes to follow
        self._unnamed = dict[str, list[Any]]()  # the other class attributes so far
        self._seen, self._constructors = dict[int, Any](), deque[Any]()
        self._layouts = dict[int, list[MemberDescriptorType] | None]()  # by the id of the type
        self._rows = deque[Any]()  # the items of tables
        for first, rows_max in (deque(roots), OBJECTS_MAX), (self._constructors, TABLE_OBJECTS_MAX):
            self._search(first, OBJECTS_MAX)
            self._search(self._rows, rows_max)
            self._rows.clear()

    def restore(self) -> None:
        """Undo the changes since the record was made."""
        for restore in self._restorers:
            restore()

    def _search(self, waiting: deque[Any], count: int) -> None:
        end = len(self._seen) + count
        while waiting and len(self._seen) < end:
            if id(value := waiting.popleft()) not in self._seen:
                self._seen[id(value)] = value
                waiting += [one for one in self._add(value) if type(one) not in _CONSTANTS]

    def _add(self, value: Any) -> Iterable[Any]:
        """Record one object, and return those to which it refers."""
        kind = type(value)
        if issubclass(kind, type):
            return () if value in self._omitted else self._add_class(value)
        if kind is FunctionType:
            return self._add_function(value)
        if kind is _CACHED:
            return [value.__wrapped__]
        if kind is CellType:
            with contextlib.suppress(ValueError):  # it is empty
                self._restorers.append(
                    partial(setattr, value, "cell_contents", value.cell_contents)
                )
                return [value.cell_contents]
        if kind is MethodType:
            return value.__func__, value.__self__
        if kind is partial:
            return value.func, value.args, value.keywords
        if kind in (classmethod, staticmethod, property):
            return [value.fget if kind is property else value.__func__]
        return self._add_instance(value, kind)

    def _add_instance(self, value: Any, kind: type) -> Iterable[Any]:
        found, items = list[Any](), list[Any]()
        if id(kind) not in self._layouts:
            self._layouts[id(kind)] = _list_slots(kind) if _is_copy(kind) else None
            found += kind, *_list_special_methods(kind)
        if (slots := self._layouts[id(kind)]) is None:
            return ()
        if issubclass(kind, _CONTAINERS):
            base = next(one for one in _CONTAINERS if issubclass(kind, one))
            items = _list_items(base, value)
            self._restorers.append(partial(_restore_items, base, value, items))
        elif issubclass(kind, tuple):
            items = [*tuple.__iter__(value)]
        if len(items) < TABLE_ITEMS_MIN:
            found += items
        elif len(items) <= ITEMS_MAX:
            self._rows += [one for one in items if type(one) not in _CONSTANTS]
        with contextlib.suppress(AttributeError):
            found.append(object.__getattribute__(value, "__dict__"))
        for slot in slots:
            with contextlib.suppress(AttributeError):  # it is empty
                found.append(slot.__get__(value))
                self._restorers.append(partial(slot.__set__, value, found[-1]))
        return found

    def _add_class(self, kind: type) -> Iterable[Any]:
        attributes = dict(vars(kind))
        if is_received(kind):
            self._restorers.append(partial(_restore_attributes, kind, attributes))
        else:  # a library keeps its state, but its methods may name those of the script
            attributes = {name: one for name, one in attributes.items() if type(one) in _METHODS}
        if not issubclass(kind, type):  # the constructors of a metaclass are hooks
            self._constructors += [attributes.get(name) for name in _CONSTRUCTORS]
            attributes = {
                name: one for name, one in attributes.items() if name not in _CONSTRUCTORS
            }
        for name in attributes.keys() - self._names:
            self._unnamed.setdefault(name, []).append(attributes[name])
        named = [attributes[name] for name in attributes.keys() & self._names]
        return [type(kind), *kind.__bases__, *named]

    def _add_function(self, function: FunctionType) -> Iterable[Any]:
        namespace, found = function.__globals__, list[Any]()
        for name in _list_names(function.__code__) - self._names:
            self._names.add(name)
            found += self._unnamed.pop(name, ())
        if ORIGIN not in namespace:  # a library's function
            return found
        found += function.__closure__ or ()
        for name in globals_of(function.__code__):
            value = namespace.get(name, _ABSENT)
            if value is not _ABSENT and (namespace[ORIGIN], name) not in self._omitted:
                self._restorers.append(partial(namespace.__setitem__, name, value))
                found.append(value)
        return [*found, function.__defaults__, function.__kwdefaults__, vars(function) or None]


def _list_names(code: CodeType) -> set[str]:
    """Return the attributes that the code may use, also through `getattr`."""
    inner = [_list_names(one) for one in code.co_consts if type(one) is CodeType]
    return {*code.co_names, *(one for one in code.co_consts if type(one) is str)}.union(*inner)


def _list_special_methods(kind: type) -> list[Any]:
    """Return the script's methods that an operator on an instance may call."""
    attributes = [one for owner in filter(is_received, kind.__mro__) for one in vars(owner).items()]
    return [one for name, one in attributes if name.endswith("__") and name not in _CONSTRUCTORS]


def _list_slots(kind: type) -> list[MemberDescriptorType]:
    owners = [owner for owner in kind.__mro__ if "__slots__" in vars(owner)]
    return [
        one
        for owner in owners
        for one in vars(owner).values()
        if type(one) is MemberDescriptorType and one.__objclass__ is owner
    ]


def _is_copy(kind: Any) -> bool:
    """Return whether an instance belongs to the script, and its parts can be restored."""
    if kind in _STANDARD or is_received(kind):
        return True
    reducers = kind.__reduce_ex__, kind.__reduce__
    is_plain = any(reducers == (one.__reduce_ex__, one.__reduce__) for one in (object, *_STANDARD))
    return is_plain and not issubclass(kind, ModuleType)


def _list_items(base: Any, container: Any) -> list[Any]:
    """Return the items, or the keys and then the values. No method of a subclass runs."""
    return [*base.__iter__(container), *(base.values(container) if issubclass(base, dict) else ())]


def _restore_items(base: Any, container: Any, items: list[Any]) -> None:
    present = _list_items(base, container)
    if len(present) == len(items) and all(map(operator.is_, present, items)):
        return
    base.clear(container)
    if issubclass(base, dict):
        for key, value in zip(items, items[len(items) // 2 :], strict=False):
            base.__setitem__(container, key, value)
    else:
        (set.update if base is set else base.extend)(container, items)


def _restore_attributes(kind: type, attributes: dict[str, Any]) -> None:
    for name in vars(kind).keys() - attributes.keys():
        type.__delattr__(kind, name)
    for name, value in attributes.items():
        if vars(kind).get(name, _ABSENT) is not value:
            type.__setattr__(kind, name, value)
