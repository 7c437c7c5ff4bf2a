"""Arrays out of a checkpoint: made anew, then filled with the newest bytes of each tile.

Within a file later bytes replace earlier ones; of an older file only those tiles are taken that no
newer one has, and only if both mean the same segment number.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dsm_native._native.array import ArrayMap
from dsm_native._native.array_directory import create_array, replace_array
from dsm_native._native.dtypes import dtype_of
from dsm_native._native.handle import Handle
from dsm_native.arrays.geometry import checked_dtype, checked_shape, geometry_of, rows_of
from dsm_native.checkpoints.frames import Frame, FrameReader
from dsm_native.exceptions import CorruptError, UsageError

if TYPE_CHECKING:
    import numpy as np

DTYPE_BYTES_MAX = 65535


def replicas_of(saved: int, factor_then: int, factor_now: int) -> int:
    """What had as many copies as the cluster could give gets as many as it can now."""
    return factor_now if saved == factor_then else min(saved, factor_now)


@dataclass
class Loaded:
    """An array that is being filled."""

    segment_number: int
    mapping: ArrayMap
    target: memoryview
    owned: np.ndarray[Any, Any]  # tiles that a newer file has
    fresh: np.ndarray[Any, Any]  # tiles that this file has
    final: bool = False


class ArrayLoader:
    """All arrays of a chain, file by file, the newest first."""

    def __init__(self, handle: Handle, factor_then: int, newest: FrameReader) -> None:
        self._handle = handle
        self._factor_then = factor_then
        self._arrays: dict[str, Loaded] = {}
        self._numbers: dict[int, Loaded | None] = {}
        self._reader = newest
        self._newest = True

    def next_file(self, reader: FrameReader) -> None:
        """What follows is of that older file."""
        self._reader, self._newest, self._numbers = reader, False, {}
        self._drop_unfinished()
        for loaded in self._arrays.values():
            loaded.owned |= loaded.fresh
            loaded.fresh[:] = False

    def finish(self) -> None:
        """Every byte is there: the copies are made."""
        self._drop_unfinished()
        for name, loaded in self._arrays.items():
            missing = int((~(loaded.owned | loaded.fresh)).sum()) if loaded.target.nbytes else 0
            if missing:
                raise self._reader.damaged(
                    f"{missing} tiles of array {name!r} are missing; it ends"
                )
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
        """One ARRAY frame."""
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
            known = self._arrays[name] = known or self._make(reader, content, segment_number)
            known.final |= bool(content.get("final"))
        self._numbers[frame.subject] = known

    def _make(self, reader: FrameReader, content: dict[str, Any], segment_number: int) -> Loaded:
        import numpy as np

        name = content["name"]
        asked = self._geometry(reader, content)
        made = create_array(self._handle, name, asked)
        if made is None or made.tile_count != reader.field(content, "tiles", int):
            raise reader.damaged(f"array {name!r} makes no sense, before the one")
        none: np.ndarray[Any, Any] = np.zeros(made.tile_count, bool)
        return Loaded(segment_number, made, memoryview(made), none, none.copy())

    def _geometry(self, reader: FrameReader, content: dict[str, Any]) -> dict[str, Any]:
        try:
            text = reader.field(content, "dtype", str)
            if len(text) > DTYPE_BYTES_MAX:
                raise ValueError("a dtype of too many bytes")
            dtype = checked_dtype(dtype_of(text))
            shape = checked_shape(reader.field(content, "shape", list))
            order = reader.field(content, "order", str)
            saved = reader.field(content, "replicas", int, 1, 5)
            replicas = replicas_of(saved, self._factor_then, self._handle.replicas)
            tile_bytes = reader.field(content, "tile_bytes", int, 1)
            undo = reader.field(content, "undo", bool)
            rows = rows_of(shape, order)
            size = math.prod(shape) * dtype.itemsize
            tile_rows = max(1, tile_bytes // (size // rows)) if rows and size else None
            asked = geometry_of(shape, dtype, order, tile_rows, replicas, undo)
        except (ValueError, TypeError, MemoryError, UsageError) as error:
            name = content.get("name")
            raise reader.damaged(f"array {name!r}: {error}; before the one") from None
        if order not in ("C", "F") or asked["data_bytes"] != content.get("bytes"):
            raise reader.damaged(f"array {content['name']!r} makes no sense, before the one")
        return asked

    def take_tile(self, frame: Frame) -> None:
        """One TILE frame."""
        if frame.subject not in self._numbers:
            raise self._reader.damaged("a tile of an array that was not named, before the one")
        loaded = self._numbers[frame.subject]
        if loaded is None:
            return
        low, high = frame.first, frame.first + len(frame.payload)
        if high > loaded.mapping.data_bytes or low == high:
            raise CorruptError(
                f"{self._reader.name}: bytes {low:,} to {high:,} of an array of "
                f"{loaded.mapping.data_bytes:,}, at offset {frame.offset:,}"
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
