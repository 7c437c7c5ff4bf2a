"""Decides whether a program could tell that the items of a chunk ran on separate copies.

It could if the callable holds a mutable object, or if two items refer to the same one. An object is
mutable unless its type is known not to be. Modules, classes and the globals of functions belong to
the worker and not to the chunk, so they do not count. Any thread may call these functions.
"""

from __future__ import annotations

import contextlib
import dis
import enum
import gc
import sys
import types
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Any

from dsm_native._native.tasks.object_graph import find_within, have_in_common

_ATOMS = {int, float, complex, str, bytes, bool, range, type(None), type(...)}
_NOT_COPIED = (type, enum.Enum, types.ModuleType, types.CodeType, types.FrameType)
# Types that are immutable, or whose copies all stand for one object, by module.
_CONSTANTS = {
    "datetime": ("date", "time", "timedelta", "tzinfo"),
    "decimal": ("Decimal",),
    "fractions": ("Fraction",),
    "logging": ("Logger",),
    "multiprocessing.managers": ("BaseProxy",),
    "numpy": ("number", "bool_", "character", "datetime64", "dtype", "ufunc"),
    "pathlib": ("PurePath",),
    "re": ("Pattern",),
    "uuid": ("UUID",),
}
# Types whose instances have no state other than that of their parts.
_HOLDERS = (slice, partial, types.MethodType, types.BuiltinMethodType, types.MethodDescriptorType)
_WRITERS = frozenset({"__setattr__", "__dict__"})  # with these, a method bypasses `frozen`
_PLAIN_DESCRIPTORS = (
    classmethod, staticmethod, property, types.GetSetDescriptorType, types.MemberDescriptorType,
)  # fmt: skip


@lru_cache(maxsize=256)
def _rule_for_hashable(kind: type) -> bool | Callable[[Any], Iterable[Any]]:
    if kind in _ATOMS or issubclass(kind, _NOT_COPIED) or _is_listed(kind):
        return False
    if str(kind.__module__).startswith("dsm_native."):  # a handle, or the wrapper of a function
        return _list_wrapped
    if kind is types.FunctionType:
        return list_captured
    if kind is partial:
        return lambda call: (call.func, *call.args, *call.keywords.values())
    if issubclass(kind, getattr(sys.modules.get("numpy"), "ndarray", ())):
        return _list_elements
    if kind not in _HOLDERS and any("__call__" in vars(base) for base in kind.__mro__):
        return lambda value: () if _has_name(value) else gc.get_referents(value)
    return True


def _rule_for(kind: type) -> bool | Callable[[Any], Iterable[Any]]:
    """Return how a search treats the instances of a type (object_graph.pyx)."""
    return type(kind).__hash__ is None or _rule_for_hashable(kind)


def is_copied_with_parts(kind: type) -> bool:
    """Return whether a copy of an instance usually includes all objects that it refers to."""
    return _rule_for(kind) is True


def has_identity(kind: type) -> bool:
    """Return False for the types of constants and handles, whose copies are interchangeable."""
    return _rule_for(kind) not in (False, _list_wrapped)


def _is_listed(kind: type) -> bool:
    return any(
        issubclass(kind, getattr(sys.modules.get(module), name, ()))
        for module, names in _CONSTANTS.items()
        for name in names
    )


def _has_name(value: Any) -> bool:
    try:
        if not (callable(value) and hasattr(value, "__qualname__")):
            return False
        from dsm_native._tasks.shipping.pickling import is_importable  # slow to import

        return is_importable(value)
    except Exception:  # from the value's `__getattr__`
        return False


def _list_wrapped(value: Any) -> Iterable[Any]:
    return (getattr(value, "__dict__", {}).get("function"),)


def list_captured(function: types.FunctionType) -> list[Any]:
    """Return the defaults, attributes and closure values. An assigned variable is its cell."""
    parts = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    parts += vars(function).values()
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # an empty cell
            parts.append(cell if name in _list_assigned(function.__code__) else cell.cell_contents)
    return parts


@lru_cache(maxsize=256)
def _list_assigned(code: types.CodeType) -> frozenset[str]:
    """Return the variables of closures that the code or its nested functions assign."""
    steps = dis.get_instructions(code)
    names = [step.argval for step in steps if step.opname in ("STORE_DEREF", "DELETE_DEREF")]
    inner = [_list_assigned(one) for one in code.co_consts if type(one) is types.CodeType]
    return frozenset(names).union(*inner)


def _list_elements(array: Any) -> Iterable[Any]:
    if not array.dtype.hasobject:
        return ()
    elements: list[Any] = sys.modules["numpy"].asarray(array).ravel().tolist()
    return elements


def _list_fixed_parts(value: Any) -> Iterable[Any] | None:
    """Return the parts of an object that cannot change itself, or None for a mutable object."""
    kind: Any = type(value)
    rule = _rule_for(kind)
    if rule is False:
        return ()
    if callable(rule) and (kind in (types.FunctionType, partial) or rule is _list_wrapped):
        return rule(value)
    if kind in _HOLDERS or (issubclass(kind, tuple | frozenset) and not kind.__dictoffset__):
        return gc.get_referents(value)
    if getattr(vars(kind).get("__dataclass_params__"), "frozen", False):
        if type(kind).__hash__ is None or _stores_attributes(kind):
            return None
        return vars(value).values() if kind.__dictoffset__ else gc.get_referents(value)
    return () if _has_name(value) else None


@lru_cache(maxsize=256)
def _stores_attributes(kind: type) -> bool:
    """Return whether a frozen dataclass may add attributes later, as a `cached_property` does."""
    for base in kind.__mro__[:-1]:
        for name, member in [*vars(base).items()]:
            function = member.fget if type(member) is property else member
            if type(function) is types.FunctionType:
                is_setup = name in ("__init__", "__post_init__", "__setattr__", "__setstate__")
                if not is_setup and not _WRITERS.isdisjoint(function.__code__.co_names):
                    return True
            elif hasattr(type(member), "__get__") and not isinstance(member, _PLAIN_DESCRIPTORS):
                return True
    return False


def is_mutable(value: Any, is_exempt: Callable[[Any], bool] | None = None) -> bool:
    """Return whether a task could change the value, or any object within it that is not exempt."""
    waiting, seen = [value], {}
    while waiting:
        if id(value := waiting.pop()) not in seen:
            seen[id(value)] = value
            if is_exempt is not None and is_exempt(value):
                continue
            if (parts := _list_fixed_parts(value)) is None:
                return True
            waiting += [part for part in parts if type(part) not in (int, float, str)]
    return False


# Returns whether two items of a list refer to the same mutable object.
share_mutable_object: Callable[[list[Any]], bool] = partial(have_in_common, _rule_for, is_mutable)


def list_within(value: Any, kind: type | tuple[type, ...]) -> list[Any]:
    """Return the instances of classes within a value."""
    return find_within(_rule_for, value, kind)


def list_within_at_exit(value: Any, kinds: tuple[type, ...]) -> list[Any]:
    """As `list_within`, but retain no class, which would prevent the finalizers of its module."""
    found = list_within(value, kinds)
    forget_types()
    return found


def forget_types() -> None:
    """Drop the references to the classes that earlier searches have met."""
    _rule_for_hashable.cache_clear()
    _stores_attributes.cache_clear()
