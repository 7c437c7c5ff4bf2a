"""Explains and adjusts the address space limit (RLIMIT_AS), which also counts shared mappings.

The core fits a new cluster into the limit (csrc/node/fitting.h).
"""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterator

from dsm_native._lifetime.proc import list_mappings

MIB = 1 << 20
PROGRAM_BYTES = 64 * MIB  # allowed for what an attaching process maps besides the segments
SPARE_BYTES = 2 * MIB  # enough for a worker above its limit to receive tasks and report errors
BLOCK_BYTES = 1 << 16  # small enough for malloc to take it from the heap

_heap_top: list[bytes] = []  # keeps malloc from returning the free blocks below it to the system


def _get_limits() -> tuple[int, int]:
    """Return the soft and the hard limit. Each is negative if it is not set."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    unlimited = resource.RLIM_INFINITY  # positive from Python 3.15
    return -1 if soft == unlimited else soft, -1 if hard == unlimited else hard


def _count_mapped_bytes() -> int:
    with contextlib.suppress(OSError), open("/proc/self/statm", "rb", buffering=0) as file:
        return int(file.read(64).split()[0]) * os.sysconf("SC_PAGE_SIZE")
    return 0


def _count_segment_bytes(cluster: str) -> int:
    """Return the reserved size of a running cluster's segments, or 0 if there is none."""
    import re

    names = re.compile(rf"dsm-{os.geteuid()}-{re.escape(cluster.replace('-', '+'))}(-n\d+)?")
    total = 0
    with contextlib.suppress(OSError), os.scandir("/dev/shm") as files:
        total = sum(file.stat().st_size for file in files if names.fullmatch(file.name))
    return total


def explain_refusal(subject: str, needed_bytes: int) -> str:
    """Return the end of an error message for a mapping that failed, or "" without a limit.

    Args:
        subject: The object that was to be mapped.
        needed_bytes: The further address space that a new cluster needs, or 0 for other objects.
    """
    limit = _get_limits()[0]
    if limit < 0:
        return ""
    text = f" within the address space limit of {limit // MIB:,} MiB"
    if needed_bytes:
        other = "use fewer nodes or workers, or lower segment_bytes if you have set it"
    elif needed_bytes := _count_segment_bytes(subject):
        needed_bytes += PROGRAM_BYTES
        other = "create the cluster under the same limit"
    else:
        return f"{text}; raise `ulimit -v`"
    mebibytes = -(-(_count_mapped_bytes() + needed_bytes) // (16 * MIB)) * 16 + 16
    return (
        f"{text}; this process needs {mebibytes:,} MiB (`ulimit -v {mebibytes << 10}`), or {other}"
    )


def _count_shared_bytes() -> int:
    """Return the size of this process's mappings of segments."""
    with contextlib.suppress(OSError):
        paths = " /dev/shm/", " /memfd:dsm-store-"
        return sum(one.size for path in paths for one in list_mappings(path))
    return 0


@contextlib.contextmanager
def exempting_segments() -> Iterator[None]:
    """Add the mapped segments to a limit that the block sets, as far as the hard limit allows.

    A worker's initializer sets such a limit for the worker's own memory. The segments then put the
    worker far above it, so that its heap cannot grow. It continues on blocks that were set aside.
    """
    import resource

    before = _get_limits()[0]
    spare = [bytes(BLOCK_BYTES) for _ in range(SPARE_BYTES // BLOCK_BYTES)]
    top = max(spare, key=id)
    try:
        yield
    finally:
        del spare
    soft, hard = _get_limits()
    if soft >= 0 and soft != before:
        _heap_top.append(top)
        soft += _count_shared_bytes()
        limits = (soft, resource.RLIM_INFINITY) if hard < 0 else (min(soft, hard), hard)
        resource.setrlimit(resource.RLIMIT_AS, limits)


def explain_memory_error(error: MemoryError) -> None:
    """Add a note to a task's error if the hard limit leaves no way to exempt the segments."""
    with contextlib.suppress(MemoryError, ImportError):
        soft, hard = _get_limits()
        if soft == hard >= 0:
            error.add_note(
                f"The worker's address space limit (RLIMIT_AS) of {soft // MIB:,} MiB also counts "
                f"{_count_shared_bytes() // MIB:,} MiB of shared mappings. To limit only the "
                "worker's own memory, set RLIMIT_DATA instead."
            )
