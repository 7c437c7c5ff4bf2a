"""Pickles the shared columns of Arrow, pandas and polars by reference, for shared_views.py.

The usual reducers of these types compact or serialize a column first, which would copy it.
"""

from __future__ import annotations

import sys
from typing import Any

from dsm_native._native import containers, upstream
from dsm_native._values.arrays.memory_files import Extent, find_extent


def refer_to_columns(value: Any) -> Any:
    """Reduce an object that has shared Arrow buffers. Return NotImplemented for any other."""
    pyarrow = upstream.find_imported("pyarrow")
    if not hasattr(pyarrow, "ChunkedArray"):
        return NotImplemented
    kind = type(value)
    if kind is pyarrow.Buffer and (extent := _find_buffer(value)):
        return _open_buffer, (extent, value.address - extent.address, value.size, value.is_mutable)
    if issubclass(kind, pyarrow.Array) and _is_shared(value):
        return value.__reduce__()
    if issubclass(kind, getattr(sys.modules.get("pandas.arrays"), "ArrowExtensionArray", ())):
        column = value.__arrow_array__()
        if any(map(_is_shared, column.chunks)):
            return value.dtype.__from_arrow__, (column,)
    if str(kind.__module__).startswith("polars.") and kind in (table := containers.reducers(False)):
        frame = value.to_frame() if kind.__name__ == "Series" else value
        arrow = containers.convert_frame(frame)
        if arrow is not None and any(_is_shared(part) for it in arrow for part in it.chunks):
            return table[kind](value)
    return NotImplemented


def _find_buffer(buffer: Any) -> Extent | None:
    return find_extent(buffer.address) if buffer is not None and buffer.size else None


def _is_shared(array: Any) -> bool:
    return len(array) > 0 and any(map(_find_buffer, array.buffers()))


def _open_buffer(extent: Extent, offset: int, size: int, is_mutable: bool) -> Any:
    import pyarrow

    view = extent.view(offset, size)
    return pyarrow.py_buffer(view if is_mutable else view.toreadonly())
