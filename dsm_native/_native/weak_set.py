"""A weak set that one thread may iterate over while others change it."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import TypeVar

Member = TypeVar("Member")


class WeakSet(weakref.WeakSet[Member]):  # noqa: TID251
    """Iterates over a copy. Before Python 3.14, even `list()` of the base class can raise."""

    data: set[weakref.ref[Member]]

    def __iter__(self) -> Iterator[Member]:
        for reference in list(self.data):  # one atomic call
            if (member := reference()) is not None:
                yield member

    def __reduce__(self) -> tuple[type, tuple[list[Member]]]:
        return type(self), (list(self),)  # as cloudpickle does for the base class only
