"""The settings of a cache and their validation. `Cluster.cache` describes each one."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from dsm_native._base.validation import (
    check_count,
    check_flag,
    check_region_name,
    check_seconds,
    check_size,
)
from dsm_native._native.parsing import Size, as_choice, parse_count
from dsm_native._stored import stably_named
from dsm_native.exceptions import UsageError

NAME_BYTES_MAX = 56


class SizeLimit(NamedTuple):
    """The bound of a cache: a number of entries, or of bytes."""

    counts_entries: bool
    limit: int


@stably_named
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
        on_change = as_choice(self.on_change, ("invalidate", "update"))
        if on_change != "invalidate" and (on_change != "update" or not self.live):
            raise UsageError(
                f"on_change must be 'invalidate' or, with live=True, 'update', "
                f"not {self.on_change!r}"
            )
        maxsize, replicas = self.maxsize, self.replication_factor
        return self._replace(
            maxsize=None if maxsize is None else check_count("maxsize", maxsize, 0, 1 << 62),
            replication_factor=None
            if replicas is None
            else parse_count("replication_factor", replicas),
            write=as_choice(self.write, ("through", "back")),
            on_change=on_change,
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
    parsed = math.inf if seconds is None else check_seconds(name, seconds)
    return None if parsed == math.inf else parsed


def check_cache_name(name: str) -> str:
    """Return the name of a cache as a plain str. Raises UsageError."""
    name = check_region_name(name, "a cache")
    if len(name.encode()) > NAME_BYTES_MAX:
        raise UsageError(f"a cache's name has at most {NAME_BYTES_MAX} bytes, not {name!r}")
    return name


def parse_bytes(size: Size) -> int:
    """Return the `max_bytes` setting as a number of bytes."""
    return check_size("max_bytes", size, 1, 1 << 80)
