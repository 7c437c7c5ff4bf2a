"""`share` and `zeros`: plain ndarrays in shared memory, which have no name and need no cluster."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable
from types import FrameType
from typing import TYPE_CHECKING, Any

from dsm_native._native import upstream
from dsm_native._native.parsing import Count
from dsm_native.arrays.geometry import checked_shape
from dsm_native.arrays.memory_files import allocate, allocate_untouched
from dsm_native.arrays.shared_views import extend_process_start
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    import numpy as np


def zeros(
    shape: Count | Iterable[Count], dtype: Any = float, order: str = "C"
) -> np.ndarray[Any, Any]:
    """Create an array of zeros in shared memory.

    Tasks, actors, initializers and processes get the array and its views by reference, so their
    writes are visible to the caller. Results, queues, regions and pickles hold copies. The array
    has no locks or replicas, and needs no cleanup.

    Args:
        shape: The length of each axis.
        dtype: The element type, which must have a fixed size.
        order: The memory order, "C" or "F".

    Returns:
        A plain `numpy.ndarray`.

    Raises:
        UsageError: If the dtype holds Python objects, or the shape or order is invalid.
        MemoryError: If the array exceeds the available memory.
    """
    return _create_array(shape, dtype, order, stays_zero=True)


def _create_array(shape: Any, dtype: Any, order: str, *, stays_zero: bool) -> np.ndarray[Any, Any]:
    import numpy as np

    layout: Any = order.upper() if isinstance(order, str) else None
    if layout not in ("C", "F"):
        raise UsageError(f"order must be 'C' or 'F', not {order!r}")
    sample = np.empty(0, dtype)  # numpy expands subarray types, and gives `str` a length
    if sample.dtype.hasobject:
        raise UsageError(
            f"cannot share dtype {sample.dtype}: it refers to objects of one process; use a "
            "fixed-size dtype"
        )
    sizes = checked_shape(shape) + sample.shape[1:]
    if not (size := math.prod(sizes) * sample.itemsize):
        return np.zeros(sizes, sample.dtype, layout)
    extend_process_start()
    frames = _list_running_imports() if _is_worker() else None
    extent: Any = allocate_untouched(size) if frames and stays_zero else None
    extent, offset = allocate(size) if extent is None else (extent, 0)
    array: np.ndarray[Any, Any] = np.ndarray(sizes, sample.dtype, extent, offset, order=layout)
    if frames:
        from dsm_native.arrays.reimported import watch_array

        watch_array(array, frames, _is_fork_server())
    return array


def _is_worker() -> bool:
    import multiprocessing

    return bool(
        multiprocessing.parent_process()
        or upstream.is_importing_main(multiprocessing.current_process())
        or getattr(sys.modules.get("dsm_native.shipping.pickling"), "is_importing_on_node", bool)()
        or _is_fork_server()
    )


def _is_fork_server() -> bool:
    """Return whether this is the process that preloads modules for "forkserver"."""
    frame: FrameType | None = sys._getframe(1)
    if "multiprocessing.forkserver" not in sys.modules:
        return False
    while frame and frame.f_globals.get("__name__") != "multiprocessing.forkserver":
        frame = frame.f_back
    return frame is not None and frame.f_code.co_name != "_serve_one"  # that runs in its children


def _list_running_imports() -> list[FrameType]:
    """Return the top levels of the modules that this worker is importing, the innermost first."""
    frames = []
    frame: FrameType | None = sys._getframe(1)
    # The frames below the start of a forked process are those of its parent.
    while frame and (name := frame.f_globals.get("__name__")) != "multiprocessing.process":
        if frame.f_code.co_name == "<module>" and name != "__main__" and name in sys.modules:
            frames.append(frame)
        frame = frame.f_back
    return frames


def share(array: Any) -> np.ndarray[Any, Any]:
    """Copy an array into shared memory.

    Tasks, actors, initializers and processes get the copy and its views by reference, so their
    writes are visible to the caller. Results, queues, regions and pickles hold copies.

    Args:
        array: Anything that `numpy.asarray` accepts. It stays unchanged. A warning is logged if the
            conversion loses something, such as the column types of a data frame.

    Returns:
        A plain, writable `numpy.ndarray`. It has Fortran order if `array` has.

    Raises:
        UsageError: If the array holds Python objects or has a mask.
        MemoryError: If the array exceeds the available memory.
    """
    from dsm_native.arrays.conversion import convert_to_array

    source = convert_to_array(array)
    order = "F" if source.flags.fnc else "C"
    shared = _create_array(source.shape, source.dtype, order, stays_zero=False)
    shared[...] = source
    return shared
