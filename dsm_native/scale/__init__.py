"""`HostsPool` and `HostsExecutor`, which run functions on many hosts through Dask or Ray."""

# This folder imports `mp`, `_cluster` and the layers below those.

from __future__ import annotations

from dsm_native.scale._executor import HostsExecutor
from dsm_native.scale._pool import HostsPool

__all__ = ["HostsExecutor", "HostsPool"]
