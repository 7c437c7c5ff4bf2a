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
        copied: The ids of the frames that have data in common with an earlier one, each with the
            ids of its arrays.
    """

    def __init__(self, lists: Iterable[list[Any]]) -> None:
        self.internals: list[Any] = []
        self.copied: dict[int, frozenset[int]] = {}
        self._columns: dict[frozenset[int], Any] = {}  # the one copy for all series of those arrays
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
                self.copied[id(frame)] = frozenset(data)
            seen |= data

    def reduce(self, value: Any) -> Any:
        """Return the reduction of a frame that needs its own data, or None."""
        if (data := self.copied.get(id(value))) is None:
            return None
        if value.ndim > 1 or int(sys.modules["pandas"].__version__.partition(".")[0]) < 3:
            return operator.getitem, ([value.copy()], 0)
        if data not in self._columns:
            self._columns[data] = value.copy()
        flag = value.flags.allows_duplicate_labels
        return _copy_lazily, (self._columns[data], value.index, value.name, value.attrs, flag)


def _copy_lazily(column: Any, index: Any, name: Any, attrs: Any, allows_duplicates: bool) -> Any:
    """Return a series with the column's data, which pandas 3 copies before a write."""
    series = column.copy(deep=False)
    series.flags.allows_duplicate_labels = True
    series.index, series.name, series.attrs = index, name, attrs
    series.flags.allows_duplicate_labels = allows_duplicates
    return series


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
