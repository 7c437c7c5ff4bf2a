"""Regions that live in etcd and are read from the copy that the host has (follower.py)."""

from __future__ import annotations

from typing import Any

from dsm_native._native.mirror import MirrorReader
from dsm_native.backends.gateway import left
from dsm_native.backends.region import EtcdRegion
from dsm_native.exceptions import ReplicaBehindError, WaitTimeoutError
from dsm_native.objects.region import Region
from dsm_native.objects.stamped_wait import StampedWait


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

    def wait(
        self,
        key: Any,
        *,
        newer_than: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Until the host's copy has a version above `newer_than`; as in a region of this host."""
        if timeout is not None:
            end = self._application.gateway.end_of(timeout)
            try:
                self.catch_up(timeout)
            except ReplicaBehindError as error:
                raise WaitTimeoutError(str(error)) from error
            timeout = left(end)
        return StampedWait.wait(
            self, key, newer_than=newer_than, timeout=timeout, consistency=consistency
        )
