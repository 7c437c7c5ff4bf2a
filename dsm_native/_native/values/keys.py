"""Encodes and decodes keys other than `str`, `bytes`, `int` and `tuple`.

Two keys are the same if they are equal in a dict, as `1`, `1.0`, `True` and `numpy.int64(1)` are.
Such a key is therefore stored as the plain value that it equals. The upper bits of its kind, which
are not compared, record whether a number was a bool or a float.
"""

from __future__ import annotations

import contextlib
import enum
import struct
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any

from dsm_native._native.hooks import resolve
from dsm_native.exceptions import (
    CorruptError,
    EnumMemberError,
    EnumModuleError,
    KeyTypeError,
)

if TYPE_CHECKING:
    import datetime

REAL, OTHER = 5, 6  # kinds, as in csrc/stripe/object.h
SHOWN_AS_BOOL, SHOWN_AS_FLOAT = 1 << 4, 2 << 4
# Use the value, because str() of a member of `class Color(str, Enum)` is its name.
_PLAIN: dict[type, Callable[[Any], Any]] = {
    str: str.__str__,
    bytes: bytes.__bytes__,
    int: int.__int__,
    tuple: tuple,
}


def _find_original(kind: type[Any]) -> Any:
    """Return a class of `datetime`, given that class or the subclass that freezegun puts there."""
    return next(base for base in kind.__mro__ if base.__module__ == "datetime")


@cache
def _formatters() -> dict[type, Callable[[Any], str]]:
    """Map key types to their text. Built on first use, because the imports are slow."""
    import datetime
    import uuid

    day, moment = _find_original(datetime.date), _find_original(datetime.datetime)
    return {
        day: day.isoformat,
        moment: lambda at: _in_utc(at).replace(fold=0).isoformat(),
        datetime.timedelta: lambda span: f"{span.days} {span.seconds} {span.microseconds}",
        uuid.UUID: str,
    }


@cache
def _parsers() -> dict[str, Callable[[str], Any]]:
    import datetime
    import uuid

    day, moment = _find_original(datetime.date), _find_original(datetime.datetime)
    return {
        "date": day.fromisoformat,
        "datetime": moment.fromisoformat,
        "timedelta": lambda text: datetime.timedelta(*map(int, text.split())),
        "UUID": uuid.UUID,
        "datetime64": lambda text: import_module("numpy").datetime64(int(text), "ns"),
        "timedelta64": lambda text: import_module("numpy").timedelta64(int(text), "ns"),
    }


class EncodedKey:
    """A stored key as its kind and bytes. It can be looked up without any of the key's classes."""

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __repr__(self) -> str:
        return f"<encoded key {self.data!r}>"


def encoded(key: Any) -> tuple[int, Any]:
    """Return (kind, bytes), or (original type, the equal plain key). Raises KeyTypeError."""
    kind = type(key)
    if kind is bool:
        return SHOWN_AS_BOOL, int(key)
    if kind is float:
        return _real(key)
    if key is None:
        return OTHER, b"None"
    if kind is EncodedKey:
        return key.data[0], key.data[1:]
    if isinstance(key, enum.Enum) and not isinstance(key, (*_PLAIN, float)):
        return OTHER, _member(key)
    scalar: Any = getattr(sys.modules.get("numpy"), "generic", ())  # absent during its import
    if isinstance(key, scalar):
        if key.dtype.kind in "mM":
            return _time(key)
        plain = key.item() if key.dtype.kind in "biufSU" else key
        if type(plain) is not kind:
            return encoded(plain) if isinstance(plain, bool | float) else (0, plain)
    for base, convert in _PLAIN.items():
        if isinstance(key, base) and _equals_as(kind, base):
            return 0, convert(key)
    if isinstance(key, float) and _equals_as(kind, float):
        return _real(float.__float__(key))
    for base, formatter in _formatters().items():
        if isinstance(key, base) and _equals_as(kind, base):
            return OTHER, f"{base.__name__} {formatter(key)}".encode()
    import datetime

    if isinstance(key, datetime.datetime):  # pandas.Timestamp
        moment = datetime.datetime.combine(key, datetime.datetime.timetz(key))
        if key == moment:
            return encoded(moment)
    if hasattr(kind, "asm8") and getattr(key, "tzinfo", None) is None:  # pandas time types
        return _time(key.asm8)
    raise KeyTypeError(
        f"a key must be a str, bytes, int, float, None, Enum member, date, datetime, timedelta, "
        f"UUID or a tuple of these, not {kind.__module__}.{kind.__qualname__}; convert it first, "
        f"for example with str() or int()"
    )


