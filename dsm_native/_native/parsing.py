"""Converts arguments to plain values. Each kind of argument has one parser here.

An ordinary form gives the same result as the plain one. An ambiguous form raises a UsageError that
names the cause. docs/limits.md lists the forms, and _base/validation.py adds the ranges.

NumPy, pandas and datetime are never imported at run time. A value of one of their types can exist
only if the program has imported the module, so the types are looked up in `sys.modules`.
"""

from __future__ import annotations

import math
import operator
import os
import sys
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, SupportsIndex, TypeAlias

from dsm_native._native import steady_time as time
from dsm_native.exceptions import ArgumentTypeError, UsageError

# The public types of arguments. Each lists the forms that the parser of its kind accepts.
Count: TypeAlias = int | SupportsIndex
Size: TypeAlias = int | float | str | SupportsIndex
AnyPath: TypeAlias = str | bytes | os.PathLike[str] | os.PathLike[bytes]
if TYPE_CHECKING:
    from datetime import timedelta
    from typing import Protocol, SupportsFloat

    from numpy import timedelta64

    class FixedOffset(Protocol):
        """A pandas offset such as `Minute(5)`. pandas may not be installed."""

        @property
        def nanos(self) -> int:
            """The length in nanoseconds."""

    Duration: TypeAlias = float | timedelta | timedelta64 | SupportsFloat | FixedOffset
else:
    Duration = Any  # the imports above are slow

_SIZE = r"(?ai)(\d{1,40}(?:_\d{1,40}){0,9})?(?:\.(\d{0,40}))?(?:e\+?(\d\d?))?(?:([kmgt])i?)?b?"
_LENIENT_COUNTS = ("chunksize", "retries")  # programs pass `retries=False` and `chunksize=1e3`
_ATTOSECONDS = {  # in each unit of numpy.timedelta64 that has a fixed length
    **{unit: 1000**power for power, unit in enumerate(("as", "fs", "ps", "ns", "us", "ms", "s"))},
    **{unit: s * 10**18 for unit, s in (("m", 60), ("h", 3600), ("D", 86_400), ("W", 604_800))},
}


