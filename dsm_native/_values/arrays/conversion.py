"""Converts the argument of `share` to a plain array, unless the conversion would lose something."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence, Set
from itertools import chain
from typing import Any

import numpy as np

from dsm_native.exceptions import UsageError

_REMEDY = (
    "to share it read-only, use dsm_native.freeze(value), or store it in a region and open it with "
    "region.view(key)"
)
_EXACT_INTEGER_MAX = 2**53  # in a float64


def convert_to_array(value: Any) -> np.ndarray[Any, Any]:
    """Return `np.asarray(value)`. Raise UsageError if that cannot be shared, or has a loss."""
    if _is_masked(value):
        raise UsageError(
            "cannot share a masked array: the result is a plain ndarray, which has no mask; "
            "share array.data and numpy.ma.getmaskarray(array), or array.filled()"
        )
    array, name = np.asarray(value), type(value).__name__
    if array.dtype.hasobject:
        raise UsageError(f"cannot share this {name}: {_explain_objects(value, array)}; {_REMEDY}")
    if array is not value and (loss := _find_loss(value, array)):
        raise UsageError(
            f"cannot share this {name}: it would become one plain array of dtype {array.dtype}, "
            f"{loss}; pass numpy.asarray(value) if that is intended, or, {_REMEDY}"
        )
    return array


def _is_masked(value: Any) -> bool:
    return isinstance(value, getattr(sys.modules.get("numpy.ma"), "MaskedArray", ()))


def _is_table(value: Any) -> bool:
    return hasattr(type(value), "columns") or hasattr(type(value), "colnames")  # of astropy


def _is_of_pandas(value: Any) -> bool:
    return hasattr(type(value), "axes") and hasattr(value, "iloc")


def _has_default_labels(value: Any) -> bool:
    """Return whether the labels of a pandas object are the positions of its elements."""
    return _is_of_pandas(value) and all(
        axis.name is None and np.array_equal(axis, np.arange(len(axis))) for axis in value.axes
    )


def _explain_objects(value: Any, array: Any) -> str:
    if hasattr(type(value), "nnz"):
        return "a sparse matrix consists of several arrays, which SciPy may sort in place"
    if _is_table(value):
        return "its columns hold text, objects or mixed types, which give an array of dtype object"
    if isinstance(value, Mapping | Set) or not (array.ndim or array is value):
        return "it is not an array, so numpy gives it dtype object"
    return (
        f"elements of dtype {array.dtype} refer to objects of one process; convert them to a "
        "fixed-size dtype, such as 'U20' for text"
    )


def _find_loss(value: Any, array: Any) -> str | None:
    if isinstance(value, Mapping):
        return "which has its keys and none of its values"
    if _is_table(value):
        is_uniform = _has_default_labels(value) and {*value.dtypes} == {array.dtype}
        return None if is_uniform else "without the labels and types of its columns"
    if isinstance(value, np.ndarray):
        has_state = object.__getstate__(value) and type(value) not in (np.memmap, np.matrix)
        return "without its attributes" if has_state else None
    if _is_of_pandas(value) and not _has_default_labels(value):
        return "without its index"
    if isinstance(getattr(value, "dims", None), tuple):  # of xarray
        return "without its dimensions, coordinates and attributes"
    if hasattr(type(value), "units"):  # of pint
        return "without its unit"
    if hasattr(type(value), "uncertainty"):  # an image or other NDData of astropy
        return "without its unit, mask and metadata"
    if _has_items(type(value)):
        return _find_loss_in_items(value, array)
    # A column of pandas or polars has `dtype`, and one of Arrow has `type`.
    declared = getattr(value, "dtype", getattr(value, "type", None))
    declared = getattr(getattr(declared, "categories", None), "dtype", declared)
    declared = getattr(declared, "value_type", declared)  # of Arrow's categories
    if array.ndim > 1 and isinstance(getattr(declared, "fields", None), list):  # a struct of polars
        return "without the names and types of its fields, so large integers may be rounded"
    if array.dtype.kind == "f" and re.match(r"(array\()?u?int", str(declared).lower()):
        return "in which missing values are NaN, and large integers may be rounded"
    if getattr(declared, "tz", None) or getattr(declared, "time_zone", None):
        return "without its time zone"
    return None


def _has_items(kind: type) -> bool:
    """Return whether numpy converts the items of this type one by one."""
    return issubclass(kind, Sequence) and not issubclass(kind, str | bytes | memoryview)


def _find_loss_in_rows(rows: Any, array: Any) -> str | None:
    """Check the containers at each depth. Only nested sequences have further rows."""
    for depth in range(1, array.ndim):
        if depth > 1:
            rows = [*chain.from_iterable(row for row in rows if _has_items(type(row)))]
        kinds = {kind for kind in set(map(type, rows)) if not _has_items(kind)} - {np.ndarray}
        for row in rows if kinds else ():
            if _is_masked(row):
                return "without the masks of its items"
            if type(row) in kinds and (loss := _find_loss(row, np.asarray(row))):
                return loss
    return None


def _find_loss_in_items(items: Any, array: Any) -> str | None:
    if loss := _find_loss_in_rows(items, array):
        return loss
    if array.dtype.kind in "SU" and (np.array(items, object) != array.astype(object)).any():
        return "which changes some items, for example numbers into text"
    if array.dtype in (np.float64, np.complex128):
        is_large = (array.real >= _EXACT_INTEGER_MAX) | (array.real <= -_EXACT_INTEGER_MAX)
        is_large &= np.isfinite(array)
        if is_large.any() and any(
            int(item.real) != float(item.real) for item in np.array(items, object)[is_large]
        ):
            return "which rounds its large integers"
    return None
