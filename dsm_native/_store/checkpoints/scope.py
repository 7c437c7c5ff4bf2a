"""Recognizes a cluster with `data_dir` or with detached tasks, by the names of its regions."""

from __future__ import annotations

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native.exceptions import DSMError

DETACHED_TASKS = OWN_REGIONS + "detached signals"  # exists once there is a ledger
HELD_PROGRAMS = OWN_REGIONS + "detached holds"  # the marks of residents/resumption.py
_MARK = OWN_REGIONS + "data_dir"  # an empty region, so no loss of objects can clear the mark


def has_data_dir(handle: Handle) -> bool:
    """Return whether any process has opened the cluster with `data_dir`."""
    return _MARK in handle.region_numbers()


def mark_data_dir(handle: Handle) -> None:
    """Make `has_data_dir` true for the rest of the cluster's life."""
    handle.open_region(_MARK, 1, False, False)


def has_held_tasks(handle: Handle) -> bool:
    """Return whether detached tasks of an earlier run wait to be resumed."""
    try:
        if handle.closed or HELD_PROGRAMS not in handle.region_numbers():
            return False
        from dsm_native._store.regions.hidden import cached_region

        return len(cached_region(handle, HELD_PROGRAMS)) > 0
    except DSMError:  # a corrupt cluster must still open and close
        return False
