"""Recognizes the result of a build that has found no input."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

_FIELDS_MAX = 100


def has_lost_data(new: Any, load_old: Callable[[], Any]) -> bool:
    """Return whether a value is empty and an earlier one was not.

    That includes a record which has lost its rows, and has only numbers and strings left.
    """
    if _is_empty(new):
        return not _is_empty(load_old())
    fields = _read_fields(new)
    empty = [name for name, part in fields.items() if _is_empty(part)]
    if not empty or not all(name in empty or _is_scalar(fields[name]) for name in fields):
        return False
    old = _read_fields(load_old())
    return any(not (_is_scalar(part := old.get(name)) or _is_empty(part)) for name in empty)


def _is_scalar(value: Any) -> bool:
    return isinstance(value, int | float | str)


def _is_empty(value: Any) -> bool:
    """Return whether a value is None, has the length 0, or is a container of only such values."""
    try:
        if isinstance(value, dict | list | tuple):
            return all(map(_is_empty, value.values() if isinstance(value, dict) else value))
        return value is None or len(value) == 0
    except Exception:  # it has no length, or cannot be unpickled
        return False


def _read_fields(value: Any) -> dict[Any, Any]:
    """Return the items of a short container, or the attributes of an instance."""
    try:
        if isinstance(value, dict | list | tuple):
            if len(value) > _FIELDS_MAX:
                return {}
            return dict(value.items() if isinstance(value, dict) else enumerate(value))
        state: Any = object.__getstate__(value)
        groups = state if type(state) is tuple else (state,)  # the attributes and the slots
        return {name: part for group in groups if group for name, part in group.items()}
    except Exception:  # a part cannot be unpickled
        return {}
