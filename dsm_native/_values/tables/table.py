"""The creation, export and pickling of a `HashTable`. Its calls are in `_native/hashtable/`.

A table's file has one extent, which covers only the header. Calls pass that extent by reference,
as for an array of `zeros`, and each process then maps the rest as far as the table has grown.
"""

from __future__ import annotations

import contextlib
import math
import pickle
import sys
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NoReturn, SupportsIndex, final

from dsm_native._native.hashtable.hash_table import HEADER_BYTES, TableCalls, TableMemory
from dsm_native._native.parsing import Count, parse_count
from dsm_native._stored import stably_named
from dsm_native._values.arrays.memory_files import Extent, create_growing_extent, owner_reducers
from dsm_native._values.arrays.shared_views import prepare_sending
from dsm_native._values.arrays.worker_imports import refuse_during_import
from dsm_native.exceptions import ArgumentTypeError, KeyTypeError

if TYPE_CHECKING:
    from numpy.typing import NDArray

_KEY_TYPES = "str", "bytes", "int64", "uint64"
_VALUE_TYPES = "int64", "float64"
_OTHER_NAMES = {"int": "int64", "float": "float64"}


def _name_type(kind: Any, argument: str, choices: tuple[str, ...]) -> str:
    numpy = sys.modules.get("numpy")
    name = kind
    if kind in (str, bytes, int, float) and isinstance(kind, type):
        name = kind.__name__
    elif numpy and isinstance(kind, numpy.dtype | type):
        with contextlib.suppress(TypeError):  # an abstract class, such as `numpy.integer`
            dtype = numpy.dtype(kind)
            name = {"U": "str", "T": "str", "S": "bytes"}.get(dtype.kind, dtype.name)
    if not isinstance(name, str) or (name := _OTHER_NAMES.get(name, name)) not in choices:
        raise ArgumentTypeError(
            f"cannot create a HashTable with {argument}={kind!r}; choose from {', '.join(choices)}"
        )
    return name


