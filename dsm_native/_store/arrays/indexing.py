"""Splits a numpy index into the rows that a block must cover and an index within those rows."""

from __future__ import annotations

import math
from typing import Any

from dsm_native._native.arrays.array import ArrayCore

RUN_COST_BYTES = 23  # starting a run takes about as long as copying these to new memory


def split_index(index: Any, shape: tuple[int, ...], axis: int) -> tuple[Any, Any]:
    """Return a basic index and a second one, so that `array[first][second]` is `array[index]`.

    Args:
        index: Any index that numpy accepts. numpy reports an invalid one when it is applied.
        shape: The shape of the array.
        axis: The axis of its rows, 0 or -1.
    """
    import numpy as np

    parts = list(index) if isinstance(index, tuple) else [index]
    if all(map(_is_basic, parts)):
        return index, ... if Ellipsis in parts else ()
    if any(isinstance(part, ArrayCore) for part in parts):  # another process may change it
        parts = [np.array(part) if isinstance(part, ArrayCore) else part for part in parts]
        index = tuple(parts)
    if not shape or isinstance(index, str):
        return ..., index
    has_ellipsis = any(part is ... for part in parts)
    if axis and not has_ellipsis and sum(map(_count_axes, parts)) != len(shape):
        return ..., index
    part, length = parts[axis], shape[axis]
    if isinstance(part, slice):
        rows, parts[axis] = part, slice(None)
    else:
        numbers = np.asarray(part)
        if numbers.dtype == bool and numbers.shape == (length,):
            numbers = np.flatnonzero(numbers)
        if numbers.dtype.kind not in "iu" or not numbers.size:
            return ..., index
        if not -length <= int(numbers.min()) <= int(numbers.max()) < length:
            return ..., index
        numbers = numbers.astype(np.intp) % length
        rows = slice(int(numbers.min()), int(numbers.max()) + 1)
        parts[axis] = numbers - rows.start
    return (..., rows) if axis else rows, tuple(parts)


def find_runs(view: Any) -> tuple[int, int]:
    """Return a period and a width. The view lies in the first `width` of every `period` bytes.

    Both are 0 if a copy of these runs would not be faster than one of the view's whole range.
    """
    axes = zip(view.strides, view.shape, strict=True)
    steps = sorted((abs(stride), length) for stride, length in axes if length > 1)
    best, lowest_share, width = (0, 0), 1.0, view.itemsize
    for position, (stride, length) in enumerate(steps):
        period = math.gcd(*(outer for outer, _ in steps[position:]))
        if (share := (width + RUN_COST_BYTES) / period) < lowest_share:
            best, lowest_share = (period, width), share
        width += stride * (length - 1)
    return best


def close_gaps(distance: int, period: int, width: int) -> int:
    """Convert a distance in bytes between elements to that in a copy of the runs."""
    runs, rest = divmod(abs(distance), period)
    return (runs * width + rest) * (-1 if distance < 0 else 1)


def _is_basic(part: Any) -> bool:
    import numpy as np

    return type(part) in (int, slice) or part is None or part is ... or isinstance(part, np.integer)


def _count_axes(part: Any) -> int:
    import numpy as np

    mask = np.asarray(part)
    return mask.ndim if mask.dtype == bool else int(part is not None)
