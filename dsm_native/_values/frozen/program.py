"""Reads the objects of a program without running its code, and distinguishes those of libraries.

Only a reached `lazy import` is resolved. Any thread may call these functions.
"""

from __future__ import annotations

import builtins
import enum
import functools
import os
import sys
import types
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from types import CellType, FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any

from dsm_native._base.installed import is_installed

ABSENT: Any = object()
IGNORED = "mutable"  # the description of an object that does not count
FROZEN_DICT = getattr(builtins, "frozendict", None)  # of Python 3.15, as is `_LAZY_IMPORT`
# The methods that change a container. `sort` and `reverse` leave its items, so they are missing.
MUTATORS = {"add", "append", "appendleft", "clear", "discard", "extend", "extendleft", "insert"}
MUTATORS |= {"move_to_end", "pop", "popitem", "popleft", "remove", "setdefault", "update"}
# The attributes of a field of dataclasses or pydantic that affect its values.
FIELD_SETTINGS = ["default", "default_factory", "metadata", "init", "repr", "compare", "kw_only"]
FIELD_SETTINGS += "validation_alias", "serialization_alias", "exclude"
LITERALS = {str, int, float, bool, type(None), complex, range, type(...)}
_HEAP_TYPE, _IMMUTABLE_TYPE = 1 << 9, 1 << 8
_PARTS_MAX = 1000  # among which release 0.9.0 has searched for code in a container
_LAZY_IMPORT = getattr(types, "LazyImportType", None)
# The immutable types of libraries, by package.
_VALUES = {
    "datetime": ("date", "time", "timedelta", "tzinfo"),
    "decimal": ("Decimal",),
    "fractions": ("Fraction",),
    "ipaddress": ("IPv4Address", "IPv6Address", "IPv4Network", "IPv6Network"),
    "numpy": ("generic", "dtype"),
    "operator": ("attrgetter", "itemgetter", "methodcaller"),
    "pandas": ("Period", "Interval", "BaseOffset"),
    "pathlib": ("PurePath",),
    "re": ("Pattern",),
    "string": ("Template",),
    "struct": ("Struct",),
    "torch": ("dtype", "device"),
    "uuid": ("UUID",),
}
_VALUE_NAMES = {name for names in _VALUES.values() for name in names}
_INDIVISIBLE: tuple[type, ...] = (str, int, float, bytes, enum.Enum, type, ModuleType, property)
_INDIVISIBLE += FunctionType, types.BuiltinFunctionType, types.MethodType, functools.partial
_INDIVISIBLE += types.GenericAlias, types.UnionType, complex, range, slice, type(None)


def read_attributes(value: Any) -> dict[str, Any]:
    """Return the dict of an object. `vars` could load a lazy module, or the target of a proxy."""
    if type(value) is ModuleType:
        return value.__dict__
    for kind in type(value).__mro__:
        if (slot := vars(kind).get("__dict__")) is not None:
            is_native = type(slot) in (GetSetDescriptorType, MemberDescriptorType)
            found = slot.__get__(value) if is_native else None
            return found if type(found) is dict else {}
    return {}


def name_in_package(value: Any) -> tuple[str, str]:
    """Return a definition's package and name. Libraries move theirs between private modules."""
    module = getattr(value, "__module__", "")  # a proxy's class has a descriptor there
    package = str(module).partition(".")[0] if type(module) in (str, type(None)) else ""
    return package.lstrip("_"), getattr(value, "__qualname__", None) or value.__name__


def find_in_class(kind: type, name: str) -> Any:
    """Return an attribute of a class or of a base without running a descriptor, or ABSENT."""
    for base in kind.__mro__:
        if name in (names := vars(base)):
            return names[name]
    return ABSENT


def find_value_package(kind: type) -> str | None:
    """Return the package of a library's immutable type, such as a date or a path, or None."""
    for base in kind.__mro__:
        if base.__name__ in _VALUE_NAMES:
            package, name = name_in_package(base)
            if name in _VALUES.get(package, ()):
                return package
    return None


def is_indivisible(value: Any) -> bool:
    """Return whether an object counts in full, whatever part of it the code names."""
    kind = type(value)
    return issubclass(kind, _INDIVISIBLE) or value is ABSENT or bool(find_value_package(kind))


def is_current_app(value: Any) -> bool:
    """Return whether an object is Flask's proxy for the application."""
    return value is read_attributes(sys.modules.get("flask")).get("current_app", object())


def is_lazy_settings(value: Any) -> bool:
    """Return whether an object leads to the settings of Django, Dynaconf or Flask."""
    names = {it.__name__ for it in type(value).__mro__}
    return "LazySettings" in names or ("LocalProxy" in names and is_current_app(value))


def is_type_expression(value: Any) -> bool:
    """Return whether an object is a generic alias or a union."""
    kind = type(value)
    is_native = issubclass(kind, (types.GenericAlias, types.UnionType))
    is_of_typing = is_native or kind.__module__ == "typing"
    return is_of_typing and type(getattr(value, "__args__", None)) is tuple


