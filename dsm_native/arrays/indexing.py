"""Splits a numpy index into the rows that a block must cover and an index within those rows."""

from __future__ import annotations

from typing import Any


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


def _is_basic(part: Any) -> bool:
    import numpy as np

    return type(part) in (int, slice) or part is None or part is ... or isinstance(part, np.integer)


def _count_axes(part: Any) -> int:
    import numpy as np

    mask = np.asarray(part)
    return mask.ndim if mask.dtype == bool else int(part is not None)
