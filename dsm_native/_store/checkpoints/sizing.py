"""Compares the memory that a cluster's saved data needs with the memory limit.

Shared pages stay charged to the control group that allocated them. A restarted service gets a new
group, so it can accumulate more data than one start could load.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any

from dsm_native._base.lifetime.stale_segments import FOLDER, measure_files
from dsm_native._base.log import warn
from dsm_native._base.per_process import HandleSlot
from dsm_native._native.cluster.budget import UNLIMITED, Budget, measure_dispensable
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import sizes
from dsm_native.exceptions import DSMError, StoreFullError

# Set if this process would load the data after a reboot. Other clients may have any limit.
IS_RESTORER: HandleSlot[bool] = HandleSlot()
_TOLERANCE_BYTES = 2 << 20  # the kernel updates its statistics in batches


def _measure_need(handle: Handle, is_exact: bool) -> int:
    return max(0, sum(measure_files(handle.name).values()) - measure_dispensable(handle, is_exact))


def review_need(handle: Handle) -> int:
    """Return the shared memory that a restore needs, or 0 if that is unknown.

    Warn once if this process could not obtain so much.
    """
    need = 0
    with contextlib.suppress(DSMError, OSError):  # an estimate must not fail a checkpoint
        need = _measure_need(handle, is_exact=False)
        if IS_RESTORER.peek(handle):
            budget = Budget()
            most = budget.capacity + _TOLERANCE_BYTES
            if need > most and (need := _measure_need(handle, is_exact=True)) > most:
                IS_RESTORER.pop(handle)
                warn(
                    "cluster %r may not start after a reboot: its data needs about %d MiB, but the "
                    "memory limit of %d MiB leaves %d MiB for it. The rest is now swapped out, or "
                    "charged to an earlier run or another service; raise the limit, or delete data",
                    handle.name, need >> 20, budget.limit >> 20, budget.capacity >> 20,
                    once=("need", handle.name),
                )  # fmt: skip
    return need


@contextlib.contextmanager
def explaining_misfit(handle: Handle, header: dict[str, Any], files: list[str]) -> Iterator[None]:
    """Replace a restore's StoreFullError, whose advice to delete objects cannot be followed."""
    try:
        yield
    except StoreFullError:
        need = _estimate_need(header, files, handle.replicas)
        amount = f"about {-(-need >> 20)} MiB of" if need else "more"
        alternative = ", or lower replication_factor" if handle.replicas > 1 else ""
        raise StoreFullError(
            f"cannot restore cluster {handle.name!r} from {files[0]}: its data needs {amount} "
            f"shared memory, but {_describe_tightest_limit(handle)}. The checkpoint is unchanged; "
            f"raise that limit{alternative}"
        ) from None


def _estimate_need(header: dict[str, Any], files: list[str], replicas: int) -> int:
    """Return the shared memory that a checkpoint needs, or 0 if that is unknown."""
    if type(need := header.get("memory_bytes")) is int and 0 < need < UNLIMITED:
        return need * replicas // int(header["replicas"])
    with contextlib.suppress(OSError):  # a stream has no size
        return max(map(os.path.getsize, files)) * replicas
    return 0


def _describe_tightest_limit(handle: Handle) -> str:
    """Name the limit that leaves the least space to a cluster, with its size and that space."""
    budget, shm, settings = Budget(), os.statvfs(FOLDER), sizes(handle)
    taken, segment = sum(measure_files(handle.name).values()), settings["segment_bytes"]
    memory = "the memory limit" if budget.limit < budget.machine else "the machine's memory"
    limits = [
        (taken + budget.available, memory, min(budget.limit, budget.machine)),
        (taken + shm.f_bavail * shm.f_frsize, f"the size of {FOLDER}", shm.f_blocks * shm.f_frsize),
        (segment * settings["nodes"], "segment_bytes", segment),
    ]
    space, name, size = min(limit for limit in limits if limit[2])
    return f"{name}, {size >> 20} MiB, leaves {space >> 20} MiB for it"
