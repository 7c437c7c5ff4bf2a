"""Shows Dask's `adapt()` the work of a map that is not submitted yet.

Dask asks for threads by the expected duration of its tasks, and for no more threads than it has
tasks. Submitting enough batches for that would take unbounded memory. So a map submits empty tasks
that need a resource that no worker has. Their names select a default duration in the scheduler.
"""

from __future__ import annotations

import uuid
from typing import Any

DURATIONS_S = tuple(4**power for power in range(7))
_SETTING = "distributed.scheduler.default-task-durations"


def _name_tasks(seconds: int) -> str:
    return f"dsm_backlog_{seconds}s"


def _install_durations() -> None:
    import dask

    own = {_name_tasks(seconds): f"{seconds}s" for seconds in DURATIONS_S}
    dask.config.set({_SETTING: {**own, **dask.config.get(_SETTING)}})


class Backlog:
    """The placeholders of one map. Dask forgets them when their futures are freed."""

    def __init__(self, client: Any) -> None:
        self._client, self._futures, self._duration_s = client, list[Any](), 0

    def show(self, threads: int, seconds: float) -> None:
        """Report work of so many seconds for each of so many further threads."""
        duration_s = max((one for one in DURATIONS_S if one <= seconds), default=0)
        threads = threads if duration_s else 0
        retained = self._futures[:threads] if duration_s == self._duration_s else []
        if missing := threads - len(retained):
            self._client.run_on_scheduler(_install_durations)
            keys = [f"{_name_tasks(duration_s)}-{uuid.uuid4().hex}" for _ in range(missing)]
            retained += self._client.map(abs, [0] * missing, key=keys, resources={"dsm_backlog": 1})
        self._futures, self._duration_s = retained, duration_s
