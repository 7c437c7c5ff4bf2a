"""Retains the settings of queues, whose records are freed while they are empty and unopened.

An opener writes here while it holds the queue, whose record is then the authority. A program may
use a new name for each request, so bounds without `acknowledge` are forgotten in the order of their
last opening, once there are more than RETAINED.
"""

from __future__ import annotations

import contextlib
import itertools
import time

from dsm_native._base.validation import SAVED_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.regions.hidden import cached_region
from dsm_native.exceptions import KeyNotFoundError, NoReplicasAvailableError, StoreFullError

REGION = SAVED_REGIONS + "queue settings"  # name -> maxsize, acknowledge, time of the last opening
RETAINED = 16_384
DEFAULTS = 0, False
_REFRESH_NS = 10**8  # a queue that is opened more often writes its time only this often

_writes = itertools.count(1)


def read_settings(handle: Handle, name: str) -> tuple[int, bool, int] | None:
    """Return a queue's `maxsize` and `acknowledge` with their time, unless both are the default."""
    if REGION in handle.region_numbers():
        with contextlib.suppress(NoReplicasAvailableError):  # queues outlast the loss of all nodes
            found: tuple[int, bool, int] | None = cached_region(handle, REGION).get(name)
            return found
    return None


def write_settings(handle: Handle, name: str, maxsize: int, acknowledge: bool) -> None:
    """Record the settings of a queue that has just been opened or deleted."""
    stored, now = read_settings(handle, name) or (*DEFAULTS, 0), time.time_ns()
    if (maxsize, acknowledge) == DEFAULTS:
        if stored[:2] != DEFAULTS:
            with contextlib.suppress(KeyNotFoundError):
                del cached_region(handle, REGION)[name]
    elif stored[:2] != (maxsize, acknowledge):
        cached_region(handle, REGION).put(name, (maxsize, acknowledge, now))
        if next(_writes) % (RETAINED // 4) == 1:
            _forget_oldest(handle)
    elif not acknowledge and now - stored[2] > _REFRESH_NS:
        with contextlib.suppress(StoreFullError):  # an existing queue must open in a full store
            cached_region(handle, REGION).put(name, (maxsize, acknowledge, now))


def _forget_oldest(handle: Handle) -> None:
    region = cached_region(handle, REGION)
    with contextlib.suppress(NoReplicasAvailableError):
        if len(region) > RETAINED + RETAINED // 8:
            entries = ((region.get(name), name) for name in region)
            bounds = sorted((entry[2], name) for entry, name in entries if entry and not entry[1])
            for _, name in bounds[:-RETAINED]:
                with contextlib.suppress(KeyNotFoundError):
                    del region[name]
