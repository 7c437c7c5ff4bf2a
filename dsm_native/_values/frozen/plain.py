"""Decides which instances a frozen container may hold without losing a write or an identity.

A read of the container creates the instance again. Only an immutable one can stand that.
"""

from __future__ import annotations

import dataclasses
import datetime
import pickle
import sys
from enum import Enum
from typing import Any

from dsm_native._native import upstream
from dsm_native._native.frozen.frozen import FrozenDict, FrozenList, FrozenSet

_BUILT_IN = (
    str, bytes, int, float, complex, range,
    datetime.date, datetime.time, datetime.timedelta, datetime.timezone,
)  # fmt: skip
# A value cannot be an instance of a class whose module is not imported.
_STANDARD = (
    ("decimal", "Decimal"), ("fractions", "Fraction"), ("uuid", "UUID"), ("pathlib", "PurePath"),
    ("zoneinfo", "ZoneInfo"),
)  # fmt: skip
_DEPTH_MAX = 20  # of records in records


class PlainValues:
    """Classifies the values of one call of `freeze`.

    Attributes:
        types: The types that are known to have only plain instances.
    """

    def __init__(self) -> None:
        self.types: set[type] = {type(None), bool, bytes, FrozenDict, FrozenList, FrozenSet}
        self._fields: dict[type, tuple[str, ...] | None] = {}

    def includes(self, value: Any, depth: int = 0) -> bool:
        """Return whether the value is immutable, or an array, which a read makes read-only."""
        kind, numpy = type(value), upstream.find_imported("numpy")
        if numpy and kind is numpy.ndarray:
            return not value.dtype.hasobject
        if kind not in self._fields:
            self._fields[kind] = self._classify(value)
        if kind in self.types:
            return True
        if (names := self._fields[kind]) is None or depth > _DEPTH_MAX:
            return False
        if issubclass(kind, tuple | frozenset):
            parts = list(value)
        elif len(getattr(value, "__dict__", ())) > len(names):
            return False
        else:
            parts = [getattr(value, name, NotImplemented) for name in names]
        return all(type(part) in self.types or self.includes(part, depth + 1) for part in parts)

    def _classify(self, value: Any) -> tuple[str, ...] | None:
        """Return the fields of an immutable record. Add a type without any parts to `types`."""
        kind = type(value)
        if issubclass(kind, Enum) or _is_scalar(value):
            if _is_importable(kind):
                self.types.add(kind)
            return None
        if issubclass(kind, tuple | frozenset) and not hasattr(value, "__dict__"):
            return () if _is_importable(kind) else None
        options = vars(kind).get("__dataclass_params__")
        if options and options.frozen and options.eq and _is_importable(kind):
            return tuple(field.name for field in dataclasses.fields(value))
        return None


def _is_scalar(value: Any) -> bool:
    kind, numpy = type(value), upstream.find_imported("numpy")
    if kind.__dictoffset__:  # it accepts any attribute
        return False
    if numpy and issubclass(kind, numpy.generic):
        return not issubclass(kind, numpy.void)  # a record is a writable view
    standard = [getattr(sys.modules.get(module), name, ()) for module, name in _STANDARD]
    if issubclass(kind, (*standard,)):
        return True
    return issubclass(kind, _BUILT_IN) and not getattr(kind, "__slots__", ())


def _is_importable(kind: type) -> bool:
    """Return whether a pickle can name the class, unlike one that a function has defined."""
    try:
        pickle.dumps(kind)
    except (pickle.PicklingError, AttributeError):
        return False
    return True
