"""Regions that are written to etcd and read from the host's replica (see follower.py)."""

from __future__ import annotations

import math
from typing import Any

from dsm_native._base.validation import check_level
from dsm_native._etcd.region import EtcdRegion
from dsm_native._native.regions.mirror import MirrorReader
from dsm_native._store.regions.region import Region
from dsm_native._store.regions.timestamp_wait import Found, StampedWait


class NearRegion(MirrorReader, StampedWait, EtcdRegion):
    """A region in etcd that is read from this host's replica. Created by `Application.region`.

    A read costs about as much as a local one. Writes go to etcd, as for `EtcdRegion`.

    At the levels "sequential" and "causal", a read is never older than what this process has read,
    written or received from another process. The two levels are equal, because all hosts apply all
    changes in one order. At "eventual", a read waits only for this process's own writes, so it
    stays available while etcd is unreachable.
    """

    __reduce__ = EtcdRegion.__reduce__
    items = Region.items
    _level: str

    @property
    def consistency(self) -> str:
        """The consistency level of calls that do not pass one."""
        return self._level

    @property
    def _place(self) -> str:
        return "on this host"

    def _try_prepare_read(self, key: Any, consistency: str | None) -> bool:
        level = check_level(consistency) or self._level
        return level != "strong" and not self._lags(level == "eventual")

    async def _read_base(self, key: Any, level: str | None, deadline: float) -> Found | None:
        found: Found | None = None

        async def read() -> int:
            nonlocal found
            found = await StampedWait._read_base(self, key, level, deadline)
            return 0 if found is None else found[1]

        version = await self._read_start_version(key, read)
        return found if found is not None and found[1] == version else (None, version, None)

    def _await_copy(self, level: str | None, seconds: float | None) -> None:
        region = self if level is None else self._at_level(level)
        if isinstance(region, NearRegion):
            region.catch_up(math.inf if seconds is None else seconds)
