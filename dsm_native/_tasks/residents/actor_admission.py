"""Enforces an actor's `max_pending` among all its callers.

One key of PROGRESS lists the numbers of the admitted calls, for each caller. A call waits until the
actor has recorded its start, or its caller has withdrawn it. The actor writes nothing here, so its
kill changes no count. A caller that is killed between admission and sending leaves one number. The
next caller that finds the queue empty removes that.
"""

from __future__ import annotations

from typing import Any

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.tasks.actor_calls import PID_BITS
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._store.sync.queues import Queue
from dsm_native._tasks.residents.actor_records import is_alive
from dsm_native._tasks.residents.registry import PROGRESS
from dsm_native._tasks.residents.storage import swap, use_headroom

Run = tuple[bytes, int, int]  # a caller, and the first and last of its consecutive numbers


class Admission:
    """One caller's access to the waiting calls of one actor."""

    def __init__(self, handle: Handle, caller: bytes, actor: bytes, queue: Queue[Any]) -> None:
        self._handle, self._caller, self._actor, self._queue = handle, caller, actor, queue
        self._progress, self._key = cached_region(handle, PROGRESS), (actor * 2, "admitted")

    def _read_waiting(self) -> tuple[list[Run], int]:
        runs, version = versioned(self._progress, self._key, ())
        waiting = []
        for caller, first, last in runs:
            started = self._progress.get(caller + self._actor, 0) >> PID_BITS
            if started < last:
                waiting.append((caller, max(first, started + 1), last))
        if waiting and self._queue.empty():
            waiting = [run for run in waiting if is_alive(run[0])]
        return waiting, version

    def admit(self, number: int, limit: int) -> bool:
        """Count a call as waiting. Return False if `limit` calls wait already."""
        while True:
            runs, version = self._read_waiting()
            if sum(last - first + 1 for _, first, last in runs) >= limit:
                return False
            for index, (caller, first, last) in enumerate(runs):
                if (caller, last) == (self._caller, number - 1):
                    runs[index] = caller, first, number
                    break
            else:
                runs.append((self._caller, number, number))
            if swap(self._progress, self._key, version, runs):
                return True

    def withdraw(self, number: int) -> None:
        """Stop counting a call that was cancelled or could not be sent. Safe to repeat."""
        while True:
            runs, version = self._read_waiting()
            for index, (caller, first, last) in enumerate(runs):
                if caller == self._caller and first <= number <= last:
                    parts = (caller, first, number - 1), (caller, number + 1, last)
                    runs[index : index + 1] = [run for run in parts if run[1] <= run[2]]
                    break
            else:
                return
            if use_headroom(self._handle, swap, self._progress, self._key, version, runs):
                return
