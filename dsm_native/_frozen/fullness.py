"""Recognizes the result of a build that has found no input."""

from __future__ import annotations

from typing import Any

EMPTY, HOLLOW, FULL = range(3)
_FIELDS_MAX = 100
_DEPTH_MAX = 8


def grade_fullness(value: Any, depth: int = 0) -> int:
    """Return how much data a value has.

    It is EMPTY if it is None, has the length 0, or consists only of such parts. It is HOLLOW if it
    has only numbers and strings beside such parts, as a record with a count and no rows does.
    """
    try:
        if value is None or (hasattr(value, "__len__") and len(value) == 0):
            return EMPTY
        grades, has_scalars = set(), False
        for count, part in enumerate(_list_parts(value) if depth < _DEPTH_MAX else ()):
            if isinstance(part, int | float | str) and part != "":
                has_scalars = True
            else:
                grades.add(grade_fullness(part, depth + 1))
            if FULL in grades or (has_scalars and count > _FIELDS_MAX):
                return FULL
        return max(*grades, HOLLOW if has_scalars else EMPTY) if grades else FULL
    except Exception:  # a part cannot be unpickled, or has no length after all
        return FULL


def _list_parts(value: Any) -> Any:
    if isinstance(value, dict | list | tuple):
        return value.values() if isinstance(value, dict) else value
    if hasattr(value, "__len__"):
        return ()
    state: Any = object.__getstate__(value)
    groups = state if type(state) is tuple else (state,)  # the attributes and the slots
    return [part for group in groups if group for part in group.values()]
