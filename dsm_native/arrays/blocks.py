"""The context managers that `Array.writing` and `Array.reading` return.

A block locks its tiles on entry and always releases them on exit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dsm_native._native.array import ArrayBlock
from dsm_native._native.parsing import Duration
from dsm_native._typing import defer_imports
from dsm_native.arrays.geometry import extent_of, keeping_axes
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    import numpy as np

    from dsm_native.arrays.array import Array
else:
    defer_imports(globals(), "Array np")


class _Block:
    """The context manager of an array block. It locks tiles on entry and releases them on exit."""

    def __init__(self, array: Array, index: Any, timeout: Duration | None) -> None:
        self._array = array
        self._index = keeping_axes(index)
        self._timeout = timeout
        self._block: ArrayBlock | None = None
        self._view: np.ndarray[Any, Any] | None = None

    def _open(self, writes: bool) -> np.ndarray[Any, Any]:
        if self._block is not None:
            raise UsageError(
                "a block can be used in only one `with` statement; call the method again for "
                "a new block"
            )
        while self._block is None:
            mapping, base = self._array._build()
            view: np.ndarray[Any, Any] = base[self._index]
            low, high = extent_of(view, base)
            self._block = mapping.begin(low, high, writes, self._timeout)
        view.flags.writeable = writes
        self._view = view
        return view

    def _ended(self) -> ArrayBlock:
        assert self._block is not None
        assert self._view is not None
        # A view that outlives the block becomes read-only. Further changes need another block.
        self._view.flags.writeable = False
        return self._block


class Writing(_Block):
    """A write block. See `Array.writing`."""

    def __enter__(self) -> np.ndarray[Any, Any]:
        return self._open(True)

    def __exit__(self, kind: object, *exception: object) -> None:
        block = self._ended()
        if kind is None or not self._array.undo:
            block.publish()
        else:
            block.restore()


class Reading(_Block):
    """A read block. See `Array.reading`."""

    def __enter__(self) -> np.ndarray[Any, Any]:
        return self._open(False)

    def __exit__(self, *exception: object) -> None:
        self._ended().cancel()
