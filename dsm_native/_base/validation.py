"""Checks the ranges of settings and names before anything is created.

Each check returns the plain value (see _native/parsing.py), which the caller must use from then
on. It raises a UsageError that names the setting, its range and the given value.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from typing import Any

from dsm_native._base.cgroups import processors as processors
from dsm_native._base.lifetime import stale_segments
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.nodes import node_table
from dsm_native._native.parsing import (
    as_count,
    as_integer,
    as_text,
    parse_choice,
    parse_path,
    parse_seconds,
    parse_size,
)
from dsm_native._native.regions.reader import LEVELS
from dsm_native.exceptions import UsageError

STRIPES = 1024
SCRUB_BYTES_PER_S = 16 << 20  # per node
NODES_MAX = 63
OWN_REGIONS = "\0"  # the prefix of hidden regions
SAVED_REGIONS = OWN_REGIONS + "+"  # the prefix of the hidden regions that checkpoints include
EXPIRING = SAVED_REGIONS + "expiring"  # name -> settings of a cache that was opened as a region
START_TIMEOUT_S = 30.0  # for a node's process to be ready
LOCK_TIMEOUT_MAX_S = 1e6  # eleven days, which fit the core's 32-bit milliseconds


def check_count(name: str, value: Any, low: int, high: int) -> int:
    """Return a count from `low` to `high`."""
    count = as_count(name, value)
    if count is None or not low <= count <= high:
        raise UsageError(f"{name} must be an int from {low} to {high}, not {value!r}")
    return count


def check_size(name: str, value: Any, low: int, high: int) -> int:
    """Return a number of bytes from `low` to `high`."""
    size = parse_size(name, value)
    if not low <= size <= high:
        raise UsageError(f"{name} must be from {low} to {high} bytes, not {value!r}")
    return size


def check_stripes(value: Any) -> int:
    """Return the number of stripes, which must be a power of two."""
    stripes = check_count("stripes", value, 1, 65536)
    if stripes & (stripes - 1):
        raise UsageError(f"stripes must be a power of two, not {stripes}")
    return stripes


def check_flag(name: str, value: Any) -> bool:
    """Return the value, which must be True or False."""
    if type(value) is not bool:
        raise UsageError(f"{name} must be True or False, not {value!r}")
    return value


def scrub_pace(bytes_per_s: Any) -> int:
    """Return a scrubber's limit in KiB per second, rounded up. Zero turns scrubbing off."""
    return -(-check_size("scrub_bytes_per_s", bytes_per_s, 0, 1 << 40) // 1024)


def check_lock_timeout(seconds: Any, name: str = "lock_timeout") -> float:
    """Return a duration of zero or more seconds, capped to the core's maximum."""
    if isinstance(seconds, bool) or not (parsed := parse_seconds(name, seconds)) >= 0:
        raise UsageError(f"{name} must be a number of seconds from 0 on, not {seconds!r}")
    return min(parsed, LOCK_TIMEOUT_MAX_S)


def check_seconds(name: str, seconds: Any) -> float:
    """Return a positive duration in seconds."""
    if isinstance(seconds, bool) or not (parsed := parse_seconds(name, seconds)) > 0:
        raise UsageError(f"{name} must be a number of seconds above 0, not {seconds!r}")
    return parsed


def check_saving(interval: Any, path: Any) -> tuple[float, str] | None:
    """Return the interval and the directory of periodic checkpoints, or None if both are None."""
    if interval is None and path is None:
        return None
    if interval is None or path is None:
        raise UsageError(
            "checkpoint_interval and checkpoint_path go together; pass both or neither"
        )
    directory = os.path.abspath(parse_path("checkpoint_path", path))
    return min(check_seconds("checkpoint_interval", interval), threading.TIMEOUT_MAX), directory


def check_node(handle: Handle, node: Any, name: str = "node") -> int:
    """Return the id of one of the cluster's nodes."""
    known, number = node_table(handle), as_integer(node)
    if number is None or number not in known:
        raise UsageError(f"{name} must be one of {sorted(known)}, not {node!r}")
    return number


def _is_name(name: Any, longest: int = 64) -> bool:
    try:
        return isinstance(name, str) and 0 < len(str.encode(name)) <= longest
    except UnicodeEncodeError:
        return False


def check_region_name(name: Any, what: str = "a region") -> str:
    """Return the name of a region, an array or a cache."""
    if not _is_name(name) or name.startswith(OWN_REGIONS):
        raise UsageError(
            f"{what}'s name must be a str of 1 to 64 bytes that does not begin with NUL, "
            f"not {name!r}"
        )
    return str.__str__(name)


def check_level(consistency: str | None) -> str | None:
    """Return a consistency level in lowercase, or None for None."""
    return None if consistency is None else parse_choice("consistency", consistency, LEVELS)


def check_object_name(name: Any) -> str:
    """Return the name of a lock, a queue or another synchronization primitive."""
    if not _is_name(name, 255):
        raise UsageError(f"name must be a str of 1 to 255 bytes, not {name!r}")
    return str.__str__(name)


def cluster_name_of(cluster: Any) -> Any:
    """Return the name of a `Cluster`, a string's plain value, or anything else unchanged."""
    module = sys.modules.get("dsm_native._cluster.cluster")  # a higher layer
    is_cluster = module is not None and isinstance(cluster, getattr(module, "Cluster", ()))
    return cluster.name if is_cluster else as_text(cluster)


def redact(url: str) -> str:
    """Return a URL without its password and options, for messages. It may be malformed."""
    return re.sub(r"(?s)^(\s*[\w+]*:/+|)([^:]*):(?!//).*@", r"\1\2:***@", url).partition("?")[0]


def check_name(cluster: Any) -> str:
    """Return a cluster's name, given the name or the cluster. It becomes part of file names."""
    name = cluster_name_of(cluster)
    if not isinstance(name, str) or not stale_segments.NAME.fullmatch(name):
        shown = redact(name) if isinstance(name, str) and "@" in name else name
        raise UsageError(
            f"a cluster's name must have 1 to 63 letters, digits, '_', '-' or '.' and start with a "
            f"letter or digit, not {shown!r}"
        )
    return name
