"""The buffered data that a worker flushes, both between its tasks and at its exit."""

from __future__ import annotations

from typing import Any

from dsm_native._native.tasks.worker_endpoint import flush_c_output
from dsm_native._store import attached
from dsm_native._tasks.nodes import output


def flush_output() -> None:
    """Deliver the output of Python and of compiled code."""
    flush_c_output()
    output.flush()


def list_write_back_caches() -> list[Any]:
    """Return the open write-back caches of all clusters."""
    opened: list[Any] = attached.clusters()
    return [cache for one in opened for cache in [*one._caches.values()] if cache._writes_back]
