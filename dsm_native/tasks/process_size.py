"""Measures the private memory of this process.

A free-threaded Python maps a gibibyte for its objects in advance. The kernel counts that reserve as
used, so objects could fill it without growing the process or meeting RLIMIT_DATA. Python does not
report how much of it is free. `occupy_reserve` finds that out by allocating all of it.
"""

from __future__ import annotations

import mmap
import os
import resource
import sys

from dsm_native._native.tasks.payload import untouched_bytes

HAS_RESERVE = "t" in sys.abiflags
BLOCK_BYTES = 32 << 20  # the unit in which mimalloc divides its reserve


def read_sizes() -> tuple[int, int]:
    """Return the bytes of all private writable mappings, and of the resident anonymous pages."""
    descriptor = os.open("/proc/self/statm", os.O_RDONLY)
    try:
        _, resident, shared, _, _, data, _ = map(int, os.read(descriptor, 256).split())
    finally:
        os.close(descriptor)
    return data * mmap.PAGESIZE, (resident - shared) * mmap.PAGESIZE


def occupy_reserve(blocks: list[bytes]) -> int:
    """Append an object for each free block of the reserve, and return the bytes of all blocks.

    The objects take almost no physical memory. The caller serializes all changes of RLIMIT_DATA.
    """
    if not HAS_RESERVE:
        return 0
    limits = soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    ceiling = read_sizes()[0] + BLOCK_BYTES // 2
    try:
        if soft == resource.RLIM_INFINITY or ceiling < soft:
            resource.setrlimit(resource.RLIMIT_DATA, (ceiling, hard))
        for _ in range(ceiling // BLOCK_BYTES):  # this also ends if the kernel ignores the limit
            blocks.append(untouched_bytes(BLOCK_BYTES * 7 // 8))
    except MemoryError:
        pass
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, limits)
    return len(blocks) * BLOCK_BYTES
