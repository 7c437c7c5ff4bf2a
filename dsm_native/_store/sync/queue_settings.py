"""Retains the settings of queues, whose records are freed while they are empty and unopened.

An opener writes here while it holds the queue, whose record is then the authority. A program may
use a new name for each request, so settings without `acknowledge` are forgotten in the order of
their last opening, once there are more than RETAINED.
"""

from __future__ import annotations

import contextlib
import itertools
import time

from dsm_native._base.validation import SAVED_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.regions.hidden import cached_region
from dsm_native.exceptions import KeyNotFoundError, NoReplicasAvailableError, StoreFullError

# name -> maxsize, acknowledge, time of the last opening, and the replicas unless they are 0
REGION = SAVED_REGIONS + "queue settings"
RETAINED = 16_384
DEFAULTS = 0, False, 0
_REFRESH_NS = 10**8  # a queue that is opened more often writes its time only this often

Settings = tuple[int, bool, int]  # maxsize, acknowledge, and the replicas or 0 for the default

_writes = itertools.count(1)


def _read(handle: Handle, name: str) -> tuple[Settings, int] | None:
    if REGION in handle.region_numbers():
        with contextlib.suppress(NoReplicasAvailableError):  # queues outlast the loss of all nodes
            if found := cached_region(handle, REGION).get(name):
                return (found[0], found[1], found[3] if len(found) > 3 else 0), found[2]
    return None


def read_settings(handle: Handle, name: str) -> Settings | None:
    """Return a queue's settings, unless all are the default."""
    return found[0] if (found := _read(handle, name)) else None


def write_settings(
    handle: Handle, name: str, maxsize: int, acknowledge: bool, replicas: int
) -> None:
    """Record the settings of a queue that has just been opened or deleted."""
    settings, now = (maxsize, acknowledge, replicas), time.time_ns()
    stored, opened_at = _read(handle, name) or (DEFAULTS, 0)
    entry = (maxsize, acknowledge, now, replicas) if replicas else (maxsize, acknowledge, now)
    if settings == DEFAULTS:
        if stored != DEFAULTS:
            with contextlib.suppress(KeyNotFoundError):
                del cached_region(handle, REGION)[name]
    elif stored != settings:
        cached_region(handle, REGION).put(name, entry)
        if next(_writes) % (RETAINED // 4) == 1:
            _forget_oldest(handle)
    elif not acknowledge and now - opened_at > _REFRESH_NS:
        with contextlib.suppress(StoreFullError):  # an existing queue must open in a full store
            cached_region(handle, REGION).put(name, entry)


def _forget_oldest(handle: Handle) -> None:
    region = cached_region(handle, REGION)
    with contextlib.suppress(NoReplicasAvailableError):
        if len(region) > RETAINED + RETAINED // 8:
            entries = ((region.get(name), name) for name in region)
            bounds = sorted((entry[2], name) for entry, name in entries if entry and not entry[1])
            for _, name in bounds[:-RETAINED]:
                with contextlib.suppress(KeyNotFoundError):
                    del region[name]
