"""Regions that live in etcd and are read from the copy that the host has (follower.py)."""

from __future__ import annotations

import math

from dsm_native._native.mirror import MirrorReader
from dsm_native.etcd.region import EtcdRegion
from dsm_native.regions.region import Region
from dsm_native.regions.stamped_wait import StampedWait


class NearRegion(MirrorReader, StampedWait, EtcdRegion):
    """The same region, read from the copy that this host has: within a microsecond, and no older
    than what this process has seen, wrote, or was handed.

    "sequential" and "causal" are the same here: all hosts see all changes in one order. "eventual"
    waits for nothing but the process's own changes, so it goes on while etcd cannot be reached.
    """

    __reduce__ = EtcdRegion.__reduce__
    items = Region.items
    _level: str

    @property
    def consistency(self) -> str:
        """The level at which calls work that name none."""
        return self._level

    @property
    def _place(self) -> str:
        return "on this host"

    def _await_copy(self, level: str | None, seconds: float | None) -> None:
        region = self if level is None else self._at_level(level)
        if isinstance(region, NearRegion):
            region.catch_up(math.inf if seconds is None else seconds)