def _is_instance(value: object, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_duration(value: object) -> bool:
    """Return whether the value is a span of time that carries its own unit."""
    return (
        _is_instance(value, "datetime", "timedelta")
        or _is_instance(value, "numpy", "timedelta64")
        or _is_instance(value, "pandas.tseries.offsets", "Tick")
    )


def as_integer(value: Any) -> int | None:
    """Return the plain int for anything with `__index__`, or None. A bool is not a count."""
    if type(value) is int:
        return value
    if isinstance(value, bool) or _is_instance(value, "numpy", "bool_") or is_duration(value):
        return None
    try:
        return int.__int__(operator.index(value))
    except TypeError:
        return None


def as_real(value: Any) -> float | None:
    """Return the float for any real number, or None. Huge numbers become infinite."""
    if isinstance(value, str | bytes | complex) or is_duration(value):
        return None
    if getattr(getattr(value, "dtype", None), "kind", "f") not in "biuf":
        return None  # NumPy would convert text, dates and complex numbers
    if getattr(value, "ndim", 0) or not (
        hasattr(value, "__float__") or hasattr(value, "__index__")
    ):
        return None
    try:
        return float(value)
    except OverflowError:
        return math.inf if value > 0 else -math.inf
    except (TypeError, ValueError):
        return None


def as_count(name: str, value: Any) -> int | None:
    """Return the plain int for a count, or None. Some counts also take bools and whole floats."""
    number = as_integer(value)
    if number is None and name in _LENIENT_COUNTS:
        real = as_real(value)
        return int(real) if real is not None and real.is_integer() else None
    return number


def as_text(value: Any) -> Any:
    """Return the value of a str subclass as a plain str, and anything else unchanged.

    `str(value)` would be wrong: for a member of `class Name(str, Enum)` it is "Name.MEMBER".
    """
    return str.__str__(value) if isinstance(value, str) else value


def as_choice(value: Any, choices: Collection[str]) -> Any:
    """Return the lowercase choice that the value spells in any case, or else the value."""
    if isinstance(value, str) and (word := str.lower(value).strip()) in choices:
        return word
    return value


def parse_choice(name: str, value: Any, choices: Collection[str]) -> str:
    """Return the lowercase choice that the value spells in any case."""
    word = as_choice(value, choices)
    if type(word) is not str or word not in choices:
        raise UsageError(f"{name} must be one of {', '.join(choices)}, not {value!r}")
    return word


def parse_count(name: str, value: Any) -> int:
    """Return the plain int for a count. The caller checks the range."""
    number = as_count(name, value)
    if number is None:
        raise ArgumentTypeError(f"{name} must be an int, not {value!r}")
    return number


def parse_seconds(name: str, value: Any) -> float:
    """Return the seconds for a number or a duration. The caller checks the range, and NaN."""
    if type(value) is float:
        return value
    seconds = as_real(value)
    if seconds is not None:
        return seconds
    if _is_instance(value, "numpy", "ndarray") and value.ndim == 0:
        value = value[()]
    if _is_instance(value, "pandas", "Timedelta"):  # its total_seconds() drops nanoseconds
        value = value.to_timedelta64()
    if _is_instance(value, "numpy", "timedelta64"):
        return _numpy_seconds(name, value)
    if _is_instance(value, "datetime", "timedelta"):
        return float(value.total_seconds())
    if is_duration(value):
        return float(value.nanos / 10**9)
    raise ArgumentTypeError(f"{name} must be a number of seconds or a timedelta, not {value!r}")


def _numpy_seconds(name: str, span: Any) -> float:
    unit, step = sys.modules["numpy"].datetime_data(span.dtype)
    if span != span or unit not in _ATTOSECONDS:
        raise UsageError(
            f"{name} must have a definite length, and {span!r} has none; "
            f"use a unit from weeks down, as in timedelta64(30, 'D')"
        )
    attoseconds: int = int(span.astype("int64")) * int(step) * _ATTOSECONDS[unit]
    return attoseconds / 10**18


def optional_timeout(value: Any) -> float | None:
    """Return a timeout in seconds, or None for None. A negative timeout has already expired."""
    if value is None:
        return None
    seconds = parse_seconds("timeout", value)
    if seconds != seconds:
        raise UsageError("timeout must be a number of seconds, not nan")
    return seconds


def deadline_of(timeout: Any) -> float | None:
    """Return the `time.monotonic()` at which a timeout expires, or None for None."""
    seconds = optional_timeout(timeout)
    return None if seconds is None else time.monotonic() + seconds


def as_milliseconds(name: str, value: Any) -> Any:
    """Convert a duration for a setting that counts milliseconds. Return anything else unchanged."""
    if not is_duration(value):
        return value
    milliseconds = round(parse_seconds(name, value) * 1000, 6)
    return int(milliseconds) if milliseconds.is_integer() else milliseconds


def parse_size(name: str, value: Any) -> int:
    """Return the bytes for a whole number or a string such as "1.5G". Units are powers of 1,024."""
    if isinstance(value, str):
        return _parse_size_text(name, as_text(value))
    size = as_integer(value)
    if size is not None:
        return size
    real = None if isinstance(value, bool) else as_real(value)
    if real is None or not real.is_integer():
        raise UsageError(
            f"{name} must be a whole number of bytes or a string like '64M', not {value!r}"
        )
    return int(real)


def _parse_size_text(name: str, text: str) -> int:
    import re  # slow to import

    failure = f"{name} must be a number of bytes or a string like '64M', not {text[:80]!r}"
    if "," in text:
        raise UsageError(f"{failure}: a comma is ambiguous; write 1500M or 1.5G")
    words = text.lower().split()
    if len(words) == 2 and words[1].isalpha():
        words = ["".join(words)]
    found = re.fullmatch(_SIZE, re.sub("bytes?$", "b", words[0])) if len(words) == 1 else None
    if found is None or not (found[1] or found[2]):
        raise UsageError(f"{failure}; the units are B, K, M, G and T")
    integer, decimals, exponent, unit = found.groups("")
    scaled = int(integer + decimals) * 10 ** int(exponent or 0) << 10 * " kmgt".index(unit or " ")
    size, fraction = divmod(scaled, 10 ** len(decimals))
    if not unit and (fraction or (len(decimals) == 3 and not exponent)):  # "1.000" may mean 1000
        raise UsageError(f"{failure}: bytes cannot have decimals; add a unit or drop the point")
    return int(size)


def is_path(value: object) -> bool:
    """Return whether the value is a path, as opposed to an open file."""
    return isinstance(value, str | bytes | os.PathLike)


def parse_path(name: str, value: Any) -> str:
    """Return a path as a plain str, with a leading "~" expanded. A relative path stays relative."""
    if not is_path(value):
        raise ArgumentTypeError(f"{name} must be a str or a path-like object, not {value!r}")
    text: str = as_text(os.fsdecode(value))
    if not text or "\0" in text:
        raise UsageError(f"{name} must be a path that is not empty and has no NUL, not {text!r}")
    path = os.path.expanduser(text)
    if path.startswith("~") and not os.path.lexists(first := text.partition("/")[0]):
        raise UsageError(
            f"cannot expand {first!r} in {name} {text!r}: there is no such home directory; "
            f"write {'./' + text!r} if the name really starts with '~'"
        )
    return path
