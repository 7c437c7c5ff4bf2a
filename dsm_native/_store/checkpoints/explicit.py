"""Serves `Cluster.checkpoint` for a directory, which may be that of a service."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints.checkpoint import CheckpointReport
from dsm_native._store.checkpoints.directory import sweep, write_generation, writing
from dsm_native._store.checkpoints.ownership import (
    find_recipient,
    is_claimed_by_other,
    pass_to_user,
    read_claim,
)
from dsm_native._store.checkpoints.pending import protect_pending
from dsm_native._store.checkpoints.replacement import protect_backup
from dsm_native._store.checkpoints.set_aside import sweep_own
from dsm_native._store.checkpoints.write_back import require_flushes


def write_explicit(
    handle: Handle, path: str, full: bool, timeout: float | None
) -> CheckpointReport:
    """Write a checkpoint, and spare the cluster that has claimed the directory."""
    started = time.perf_counter()
    require_flushes(handle)
    with writing(handle, path, timeout) as cut, contextlib.ExitStack() as finishing:
        user = find_recipient(handle, path) if read_claim(path) else 0
        if user:
            finishing.callback(pass_to_user, handle, path)
        protect_pending(handle, path)
        protect_backup(handle, path)
        manifest, report = write_generation(handle, cut, path, full, False, user, home="")
        if is_claimed_by_other(handle.name, path):
            sweep_own(handle, path, manifest)
        else:
            sweep(path)
    return replace(report, seconds=time.perf_counter() - started)
