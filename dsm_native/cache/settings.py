"""The settings of a cache and their validation. `Cluster.cache` describes each one."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from dsm_native._base.validation import check_count, check_flag, check_region_name, check_seconds
from dsm_native.exceptions import UsageError

NAME_BYTES_MAX = 56


class SizeLimit(NamedTuple):
    """The bound of a cache: a number of entries, or of bytes."""

    counts_entries: bool
    limit: int


class CacheSettings(NamedTuple):
    """The settings of one handle. Each process passes its own, normally the same."""

    max_bytes: int | str | None = None
    maxsize: int | None = None
    ttl: float | None = None
    fresh: float | None = None
    store: Any = None
    load: Callable[[Any], Any] | None = None
    save: Callable[[Any, Any], Any] | None = None
    delete: Callable[[Any], Any] | None = None
    load_many: Callable[[list[Any]], Any] | None = None
    save_many: Callable[[dict[Any, Any]], Any] | None = None
    delete_many: Callable[[list[Any]], Any] | None = None
    write: str | None = None
    flush_delay: float = 1.0
    load_timeout: float = 30.0
    live: bool = False
    on_change: str = "invalidate"
    replication_factor: int | None = None

    def validated(self) -> CacheSettings:
        """Return the settings with every duration in seconds. Raises UsageError."""
        if self.max_bytes is not None and self.maxsize is not None:
            raise UsageError("a cache has one bound; pass either max_bytes or maxsize")
        check_flag("live", self.live)
        if self.on_change != "invalidate" and (self.on_change != "update" or not self.live):
            raise UsageError(
                f"on_change must be 'invalidate' or, with live=True, 'update', "
                f"not {self.on_change!r}"
            )
        if self.maxsize is not None:
            check_count("maxsize", self.maxsize, 0, 1 << 62)
        return self._replace(
            max_bytes=None if self.max_bytes is None else parse_bytes(self.max_bytes),
            ttl=optional_seconds("ttl", self.ttl),
            fresh=optional_seconds("fresh", self.fresh),
            flush_delay=check_seconds("flush_delay", self.flush_delay),
            load_timeout=check_seconds("load_timeout", self.load_timeout),
        )

    @property
    def size_limit(self) -> SizeLimit | None:
        """The bound that validated settings ask for."""
        if self.maxsize is not None:
            return SizeLimit(True, self.maxsize)
        return None if self.max_bytes is None else SizeLimit(False, int(self.max_bytes))


def optional_seconds(name: str, seconds: Any) -> float | None:
    """Return a duration in seconds, or None if it is None or infinite."""
    return None if seconds in (None, math.inf) else check_seconds(name, seconds)


def check_cache_name(name: str) -> None:
    """Raise UsageError if a cache cannot have this name."""
    check_region_name(name, "a cache")
    if len(name.encode()) > NAME_BYTES_MAX:
        raise UsageError(f"a cache's name has at most {NAME_BYTES_MAX} bytes, not {name!r}")


def parse_bytes(size: int | str) -> int:
    """Return the number of bytes for an int or a string such as "256M"."""
    found = re.fullmatch(r"(\d+) ?(?:([KMG])i?)?B?", str(size))
    if type(size) not in (int, str) or not found or int(found[1]) == 0:
        raise UsageError(
            f"max_bytes must be a number of bytes or a string like '64M', not {size!r}"
        )
    return int(found[1]) << {None: 0, "K": 10, "M": 20, "G": 30}[found[2]]
