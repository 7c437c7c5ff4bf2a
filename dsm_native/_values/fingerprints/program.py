"""Reads the objects of a program without running its code, and distinguishes those of libraries.

Only a reached `lazy import` is resolved. Any thread may call these functions.
"""

from __future__ import annotations

import enum
import functools
import os
import sys
import types
from _io import open  # noqa: A004 - tests replace the built-in name
from contextlib import suppress
from types import CellType, FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any

from dsm_native._base.installed import is_installed

ABSENT: Any = object()
LITERALS = {str, int, float, bool, type(None), complex, range, type(...)}
_HEAP_TYPE, _IMMUTABLE_TYPE = 1 << 9, 1 << 8
_LAZY_IMPORT = getattr(types, "LazyImportType", None)  # of Python 3.15


def read_attributes(value: Any) -> dict[str, Any]:
    """Return the dict of an object. `vars` could load a lazy module, or the target of a proxy."""
    if type(value) is ModuleType:
        return value.__dict__
    for kind in type(value).__mro__:
        if (slot := vars(kind).get("__dict__")) is not None:
            is_native = type(slot) in (GetSetDescriptorType, MemberDescriptorType)
            with suppress(AttributeError):  # a proxy's target has none
                if is_native and type(found := slot.__get__(value)) is dict:
                    return found
            break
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


def is_current_app(value: Any) -> bool:
    """Return whether an object is Flask's proxy for the application."""
    return value is read_attributes(sys.modules.get("flask")).get("current_app", object())


def is_global_generator(value: Any) -> bool:
    """Return whether an object is the generator behind `random` or `numpy.random`."""
    modules = (read_attributes(sys.modules.get(it)) for it in ("random", "numpy.random"))
    return any(value is getattr(it.get("random"), "__self__", ABSENT) for it in modules)


def is_lazy_settings(kind: type) -> bool:
    """Return whether a class is that of the settings of Django or Dynaconf."""
    return any(it.__name__ == "LazySettings" for it in kind.__mro__)


def is_deferred(kind: type) -> bool:
    """Return whether the pickling of an instance may run a query: a proxy's or a query set's."""
    return any(
        "__class__" in (names := vars(it)) or "_fetch_all" in names for it in kind.__mro__[:-1]
    )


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


def has_native_methods(kind: type) -> bool:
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
        self._classes: dict[int, tuple[type, bool]] = {}  # by identity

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
        if (known := self._classes.get(id(kind))) is None:
            known = self._classes[id(kind)] = kind, self._is_defined_by_program(kind)
        return known[1]

    def _is_defined_by_program(self, kind: type) -> bool:
        if not kind.__flags__ & _HEAP_TYPE or kind.__flags__ & _IMMUTABLE_TYPE:  # it is native
            return False
        if type(kind.__module__) is not str:
            return False
        if (module := sys.modules.get(kind.__module__)) is None:
            return self.is_own(kind.__module__, None) and not has_native_methods(kind)
        # `make_dataclass` and the call of a metaclass give a class the module of their own code.
        return kind.__module__ in ("types", "abc") or self.is_own_namespace(read_attributes(module))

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


def read_variable(owner: Any, name: Any = "") -> Any:
    """Return the value in a cell, or that of a name in a dict or a class, or else ABSENT."""
    if type(owner) is not CellType:
        is_dict = isinstance(owner, dict)
        value = dict.get(owner, name, ABSENT) if is_dict else vars(owner).get(name, ABSENT)
        if type(value) is _LAZY_IMPORT:
            with suppress(ImportError):  # the program may never use the name
                value = owner[name] = value.resolve()
        return value
    try:
        return owner.cell_contents
    except ValueError:
        return ABSENT
