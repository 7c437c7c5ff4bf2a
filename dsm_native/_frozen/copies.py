"""Measures how much of a stored object each reader copies. copy_warnings.py reports the result.

A reader copies the pickle itself, and each array that the object does not retain, as a tree of
scikit-learn does not. Native code calls these functions for large values, from any thread.
"""

from __future__ import annotations

import io
import sys
import weakref
from _pickle import Pickler
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

from dsm_native._base.threads import importing
from dsm_native._native.hooks import resolve
from dsm_native._native.values import stored_names
from dsm_native._native.values.pickles import reducers

COPIED_BYTES_WARNING = 1 << 20  # native code has the same number as MEASURED_BYTES_MIN
_CHECKS_MAX = 64  # for each power of two, so that a data set of large values is not read slowly
_ARRAY_SPEEDUP = 64  # about the bytes of arrays that are copied while one of a pickle is loaded

_checked_lengths: dict[int, set[int]] = {}


class Sizes:
    """The bytes of an object that are shared, in its pickle, and in arrays that it has copied."""

    def __init__(self, shared: int, pickled: int, copied: int = 0) -> None:
        self.shared, self.pickled, self.copied = shared, pickled, copied
        self.total = shared + pickled + copied

    def is_mostly_private(self) -> bool:
        """Return whether these sizes deserve a warning."""
        return self.pickled + self.copied > max(self.shared, COPIED_BYTES_WARNING)


class _MeasuringUnpickler(stored_names.Unpickler):
    """Gives the same result as `pickle.loads`, and notes the arrays that it opens."""

    def __init__(self, stream: bytes, buffers: list[memoryview]) -> None:
        self.arrays: list[tuple[Any, int]] = []  # a weak reference to each base, and its size
        # A record calls `ndarray` itself, so its buffers are tracked. Our reducers need their own.
        if b"numpy" in stream and b"_frombuffer" not in stream and b"dsm_native" not in stream:
            with importing:
                from numpy import frombuffer

            buffers = [memoryview(_open_array(self.arrays, frombuffer, it, "u1")) for it in buffers]
        super().__init__(io.BytesIO(stream), buffers=buffers)
        self.remapped: list[Any] = []  # arrays that stay shared in a copy-on-write mapping
        self.names: set[tuple[str, str]] = set()

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        self.names.add((module, name))
        if name == "_frombuffer" and module.startswith("numpy."):
            return partial(_open_array, self.arrays, found)
        if name == "rebuild_writable" and module.startswith("dsm_native."):
            return partial(_remap_array, self.remapped, found)
        return found


def _open_array(arrays: list[tuple[Any, int]], create: Any, *arguments: Any) -> Any:
    array = create(*arguments)
    arrays.append((weakref.ref(find_base(array)), array.nbytes))
    return array


def _remap_array(remapped: list[Any], remap: Any, array: Any) -> Any:
    remapped.append(array)
    return remap(array)


def find_base(array: Any) -> Any:
    """Return the array that every view of this one keeps alive."""
    while isinstance(array.base, sys.modules["numpy"].ndarray):
        array = array.base
    return array


def _load(stream: Any, buffers: list[memoryview]) -> tuple[Any, Sizes, set[tuple[str, str]]]:
    unpickler = _MeasuringUnpickler(bytes(stream), buffers)
    value = unpickler.load()
    arrays, _remapped, names = unpickler.arrays, unpickler.remapped, unpickler.names
    del unpickler  # its memo holds every array
    copied = sum(size for base, size in arrays if base() is None)
    return value, Sizes(sum(map(len, buffers)) - copied, len(stream), copied), names


def import_warnings() -> Any:
    """Return copy_warnings.py, which most programs never need."""
    with importing:
        return resolve("copy_warnings")


def claim_check(length: int) -> bool:
    """Return True if `view` should measure a stored value. It does so once for each length."""
    lengths = _checked_lengths.setdefault(length.bit_length(), set())
    if length in lengths or len(lengths) >= _CHECKS_MAX:
        return False
    lengths.add(length)
    return True


def open_measured(stream: memoryview, buffers: list[memoryview], is_wrapped: bool = False) -> Any:
    """Unpickle a value for `view`. After NotImplemented, the usual decoder explains the error."""
    try:
        value, sizes, names = _load(stream, buffers)
    except Exception:
        return NotImplemented
    if sizes.is_mostly_private():
        import_warnings().warn_of_view(value[1] if is_wrapped else value, sizes)
    if has_transformers():
        import_warnings().warn_of_whole_model("a value of view()", names)
    return value


def check_copied_view(value: Any, length: int) -> None:
    """Report a result of `view` that has no buffers."""
    if (sizes := Sizes(0, length)).is_mostly_private() and claim_check(length):
        import_warnings().warn_of_view(value, sizes)


def measure_stored(value: Any) -> int:
    """Return about the number of bytes that a region needs for the value."""
    parts: list[Any] = []
    pickler = Pickler(SimpleNamespace(write=parts.append), 5, buffer_callback=parts.append)
    pickler.dispatch_table = reducers()
    pickler.dump(value)
    return sum(memoryview(part).nbytes for part in parts)


def check_item(value: Any, stream: bytes, buffers: list[memoryview], is_streamed: bool) -> None:
    """Report a large instance in a frozen container, if each read would copy much of it."""
    sizes = Sizes(sum(map(len, buffers)), len(stream))
    # A long pickle is reported anyway, and loading it would take several times as long as freezing.
    is_cheap = sizes.pickled <= max(COPIED_BYTES_WARNING, sizes.shared // _ARRAY_SPEEDUP)
    # Outside shared memory, the trial would copy the tensors.
    if is_cheap and sizes.shared and b"numpy" in stream and b"rebuild_tensor" not in stream:
        with suppress(Exception):  # the first read raises it
            sizes = _load(stream, [buffer.toreadonly() for buffer in buffers])[1]
    if sizes.pickled > COPIED_BYTES_WARNING // 4 or sizes.is_mostly_private():
        import_warnings().warn_of_item(value, sizes, is_streamed)


def has_transformers() -> bool:
    """Return whether this process can have a model of transformers."""
    return "transformers.modeling_utils" in sys.modules