def sort_members(members: Any) -> list[Any]:
    """Order a set. Definitions get their numbers in this order, so no address may affect it."""

    def name(member: Any) -> str:
        is_named = issubclass(type(member), type | FunctionType | enum.Enum)
        return f"{getattr(member, '__qualname__', '') or member._name_}" if is_named else ""

    def outline(member: Any, depth: int = 3) -> Any:
        if (kind := type(member)) in LITERALS:
            return hex(member) if kind is int else ascii(member)
        if name(member) or not depth:
            return name(member)
        slots = (it for it in vars(kind).values() if type(it) is MemberDescriptorType)
        parts = [*member] if kind is tuple else [*read_attributes(member).values()]
        parts += [getattr(member, it.__name__, None) for it in slots if kind.__flags__ & _HEAP_TYPE]
        return ascii([kind.__qualname__, *(outline(it, depth - 1) for it in parts)])

    return sorted(members, key=lambda it: (name(it), outline(it)))


def may_hold_code(container: Any) -> bool:
    """Return whether a callable is among the first parts of nested containers."""
    parts = [*islice(_iterate_items(container), _PARTS_MAX)]
    for part in parts:  # which grows meanwhile
        if type(part) not in LITERALS:
            if callable(part):
                return True
            parts += islice(_iterate_items(part), _PARTS_MAX - len(parts))
    return False


def _iterate_items(value: Any) -> Iterable[Any]:
    if issubclass(type(value), dict):
        return dict.values(value)
    bases = (it for it in (list, tuple, set, frozenset) if issubclass(type(value), it))
    return next((vars(it)["__iter__"](value) for it in bases), ())


def _has_native_methods(kind: type) -> bool:
    """An extension may create mutable classes, and name any module for them."""
    native = types.WrapperDescriptorType, types.MethodDescriptorType
    return any(type(it) in native and it.__objclass__ is kind for it in vars(kind).values())


def is_generated(function: FunctionType) -> bool:
    """Return whether `dataclass` or `namedtuple` has written a method. Their fields count."""
    is_of_tuple = str(function.__globals__.get("__name__")).startswith("namedtuple_")
    return is_of_tuple or function.__code__.co_qualname.startswith("__create_fn__")


class Program:
    """Distinguishes the program's own code from that of libraries.

    Args:
        packages: The installed packages that count as its own.
    """

    def __init__(self, packages: set[str]) -> None:
        self.packages = packages

    def is_own(self, name: Any, path: str | None) -> bool:
        """Return whether a module counts as a part of the program."""
        name = str(name)
        return name.partition(".")[0] in self.packages or not is_installed(name, path)

    def is_own_namespace(self, names: dict[str, Any]) -> bool:
        """Return whether the globals of a module count as a part of the program."""
        path = names.get("__file__")
        if path is None and "__path__" in names:  # a namespace package
            return True
        return self.is_own(names.get("__name__"), path)

    def is_own_class(self, kind: type) -> bool:
        """Return whether a class counts as a part of the program."""
        if not kind.__flags__ & _HEAP_TYPE or kind.__flags__ & _IMMUTABLE_TYPE:  # it is native
            return False
        if type(kind.__module__) is not str:
            return False
        if (module := sys.modules.get(kind.__module__)) is None:
            return self.is_own(kind.__module__, None) and not _has_native_methods(kind)
        # `make_dataclass` and the call of a metaclass give a class the module of their own code.
        return kind.__module__ in ("types", "abc") or self.is_own_namespace(read_attributes(module))

    def list_own_classes(self, value: Any) -> list[type]:
        """Return the program's classes in a type such as `list[Order]`."""
        if is_type_expression(value):
            return [kind for it in value.__args__ for kind in self.list_own_classes(it)]
        return [value] if issubclass(type(value), type) and self.is_own_class(value) else []

    def is_built_by_library(self, kind: type) -> bool:
        """Return whether an installed library has built a class of the program from its body."""
        if not vars(kind).keys().isdisjoint(("__attrs_attrs__", "__pydantic_fields__")):
            return True
        return any(
            name_in_package(it)[0] not in sys.stdlib_module_names and not self.is_own_class(it)
            for it in type(kind).__mro__
        )


def find_package(root: Any) -> str:
    """Return the package of a callable, which may be an installed program."""
    while isinstance(root, functools.partial):
        root = root.func
    return str(getattr(root, "__module__", None)).partition(".")[0]


def find_release(package: str) -> str | None:
    """Return the version of an installed package, if no other code can have that version."""
    names = read_attributes(sys.modules.get(package))
    version, path = names.get("__version__"), names.get("__file__")
    if not isinstance(version, str) or not isinstance(path, str) or not is_installed(package, path):
        return None
    folder = os.path.dirname(path.removesuffix("/__init__.py"))
    return str(version) if _is_from_index(folder, str(version)) else None


@functools.cache
def _is_from_index(folder: str, version: str) -> bool:
    """An installer records the origin of a package that it has got from a directory or a file."""
    with suppress(OSError):
        ending = f"-{version}.dist-info"
        records = [f"{folder}/{name}" for name in os.listdir(folder) if name.endswith(ending)]
        for record in records:
            if os.path.exists(f"{record}/direct_url.json"):
                with open(f"{record}/INSTALLER", "rb") as installer:
                    if installer.read().strip() != b"conda":  # which records its build directory
                        return False
        return bool(records)
    return False


def read_variable(owner: Any, name: str = "") -> Any:
    """Return the value in a cell, or that of a name in a dict or a class, or else ABSENT."""
    if type(owner) is not CellType:
        value = (owner if isinstance(owner, dict) else vars(owner)).get(name, ABSENT)
        if type(value) is _LAZY_IMPORT:
            with suppress(ImportError):  # the program may never use the name
                value = owner[name] = value.resolve()
        return value
    try:
        return owner.cell_contents
    except ValueError:
        return ABSENT
