"""`share` and `zeros`: plain ndarrays in shared memory, which have no name and need no cluster."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from dsm_native._native.parsing import Count
from dsm_native._values.arrays.geometry import checked_shape
from dsm_native._values.arrays.memory_files import allocate
from dsm_native._values.arrays.shared_views import prepare_sending
from dsm_native._values.arrays.worker_imports import refuse_during_import
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    import numpy as np


def zeros(
    shape: Count | Iterable[Count], dtype: Any = float, order: str = "C"
) -> np.ndarray[Any, Any]:
    """Create an array of zeros in shared memory.

    Tasks, actors, initializers and processes get the array and its views by reference, so their
    writes are visible to the caller. Results, regions and pickles hold copies. Queues, pipes and
    the standard pools send read-only copies. The array has no locks or replicas, and needs no
    cleanup.

    Args:
        shape: The length of each axis.
        dtype: The element type, which must have a fixed size.
        order: The memory order, "C" or "F".

    Returns:
        A plain `numpy.ndarray`.

    Raises:
        UsageError: If the dtype holds Python objects, the shape or order is invalid, or a worker
            makes the call while it imports a module.
        MemoryError: If the array exceeds the available memory.
    """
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
    refuse_during_import("zeros() or share()", "array")
    prepare_sending(is_frozen=False)
    extent: Any
    extent, offset = allocate(size)
    return np.ndarray(sizes, sample.dtype, extent, offset, order=layout)


def share(array: Any) -> np.ndarray[Any, Any]:
    """Copy an array into shared memory.

    Tasks, actors, initializers and processes get the copy and its views by reference, so their
    writes are visible to the caller. Results, regions and pickles hold copies. Queues, pipes and
    the standard pools send read-only copies.

    Args:
        array: Anything that `numpy.asarray` accepts. It stays unchanged.

    Returns:
        A plain, writable `numpy.ndarray`. It has Fortran order if `array` has.

    Raises:
        UsageError: If the array holds Python objects, or a worker makes the call while it imports
            a module. Also if the conversion would round a value, or strip something such as a
            mask, a unit or labels. Pass `numpy.asarray(array)` to accept that.
        MemoryError: If the array exceeds the available memory.
    """
    from dsm_native._values.arrays.conversion import convert_to_array

    source = convert_to_array(array)
    order = "F" if source.flags.fnc else "C"
    shared = zeros(source.shape, source.dtype, order)
    shared[...] = source
    return shared
