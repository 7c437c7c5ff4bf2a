"""Explains the address space limit (RLIMIT_AS), which also counts shared mappings.

The core fits a new cluster into the limit (csrc/node/fitting.h).
"""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._native.lifetime.proc import list_mappings

MIB = 1 << 20
PROGRAM_BYTES = 64 * MIB  # allowed for what an attaching process maps besides the segments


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


def explain_memory_error(error: MemoryError) -> None:
    """Add a note to a task's error if an address space limit may have caused it."""
    with contextlib.suppress(MemoryError, ImportError):
        if (soft := _get_limits()[0]) >= 0:
            error.add_note(
                f"The worker's address space limit (RLIMIT_AS) of {soft // MIB:,} MiB also counts "
                f"{_count_shared_bytes() // MIB:,} MiB of shared mappings. To limit only the "
                "worker's own memory, set RLIMIT_DATA instead."
            )
