"""Pure functions that validate shapes and dtypes and compute tiles.

numpy is imported on first use, so programs without arrays start faster.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dsm_native._native.parsing import Count, as_integer
from dsm_native._native.values.dtypes import text_of
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    import numpy as np

TILE_BYTES = 256 << 10
TILE_BYTES_MAX = 1 << 20
PAGE_BYTES = 4096
DATA_BYTES_MAX = 1 << 46


@dataclass(frozen=True)
class Tile:
    """A tile's number, row index, assigned node and version.

    Use the index as in `np.asarray(array)[tile.index]` or `array.writing(tile.index)`.
    """

    number: int
    index: tuple[Any, ...]
    node: int
    version: int


def checked_shape(shape: Count | Iterable[Count]) -> tuple[int, ...]:
    try:
        given = tuple(shape) if isinstance(shape, Iterable) else (shape,)
        sizes = [size if (count := as_integer(size)) is None else count for size in given]
        checked = tuple(int(size) for size in sizes if size == int(size))
    except (TypeError, ValueError, OverflowError):
        raise UsageError(f"shape must be an int or a tuple of ints, not {shape!r}") from None
    if len(checked) != len(sizes) or any(size < 0 for size in checked):
        raise UsageError(f"shape must contain only non-negative ints, not {shape!r}")
    return checked


def checked_dtype(dtype: Any) -> np.dtype[Any]:
    import numpy as np

    found: np.dtype[Any] = np.dtype(dtype)
    if found.hasobject:
        raise UsageError(
            f"cannot share dtype {found}: it refers to objects of one process; use a "
            "fixed-size dtype"
        )
    if found.subdtype is not None or found.itemsize == 0:
        raise UsageError(f"dtype {found} is a subarray type; put its dimensions into the shape")
    if text_of(found) is None:
        raise UsageError(
            f"cannot share dtype {found!r}: other processes would not see its custom type "
            "or metadata; use its base type and create a view"
        )
    return found


def geometry_of(
    shape: tuple[int, ...],
    dtype: np.dtype[Any],
    order: str,
    tile_rows: int | None,
    replicas: int,
    undo: bool,
) -> dict[str, Any]:
    data_bytes = math.prod(shape) * dtype.itemsize
    if data_bytes > DATA_BYTES_MAX:
        raise UsageError(
            f"{shape} of {dtype} takes {data_bytes:,} bytes, more than 64 TiB; "
            "use a smaller shape or dtype"
        )
    rows = rows_of(shape, order)
    row_bytes = data_bytes // rows if rows else dtype.itemsize
    if tile_rows is None:
        tile_rows = rows_of_tile(row_bytes)
    return {
        "shape": shape,
        "description": text_of(dtype),
        "data_bytes": data_bytes,
        "item_bytes": dtype.itemsize,
        "tile_bytes": max(1, tile_rows * row_bytes),
        "replicas": replicas,
        "undo": undo,
        "fortran": order == "F",
    }


def rows_of(shape: tuple[int, ...], order: str) -> int:
    if not shape:
        return 1
    return shape[-1] if order == "F" else shape[0]


def rows_of_tile(row_bytes: int) -> int:
    """Return the row count for a tile of about TILE_BYTES, in whole pages if possible."""
    count = max(1, round(TILE_BYTES / row_bytes)) if row_bytes else 1
    page_multiple = PAGE_BYTES // math.gcd(PAGE_BYTES, row_bytes or PAGE_BYTES)
    if page_multiple * row_bytes <= TILE_BYTES_MAX:
        count = max(1, round(count / page_multiple)) * page_multiple
    return count
