"""Measures how long a command has had a cluster open, although its processes replace each other.

A record is saved with the programs of detached tasks, because the cluster ends between two workers
of a server that has only one. Concurrent updates differ only by a moment, so they need no lock.
"""

from __future__ import annotations

import contextlib
import os

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints.schedule import has_other_clients
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.residents.programs import PROGRAMS, hash_arguments
from dsm_native._tasks.residents.storage import discard
from dsm_native._tasks.shipping.script import served
from dsm_native.exceptions import DSMError

UPTIME = "uptime:"  # in PROGRAMS, before a command -> its uptime, and the wall clock at that time
_STALE_S = 1.0  # a running process updates the record more often


class Uptime:
    """The uptime of this process's script and arguments.

    Time without any such process counts backward, so a short periodic script gains none.
    """

    def __init__(self, handle: Handle) -> None:
        self._handle, self._is_new = handle, True
        self._key = f"{UPTIME}{os.path.basename(served().name)!a}:{hash_arguments()}"

    def extend(self) -> float:
        """Record that the command is running, and return its uptime in seconds."""
        with contextlib.suppress(DSMError, OSError):  # each process then counts by itself
            records = cached_region(self._handle, PROGRAMS)
            record, now = records.get(self._key), time.time()
            uptime_s, updated_at = record or (0.0, now)
            passed_s = now - updated_at
            if self._is_new and (passed_s > _STALE_S or not has_other_clients(self._handle)):
                passed_s = -abs(passed_s)
            records.put(self._key, (uptime_s := max(0.0, uptime_s + passed_s), now))
            self._is_new = False
            return float(uptime_s)
        return 0.0


def forget_uptimes(handle: Handle, expired_only: bool = False) -> None:
    """Delete the records, or only those that have counted back to zero."""
    records = cached_region(handle, PROGRAMS)
    for key in [key for key in records if key.startswith(UPTIME)]:
        if not expired_only or sum(records.get(key, ())) < time.time():
            discard(records, key)
