"""Tells waiting processes which detached tasks have finished, so that waiting costs nothing.

One value holds the number of outcomes and the tags of the latest ones. It is only a hint: a reader
can fall behind, and a writer can be killed or find the store full. A reader then checks all of its
tasks, and does so now and then in any case.
"""

from __future__ import annotations

import contextlib

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.waiting import wait_version
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._tasks.residents.storage import swap, use_headroom
from dsm_native.exceptions import DSMError

SIGNALS = OWN_REGIONS + "detached signals"
_FINISHED = "finished"
_TAG_LENGTH = 6
_TAGS_MAX = 256
_RECHECK_S = 0.25
_RECHECK_S_PER_TASK = 0.0005  # checking one takes a few microseconds
_CATCH_UP_S_PER_TASK = 0.00002


def tag_of(task_id: str) -> str:
    """Return the random end of an id. Different tasks rarely have the same one."""
    return task_id[-_TAG_LENGTH:]


def announce_outcome(handle: Handle, task_id: str) -> None:
    """Wake the processes that wait for a task whose outcome has been stored."""
    signals = cached_region(handle, SIGNALS)
    while True:
        (count, tags), version = versioned(signals, _FINISHED, (0, ""))
        latest = (tag_of(task_id) + tags)[: _TAGS_MAX * _TAG_LENGTH]
        if use_headroom(handle, swap, signals, _FINISHED, version, (count + 1, latest)):
            return


class FinishedTasks:
    """One thread's position in the announcements."""

    def __init__(self, handle: Handle) -> None:
        self._signals = cached_region(handle, SIGNALS)
        self._count = self._version = 0
        self._checked_at, self._is_behind = 0.0, False

    def take_tags(self, awaited: int) -> set[str] | None:
        """Return the new tags, or None if the caller must check all of its `awaited` tasks."""
        try:
            (count, tags), self._version = versioned(self._signals, _FINISHED, (0, ""))
        except DSMError:  # the check of each task reports it
            return None
        new, self._count = count - self._count, count
        self._is_behind |= new > _TAGS_MAX
        pause = max(_RECHECK_S, awaited * _RECHECK_S_PER_TASK)
        if self._is_behind:
            pause = awaited * _CATCH_UP_S_PER_TASK
        if time.monotonic() >= self._checked_at + pause:
            self._checked_at, self._is_behind = time.monotonic(), False
            return None
        end = min(new, _TAGS_MAX) * _TAG_LENGTH
        return {tags[at : at + _TAG_LENGTH] for at in range(0, end, _TAG_LENGTH)}

    def wait(self) -> None:
        """Sleep until the next announcement, but only briefly."""
        with contextlib.suppress(DSMError):
            wait_version(self._signals, _FINISHED, self._version, _RECHECK_S)
