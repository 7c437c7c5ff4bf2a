"""`HostsExecutor`, which runs functions on the nodes of many hosts through Dask or Ray."""

from __future__ import annotations

from dsm_native.scale.executor import HostsExecutor

__all__ = ["HostsExecutor"]
