"""Finds space under a memory limit for the private copies of task data. Any thread may call.

No check precedes the allocations of a task, so stored data must leave space for them. Data that
would take this space is *diverted* to the temporary file, whose pages the kernel can reclaim. It
stays there until it is decoded. No sender waits for a reader, so no order of tasks can deadlock.

When a result arrives, much memory is dispensable. The node is about to free its original, and
deleted task data retains its shared pages. No copy is refused, because swap may still hold it.
"""

from __future__ import annotations

import contextlib
from _thread import RLock
from collections.abc import Callable
from typing import Any

from dsm_native._base.log import warn
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.budget import (
    UNLIMITED,
    Budget,
    measure_dispensable,
    release_dispensable,
    release_free_pages,
)
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.tasks.completion import call_holding
from dsm_native._tasks.scheduling.spill import SpillFile, folder
from dsm_native.exceptions import DSMError

_LIMIT = Budget().limit
_FULL_MARGIN_BYTES = 64 << 20
HAS_LIMIT = _LIMIT != UNLIMITED
HAS_SMALL_MARGIN = _LIMIT < 4 * _FULL_MARGIN_BYTES
CHECKED_BYTES_MIN = 8 << 20 if HAS_LIMIT else UNLIMITED  # the margin covers smaller copies
_SPARE_BYTES = 8 << 20  # the program's code counts as free, but must stay in memory
_WAIT_S, _POLL_S = 0.5, 0.002
_DIVERTED_BYTES_MIN = 1 << 20
_has_waited_in_vain = False
_unchecked_bytes = 0  # may be stored before the next reading of the budget, which is slow
_OTHER_THREAD_S = 10.0  # bounded, because a signal handler or a finalizer may divert that thread
_copy_locks: dict[bytes, Any] = {}  # by the key of the data


def crowds_copies(handle: Handle, size: int) -> bool:
    """Return whether large data should go to the temporary file, to leave the full margin free."""
    if size < _DIVERTED_BYTES_MIN:
        return False
    return Budget().free + measure_dispensable(handle, False) < size + _FULL_MARGIN_BYTES


def must_divert(
    handle: Handle,
    file: SpillFile | None,
    size: int,
    is_copied: bool,
    count_rivals: Callable[[int], int],
) -> bool:
    """Return whether data must wait on the disk. Warn if it cannot, and memory is running out.

    Args:
        handle: The cluster.
        file: The temporary file.
        size: The bytes to store.
        is_copied: Whether decoding creates another copy.
        count_rivals: Returns the number of other tasks that may need data of such a size.
    """
    global _unchecked_bytes
    if size < _DIVERTED_BYTES_MIN:
        return False
    _unchecked_bytes -= size
    if _unchecked_bytes >= 0:
        return False
    # The data is stored, received and decoded. So is that of each rival, but one at a time.
    budget, rivals = Budget(), count_rivals(size)
    needed = (2 + is_copied + rivals + min(rivals, 2)) * size + _FULL_MARGIN_BYTES
    if budget.free < needed and release_free_pages(handle, needed - budget.free):
        budget = Budget()
    if budget.free >= needed:
        _unchecked_bytes = min((budget.free - needed) // (rivals + 1), CHECKED_BYTES_MIN)
        return False
    if file is not None and file.measure_disk_space() >= needed:
        return True
    least = (3 if rivals else 1) * size + _SPARE_BYTES
    if budget.free + measure_dispensable(handle, False) < least:
        warn(
            "cluster %r: task data of %d MiB must wait in memory, of which only %d MiB are free "
            "under the limit of %d MiB, because %s has no usable disk space. Without swap, the "
            "kernel may now kill a process; set TMPDIR to a folder on a disk, or raise the limit",
            handle.name, size >> 20, budget.free >> 20, budget.limit >> 20, folder(),
            once="no disk for task data",
        )  # fmt: skip
    return False


def copy_alone(key: bytes, copy: Callable[[], None]) -> None:
    """Call `copy` once no other thread is copying the same data."""
    lock, start = _copy_locks.setdefault(key, RLock()), time.monotonic()
    while not call_holding(lock, copy):
        if (waited_s := time.monotonic() - start) > _OTHER_THREAD_S:
            lock = _copy_locks[key] = RLock()
        time.sleep(min(waited_s / 4, _POLL_S))
    _copy_locks.pop(key, None)


def prepare_copy(handle: Handle, size: int) -> None:
    """Wait briefly until `size` bytes are free. After one failure, warn and never wait again."""
    global _has_waited_in_vain
    if size < CHECKED_BYTES_MIN:
        return
    needed, deadline = size + _SPARE_BYTES, time.monotonic() + _WAIT_S
    while (lacking := needed - (budget := Budget()).free) > 0:
        with contextlib.suppress(DSMError):  # a result stays readable after its cluster has closed
            release_dispensable(handle, budget, lacking)
        if _has_waited_in_vain:
            return
        if time.monotonic() > deadline:
            _has_waited_in_vain = True
            warn(
                "cluster %r: copying a task's data needs %d MiB, but only %d MiB of the memory "
                "limit of %d MiB are free. Without swap, the kernel may now kill a process; pass "
                "and return smaller parts, retain fewer results, or raise the limit",
                handle.name, needed >> 20, budget.free >> 20, budget.limit >> 20,
            )  # fmt: skip
        time.sleep(_POLL_S)
