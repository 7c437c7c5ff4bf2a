"""Pickles the views of `share` and `zeros` by reference, for the encoders of calls.

A view is recognized by its address. An encoder asks `are_present` first, so a program without such
arrays pays nothing. All other picklers know nothing of this module, and copy. Any thread may call
these functions.
"""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Callable
from functools import cache, partial

from dsm_native._base.log import warn
from dsm_native._native import upstream
from dsm_native._native.arrays.files import find_address
from dsm_native._typing import Any
from dsm_native.arrays.memory_files import MemoryFile, adopt_file, find_file, mapped, open_file
from dsm_native.exceptions import UsageError

# A `reducer_override`, which returns NotImplemented for the objects that it leaves alone.
Reducer = Callable[[Any], Any]

# The raw memory of named arrays, by address: its end, the name, and a weak reference to its owner.
_named: dict[int, tuple[int, str, Any]] = {}
_has_warned = False


def are_present() -> bool:
    """Return whether this process may have an array that the reducers must see."""
    return bool(mapped or _named)


def needs_reducer(value: Any) -> bool:
    """Return whether a call must not copy this object without showing it to a reducer."""
    if not (mapped or _named) or not (address := _locate(value)):
        return False
    return find_file(address) is not None or _find_name(value, address) is not None


def watch_named(elements: Any, name: str) -> None:
    """Have the first call that copies a writable view of a named array log a warning."""
    if not _has_warned and (start := find_address(elements)) not in _named:
        reference = weakref.ref(elements, partial(_named.pop, start))
        _named[start] = start + elements.nbytes, name, reference


def refer(held: list[Any], value: Any) -> Any:
    """Reduce a view to a reference, which is valid while this process retains `held`."""
    if type(value) is MemoryFile:
        held.append(value)
        return _open, (value.path, os.getpid(), value.descriptor.number)
    if not (address := _locate(value)):
        return NotImplemented
    if (file := find_file(address)) is None:
        _warn_if_named(value, address)
        return NotImplemented
    place, numpy = (file, address - file.address, tuple(value.shape)), sys.modules["numpy"]
    if not isinstance(value, numpy.ndarray | numpy.void):
        return _rebuild_tensor, (*place, value.stride(), value.dtype, value.requires_grad)
    dtype = value.dtype.char if value.dtype.isbuiltin == 1 else value.dtype  # pickles faster
    layout = *place, value.strides, dtype, _is_writable(value)
    if type(value) is numpy.ndarray:
        return _rebuild_array, layout
    state = getattr(value, "__dict__", None) or None
    return _rebuild_as, (type(value), layout), state, None, None, _set_attributes


def refuse(receiver: str, value: Any) -> Any:
    """Raise UsageError for a writable view, because the receiver would write to a copy."""
    if address := _locate(value):
        if find_file(address) is not None and _is_writable(value):
            raise UsageError(
                f"cannot pass a writable array of share() or zeros() to {receiver}: its writes "
                "would be lost; pass array.copy(), or set array.flags.writeable = False"
            )
        _warn_if_named(value, address)
    return NotImplemented


def _locate(value: Any) -> int:
    """Return the address of an array, record or tensor that may borrow its memory, or else 0."""
    numpy, kind = sys.modules["numpy"], type(value)
    if issubclass(kind, (numpy.ndarray, numpy.void)):
        is_view = value.base is not None and value.size and not value.dtype.hasobject
        return find_address(value) if is_view else 0
    torch: Any = sys.modules.get("torch")
    if kind is getattr(torch, "Tensor", None) and value.is_cpu and value.layout is torch.strided:
        is_lazy = value.is_conj() or value.is_neg()
        return 0 if is_lazy or value.is_nested or value.is_quantized else int(value.data_ptr())
    return 0


def _is_writable(value: Any) -> bool:
    return not hasattr(value, "flags") or bool(value.flags.writeable)


def _find_name(value: Any, address: int) -> str | None:
    for start, (end, name, _) in _named.copy().items():
        if start <= address < end and _is_writable(value):
            return name
    return None


def _warn_if_named(value: Any, address: int) -> None:
    global _has_warned
    if (name := _find_name(value, address)) is not None:
        _has_warned = True
        _named.clear()
        warn(
            "a call gets a copy of np.asarray() of array %r, so its writes do not reach that "
            "array; pass the Array itself, or create the array with dsm_native.zeros()",
            name,
            once="copy of a named array",
        )


# ---- the arguments of a process ------------------------------------------------------------------


@cache
def extend_process_start() -> None:
    """Let spawned processes inherit the views among their arguments, as forked ones do."""
    upstream.wrap_process_pickling(_dump_process)


def _dump_process(dump: Any, value: Any, file: Any, protocol: int | None = None) -> None:
    from multiprocessing import context, reduction

    if not mapped or context.get_spawning_popen() is None:
        dump(value, file, protocol)
        return

    def reduce(part: Any) -> Any:
        if type(part) is MemoryFile:
            return _inherit, (reduction.DupFd(part.descriptor.number),)
        return refer([], part)

    upstream.create_forking_pickler(file, protocol, reduce).dump(value)


# ---- in the receiver -----------------------------------------------------------------------------


def _open(path: str, pid: int, number: int) -> MemoryFile:
    _prepare_receiver()
    return open_file(path, pid, number)


def _inherit(duplicate: Any) -> MemoryFile:
    _prepare_receiver()
    return adopt_file(duplicate.detach())


def _prepare_receiver() -> None:
    import numpy  # noqa: F401 - this module relies on it once a file is mapped

    extend_process_start()


def _rebuild_array(
    file: MemoryFile, offset: int, shape: Any, strides: Any, dtype: Any, is_writable: bool
) -> Any:
    array = sys.modules["numpy"].ndarray(shape, dtype, file, offset, strides or None)
    if not is_writable:
        array.flags.writeable = False
    return array


def _rebuild_as(kind: type, layout: Any) -> Any:
    array = _rebuild_array(*layout)
    return array.view(kind) if issubclass(kind, type(array)) else array[()]


def _set_attributes(array: Any, attributes: dict[str, Any]) -> None:
    vars(array).update(attributes)


def _rebuild_tensor(
    file: MemoryFile, offset: int, shape: Any, strides: Any, dtype: Any, requires_grad: bool
) -> Any:
    import torch

    count = 1 + sum((length - 1) * step for length, step in zip(shape, strides, strict=True))
    flat = torch.frombuffer(file, dtype=dtype, count=count, offset=offset)
    return flat.as_strided(shape, strides).requires_grad_(requires_grad)
