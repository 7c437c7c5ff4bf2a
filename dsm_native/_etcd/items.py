"""The encoding of queue items.

An item is encoded like a region's value. In addition, containers of plain values need no
`allow_pickle`. They are stored as pickles that can name only the classes in PLAIN_CLASSES, so
reading one runs no code of its writer's choice.
"""

from __future__ import annotations

import contextlib
import io
import pickle
from datetime import date, datetime, time, timedelta, timezone
from typing import Any

from dsm_native._etcd.keyspace import VALUE_BYTES_MAX, decode_value
from dsm_native._native.regions.mirror import check_pickle, encoded_value
from dsm_native.exceptions import LimitError, ValueTypeError

CONTAINER_CODEC = b"\xff"
PLAIN_CLASSES = (complex, range, slice, date, datetime, time, timedelta, timezone)
_BUILT_IN = (type(None), bool, int, float, str, bytes, bytearray, tuple, list, dict, set, frozenset)
_REMEDY = "if all clients of this etcd are trusted, add ?allow_pickle=true to its URL"


class _PlainPickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO) -> None:
        super().__init__(stream, protocol=5)
        self._arrays: dict[int, bytes] = {}  # by identity, so that pickle stores each one once

    def persistent_id(self, value: Any) -> bytes | None:
        kind = type(value)
        if kind in _BUILT_IN or kind in PLAIN_CLASSES or (kind is type and value in PLAIN_CLASSES):
            return None
        if id(value) not in self._arrays:
            try:
                self._arrays[id(value)] = encoded_value(value, False)
            except ValueTypeError:
                raise ValueTypeError(f"the type {kind.__qualname__} needs pickle") from None
        return self._arrays[id(value)]


class _PlainUnpickler(pickle.Unpickler):
    def __init__(self, stream: io.BytesIO) -> None:
        super().__init__(stream)
        self._arrays: dict[int, tuple[bytes, Any]] = {}

    def persistent_load(self, data: bytes) -> Any:
        if id(data) not in self._arrays:
            self._arrays[id(data)] = data, decode_value(data, False)
        return self._arrays[id(data)][1]

    def find_class(self, module: str, name: str) -> type:
        for kind in PLAIN_CLASSES:
            if (kind.__module__, kind.__name__) == (module, name):
                return kind
        raise ValueTypeError(f"cannot decode a queue item: {module}.{name} is not a plain type")


def _encode_plain(item: Any) -> bytes:
    with contextlib.suppress(ValueTypeError):
        return encoded_value(item, False)
    stream = io.BytesIO()
    _PlainPickler(stream).dump(item)
    return CONTAINER_CODEC + stream.getvalue()


def encode_item(queue: str, item: Any, allow_pickle: bool) -> bytes:
    """Return an item as it is stored, or raise ValueTypeError or LimitError."""
    try:
        data = _encode_plain(item)
    except ValueTypeError as error:
        if not allow_pickle:
            raise ValueTypeError(f"cannot put into queue {queue!r}: {error}; {_REMEDY}") from None
        data = encoded_value(item, True)
    if len(data) > VALUE_BYTES_MAX:
        raise LimitError(
            f"cannot put into queue {queue!r}: the item has {len(data):,} bytes, and the limit in "
            f"etcd is {VALUE_BYTES_MAX:,}; put the data into a file or an object store, and queue "
            f"its name"
        )
    return data


def check_item(queue: str, data: bytes, allow_pickle: bool) -> None:
    """Raise ValueTypeError if a stored item needs pickle, and that is not allowed."""
    try:
        if data and not data.startswith(CONTAINER_CODEC):
            check_pickle(data[0], allow_pickle)
    except ValueTypeError:
        raise ValueTypeError(
            f"cannot get from queue {queue!r}: the first item is a pickle, which can run any "
            f"code; {_REMEDY}"
        ) from None


def decode_item(data: bytes, allow_pickle: bool) -> Any:
    """Decode a stored item."""
    if data.startswith(CONTAINER_CODEC):
        return _PlainUnpickler(io.BytesIO(data[1:])).load()
    return decode_value(data, allow_pickle)
