"""Keeps the data of pandas objects apart when they are pickled.

A frame and its lazy copies hold the same arrays, and pandas copies those before a write. A pickle
loses the record of that. If the copies still held one array, a write would change them all.
"""

from __future__ import annotations

import gc
import operator
import sys
from collections.abc import Iterable
from typing import Any

from dsm_native._native.tasks.object_graph import select_instances


class FrameInternals:
    """Examines the frames and series in some lists of objects.

    Attributes:
        internals: The objects within them that no other value may share.
        copied: The ids of those that have data in common with an earlier one.
    """

    def __init__(self, lists: Iterable[list[Any]]) -> None:
        self.internals: list[Any] = []
        self.copied: set[int] = set()
        pandas = sys.modules.get("pandas")
        if pandas is None or not hasattr(pandas, "DataFrame"):
            return
        kinds = pandas.DataFrame, pandas.Series
        frames = {id(one): one for listed in lists for one in select_instances(listed, kinds)}
        ndarray, seen = sys.modules["numpy"].ndarray, set[int]()
        for frame in frames.values():
            within = _list_internals([frame], ndarray, (*kinds, pandas.Index))
            self.internals += within + _list_internals(frame.axes, ndarray, kinds) + frame.axes
            arrays = select_instances(within, (ndarray, pandas.api.extensions.ExtensionArray))
            data = {id(array) for array in arrays if len(frame) in array.shape}
            if type(frame) in kinds and not seen.isdisjoint(data):  # `copy` may drop a subclass
                self.copied.add(id(frame))
            seen |= data

    def reduce(self, value: Any) -> Any:
        """Return the reduction of a frame that needs its own data, or None."""
        return (operator.getitem, ([value.copy()], 0)) if id(value) in self.copied else None


def _list_internals(roots: list[Any], ndarray: type, ends: tuple[type, ...]) -> list[Any]:
    """Return the arrays and the objects of pandas below the roots, except those of the `ends`."""
    found, waiting = {}, [*roots]
    while waiting:
        owner = waiting.pop()
        for part in (*gc.get_referents(owner), *getattr(owner, "__dict__", {}).values()):
            kind = type(part)
            is_inner = kind is tuple or str(kind.__module__).startswith("pandas")
            if id(part) in found or issubclass(kind, (type, *ends)):
                continue
            if is_inner or kind is ndarray:
                found[id(part)] = part
            if is_inner:
                waiting.append(part)
    return [*found.values()]
