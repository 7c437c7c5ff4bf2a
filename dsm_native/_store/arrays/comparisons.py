"""`==` and `!=` of a named array, which is both an array and a handle.

A comparison with values gives numpy's mask. `in`, `list.remove` and weak dictionaries compare
handles with each other, which uses their identity.
A comparison with any other object, such as None or a named array, reads no element. It has only a
truth value, and raises when it is used as a mask.
"""

from __future__ import annotations

import datetime
import operator
from collections.abc import Callable, Sequence
from numbers import Number
from typing import Any, NoReturn

import numpy as np

from dsm_native._native.arrays.array import ArrayCore
from dsm_native.exceptions import DSMError, UsageError

_VALUES = Number, Sequence, np.generic, datetime.date, datetime.timedelta


def _define_operator(apply: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    def combine(self: _NoMask, other: object) -> Any:
        operand = other._value if isinstance(other, _NoMask) else other
        if not isinstance(operand, int | float):
            return NotImplemented
        return _NoMask(apply(self._value, operand), self._message)

    return combine


class _NoMask:
    """A truth value, or a sum of them, that numpy refuses. A plain bool would be a valid index."""

    def __init__(self, value: float, message: str) -> None:
        self._value, self._message = value, message

    def __bool__(self) -> bool:
        return bool(self._value)

    def __int__(self) -> int:
        return int(self._value)

    def __hash__(self) -> int:
        return hash(self._value)

    def __repr__(self) -> str:
        return repr(self._value)

    def __format__(self, specification: str) -> str:
        return format(self._value, specification)

    def __array__(self, *_args: object, **_options: object) -> NoReturn:
        raise UsageError(self._message)

    all = any = sum = mean = astype = nonzero = __invert__ = __array_function__ = __array__

    __eq__ = _define_operator(operator.eq)
    __ne__ = _define_operator(operator.ne)
    __lt__ = _define_operator(operator.lt)
    __le__ = _define_operator(operator.le)
    __gt__ = _define_operator(operator.gt)
    __ge__ = _define_operator(operator.ge)
    __add__ = __radd__ = _define_operator(operator.add)
    __and__ = __rand__ = _define_operator(operator.and_)
    __or__ = __ror__ = _define_operator(operator.or_)
    __xor__ = __rxor__ = _define_operator(operator.xor)


def compare(apply: Callable[[Any, Any], Any], array: Any, other: Any) -> Any:
    """Apply `operator.eq` or `operator.ne`."""
    truth = (array is other) == (apply is operator.eq)
    is_text = isinstance(other, str | bytes)
    if not isinstance(other, _VALUES) or (is_text and not _holds_text(array)):
        answer = NotImplemented
        if not issubclass(type(other), ArrayCore):  # an ndarray, proxy or matcher answers itself
            answer = getattr(type(other), f"__{apply.__name__}__")(other, array)
        if answer is not NotImplemented and type(answer) is not bool:
            return answer
        return _NoMask(
            truth if answer is NotImplemented else answer,
            f"cannot compare the elements of array {array.name!r}: it is compared with this "
            f"{type(other).__name__} by identity; use array[...] == other for a mask",
        )
    try:
        return apply(array.snapshot(), other)
    except (DSMError, OverflowError, TypeError, ValueError) as error:
        return _NoMask(truth, f"cannot compare the elements of array {array.name!r}: {error}")


def _holds_text(array: Any) -> bool:
    try:
        return array.dtype.kind in "SUV"
    except DSMError:  # it was deleted
        return False
