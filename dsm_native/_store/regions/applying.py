"""Calls the function of `apply` for every kind of region, and refuses a mistaken None."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any

from dsm_native.exceptions import UsageError


def compute_value(function: Callable[[Any], Any], key: Any, value: Any) -> Any:
    """Return `function(value)`. Raise UsageError if that is None although `value` is mutable."""
    result = function(value)
    if result is None and _is_mutable(value):
        raise UsageError(
            f"cannot apply the function to {key!r}: it returned None, which would replace the "
            f"{type(value).__qualname__}. Nothing was changed; return the new value, also after a "
            "change in place, or use put() to store None"
        )
    return result


def _is_mutable(value: Any) -> bool:
    """Return whether a function could change the value in place. In doubt, it could."""
    if value is None or isinstance(value, (int, float, str, bytes, Enum)):
        return False
    if isinstance(value, tuple):
        return any(map(_is_mutable, value))
    hashing: object = type(value).__hash__
    if hashing is None or hashing is object.__hash__:
        return True
    if getattr(getattr(value, "__dataclass_params__", None), "frozen", False):
        return any(_is_mutable(getattr(value, name, None)) for name in value.__dataclass_fields__)
    return hasattr(value, "__dict__")