def _equals_as(kind: type, base: type) -> bool:
    """Whether the class's instances compare for equality as those of its base class do."""
    return kind.__eq__ is base.__eq__ and kind.__hash__ is base.__hash__


def _real(key: float) -> tuple[int, Any]:
    if key != key:
        raise KeyTypeError("nan cannot be a key: it equals nothing, so no lookup would find it")
    return (SHOWN_AS_FLOAT, int(key)) if key.is_integer() else (REAL, struct.pack("<d", key))


def _time(key: Any) -> tuple[int, Any]:
    """Normalize a numpy time regardless of its unit, to match `datetime` where possible."""
    kind, unit = key.dtype.kind, sys.modules["numpy"].datetime_data(key.dtype)[0]
    if kind == "M" or unit not in ("Y", "M", "generic"):  # such spans have no fixed length
        with contextlib.suppress(OverflowError):  # older versions of numpy wrap around instead
            coarse = key.astype(f"{kind}8[us]")
            if coarse.astype(key.dtype) == key and type(coarse.item()) is not int:
                return encoded(coarse.item())
        if unit == "ns" and key == key:
            return OTHER, f"{type(key).__name__} {key.astype(f'{kind}8[ns]').item()}".encode()
    raise KeyTypeError(f"{key!r} cannot be a key; convert it first, for example with str()")


def _in_utc(at: datetime.datetime) -> datetime.datetime:
    if at.utcoffset() is None:
        return at
    return at.astimezone(sys.modules["datetime"].UTC)


def _member(key: enum.Enum) -> bytes:
    kind = type(key)
    module, name = kind.__module__, kind.__qualname__
    if module in ("__main__", "__mp_main__"):  # nodes need the class to decode the key
        resolve("publish_main_names")({name.partition(".")[0]})
        module = "__main__"
    if _attribute(module, name) is not kind:
        raise KeyTypeError(
            f"{key!r} cannot be a key: other processes cannot import {module}.{name}; "
            "define the class at the top level of a module"
        )
    if isinstance(key, enum.Flag):  # combinations have no name
        return f"Flag {module} {name} {key.value}".encode()
    return f"Enum {module} {name} {key.name}".encode()


def _attribute(module: str, name: str) -> Any:
    found: Any = import_module(module)  # waits for an import in another thread
    for part in name.split("."):
        found = getattr(found, part, None)
    return found


def as_shown(number: int, shown: int) -> Any:
    """Return the bool or float that an integer key was stored as, if one equals it."""
    with contextlib.suppress(OverflowError):
        key = bool(number) if shown == SHOWN_AS_BOOL else float(number)
        if key == number:
            return key
    return number


def decoded(kind: int, data: bytes) -> Any:
    """Return the key for a kind and bytes from `encoded`. Raises CorruptError for any others."""
    try:
        if kind == REAL:
            return struct.unpack("<d", data)[0]
        if data == b"None":
            return None
        type_name, _, text = data.decode().partition(" ")
        if type_name not in ("Enum", "Flag"):
            return _parsers()[type_name](text)
        module, name, member = text.split(" ", 2)
        member_id = member if type_name == "Enum" else int(member)
    except (ValueError, KeyError, TypeError, OverflowError, struct.error) as error:
        raise CorruptError(
            f"cannot decode a stored key: {data[:80]!r} is no key of kind {kind}; "
            f"run Cluster.check()"
        ) from error
    return _find_member(module, name, member_id)


def _find_member(module: str, name: str, member: str | int) -> Any:
    failure = f"cannot decode the stored key {module}.{name}.{member}"
    try:
        found = _attribute(module, name)
    except (ModuleNotFoundError, ValueError, TypeError) as error:  # or the module name is invalid
        raise EnumModuleError(f"{failure}: {error}; install the module", name=module) from error
    if not isinstance(found, enum.EnumMeta):
        raise EnumMemberError(f"{failure}: {name} is no enum here; define it in this process")
    try:
        return found[member] if isinstance(member, str) else found(member)
    except (KeyError, ValueError, TypeError):
        raise EnumMemberError(f"{failure}: {name} has no such member here; add it") from None
