"""Decides which objects a task's records and the pickler for items (item_pickles.pyx) may hold.

They have none of the reducers of `shipping/pickling.py`. They leave a value to that module if
the value holds an object that one of them could apply to.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any

from dsm_native._native import containers, upstream
from dsm_native._native.values.generators import generator_reducers, reduce_global_generator
from dsm_native._native.values.pickles import is_read_only
from dsm_native._native.values.record_codec import dump_collecting
from dsm_native._tasks.shipping.pickling import has_modules_by_value, is_importable
from dsm_native._values.arrays.shared_views import (
    block_needs_reducer,
    is_frame_block,
    is_shared_buffer,
    needs_reducer,
)

ARRAY_BYTES_MAX = 8192
_EXTRA_REDUCERS = "multiprocessing.reduction:ForkingPickler._extra_reducers"
# The packages of the base classes that may need a reducer.
_SPECIAL_BASES = {"_ctypes", "dsm_native", "loguru", "multiprocessing", "torch", "tqdm"}
_WRAPPERS = {"functools", "typing"}  # their objects are pickled by value if the wrapped one is
_reducers: dict[type, Any] | None = None  # those of `multiprocessing`, once it is imported


def check_for(kind: type) -> bool | Callable[[Any], bool]:
    """Return whether instances of the type are ordinary, or a function that checks one instance."""
    if kind is pickle.PickleBuffer:  # Arrow's buffers are read-only
        return lambda buffer: (
            memoryview(buffer).nbytes <= ARRAY_BYTES_MAX
            and not is_read_only(buffer)
            and not is_shared_buffer(buffer)
        )
    if issubclass(kind, getattr(sys.modules.get("pyarrow"), "Array", ())):  # as in pandas
        return lambda array: array.get_total_buffer_size() <= containers.SLACK_BYTES
    if kind.__name__ == "cython_function_or_method":
        return is_importable
    return check_without_arrow(kind)


def check_without_arrow(kind: type) -> bool | Callable[[Any], bool]:
    """Like `check_for`, but refuse Arrow's arrays and all read-only buffers."""
    array = getattr(sys.modules.get("numpy"), "ndarray", ())
    if kind is FunctionType:
        return is_importable
    if kind is array:
        return _is_small_and_writable
    if issubclass(kind, getattr(sys.modules.get("numpy"), "void", ())):
        return lambda record: not needs_reducer(record)
    if kind in generator_reducers():
        return lambda generator: not reduce_global_generator(generator)
    if is_frame_block(kind):
        return lambda block: not block_needs_reducer(block)
    if kind is pickle.PickleBuffer:
        return _is_private_and_writable
    return not (
        kind in (MethodType, BuiltinMethodType)
        or issubclass(kind, array)
        or kind in containers.reducers(False)
        or kind in upstream.find(_EXTRA_REDUCERS, ())
        or _is_special(kind)
    )


def dump_record(
    value: Any, inline_max: int, table: Any = ()
) -> tuple[bytes | None, list[type], list[Any]]:
    """Return a record or None, the script's classes in it, and its buffers above `inline_max`."""
    global _reducers
    if _reducers is None and "multiprocessing.reduction" in sys.modules:
        _reducers = upstream.find(_EXTRA_REDUCERS)
    record, named, classes, arrays, buffers = dump_collecting(
        value, _reducers, inline_max + 1, table
    )
    if (arrays and any(map(needs_reducer, arrays))) or (named and has_modules_by_value()):
        return None, [], []
    for kind in named + classes[len(table) :]:
        if _is_special(kind):
            return None, [], []
    return record, classes, buffers and [pickle.PickleBuffer(one).raw() for one in buffers]


def _is_special(kind: type) -> bool:
    for base in kind.__mro__[:-1]:
        package = str(base.__module__).partition(".")[0]
        if package in _SPECIAL_BASES or (base is kind and package in _WRAPPERS):
            return True
    return False


def _is_small_and_writable(array: Any) -> bool:
    return bool(array.nbytes <= ARRAY_BYTES_MAX and array.flags.writeable) and not needs_reducer(
        array
    )


def _is_private_and_writable(buffer: pickle.PickleBuffer) -> bool:
    return not memoryview(buffer).readonly and not is_shared_buffer(buffer)
