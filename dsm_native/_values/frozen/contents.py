"""Reads arrays, frames and the other containers of libraries as built-in data, for a fingerprint.

Shared memory is live, and does not count. A mapped file counts by its inode, size and time, and is
not read. This module imports no library that the program has not imported itself.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from dsm_native._native.arrays.files import find_address
from dsm_native._native.frozen.frozen import View, hash_bytes, locate_view
from dsm_native._native.lifetime.proc import MapEntry, list_mappings
from dsm_native._values.frozen.plain_data import LIVE
from dsm_native._values.frozen.program import FIELD_SETTINGS

_SAMPLE_ITEMS, _CHUNK_ITEMS = 128, 1 << 16
_HEADER_BYTES = 64  # of a frozen image


class Reader:
    """Reads the contents of the objects of one fingerprint.

    Args:
        limit: The most objects of one container that are read in full, or 0 for all.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._mappings: list[MapEntry] | None = None
        self._hashes: dict[int, tuple[Any, int]] = {}  # by the identity of an array, with it
        self.bytes_read = 0

    def read(self, value: Any, base: tuple[str, str]) -> Any:
        """Return the contents of an object whose class has a base in `READABLE`, or LIVE."""
        return _READERS[base](self, value)

    def _sample(self, length: int, weight: int = 1) -> range | None:
        is_large = self._limit and length * weight > self._limit
        return range(0, length, max(length // _SAMPLE_ITEMS, 1)) if is_large else None

    def _identify_memory(self, address: int, is_writable: bool) -> Any:
        """Return the identity of a mapped file, LIVE for shared memory, or else None."""
        if self._mappings is None:
            self._mappings = []
            with suppress(OSError):
                self._mappings = list_mappings(" /")
        for it in self._mappings:
            if 0 <= address - it.start < it.size:
                if it.path.startswith(("/memfd:", "/dev/", "/SYSV")):
                    return LIVE if is_writable and it.access.endswith("s") else None
                place = it.inode, it.offset + address - it.start
                with suppress(OSError):  # the file has been replaced
                    if (status := os.stat(it.path)).st_ino == it.inode:
                        return place, status.st_size, status.st_mtime_ns
                return place
        return None

    def _read_array(self, array: Any) -> Any:
        numpy = sys.modules["numpy"]
        mask = getattr(array, "mask", None) if type(array).__name__ == "MaskedArray" else None
        plain = owner = numpy.asarray(array)
        while issubclass(type(owner.base), numpy.ndarray):
            owner = owner.base
        if owner.base is not None and plain.size:
            address = plain.__array_interface__["data"][0]
            if found := self._identify_memory(address, owner.flags.writeable):
                return LIVE if found is LIVE else (found, plain.strides, *_describe_shape(plain))
        return *_describe_shape(plain), self._read_elements(plain, array), mask

    def _read_elements(self, array: Any, original: Any = None) -> Any:
        if array.dtype.names:  # the bytes between the fields are undefined
            return [self._read_elements(array[name]) for name in array.dtype.names]
        if array.dtype.hasobject:
            sample = self._sample(array.size)
            return (array.flat[:: sample.step] if sample else array.ravel()).tolist()
        if (known := self._hashes.get(id(original))) is not None:
            return known[1]
        code, flat = 0, array.reshape(-1) if array.flags.c_contiguous else array.flat
        for start in range(0, array.size if array.itemsize else 0, _CHUNK_ITEMS):
            code = hash_bytes(flat[start : start + _CHUNK_ITEMS].view("u1"), code)
        self.bytes_read += array.nbytes
        if original is not None and array.base is None:
            self._hashes[id(original)] = original, code
        return code

    def _read_tensor(self, tensor: Any) -> Any:
        from dsm_native._base.value_digest import is_dense_tensor

        if not is_dense_tensor(tensor):
            return None
        traits = str(tensor.dtype), (*tensor.shape,)
        if tensor.is_cpu and (found := self._identify_memory(tensor.data_ptr(), True)):
            return LIVE if found is LIVE else (found, tensor.stride(), traits)
        flat = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous().view(-1)
        data = flat.as_strided(flat.shape, (1,)).view(sys.modules["torch"].uint8)
        return traits, self._read_elements(data.numpy())

    def _read_buffer(self, value: Any) -> Any:
        with memoryview(value) as view:
            if found := self._identify_memory(find_address(view), not view.readonly):
                return LIVE if found is LIVE else (found, view.shape)
            self.bytes_read += view.nbytes
            return view.format, view.shape, hash_bytes(view if view.c_contiguous else bytes(view))

    def _read_view(self, view: Any) -> Any:
        image, *place = locate_view(view)[0][:5]
        if image.path is not None:  # each build has a random seed, which also identifies its copies
            return bytes(image.memory[:_HEADER_BYTES]), place
        is_dict = isinstance(view, dict)
        first = next(iter(view.values() if is_dict else view), None)
        weight = 1 + (len(first) if isinstance(first, View | tuple) else 0)
        if isinstance(view, set | frozenset) or not (sample := self._sample(len(view), weight)):
            return view.copy()
        if not is_dict:
            return len(view), [view[it] for it in sample]
        return len(view), [(key, view[key]) for at, key in enumerate(view) if at in sample]

    def _read_rows(self, column: Any, convert: Callable[[Any], Any]) -> Any:
        sample = self._sample(len(column))
        return len(column), [column[it] for it in sample] if sample else convert(column)

    def _read_pandas_column(self, column: Any) -> Any:
        kind, name = column.dtype, type(column).__name__
        if name == "MultiIndex":
            return [column.get_level_values(it) for it in range(column.nlevels)]
        if name == "RangeIndex":
            contents: Any = column.start, column.stop, column.step
        elif isinstance(kind, sys.modules["numpy"].dtype):
            contents = column.to_numpy()
        elif kind.name == "category":
            contents = column.array.codes, kind.categories, kind.ordered
        elif type(kind).__name__ == "DatetimeTZDtype":
            contents = column.array.tz_convert(None).to_numpy()
        elif kind.kind in "biuf" and hasattr(kind, "numpy_dtype"):
            zero = kind.numpy_dtype.type(0)
            contents = column.array.isna(), column.array.to_numpy(type(zero), na_value=zero)
        else:
            contents = self._read_rows(column.array, lambda it: it.tolist())
        return column.name, str(kind), contents

    def _read_series(self, series: Any) -> Any:
        return series.index, self._read_pandas_column(series)

    def _read_frame(self, frame: Any) -> Any:
        return frame.index, frame.columns, [self._read_pandas_column(it) for _, it in frame.items()]

    def _read_polars_column(self, column: Any) -> Any:
        kind = column.dtype
        is_numeric = (kind.is_integer() or kind.is_float()) and "128" not in str(kind)
        if is_numeric and not column.null_count() and "numpy" in sys.modules:
            return column.name, str(kind), column.to_numpy()
        return column.name, str(kind), self._read_rows(column, lambda it: it.to_list())

    def _read_arrow_column(self, column: Any) -> Any:
        sample = self._sample(len(column))
        values = [column[it].as_py() for it in sample] if sample else column.to_pylist()
        return str(column.type), len(column), values


def _describe_shape(array: Any) -> tuple[Any, ...]:
    return str(array.dtype), array.shape


def _read_sections(_: Reader, parser: Any) -> Any:
    return parser.defaults(), [(it, parser.items(it, raw=True)) for it in parser.sections()]


def _read_sparse(_: Reader, matrix: Any) -> Any:
    names = "format", "shape", "data", "indices", "indptr", "coords", "offsets", "rows"
    return [getattr(matrix, name, None) for name in names]


def _read_xarray_variable(_: Reader, variable: Any) -> Any:
    """The public `data` would load a variable that is still in its file."""
    is_index = type(variable).__name__ == "IndexVariable"
    return variable.dims, variable.attrs, variable.to_index() if is_index else variable._data


_READERS: dict[tuple[str, str], Callable[[Reader, Any], Any]] = {
    ("array", "array"): Reader._read_buffer,
    ("builtins", "bytearray"): Reader._read_buffer,
    ("builtins", "dict_items"): lambda _, it: [*it],
    ("builtins", "dict_keys"): lambda _, it: [*it],
    ("builtins", "dict_values"): lambda _, it: [*it],
    ("builtins", "memoryview"): Reader._read_buffer,
    ("collections", "deque"): lambda _, it: [*sys.modules["collections"].deque.__iter__(it)],
    ("configparser", "RawConfigParser"): _read_sections,
    ("configparser", "SectionProxy"): lambda _, it: it.parser.items(it.name, raw=True),
    ("dsm_native", "View"): Reader._read_view,
    ("mmap", "mmap"): Reader._read_buffer,
    ("numpy", "ndarray"): Reader._read_array,
    ("omegaconf", "Container"): lambda _, it: sys.modules["omegaconf"].OmegaConf.to_container(it),
    ("pandas", "CategoricalDtype"): lambda _, it: (it.categories, it.ordered),
    ("pandas", "DataFrame"): Reader._read_frame,
    ("pandas", "ExtensionArray"): lambda _, it: sys.modules["pandas"].Series(it, copy=False),
    ("pandas", "Index"): Reader._read_pandas_column,
    ("pandas", "Series"): Reader._read_series,
    ("polars", "DataFrame"): lambda _, it: it.get_columns(),
    ("polars", "Series"): Reader._read_polars_column,
    ("pyarrow", "Array"): Reader._read_arrow_column,
    ("pyarrow", "ChunkedArray"): Reader._read_arrow_column,
    ("pyarrow", "RecordBatch"): lambda _, it: (it.column_names, it.columns),
    ("pyarrow", "Table"): lambda _, it: (it.column_names, it.columns),
    ("pydantic", "FieldInfo"): lambda _, it: [
        getattr(it, name, None) for name in (*FIELD_SETTINGS, "annotation")
    ],
    ("scipy", "sparray"): _read_sparse,
    ("scipy", "spmatrix"): _read_sparse,
    ("torch", "Tensor"): Reader._read_tensor,
    ("xarray", "DataArray"): lambda _, it: (it.name, it.variable, {**it.coords.variables}),
    ("xarray", "Dataset"): lambda _, it: ({**it.variables}, sorted(map(str, it.coords)), it.attrs),
    ("xarray", "Variable"): _read_xarray_variable,
}
