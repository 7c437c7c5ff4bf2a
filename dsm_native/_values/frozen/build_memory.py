"""Returns the memory of a built value to the system, once a frozen file has replaced it."""

from __future__ import annotations

import gc
import mmap
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._native.frozen.frozen import trim_heap

_GROWTH_BYTES_MIN = 1 << 23


def read_private_bytes() -> int:
    """Return the resident anonymous memory of this process, or 0 without `/proc`."""
    try:
        with open("/proc/self/statm", "rb") as file:
            _, resident, shared, *_ = map(int, file.read().split())
    except OSError:
        return 0
    return (resident - shared) * mmap.PAGESIZE


def release_growth(bytes_before: int) -> None:
    """Free what a build has left. A collection visits all objects, so a small build gets none."""
    limit = bytes_before + max(_GROWTH_BYTES_MIN, bytes_before // 8)
    if read_private_bytes() > limit:
        trim_heap()
        if read_private_bytes() > limit:  # the value may have cycles
            gc.collect()
            trim_heap()
