"""The operators of a named array for which Python's default would differ from numpy in silence.

Without them, `==` would compare identities, `+=` would bind the name to a private result, and `int`
would parse the elements as text. The other operators raise TypeError, or numpy applies them to the
raw memory. An `Array` is also a handle, so it stays hashable, and a list finds it by identity.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

from dsm_native.exceptions import UsageError


def _define_update(apply: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    def update(self: Any, other: Any) -> Any:
        """Update the elements in one write block."""
        with self.writing() as block:
            apply(block, other)
        return self

    return update


class ArrayOperators:
    """A base class of `Array`."""

    __slots__ = ()
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> Any:
        """Compare the elements of a snapshot."""
        from dsm_native._store.arrays.comparisons import compare

        return compare(operator.eq, self, other)

    def __ne__(self, other: object) -> Any:
        """Compare the elements of a snapshot."""
        from dsm_native._store.arrays.comparisons import compare

        return compare(operator.ne, self, other)

    def __bool__(self: Any) -> bool:
        if self.size == 1:
            raise UsageError(
                f"cannot test the truth of array {self.name!r}: that could mean its only element "
                "or the handle; test array[...].item(), or `array is not None`"
            )
        return len(self) > 0

    def __int__(self: Any) -> int:
        return int(self.snapshot())

    def __float__(self: Any) -> float:
        return float(self.snapshot())

    def __contains__(self: Any, value: object) -> bool:
        return value in self.snapshot()

    def __setattr__(self: Any, name: str, value: object) -> None:
        if name in ("flat", "real", "imag"):
            with self.writing() as block:
                setattr(block, name, value)
        else:
            object.__setattr__(self, name, value)

    __iadd__ = _define_update(operator.iadd)
    __isub__ = _define_update(operator.isub)
    __imul__ = _define_update(operator.imul)
    __imatmul__ = _define_update(operator.imatmul)
    __itruediv__ = _define_update(operator.itruediv)
    __ifloordiv__ = _define_update(operator.ifloordiv)
    __imod__ = _define_update(operator.imod)
    __ipow__ = _define_update(operator.ipow)
    __ilshift__ = _define_update(operator.ilshift)
    __irshift__ = _define_update(operator.irshift)
    __iand__ = _define_update(operator.iand)
    __ior__ = _define_update(operator.ior)
    __ixor__ = _define_update(operator.ixor)
