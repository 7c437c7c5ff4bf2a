"""`freeze` and `thaw`: one read-only copy of any data for all processes."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any, Literal, TypeVar, overload

from dsm_native._base.threads import importing
from dsm_native._native.frozen.frozen import (
    NATIVE_TYPES,
    FrozenDict,
    FrozenList,
    FrozenSet,
    View,
    freeze_value,
    locate_view,
    open_view,
    thaw_view,
)
from dsm_native._values.frozen.build_files import BuildFile
from dsm_native._values.frozen.images import move_to_file
from dsm_native._values.frozen.objects import freeze_object
from dsm_native.exceptions import ArgumentTypeError, UsageError

K = TypeVar("K")
T = TypeVar("T")

# A string is shared only inside a container.
_WRITTEN_TYPES = NATIVE_TYPES - {str, bytes}


@overload
def freeze(value: dict[K, T], *, attributes: Literal[False] = False) -> FrozenDict[K, T]: ...
@overload
def freeze(value: list[T], *, attributes: Literal[False] = False) -> FrozenList[T]: ...
@overload
def freeze(value: set[T] | frozenset[T], *, attributes: Literal[False] = False) -> FrozenSet[T]: ...
@overload
def freeze(value: T, *, attributes: bool = False, exclude: Iterable[str] = ()) -> T: ...
def freeze(value: Any, *, attributes: bool = False, exclude: Iterable[str] = ()) -> Any:
    """Copy a value into shared memory, where all processes read that one copy.

    A dict, list or set becomes a read-only view, and so do those in it. Any other object keeps its
    type, and its arrays are shared and read-only. Tasks, actors, initializers and processes get the
    result by reference. It needs no cluster and no cleanup.

    Args:
        value: Anything that can be pickled. It stays unchanged.
        attributes: Whether to share the containers in an object too. Each container of at least
            1,000 items then becomes a view, at any depth, unless it holds a mutable instance.
            All else stays an ordinary private object with shared arrays.
        exclude: The names of attributes that stay private and writable, at any depth.

    Returns:
        A `FrozenDict`, `FrozenList` or `FrozenSet`, or an object of the value's own type.

    Raises:
        KeyTypeError: If a key has an unsupported type.
        ValueTypeError: If a container contains itself, a part cannot be pickled, or the factory of
            a `defaultdict` is no built-in type.
        NestingTooDeepError: If containers are nested more than 1,000 levels deep.
        MemoryError: If the copy exceeds the available memory.
        UsageError: If `exclude` names no attribute in the value, or `attributes` is False.
    """
    return freeze_for(None, value, attributes, check_options(attributes, exclude))


def freeze_for(
    draft: BuildFile | None, value: Any, attributes: bool, exclude: tuple[str, ...]
) -> Any:
    """Freeze a value. A result that is only saved into a draft takes no shared memory."""
    if attributes and (exclude or not isinstance(value, View)):
        return _freeze_attributes(value, exclude, draft)
    if isinstance(value, View):
        if draft:
            return value
        place, is_root = locate_view(value)
        return open_view(move_to_file(place[0]), *place[1:]) if is_root else freeze_value(value)
    if type(value) is tuple:
        return _freeze_items(value, draft)
    if type(value) in _WRITTEN_TYPES:
        return value if draft else freeze_value(value)
    return freeze_object(value, draft)


def check_options(attributes: bool, exclude: Iterable[str]) -> tuple[str, ...]:
    """Raise UsageError unless the options of `freeze` are valid. Return the sorted names."""
    if not isinstance(attributes, bool):
        raise ArgumentTypeError(
            f"cannot freeze with attributes={attributes!r}: it is no bool; pass True, and name "
            "the attributes that must stay private in exclude"
        )
    is_one = isinstance(exclude, str) or not isinstance(exclude, Iterable)
    names = (exclude,) if is_one else tuple(exclude)
    if not all(isinstance(name, str) for name in names):
        raise ArgumentTypeError(
            f"cannot freeze with exclude={exclude!r}: a name is no string; pass attribute names"
        )
    if names and not attributes:
        raise UsageError("cannot freeze with exclude: no attribute is frozen; pass attributes=True")
    return tuple(sorted({*map(str, names)}))


def _freeze_attributes(value: Any, exclude: tuple[str, ...], draft: BuildFile | None) -> Any:
    with importing:
        from dsm_native._values.frozen.attributes import AttributeFreezer

    freezer = AttributeFreezer(exclude, draft)
    result = freeze_object(value, draft, freezer.copy)
    if freezer.unknown:
        raise UsageError(
            f"cannot freeze the {type(value).__name__}: no instance in it has the attribute "
            f"{' or '.join(map(repr, sorted(freezer.unknown)))}; correct the names in exclude"
        )
    return result


def _freeze_items(items: tuple[Any, ...], draft: BuildFile | None) -> tuple[Any, ...]:
    """Freeze each item as if it were passed alone, with at most two allocations."""
    objects = {index: item for index, item in enumerate(items) if type(item) not in _WRITTEN_TYPES}
    written = tuple(None if index in objects else item for index, item in enumerate(items))
    others = freeze_value(written, False, draft)
    frozen = dict(zip(objects, freeze_object(tuple(objects.values()), draft), strict=True))
    return tuple(frozen.get(index, item) for index, item in enumerate(others))


@overload
def thaw(value: FrozenDict[K, T]) -> dict[K, T]: ...
@overload
def thaw(value: FrozenList[T]) -> list[T]: ...
@overload
def thaw(value: FrozenSet[T]) -> set[T]: ...
@overload
def thaw(value: T) -> T: ...
def thaw(value: Any) -> Any:
    """Return an ordinary, private, writable copy, as `copy.deepcopy` does.

    Args:
        value: A result of `freeze`, a part of one, or any object that holds such parts.

    Returns:
        The copy, in which frozen containers have become dicts, lists and sets.

    Raises:
        CorruptError: If the frozen bytes are corrupt.
    """
    return thaw_view(value) if isinstance(value, View) else copy.deepcopy(value)
