"""Decides which objects the pickler for the items of a batch may handle (item_pickles.pyx).

That pickler has none of the reducers of `shipping/pickling.py`. It leaves a value to that module if
the value holds an object that one of them could apply to.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any

from dsm_native._native import containers, upstream
from dsm_native._native.values.record_codec import dump_indexed
from dsm_native.arrays.shared_views import needs_reducer
from dsm_native.shipping.pickling import is_importable

ARRAY_BYTES_MAX = 8192
_EXTRA_REDUCERS = "multiprocessing.reduction:ForkingPickler._extra_reducers"
_SPECIAL_BASES = {"dsm_native", "loguru", "multiprocessing", "torch", "tqdm"}  # by package
_WRAPPERS = {"functools", "typing"}  # their objects are pickled by value if the wrapped one is


def check_for(kind: type) -> bool | Callable[[Any], bool]:
    """Return whether instances of the type are ordinary, or a function that checks one instance."""
    array = getattr(sys.modules.get("numpy"), "ndarray", ())
    if kind is FunctionType:
        return is_importable
    if kind is array:
        return _is_small_and_writable
    if issubclass(kind, getattr(sys.modules.get("numpy"), "void", ())):
        return lambda record: not needs_reducer(record)
    if kind is pickle.PickleBuffer:
        return _is_writable
    return not (
        kind in (MethodType, BuiltinMethodType)
        or issubclass(kind, array)
        or kind in containers.reducers(False)
        or kind in upstream.find(_EXTRA_REDUCERS, ())
        or _package_of(kind) in _WRAPPERS
        or not _SPECIAL_BASES.isdisjoint(map(_package_of, kind.__mro__))
    )


def dump_record(value: Any) -> bytes | None:
    """Return the pickle of a small value of built-in and numpy types, or None for other values."""
    return dump_indexed(value, [], False, upstream.find(_EXTRA_REDUCERS), _is_ordinary_array)


def _is_ordinary_array(array: Any) -> bool:
    check = check_for(type(array))
    return check(array) if callable(check) else check


def _package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def _is_small_and_writable(array: Any) -> bool:
    return bool(array.nbytes <= ARRAY_BYTES_MAX and array.flags.writeable) and not needs_reducer(
        array
    )


def _is_writable(buffer: pickle.PickleBuffer) -> bool:
    return not memoryview(buffer).readonly
