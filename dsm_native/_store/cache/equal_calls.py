"""Lists the calls that equal a given one, for `cache_invalidate`.

Equal arguments can have different keys, as `1`, `1.0` and `True` do. A *simple* argument has only a
few such spellings among the simple ones. Any other object may equal anything.
"""

from __future__ import annotations

import enum
import itertools
import math
from collections.abc import Iterable
from contextlib import suppress
from types import FunctionType
from typing import Any

from dsm_native._native.caches.cache import Omitted

Call = tuple[tuple[Any, ...], dict[str, Any]]

_SCALARS = frozenset({str, int, bytes, float, bool, type(None), Omitted, FunctionType, type})
_SPELLINGS_MAX = 1024
_DEPTH_MAX = 8


def are_simple(values: Iterable[Any], depth: int = _DEPTH_MAX) -> bool:
    """Return whether `list_spellings` knows all simple values that equal these."""
    for value in values:
        if (kind := type(value)) in _SCALARS:
            continue
        if kind is tuple or kind is list:
            if not (depth and are_simple(value, depth - 1)):
                return False
        elif issubclass(kind, enum.Enum):
            if kind.__eq__ is not object.__eq__:
                return False
        elif (name := (kind.__module__, kind.__name__)) == ("uuid", "UUID"):
            if value.is_safe.value is not None:  # which is in its pickle, but is not compared
                return False
        elif name != ("datetime", "date"):
            return False
    return True


def list_spellings(arguments: tuple[Any, ...], named: dict[str, Any]) -> list[Call] | None:
    """Return a call with every type for each of its numbers, or None if those are too many."""
    try:
        spellings = _spell((*arguments, *named.values()))
    except (OverflowError, RecursionError):
        return None
    count = len(arguments)
    return [(it[:count], dict(zip(named, it[count:], strict=True))) for it in spellings]


def _spell(value: Any) -> list[Any]:
    if (kind := type(value)) is tuple or kind is list:
        items = [*map(_spell, value)]
        if (count := math.prod(map(len, items))) > _SPELLINGS_MAX:
            raise OverflowError
        return [value] if count == 1 else [*map(kind, itertools.product(*items))]
    spellings = [value]
    for number in (int, float, bool) if kind in (int, float, bool) else ():
        with suppress(OverflowError, ValueError):  # it is too large, or is NaN
            if number is not kind and number(value) == value:
                spellings.append(number(value))
    if kind in (int, float, bool) and not value:
        return [0, False, 0.0, -0.0]
    return spellings