@final
class HashTable(TableCalls):
    """A table from keys to numbers in shared memory, which processes update in batches.

    The table needs no cluster and no cleanup, and grows as needed. Tasks, actors, initializers and
    processes get it by reference. Any other pickle is a read-only copy.

    A *batch* is an iterable, a numpy array, or a column of pandas, polars or Arrow. A call raises
    before its first change if an item cannot be converted exactly. Each key's change is atomic. A
    killed call may have applied a part of its batch, and a read of many keys is no snapshot.

    Args:
        key_type: `str`, `bytes`, "int64" or "uint64". `int` and numpy's dtypes name them too.
        value_type: "int64" or "float64", or `int` or `float`.

    Raises:
        UsageError: If a type is none of those, or a worker makes the call while it imports a
            module.
    """

    __slots__ = "__weakref__", "_extent", "_types"

    def __init__(self, key_type: Any, value_type: Any = "int64") -> None:
        key_name = _name_type(key_type, "key_type", _KEY_TYPES)
        value_name = _name_type(value_type, "value_type", _VALUE_TYPES)
        refuse_during_import("HashTable()", "table")
        self._open(_create_extent(key_name, value_name), key_name, value_name, False)

    def __init_subclass__(cls) -> NoReturn:
        raise ArgumentTypeError("cannot subclass HashTable; keep a table in an attribute instead")

    def _open(self, extent: Extent, key_type: str, value_type: str, is_read_only: bool) -> None:
        prepare_sending(is_frozen=True)  # a table needs no reducers of arrays
        self._attach(_map_table(extent), key_type, value_type, is_read_only)
        self._extent, self._types = extent, (key_type, value_type)

    def __repr__(self) -> str:
        state = "read-only " * self._is_read_only
        return f"<{state}HashTable of {len(self):,} {self._types[0]} keys to {self._types[1]}>"

    def __iter__(self) -> NoReturn:
        raise ArgumentTypeError("cannot iterate over a HashTable; call to_numpy() or most_common()")

    __reversed__ = __iter__

    def most_common(self, n: Count | None = None) -> list[tuple[Any, Any]]:
        """Return the `n` keys with the largest values, or all, as pairs of key and value.

        The largest value comes first, and NaN last. Equal values are in the order of their keys.
        """
        limit = None if n is None else min(max(parse_count("n", n), 0), sys.maxsize)
        if limit == 0:
            return []
        keys, strings, values = self._list_columns(limit or 0)
        numbers = memoryview(values).cast("d" if self._types[1] == "float64" else "q").tolist()
        pairs = sorted(zip(self._decode_keys(keys, strings), numbers, strict=True))
        ranked = [pair for pair in pairs if not math.isnan(pair[1])]
        ranked.sort(key=itemgetter(1), reverse=True)
        return [*ranked, *(pair for pair in pairs if math.isnan(pair[1]))][:limit]

    def to_numpy(self) -> tuple[NDArray[Any], NDArray[Any]]:
        """Return the keys and the values as two aligned arrays, in no particular order.

        The arrays are private copies. Text and bytes are objects.
        """
        import numpy as np

        key_type, value_type = self._types
        keys, strings, values = self._list_columns()
        if key_type in ("str", "bytes"):
            objects = self._decode_keys(keys, strings)
            return np.fromiter(objects, object, len(objects)), np.frombuffer(values, value_type)
        return np.frombuffer(keys, key_type), np.frombuffer(values, value_type)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Export a copy with the columns `key` and `value`. It needs pyarrow."""
        import pyarrow as pa

        key_type, value_type = self._types
        keys, strings, values = map(pa.py_buffer, self._list_columns())
        kind = {"str": pa.large_string(), "bytes": pa.large_binary()}.get(key_type)
        buffers = [None, keys] if kind is None else [None, keys, strings]
        count = values.size // 8
        column = pa.Array.from_buffers(kind or pa.type_for_alias(key_type), count, buffers)
        try:
            column.validate(full=key_type == "str")
        except pa.ArrowInvalid:
            raise KeyTypeError(
                "cannot export a HashTable to Arrow: a key has a lone surrogate, which is not "
                "UTF-8; use to_numpy(), or a table with bytes keys"
            ) from None
        numbers = pa.Array.from_buffers(pa.type_for_alias(value_type), count, [None, values])
        return pa.table({"key": column, "value": numbers}).__arrow_c_stream__(requested_schema)

    def copy(self) -> HashTable:
        """Return a separate, writable table with the same entries, which knows no `once`."""
        table = HashTable(*self._types)
        table._put_columns(*self._list_columns())
        return table

    def __copy__(self) -> HashTable:
        return self.copy()

    def __deepcopy__(self, memo: object) -> HashTable:
        return self.copy()

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        wrap = pickle.PickleBuffer if int(protocol) >= 5 else bytes
        return load_hash_table, (*self._types, *map(wrap, self._list_columns()))


def _create_extent(key_type: str, value_type: str) -> Extent:
    extent = create_growing_extent(HEADER_BYTES)
    _map_table(extent).create(key_type, value_type)
    return extent


def _map_table(extent: Extent) -> TableMemory:
    """Return the mappings of the table. A worker that retains the extent retains them too."""
    if extent.contents is None:
        extent.contents = TableMemory(extent.file.descriptor.number, extent.file)
    memory: TableMemory = extent.contents
    return memory


def _open_table(extent: Extent, key_type: str, value_type: str, is_read_only: bool) -> HashTable:
    table = HashTable.__new__(HashTable)
    table._open(extent, key_type, value_type, is_read_only)
    return table


@stably_named
def load_hash_table(key_type: str, value_type: str, *columns: Any) -> HashTable:
    """Unpickle a read-only copy. docs/formats.md describes the three columns."""
    types = (
        _name_type(key_type, "key_type", _KEY_TYPES),
        _name_type(value_type, "value_type", _VALUE_TYPES),
    )
    extent = _create_extent(*types)
    _open_table(extent, *types, False)._put_columns(*(memoryview(one).cast("B") for one in columns))
    return _open_table(extent, *types, True)


def _refer(table: HashTable) -> tuple[Any, ...]:
    return _open_table, (table._extent, *table._types, table._is_read_only)


owner_reducers[HashTable] = _refer
