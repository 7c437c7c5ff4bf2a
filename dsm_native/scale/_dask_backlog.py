"""Shows Dask's `adapt()` the work of a map that is not submitted yet.

Dask asks for threads by the expected duration of its tasks, and for no more threads than it has
tasks. Submitting enough batches for that would take unbounded memory. So a map submits empty tasks
that need a resource that no worker has. Their names select a default duration in the scheduler.
They are replaced before the scheduler's `no-workers-timeout` would fail them.
"""

from __future__ import annotations

import math
import uuid
from typing import Any

from dsm_native._native import steady_time as time

DURATIONS_S = tuple(4**power for power in range(7))
_SETTING = "distributed.scheduler.default-task-durations"


def _name_tasks(seconds: int) -> str:
    return f"dsm_backlog_{seconds}s"


def _install_durations(dask_scheduler: Any = None) -> float:
    """Return the seconds for which the scheduler tolerates a task that no worker can run."""
    import dask

    own = {_name_tasks(seconds): f"{seconds}s" for seconds in DURATIONS_S}
    dask.config.set({_SETTING: {**own, **dask.config.get(_SETTING)}})
    return getattr(dask_scheduler, "no_workers_timeout", None) or math.inf


class Backlog:
    """The placeholders of one map. Dask forgets them when their futures are freed."""

    def __init__(self, client: Any) -> None:
        self._client, self._futures, self._duration_s = client, list[Any](), 0
        self._expires_at = math.inf  # of the oldest placeholder

    def show(self, threads: int, seconds: float) -> None:
        """Report work of so many seconds for each of so many further threads."""
        duration_s = max((one for one in DURATIONS_S if one <= seconds), default=0)
        threads = threads if duration_s else 0
        self._replace(
            self._futures[:threads] if duration_s == self._duration_s else [], threads, duration_s
        )

    def renew(self) -> None:
        """Replace the placeholders if they have used a third of their time."""
        if time.monotonic() > self._expires_at:
            self._replace([], len(self._futures), self._duration_s)

    def _replace(self, retained: list[Any], count: int, duration_s: int) -> None:
        if not retained:
            self._expires_at = math.inf
        if missing := count - len(retained):
            timeout = self._client.run_on_scheduler(_install_durations)
            self._expires_at = min(self._expires_at, time.monotonic() + timeout / 3)
            keys = [f"{_name_tasks(duration_s)}-{uuid.uuid4().hex}" for _ in range(missing)]
            retained += self._client.map(abs, [0] * missing, key=keys, resources={"dsm_backlog": 1})
        self._futures, self._duration_s = retained, duration_s
