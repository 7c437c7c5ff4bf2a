"""Opens an array by name: creates a missing one, or checks the settings of an existing one."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from dsm_native._base.lifetime.refused_starts import refuse_setting
from dsm_native._base.validation import check_count, check_region_name
from dsm_native._native.arrays.array_directory import create_array
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Count
from dsm_native._store.arrays.array import Array
from dsm_native._values.arrays.geometry import checked_dtype, checked_shape, geometry_of, rows_of
from dsm_native.exceptions import KeyNotFoundError, UsageError


def open_array(
    handle: Handle,
    name: str,
    shape: Count | Iterable[Count] | None,
    dtype: Any,
    order: str | None,
    tile_rows: Count | None,
    replicas: Count | None,
    undo: bool | None,
) -> Array:
    """See `Cluster.array`."""
    name = check_region_name(name, "an array")
    if isinstance(order, str):
        order = str.upper(order)
    if order not in (None, "C", "F"):
        raise UsageError(f"order must be 'C' or 'F', not {order!r}")
    if tile_rows is not None:
        tile_rows = check_count("tile_rows", tile_rows, 1, 1 << 40)
    if replicas is not None:
        replicas = check_count("replication_factor", replicas, 1, handle.replicas)
    sizes = None if shape is None else checked_shape(shape)
    dtype = None if dtype is None else checked_dtype(dtype)
    wanted: dict[str, Any] = {
        "order": order,
        "tile_rows": tile_rows,
        "replication_factor": replicas,
    }
    wanted |= {"undo": undo, "shape": sizes, "dtype": dtype}
    array = Array(handle, name)
    while True:
        if array._find() is not None:
            with suppress(KeyNotFoundError):  # deleted meanwhile
                _compare(handle, array, wanted)
                return array
        if sizes is None:
            raise KeyNotFoundError(f"no array {name!r} exists; pass a shape to create it")
        element = checked_dtype("f8") if dtype is None else dtype
        copies = replicas or handle.replicas
        requested = geometry_of(sizes, element, order or "C", tile_rows, copies, undo is not False)
        created = create_array(handle, name, requested)
        if created is not None:
            array._remember(created)
            return array


def _compare(handle: Handle, array: Array, wanted: dict[str, Any]) -> None:
    for label, value in wanted.items():
        if value is None:
            continue
        has = getattr(array, label)
        if label == "tile_rows" and (
            not array.size or min(value, has) >= rows_of(array.shape, array.order)
        ):
            continue  # one tile either way
        if has != value:
            problem = f"array {array.name!r} exists with {label}={has}, not {value}"
            raise refuse_setting(handle, problem)
