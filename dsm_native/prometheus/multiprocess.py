"""The names of `prometheus_client.multiprocess`. They need no directory and no cleanup."""

from __future__ import annotations

from dsm_native.prometheus.registry import CollectorRegistry


class MultiProcessCollector:
    """Make a registry report every metric that any process has defined in the cluster.

    Args:
        registry: The registry to extend.
        path: Ignored.
    """

    def __init__(self, registry: CollectorRegistry | None, path: str | None = None) -> None:
        if registry is not None:
            registry._reports_all = True


def mark_process_dead(pid: int, path: str | None = None) -> None:
    """Do nothing, because dead processes are detected automatically."""
