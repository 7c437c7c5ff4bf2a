"""Marks a cluster with `data_dir`, whose checkpoints also hold counters, queues and tasks."""

from __future__ import annotations

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle

DETACHED_TASKS = OWN_REGIONS + "detached signals"  # exists once there is a ledger
_MARK = OWN_REGIONS + "data_dir"  # an empty region, so no loss of objects can clear the mark


def saves_everything(handle: Handle) -> bool:
    """Return whether any process has opened the cluster with `data_dir`."""
    return _MARK in handle.region_numbers()


def mark_saving_everything(handle: Handle) -> None:
    """Make `saves_everything` true for the rest of the cluster's life."""
    handle.open_region(_MARK, 1, False, False)
