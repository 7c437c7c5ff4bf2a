"""The rules of `add` where Python computes the sum. Counters are signed 64-bit ints."""

from __future__ import annotations

from typing import Any

from dsm_native.exceptions import CounterOverflowError, ValueTypeError


def fits_counter(number: Any) -> bool:
    """Return whether the object is an int in the signed 64-bit range."""
    return type(number) is int and -(1 << 63) <= number < 1 << 63


def add_to_counter(key: Any, value: Any, delta: Any) -> int:
    """Return `value + delta`, or raise ValueTypeError or CounterOverflowError."""
    for number in (value, delta):
        if not fits_counter(number):
            found = "a larger int" if type(number) is int else type(number).__name__
            raise ValueTypeError(f"cannot add to {key!r}: add() needs ints of 64 bits, not {found}")
    total: int = value + delta
    if not fits_counter(total):
        raise CounterOverflowError(
            f"cannot add to {key!r}: {value} plus {delta} leaves the 64-bit range"
        )
    return total
