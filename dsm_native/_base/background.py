"""Runs a step that a background thread repeats, and reports a failure that persists.

A single failure is routine: the store is full for a moment, or a node is being replaced. A step
that keeps failing is logged once, and `Cluster.stats` lists it in all processes until it succeeds.
If the store has no space for that entry, only the failing process lists it. Any thread may call
these functions.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Any

from dsm_native._base.log import warn
from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.waiting import process_alive, process_self
from dsm_native.exceptions import DSMError

REGION = OWN_REGIONS + "background failures"  # (pid, start time, step) -> first, due and error
PERSISTS_S = 2.0
FAILURES_MIN = 3
FORGOTTEN_S = 150.0  # after which a step that is due but has not run again is no longer listed


class _Streak:
    """The consecutive failures of one step."""

    def __init__(self, now: float) -> None:
        self.first = self.due = now
        self.count, self.error, self.is_reported = 0, "", False


def _open_region(handle: Handle) -> RegionCore:
    return RegionCore(handle, REGION, *handle.open_region(REGION, handle.replicas, True, False))


_streaks: PerHandle[dict[str, _Streak]] = PerHandle(lambda handle: {})
_region = PerHandle(_open_region, inherited=True)


def run_step(handle: Handle, step: str, function: Callable[..., object], *arguments: Any) -> bool:
    """Call the function, and return False if it raises an `Exception`.

    Args:
        handle: The cluster. A failure after it has closed is not reported.
        step: What the function does. It completes "cannot ...", and identifies the step.
        function: One round of the step.
        *arguments: Its arguments.
    """
    try:
        function(*arguments)
    except Exception as error:
        if not handle.closed:
            record_failure(handle, step, error)
        return False
    record_success(handle, step)
    return True


def record_success(handle: Handle, step: str) -> None:
    """End the step's series of failures, if it has one."""
    streaks = _streaks.peek(handle)
    if streaks and (streak := streaks.pop(step, None)) and streak.is_reported:
        with contextlib.suppress(DSMError):
            _region.get(handle).delete((*process_self(), step))


def record_failure(handle: Handle, step: str, error: Exception, pause_s: float = 0.0) -> None:
    """Count a failure of a step that runs again after `pause_s` seconds."""
    streaks, now = _streaks.get(handle), time.monotonic()
    streak = streaks.get(step)
    if streak is None or now - streak.due > FORGOTTEN_S:
        streak = streaks[step] = _Streak(now)
    streak.count += 1
    streak.due, streak.error = now + pause_s, f"{type(error).__name__}: {error}"
    if streak.count < FAILURES_MIN or now - streak.first < PERSISTS_S:
        return
    if not streak.is_reported:
        streak.is_reported = True
        text = "cluster %r: process %d cannot %s, and keeps trying: %s"
        warn(text, handle.name, os.getpid(), step, streak.error)
    with contextlib.suppress(DSMError):
        region = _region.get(handle)
        for key in region:
            if not process_alive(*key[:2]):
                region.delete(key)
        region.put((*process_self(), step), (streak.first, streak.due, streak.error))


def list_failures(handle: Handle) -> list[dict[str, Any]]:
    """Return the steps that keep failing in any live process of the cluster."""
    found, now = {}, time.monotonic()
    with contextlib.suppress(DSMError):  # a lost node must not hide the other statistics
        for key in _region.get(handle) if REGION in handle.region_numbers() else ():
            if process_alive(*key[:2]) and (entry := _region.get(handle).get(key)):
                found[key[0], key[2]] = entry
    for step, streak in (_streaks.peek(handle) or {}).copy().items():
        if streak.is_reported:
            found[os.getpid(), step] = streak.first, streak.due, streak.error
    return [
        {"step": step, "pid": pid, "error": error, "seconds": now - first}
        for (pid, step), (first, due, error) in sorted(found.items())
        if now - due <= FORGOTTEN_S
    ]
