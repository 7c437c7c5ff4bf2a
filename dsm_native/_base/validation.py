"""What clusters and regions may be asked for: every setting is checked before anything is made.

Each check raises UsageError, which names the setting, its range and what was given.
"""

from __future__ import annotations

import os
import re
import threading
from typing import Any

from dsm_native._base import stale_segments
from dsm_native._native.handle import Handle
from dsm_native._native.nodes import node_table
from dsm_native._native.reader import LEVELS
from dsm_native.exceptions import UsageError

STRIPES = 1024
SCRUB_BYTES_PER_S = 16 << 20  # of each node; an idle store costs nothing worth mentioning
NODES_MAX = 63
THREADS_MAX = 4096  # of a numeric library in one node
QUOTA = "/sys/fs/cgroup/cpu.max"  # in a container: "microseconds of-so-many", or "max …"
OWN_REGIONS = "\0"  # regions whose name begins so are the package's own
SAVED_REGIONS = OWN_REGIONS + "+"  # those of them that checkpoints hold
START_TIMEOUT_S = 30.0  # for a node's process to be ready
LOCK_TIMEOUT_MAX_S = 1e6  # eleven days: what fits the core's milliseconds


def processors() -> int:
    """Those that this process may use: `taskset`, Slurm and containers give fewer than all."""
    allowed = len(os.sched_getaffinity(0))
    try:
        with open(QUOTA) as file:
            quota, period = map(int, file.read().split())
    except (OSError, ValueError):
        return allowed
    return min(allowed, -(-quota // period))


def check_count(name: str, value: Any, low: int, high: int) -> int:
    """The value, if it is an int of that range."""
    if type(value) is not int or not low <= value <= high:
        raise UsageError(f"{name} must be an int from {low} to {high}, not {value!r}")
    return value


def check_stripes(value: Any) -> int:
    """The number of stripes, if it is a power of two."""
    if check_count("stripes", value, 1, 65536) & (value - 1):
        raise UsageError(f"stripes must be a power of two, not {value}")
    return int(value)


def check_flag(name: str, value: Any) -> bool:
    """The value, if it is True or False."""
    if type(value) is not bool:
        raise UsageError(f"{name} must be True or False, not {value!r}")
    return value


def scrub_pace(bytes_per_s: Any) -> int:
    """The limit of a scrubber in the core's KiB per second, rounded up; 0: it does not scrub."""
    return -(-check_count("scrub_bytes_per_s", bytes_per_s, 0, 1 << 40) // 1024)


def check_lock_timeout(seconds: Any, name: str = "lock_timeout") -> float:
    """The seconds as a float that fits the core."""
    if isinstance(seconds, bool) or not _is_real(seconds) or not seconds >= 0:
        raise UsageError(f"{name} must be a number of seconds from 0 on, not {seconds!r}")
    return float(min(seconds, LOCK_TIMEOUT_MAX_S))


def check_seconds(name: str, seconds: Any) -> float:
    """The seconds as a float, if they are above zero."""
    if isinstance(seconds, bool) or not _is_real(seconds) or not seconds > 0:
        raise UsageError(f"{name} must be a number of seconds above 0, not {seconds!r}")
    return float(seconds)


def check_saving(interval: Any, path: Any) -> tuple[float, str] | None:
    """The seconds between checkpoints and their directory, if they are asked for."""
    if interval is None and path is None:
        return None
    if interval is None or path is None:
        raise UsageError("checkpoint_interval and checkpoint_path go together")
    if not isinstance(path, str | bytes | os.PathLike):
        raise UsageError(f"checkpoint_path must be the path of a directory, not {path!r}")
    seconds = min(check_seconds("checkpoint_interval", interval), threading.TIMEOUT_MAX)
    return seconds, os.path.abspath(os.fsdecode(path))


def check_node(handle: Handle, node: Any) -> None:
    """Refuses what is not the id of one of the cluster's nodes."""
    known = node_table(handle)
    if type(node) is not int or node not in known:
        raise UsageError(f"node must be one of {sorted(known)}, not {node!r}")


def _is_name(name: Any) -> bool:
    try:
        return isinstance(name, str) and 0 < len(name.encode()) <= 64
    except UnicodeEncodeError:
        return False


def check_region_name(name: Any, what: str = "a region") -> None:
    """Refuses what cannot be a region's, or an array's, name."""
    if not _is_name(name) or name.startswith(OWN_REGIONS):
        raise UsageError(
            f"{what}'s name is a str of 1 to 64 bytes that does not begin with NUL, so not {name!r}"
        )


def check_level(consistency: str | None) -> None:
    """UsageError unless it names a level, or none."""
    if consistency is not None and consistency not in LEVELS:
        raise UsageError(f"consistency must be one of {', '.join(LEVELS)}, not {consistency!r}")


def check_object_name(name: Any) -> str:
    """The name, if a lock, queue or the like may have it."""
    if not _is_name(name):
        raise UsageError(f"a name is a str of 1 to 64 bytes, not {name!r}")
    return str(name)


def check_name(name: Any) -> str:
    """The name, if a cluster may have it: it becomes part of file names."""
    if not isinstance(name, str) or not re.fullmatch(stale_segments.NAME, name):
        raise UsageError(
            f"a cluster's name has 1 to 63 letters, digits, '_' or '.' (no '-') and begins with a "
            f"letter or digit, so not {name!r}"
        )
    return name


def _is_real(number: object) -> bool:
    if isinstance(number, (int, float)):
        return True
    import numbers  # for the scalars of numpy

    return isinstance(number, numbers.Real)
