"""Memory that a node reuses while consecutive tasks get the same large argument.

Such tasks, like the fits of a grid search, spend much of their time in page faults. The node avoids
two kinds. It reuses the argument's copy-on-write mapping if no earlier task has changed it or still
refers to it. It also has glibc retain freed memory for the next task's temporary arrays. Both are
released about half a second after the last such task has started.

Any thread may call `map_argument`. A mapping is removed from the table while it is being checked.
"""

from __future__ import annotations

import mmap
import os
import sys
import threading
from _io import open  # noqa: A004 - tests replace the built-in name
from collections import deque
from typing import Any

from dsm_native._base.threads import Thread
from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._native.tasks.payload import address
from dsm_native._native.values.view import private
from dsm_native._tasks.scheduling import garbage

MAPPED_BYTES_MIN = 1 << 22  # a smaller argument is copied
MAPPINGS_MAX = 16
RETAINED_S = 0.25  # a mapping is released after one to two such periods without use
# The top byte of an entry in /proc/self/pagemap has the bits present (0x80), swapped (0x40) and
# file-backed (0x20). A page that a task has written to is no longer file-backed.
_UNCHANGED_PAGES = bytes(top for top in range(256) if top & 0xE0 in (0, 0xA0))

_recent_keys: deque[bytes] = deque(maxlen=MAPPINGS_MAX)
_mappings: dict[bytes, tuple[Any, float]] = {}  # with the time of their last use
_releasing = threading.Lock()  # held while the releasing thread runs


def map_argument(key: bytes, view: memoryview) -> memoryview:
    """Return a stored argument as a writable buffer that no other task refers to."""
    garbage.note_loaded(view.nbytes)
    if view.nbytes < MAPPED_BYTES_MIN:
        return memoryview(bytearray(view))
    mapping, unshared = _mappings.pop(key, (None,))[0], object()
    if (
        mapping is None
        or sys.getrefcount(mapping) > sys.getrefcount(unshared)
        or not _is_unchanged(memoryview(mapping))
    ):
        mapping = private(view, 0).obj
    if key not in _recent_keys:
        _recent_keys.append(key)
    elif type(mapping) is not bytearray and len(_mappings) < MAPPINGS_MAX:
        _mappings[key] = mapping, time.monotonic()
        _start_releasing()
    return memoryview(mapping)


def view_argument(_key: bytes, view: memoryview) -> memoryview:
    """Return a stored argument in place, for a caller that copies it."""
    garbage.note_loaded(view.nbytes)
    return view


def _is_unchanged(view: memoryview) -> bool:
    """Return whether no page of a private mapping was written to. False if that is unknown."""
    first = address(view) // mmap.PAGESIZE
    count = (address(view) + view.nbytes - 1) // mmap.PAGESIZE + 1 - first
    view[0]  # one page must show as present, or the kernel does not really report pages
    try:
        with open("/proc/self/pagemap", "rb", buffering=0) as file:
            tops = os.pread(file.fileno(), 8 * count, 8 * first)[7::8]
    except OSError:
        return False
    return len(tops) == count and tops[0] >= 0xA0 and not tops.translate(None, _UNCHANGED_PAGES)


def _start_releasing() -> None:
    if _releasing.acquire(blocking=False):
        try:
            Thread(_release_unused).start()
        except RuntimeError:  # no thread is available
            _mappings.clear()
            _releasing.release()


def _release_unused() -> None:
    upstream.retain_heap(True)
    while _mappings:
        time.sleep(RETAINED_S)
        for key in list(_mappings):
            if time.monotonic() - _mappings.get(key, (None, 0.0))[1] > RETAINED_S:
                _mappings.pop(key, None)
    upstream.retain_heap(False)
    _releasing.release()
    if _mappings:  # added since the loop ended
        _start_releasing()
