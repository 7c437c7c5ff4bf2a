"""Converts the numbers and arrays of a batch without a loss, or raises.

A *type* is one of the names "str", "bytes", "int64", "uint64" and "float64". Only an array imports
numpy, so a program that passes lists starts sooner.
"""

from __future__ import annotations

import operator
import reprlib
from collections.abc import Iterable, Mapping

from dsm_native.exceptions import (
    ArgumentTypeError,
    CounterOverflowError,
    DSMError,
    KeyTypeError,
    UsageError,
    ValueTypeError,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_RANGES = {"int64": range(-(2**63), 2**63), "uint64": range(2**64)}
_STRINGS = str, bytes, bytearray


def refuse_item(item: object, kind: str, is_key: bool) -> DSMError:
    """Return the error for an item that is not exactly of a table's type."""
    error, role = (KeyTypeError, "key") if is_key else (ValueTypeError, "value")
    shown = "a null" if item is None else f"the {type(item).__name__} {reprlib.repr(item)}"
    return error(
        f"cannot use {shown} as a {role} of a HashTable with {kind} {role}s; convert or remove "
        "such items first. Nothing was changed"
    )


def _refuse_batch(batch: object, is_key: bool, remedy: str) -> DSMError:
    return ArgumentTypeError(
        f"cannot use this {type(batch).__name__} as the {'keys' if is_key else 'values'} of a "
        f"HashTable; {remedy}. Nothing was changed"
    )


def refuse_column(batch: object, kind: str, is_key: bool) -> DSMError:
    """Return the error for an array with several columns, or with items of another type."""
    found = getattr(batch, "type", None) if is_arrow(batch) else None
    found = found or getattr(batch, "dtype", None)
    cast = f", such as a cast of this {found}" if found else ""
    return _refuse_batch(batch, is_key, f"pass one flat column of {kind}{cast}")


def convert_number(item: Any, kind: str, is_key: bool) -> int | float:
    """Return the `int` or `float` that equals an item."""
    try:
        if getattr(getattr(item, "dtype", None), "kind", "") in ("m", "M", "c"):
            raise TypeError
        plain = item.item() if getattr(item, "ndim", None) == 0 else item
        if hasattr(plain, "__len__") or getattr(item, "mask", False):
            raise TypeError
        if hasattr(plain, "__index__") and not hasattr(plain, "dtype"):
            plain = operator.index(plain)
        number = float(plain) if kind == "float64" else int(plain)
        is_exact = number == plain or (number != number and bool(plain != plain))
    except (TypeError, ValueError, ArithmeticError):
        is_exact = False
    if not is_exact:
        raise refuse_item(item, kind, is_key)
    if kind in _RANGES and number not in _RANGES[kind]:
        error, role = (UsageError, "key") if is_key else (CounterOverflowError, "value")
        raise error(
            f"cannot use a {role} of {int(number).bit_length()} bits"
            f"{' and a minus sign' * (number < 0)} in a HashTable: it is outside the range of "
            f"{kind}. Nothing was changed"
        )
    return number


def is_single_value(values: Any) -> bool:
    """Return whether the argument is one value for all keys."""
    if isinstance(values, _STRINGS) or getattr(values, "ndim", None) == 0:
        return True
    return not (isinstance(values, Iterable) or is_arrow(values) or hasattr(values, "__array__"))


def is_arrow(batch: Any) -> bool:
    """Return whether an object can export Arrow data."""
    return hasattr(batch, "__arrow_c_array__") or hasattr(batch, "__arrow_c_stream__")


def prepare_batch(batch: Any, kind: str, is_key: bool) -> Any:
    """Return an array of exactly that type, an exporter of Arrow data, or another iterable."""
    if isinstance(batch, Mapping):
        raise _refuse_batch(batch, is_key, "pass its keys() and its values() separately")
    if is_single_value(batch):
        raise _refuse_batch(batch, is_key, "a call takes many keys, so put a single one in a list")
    is_pandas = type(batch).__module__.partition(".")[0] == "pandas" or hasattr(batch, "iloc")
    if len(getattr(batch, "shape", ())) > 1 or (is_pandas and not hasattr(batch, "isna")):
        raise refuse_column(batch, kind, is_key)
    if is_pandas:
        batch = _unwrap_pandas(batch, kind, is_key)
    if is_arrow(batch) or not hasattr(batch, "__array__"):
        return batch
    import numpy as np

    if hasattr(batch, "mask") and isinstance(batch, np.ma.MaskedArray) and np.ma.is_masked(batch):
        raise refuse_item(None, kind, is_key)
    try:
        array = np.asarray(batch)
    except (TypeError, RuntimeError) as error:  # such as a tensor that requires a gradient
        raise _refuse_batch(batch, is_key, f"numpy cannot read it ({error})") from None
    if not array.size:
        return []
    if array.dtype.kind in "OUST":
        return array.tolist()
    return convert_array(array, kind, is_key)


def _unwrap_pandas(column: Any, kind: str, is_key: bool) -> Any:
    """Return a column's own data, for which pandas needs no pyarrow."""
    import numpy as np

    if isinstance(column.dtype, np.dtype):
        if column.dtype.kind == "f" and column.isna().any():  # NaN is the null of such a column
            raise refuse_item(None, kind, is_key)
        return np.asarray(column)
    array = getattr(column, "array", column)
    if hasattr(array, "__arrow_array__") and getattr(column.dtype, "storage", "") == "pyarrow":
        return array.__arrow_array__()
    if array.isna().any():
        raise refuse_item(None, kind, is_key)
    return np.asarray(array, getattr(column.dtype, "numpy_dtype", None))


def convert_array(array: Any, kind: str, is_key: bool) -> Any:
    """Return a contiguous array of a numeric type with the same numbers."""
    import numpy as np

    if array.dtype.kind not in "biuf" or kind in ("str", "bytes"):
        raise refuse_item(array[0], kind, is_key)
    with np.errstate(all="ignore"):
        result = np.require(array, kind, ["C", "A"])
        # numpy calls the cast from int64 to float64 safe, although it rounds.
        if array.dtype.newbyteorder("=") == kind or (
            array.itemsize < 8 and np.can_cast(array.dtype, kind)
        ):
            return result
        # A cast at the ends of the range differs among CPUs, so those numbers are checked singly.
        magnitude = 2**53 if kind == "float64" else 2**63
        low = 0 if kind == "uint64" else -magnitude
        is_doubtful = (array < low) | (array >= magnitude) | (result != array)
    for index in np.flatnonzero(is_doubtful):
        convert_number(array[index], kind, is_key)
    return result


def _read_numbers(data: bytes, dtype: str, is_key: bool) -> Any:
    import numpy as np

    if dtype != "d16":
        return np.frombuffer(data, dtype)
    low, high = np.frombuffer(data, "i8").reshape(-1, 2).T
    if not high.any():
        return low.view("u8")
    for index in np.flatnonzero(high != low >> 63)[:1]:
        convert_number((int(high[index]) << 64) + int(low[index]) % 2**64, "int64", is_key)
    return low


def join_chunks(chunks: list[tuple[Any, ...]], kind: str, is_key: bool) -> Any:
    """Return one array, given the bytes and dtype of each chunk and of its dictionary, if any."""
    import numpy as np

    arrays = []
    for data, dtype, *dictionary in chunks:
        array = _read_numbers(data, dtype, is_key)
        if dictionary:
            array = _read_numbers(dictionary[0], dictionary[1], is_key)[array]
        arrays.append(convert_array(array, kind, is_key))
    return arrays[0] if len(arrays) == 1 else np.concatenate([np.empty(0, kind), *arrays])
