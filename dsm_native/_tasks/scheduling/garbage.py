"""Collects the reference cycles that finished tasks leave on a node, by their size in bytes.

Python's collector counts objects, so it seldom runs for a model with a few large arrays. Each such
copy holds private memory and pins its stored buffers. A node therefore also collects when its
memory in use exceeds the highest level that an earlier collection has left. Tasks that leave no
cycles cause a collection only when they reach a new peak.

Any thread may call these functions. A race causes at most one more collection.
"""

from __future__ import annotations

import functools
import gc
import weakref
from collections.abc import Callable

from dsm_native._base.workers.process_size import HAS_RESERVE, read_sizes
from dsm_native._native import steady_time as time
from dsm_native._native.weak_set import WeakSet

CHECKED_BYTES = 1 << 23  # the arguments that a node loads between two measurements
GARBAGE_BYTES_MIN = 1 << 25  # the growth that starts a collection, or a quarter of a larger peak
_PAUSE_FACTOR = 20  # measurements are this many times their duration apart


class _Meter:
    loaded = 0  # bytes since the last measurement
    next_at = 0.0
    first = 0  # the first measurement
    peak = 0  # the most that a collection has left
    idle = 0  # the level at the start of the last idle period
    was_busy = False


def note_loaded(size: int) -> None:
    """Count an argument that is about to be loaded, and collect if memory has grown."""
    _Meter.loaded += size
    _Meter.was_busy = True
    if _Meter.loaded >= CHECKED_BYTES or not _Meter.first:
        collect_if_grown()


def collect_if_grown() -> None:
    """Collect if memory has grown, unless the latest measurement is too recent."""
    if (start := time.monotonic()) < _Meter.next_at:
        return
    _free_heap_reader()  # its import must not count as the cost of a measurement
    before = time.thread_time()
    used = _measure()
    _Meter.loaded, _Meter.next_at = 0, start + _PAUSE_FACTOR * (time.thread_time() - before)
    if not _Meter.first:
        _Meter.first = _Meter.peak = _Meter.idle = used
    elif used - _Meter.peak > max(GARBAGE_BYTES_MIN, (_Meter.peak - _Meter.first) // 4):
        _Meter.peak = max(_Meter.peak, _collect())


def collect_when_idle() -> None:
    """Collect once after tasks with large arguments, if they have left memory in use."""
    if _Meter.was_busy:
        _Meter.was_busy = False
        used = _measure()
        _Meter.idle = _collect() if used - _Meter.idle > CHECKED_BYTES else min(used, _Meter.idle)


class Overdue:
    """Mappings that are due to be freed when this object is. See `collect_overdue`."""

    def __init__(self, *mappings: object) -> None:
        self._mappings = WeakSet(mappings)
        self.add = self._mappings.add
        weakref.finalize(self, _overdue.append, (self._mappings, 1)).atexit = False


_overdue: list[tuple[WeakSet[object], int]] = []  # each with its number of idle periods


def collect_overdue(drop_references: Callable[[], None]) -> None:
    """Collect in an idle node that has overdue mappings, at growing intervals."""
    entries = [_overdue.pop() for _ in range(len(_overdue))]
    if any(mappings and periods.bit_count() == 1 for mappings, periods in entries):
        drop_references()
        _collect()
    _overdue.extend((mappings, periods + 1) for mappings, periods in entries if mappings)


def _collect() -> int:
    if gc.isenabled():
        gc.collect()
    return _measure()


def _measure() -> int:
    """Return the size of all private writable mappings, less the free space in the heap."""
    try:
        mapped, resident = read_sizes()
    except OSError:  # no descriptor is available
        return _Meter.peak
    # Objects in the reserve show only as resident pages. Other pages then count twice.
    return mapped - _free_heap_reader()() + (resident if HAS_RESERVE else 0)


@functools.cache
def _free_heap_reader() -> Callable[[], int]:
    try:
        import ctypes

        read = ctypes.CDLL(None).mallinfo2
    except (ImportError, OSError, AttributeError):  # another C library, or glibc before 2.33
        return int

    class Statistics(ctypes.Structure):
        _fields_ = (("fields", ctypes.c_size_t * 10),)

    read.restype = Statistics
    return lambda: int(read().fields[8])  # fordblks
