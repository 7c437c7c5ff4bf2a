"""Lays out a pickle and its out-of-band buffers as one range of bytes, which is used in place.

The range starts with the number of parts and the size of each, as 64-bit words. The parts follow,
each at a multiple of 64 bytes. The first one is the pickle.
"""

from __future__ import annotations

import pickle
import struct
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Any

from dsm_native._native.values import stored_names

Parts = list[Any]  # flat buffers of bytes
_ALIGNMENT = 64


def split_value(dump: Callable[..., bytes], value: Any, bytes_min: int = 1) -> Parts:
    """Pickle with a function like `pickled`. Buffers of at least `bytes_min` are not copied."""
    buffers: Parts = []

    def is_in_band(buffer: pickle.PickleBuffer) -> bool:
        if len(raw := buffer.raw()) >= bytes_min:
            buffers.append(raw)
        return len(raw) < bytes_min

    return [dump(value, is_in_band, buffers.clear), *buffers]


def _list_offsets(count: int, sizes: Iterable[int]) -> list[int]:
    return list(accumulate(size + -size % _ALIGNMENT for size in (8 + 8 * count, *sizes)))


def pack(parts: Parts, allocate: Callable[[int], Any] | None = None) -> Any:
    """Copy the parts into `allocate(size)`, or else into a new ndarray, and return that."""
    import numpy as np

    *offsets, size = _list_offsets(len(parts), map(len, parts))
    target: Any = np.zeros(size, "u1") if allocate is None else allocate(size)
    struct.pack_into(f"<{1 + len(parts)}Q", target, 0, len(parts), *map(len, parts))
    elements = np.frombuffer(target, "u1")  # numpy copies without the GIL
    for offset, part in zip(offsets, parts, strict=True):
        elements[offset : offset + len(part)] = np.frombuffer(part, "u1")
    return target


def cut_pieces(parts: Parts, piece_bytes: int) -> list[Parts]:
    """Return the range of `pack` in pieces of one size, each as consecutive views of the parts."""
    import numpy as np

    header = struct.pack(f"<{1 + len(parts)}Q", len(parts), *map(len, parts))
    pieces: list[Parts] = []
    space = 0
    for part in (header, *parts):
        for rest in (np.frombuffer(part, "u1"), np.zeros(-len(part) % _ALIGNMENT, "u1")):
            start = 0
            while start < len(rest):
                if not space:
                    pieces.append([])
                    space = piece_bytes
                pieces[-1].append(view := rest[start : start + space])
                start, space = start + len(view), space - len(view)
    return pieces


def unpack(packed: Any) -> Any:
    """Unpickle a result of `pack`. Its arrays are views, which are writable if `packed` is."""
    view = memoryview(packed)
    (count,) = struct.unpack_from("<Q", view)
    sizes = struct.unpack_from(f"<{count}Q", view, 8)
    ranges = zip(_list_offsets(count, sizes), sizes, strict=False)
    data, *buffers = (view[offset : offset + size] for offset, size in ranges)
    return stored_names.loads(data, buffers=buffers)
