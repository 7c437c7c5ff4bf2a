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

from dsm_native._native import steady_time as time
from dsm_native._native.tasks.payload import untouched_bytes

HAS_RESERVE = "t" in sys.abiflags
BLOCK_BYTES = 32 << 20  # the unit in which mimalloc divides its reserve
_PIECE_BYTES = 1 << 20  # the unit in which the free part of a block is measured
_HEADER_BYTES = 64  # at least that of a `bytes` object
_IMPOSSIBLE_BYTES = 1 << 60
_PURGE_PAUSES_S = (0.001, 0.004, 0.015, 0.08, 0.4)

_free_blocks = 0  # at the previous measurement


def read_sizes() -> tuple[int, int]:
    """Return the bytes of all private writable mappings, and of the resident anonymous pages."""
    descriptor = os.open("/proc/self/statm", os.O_RDONLY)
    try:
        _, resident, shared, _, _, data, _ = map(int, os.read(descriptor, 256).split())
    finally:
        os.close(descriptor)
    return data * mmap.PAGESIZE, (resident - shared) * mmap.PAGESIZE


def occupy_reserve(blocks: list[bytes]) -> int:
    """Append an object for each free block of the reserve, and return all unused bytes.

    Those are the bytes of `blocks`, and the free parts of the blocks that are in use. A few
    surviving objects can retain several such blocks. The objects take almost no physical memory.
    The caller serializes all changes of RLIMIT_DATA.
    """
    if not HAS_RESERVE:
        return 0
    pieces: list[bytes] = []
    _allocate_blocks(blocks)
    _allocate_all(pieces, _PIECE_BYTES - _HEADER_BYTES)
    return len(blocks) * BLOCK_BYTES + len(pieces) * _PIECE_BYTES


def _allocate_blocks(blocks: list[bytes]) -> None:
    """Occupy the free blocks. If most have vanished, wait briefly for them to return.

    A thread that exits makes mimalloc purge the free blocks, which are unavailable meanwhile.
    """
    global _free_blocks
    for pause in (*_PURGE_PAUSES_S, 0):
        _allocate_all(blocks, BLOCK_BYTES * 7 // 8)
        if len(blocks) >= _free_blocks // 2 - 1:
            break
        time.sleep(pause)
    _free_blocks = len(blocks)


def _allocate_all(objects: list[bytes], size: int) -> None:
    """Append objects of this size until the next one needs a new block."""
    # A failed allocation makes mimalloc unmap its empty blocks. If that happened below, the objects
    # would take their place under the ceiling, and the process would grow with every task.
    try:  # noqa: SIM105 - suppress() needs memory
        untouched_bytes(_IMPOSSIBLE_BYTES)
    except MemoryError:
        pass
    limits = soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    ceiling = read_sizes()[0] + BLOCK_BYTES // 2
    try:
        if soft == resource.RLIM_INFINITY or ceiling < soft:
            resource.setrlimit(resource.RLIMIT_DATA, (ceiling, hard))
        for _ in range(ceiling // size):  # this also ends if the kernel ignores the limit
            objects.append(untouched_bytes(size))
    except MemoryError:
        pass
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, limits)
