"""Keeps the data of pandas objects apart when they are pickled.

A frame and its lazy copies hold the same arrays, and pandas copies those before a write. A pickle
loses the record of that. If the copies still held one array, a write would change them all.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Iterable
from typing import Any

from dsm_native._native.tasks.object_graph import select_instances
from dsm_native.shipping.sharing import list_within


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
        arrays = sys.modules["numpy"].ndarray, pandas.api.extensions.ExtensionArray
        frames = {id(one): one for listed in lists for one in select_instances(listed, kinds)}
        seen: set[int] = set()
        for frame in frames.values():
            within = list_within(frame, object)
            self.internals += [
                one
                for one in within
                if isinstance(one, arrays)
                or (str(type(one).__module__).startswith("pandas") and not isinstance(one, kinds))
            ]
            data = {*map(id, select_instances(within, arrays))}
            if common := data & seen:
                common.difference_update(map(id, list_within(frame.axes, arrays)))  # immutable
            if common:
                self.copied.add(id(frame))
            seen |= data

    def reduce(self, value: Any) -> Any:
        """Return the reduction of a frame that needs its own data, or None."""
        return (operator.getitem, ([value.copy()], 0)) if id(value) in self.copied else None
