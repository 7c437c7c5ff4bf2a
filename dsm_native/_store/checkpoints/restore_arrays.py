"""Recreates the arrays of a checkpoint, and fills each tile with its newest data.

Within a file, later frames replace earlier ones. An older file supplies only the tiles that no
newer file has, and only if the array has the same segment number in both.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dsm_native._native.arrays.array import ArrayMap
from dsm_native._native.arrays.array_directory import create_array, replace_array
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.values.dtypes import dtype_of
from dsm_native._store.checkpoints.frames import Frame, FrameReader
from dsm_native._values.arrays.geometry import checked_dtype, checked_shape, geometry_of, rows_of
from dsm_native.exceptions import CorruptError, UsageError

if TYPE_CHECKING:
    import numpy as np

DTYPE_BYTES_MAX = 65535


def replicas_of(saved: int, saved_factor: int, new_factor: int) -> int:
    """Return the new replica count. Data that had the cluster's factor gets the new factor."""
    return new_factor if saved == saved_factor else min(saved, new_factor)


@dataclass
class LoadingArray:
    """An array that is being filled."""

    segment_number: int
    mapping: ArrayMap
    target: memoryview
    owned: np.ndarray[Any, Any]  # tiles that a newer file has
    fresh: np.ndarray[Any, Any]  # tiles that this file has
    final: bool = False


class ArrayLoader:
    """Loads all arrays from a chain of files, starting with the newest file."""

    def __init__(self, handle: Handle, saved_factor: int, newest: FrameReader) -> None:
        self._handle = handle
        self._saved_factor = saved_factor
        self._arrays: dict[str, LoadingArray] = {}
        self._numbers: dict[int, LoadingArray | None] = {}
        self._reader = newest
        self._newest = True

    def next_file(self, reader: FrameReader) -> None:
        """Continue with the next older file."""
        self._reader, self._newest, self._numbers = reader, False, {}
        self._drop_unfinished()
        for loaded in self._arrays.values():
            loaded.owned |= loaded.fresh
            loaded.fresh[:] = False

    def finish(self) -> None:
        """Check that no tile is missing, and fill the replicas."""
        self._drop_unfinished()
        for name, loaded in self._arrays.items():
            missing = int((~(loaded.owned | loaded.fresh)).sum()) if loaded.target.nbytes else 0
            if missing:
                raise self._reader.damaged(f"{missing} tiles of array {name!r} are missing")
            loaded.target.release()
            loaded.mapping.replicate()

    def _drop_unfinished(self) -> None:
        # Deleted, or replaced, while the checkpoint was being taken.
        for name, loaded in list(self._arrays.items()):
            if not loaded.final:
                self._drop(name)

    def _drop(self, name: str) -> None:
        loaded = self._arrays.pop(name)
        loaded.target.release()
        replace_array(loaded.mapping, None, None)

    def take_array(self, frame: Frame) -> None:
        """Process an ARRAY frame."""
        reader = self._reader
        content = reader.text(frame)
        name = reader.field(content, "name", str)
        segment_number = reader.field(content, "build", int, 1)
        known = self._arrays.get(name)
        if known is not None and known.segment_number != segment_number:
            known = None
            if self._newest:
                self._drop(name)
        if self._newest:
            known = self._arrays[name] = known or self._create(reader, content, segment_number)
            known.final |= bool(content.get("final"))
        self._numbers[frame.subject] = known

    def _create(
        self, reader: FrameReader, content: dict[str, Any], segment_number: int
    ) -> LoadingArray:
        import numpy as np

        name = content["name"]
        geometry = self._geometry(reader, content)
        mapping = create_array(self._handle, name, geometry)
        if mapping is None or mapping.tile_count != reader.field(content, "tiles", int):
            raise reader.damaged(f"array {name!r} has an invalid description")
        no_tiles: np.ndarray[Any, Any] = np.zeros(mapping.tile_count, bool)
        return LoadingArray(segment_number, mapping, memoryview(mapping), no_tiles, no_tiles.copy())

    def _geometry(self, reader: FrameReader, content: dict[str, Any]) -> dict[str, Any]:
        try:
            text = reader.field(content, "dtype", str)
            if len(text) > DTYPE_BYTES_MAX:
                raise ValueError("the dtype is too long")
            dtype = checked_dtype(dtype_of(text))
            shape = checked_shape(reader.field(content, "shape", list))
            order = reader.field(content, "order", str)
            saved = reader.field(content, "replicas", int, 1, 5)
            replicas = replicas_of(saved, self._saved_factor, self._handle.replicas)
            tile_bytes = reader.field(content, "tile_bytes", int, 1)
            undo = reader.field(content, "undo", bool)
            rows = rows_of(shape, order)
            size = math.prod(shape) * dtype.itemsize
            tile_rows = max(1, tile_bytes // (size // rows)) if rows and size else None
            geometry = geometry_of(shape, dtype, order, tile_rows, replicas, undo)
        except (ValueError, TypeError, MemoryError, UsageError) as error:
            name = content.get("name")
            raise reader.damaged(f"array {name!r} has an invalid description ({error})") from None
        if order not in ("C", "F") or geometry["data_bytes"] != content.get("bytes"):
            raise reader.damaged(f"array {content['name']!r} has an invalid order or size")
        return geometry

    def take_tile(self, frame: Frame) -> None:
        """Process a TILE frame."""
        if frame.subject not in self._numbers:
            raise self._reader.damaged("a tile belongs to an undeclared array")
        loaded = self._numbers[frame.subject]
        if loaded is None:
            return
        low, high = frame.first, frame.first + len(frame.payload)
        if high > loaded.mapping.data_bytes or low == high:
            raise CorruptError(
                f"corrupt checkpoint file {self._reader.name}: bytes {low:,} to {high:,} do not "
                f"fit an array of {loaded.mapping.data_bytes:,} bytes, at offset "
                f"{frame.offset:,}; use an earlier checkpoint or a backup"
            )
        size = loaded.mapping.tile_bytes
        first, last = low // size, (high - 1) // size
        if not loaded.owned[first : last + 1].any():
            loaded.target[low:high] = frame.payload
        else:
            for tile in range(first, last + 1):
                if loaded.owned[tile]:
                    continue
                start, end = max(tile * size, low), min((tile + 1) * size, high)
                loaded.target[start:end] = frame.payload[start - low : end - low]
        loaded.fresh[first : last + 1] = True
