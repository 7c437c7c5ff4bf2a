"""Named counters and arrays of atomic numbers.

They are plain shared memory. A killed process leaves nothing half done, and a change waits only
while a checkpoint copies them (csrc/sync/sync_pause.h). Their bytes have no checksum.
"""

from __future__ import annotations

from typing import Any

from dsm_native._base.validation import check_count, check_object_name
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Count, parse_count
from dsm_native._native.primitives.atomics import DTYPES, NDIM_MAX, AtomicCore, CounterCore
from dsm_native._store.attached import reattach_object
from dsm_native._store.sync.locks import agree
from dsm_native.exceptions import UsageError

ELEMENTS_MAX = 1 << 23


class Counter(CounterCore):
    """A named, signed 64-bit counter. `add` raises `CounterOverflowError` beyond that range."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"<Counter {self.name!r}, {self.get()}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_object, (self._handle.name, "counter", self.name)


class AtomicArray(AtomicCore):
    __doc__ = AtomicCore.__doc__

    __slots__ = ()

    def __repr__(self) -> str:
        return f"<AtomicArray {self.name!r}, {self.dtype} {self.shape}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_object, (self._handle.name, "atomic", self.name, self.dtype, self.shape)


def open_atomic(
    handle: Handle, name: str, dtype: Any, shape: Count | tuple[Count, ...] | None
) -> AtomicArray:
    """Open or create an array. Raises UsageError if it exists with another type or shape."""
    import numpy

    described = numpy.dtype("int64" if dtype is None else dtype)
    if described.name not in DTYPES or not described.isnative:
        raise UsageError(f"dtype must be one of {', '.join(DTYPES)}, not {dtype!r}")
    given = () if shape is None else shape if hasattr(shape, "__iter__") else (shape,)
    lengths = tuple(parse_count("shape", length) for length in given)
    if len(lengths) > NDIM_MAX:
        raise UsageError(f"shape has {len(lengths)} dimensions; at most {NDIM_MAX} are possible")
    elements = 1
    for length in lengths:
        elements *= check_count("each length of shape", length, 1, ELEMENTS_MAX)
    check_count("the number of elements", elements, 1, ELEMENTS_MAX)
    number = DTYPES.index(described.name)
    array = AtomicArray(handle, check_object_name(name), number, lengths)
    agree(
        "atomic",
        name,
        handle,
        dtype=(None if dtype is None else described.name, array.dtype),
        shape=(None if shape is None else lengths, array.shape),
    )
    return array
